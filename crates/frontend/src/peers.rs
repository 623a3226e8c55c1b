//! Carries the requests between endpoints over the node's peer connections.

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use kvorum_connection::port::presence::{PeerError, PeerTransport};
use kvorum_node::PresenceTransport;
use std::sync::Weak;
use std::time::Duration;

/// Weak, because the node holds the ports that hold this.
pub(crate) struct NodeTransport(pub(crate) Weak<PresenceTransport>);

impl PeerTransport for NodeTransport {
    fn is_alive(&self, peer: ServerId) -> bool {
        self.0.upgrade().is_some_and(|transport| transport.is_alive(peer))
    }

    fn servers(&self) -> Vec<ServerId> {
        let view = self.0.upgrade().and_then(|transport| transport.view());
        view.iter().flat_map(|view| view.topology.servers.keys().copied()).collect()
    }

    fn request(
        &self,
        peer: ServerId,
        request: Vec<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<Bytes>, PeerError>> {
        Box::pin(async move {
            let transport = self.0.upgrade().ok_or(PeerError::Down)?;
            match transport.request(peer, request, timeout).await {
                Ok(response) => Ok(response),
                Err(_) if !transport.is_alive(peer) => Err(PeerError::Down),
                Err(error) => Err(PeerError::Transport(error.into())),
            }
        })
    }
}
