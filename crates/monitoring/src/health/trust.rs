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
use tokio::io::AsyncReadExt;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The servers with which a handshake fails, with the reasons.
pub(crate) async fn probe(node: &Node) -> BTreeMap<u64, String> {
    let Some(view) = node.view().filter(|_| node.config().peer_tls.is_some()) else { return BTreeMap::new() };
    let me = node.server().server_id;
    let connector = &node.config().connector(CONNECT_TIMEOUT);
    let others = view.topology.servers.values().filter(|server| Some(server.id) != me);
    let handshakes = others.map(|server| async move {
        let error = match connector.connect(&node.config().address_of(server)).await {
            // In TLS 1.3, a client learns only from its first read that its own certificate was rejected.
            Ok(mut stream) => tokio::time::timeout(CONNECT_TIMEOUT, stream.read_u8()).await.ok()?.err()?,
            Err(error) => error,
        };
        (error.kind() == ErrorKind::InvalidData).then(|| (server.id.0, error.to_string()))
    });
    futures::future::join_all(handshakes).await.into_iter().flatten().collect()
}

pub(super) fn is_rejected(servers: &[ServerRow], id: u64) -> bool {
    servers.iter().any(|server| server.rejected_peers.contains_key(&id))
}

/// One problem, about the server whose handshakes fail with the most others.
pub(super) fn problem(servers: &[ServerRow]) -> Option<Found> {
    let mut conflicts: BTreeMap<u64, (BTreeSet<u64>, &str)> = BTreeMap::new();
    for server in servers {
        for (&peer, reason) in &server.rejected_peers {
            for (one, other) in [(server.id, peer), (peer, server.id)] {
                conflicts.entry(one).or_insert((BTreeSet::new(), reason)).0.insert(other);
            }
        }
    }
    let (id, (others, reason)) = conflicts.into_iter().max_by_key(|(_, (others, _))| others.len())?;
    let title =
        format!("The credentials of server {id} do not match those of {}", several("server", &others));
    let means =
        format!("Open connections still work, but a server that restarts is locked out. Cause: {reason}");
    let text = "Give all servers the same cluster secret, or peer certificates that all their CA files accept. Do not \
                restart any server until then; the files are reloaded within a second.";
    Some(found(ProblemKind::PeerTrustMismatch, Level::Risk, title, None, means, vec![remedy(text, None)]))
}
