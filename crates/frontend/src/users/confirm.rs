//! Checks a command that changes the cluster against the cluster's current users.

use kvorum_connection::client::auth::Author;
use kvorum_connection::route::CLUSTER_DOWN;
use kvorum_keyspace::{Error, Outcome};
use kvorum_node::Node;

/// Brings this server's users up to date, and checks the request of `author` again.
pub(crate) async fn confirm(author: &Author, node: &Node) -> Outcome {
    node.refresh_users().await.map_err(|_| Error::new(CLUSTER_DOWN))?;
    author.check_login()
}
