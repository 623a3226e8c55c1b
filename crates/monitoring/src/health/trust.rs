//! Whether the servers would still accept each other on a new connection.
//!
//! Open connections outlive a changed secret or CA, so each server keeps trying fresh handshakes. These reveal no secret.

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, found, remedy};
use crate::events::incidents::several;
use kvorum_node::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The servers whose credentials this one rejects, with the reasons.
pub(crate) async fn probe(node: &Node) -> BTreeMap<u64, String> {
    let Some(view) = node.view().filter(|_| node.config().peer_tls.is_some()) else { return BTreeMap::new() };
    let me = node.server().server_id;
    let connector = &node.config().connector(CONNECT_TIMEOUT);
    let others = view.topology.servers.values().filter(|server| Some(server.id) != me);
    let handshakes = others.map(|server| async move {
        let error = connector.connect(&node.config().address_of(server)).await.err()?;
        (error.kind() == ErrorKind::InvalidData).then(|| (server.id.0, error.to_string()))
    });
    futures::future::join_all(handshakes).await.into_iter().flatten().collect()
}

pub(super) fn is_rejected(servers: &[ServerRow], id: u64) -> bool {
    servers.iter().any(|server| server.rejected_peers.contains_key(&id))
}

/// One problem, about the server that most others reject.
pub(super) fn problem(servers: &[ServerRow]) -> Option<Found> {
    let mut rejections: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
    for server in servers {
        for rejection in &server.rejected_peers {
            rejections.entry(rejection).or_default().insert(server.id);
        }
    }
    let ((id, reason), by) = rejections.into_iter().max_by_key(|(_, by)| by.len())?;
    let title = format!("The credentials of server {id} are rejected by {}", several("server", &by));
    let means =
        format!("Open connections still work, but a server that restarts is locked out. Cause: {reason}");
    let text = "Give all servers the same cluster secret, or peer certificates that all their CA files accept. Do not \
                restart any server until then; the files are reloaded within a second.";
    Some(found(ProblemKind::PeerTrustMismatch, Level::Risk, title, None, means, vec![remedy(text, None)]))
}
