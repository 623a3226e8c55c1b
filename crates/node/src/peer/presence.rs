//! Carries the requests by which the endpoints of all servers act as one Redis: subscription counts, client
//! lists and administrative commands. It does not read them.

use crate::control::{ControlError, Unavailable};
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::{ServerId, View};
use kvorum_proto::admin as rpc;
use kvorum_raft::Host;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Returns the response to a request, or `None` if it cannot serve it.
type Handler = Box<dyn Fn(Vec<Bytes>) -> BoxFuture<'static, Option<Vec<Bytes>>> + Send + Sync>;

/// Sends requests to the frontends of other servers, and receives theirs.
pub struct PresenceTransport {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) running: Arc<Running>,
    pub(crate) views: Arc<Views>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) host: Host,
    pub(crate) handler: OnceLock<Handler>,
}

impl PresenceTransport {
    /// Sets the handler for the requests of other servers. Only the first call has an effect.
    pub fn on_request(&self, handler: Handler) {
        let _ = self.handler.set(handler);
    }

    /// This server's view of the cluster.
    pub fn view(&self) -> Option<Arc<View>> {
        self.views.current()
    }

    /// How often this server has started.
    pub fn starts(&self) -> u64 {
        self.running.greeting().life
    }

    /// Whether another server was heard recently, and has not closed its connections since.
    pub fn is_alive(&self, server: ServerId) -> bool {
        self.peers.heard_within(server, DOWN_AFTER) && !self.host.has_disconnected(server.0)
    }

    /// Whether the subscribers of another server count. While this one hears no majority, it may be the partitioned
    /// one, so it keeps their counts until its proxies have had time to leave it.
    pub fn may_be_alive(&self, server: ServerId) -> bool {
        let is_isolated = |view: Arc<View>| {
            let servers = &view.topology.servers;
            let is_heard =
                |id: &&ServerId| self.is_alive(**id) && self.peers.heard_within(**id, DOWN_AFTER / 4);
            let heard = servers.keys().filter(is_heard).count();
            2 * (heard + 1) <= servers.len()
        };
        self.is_alive(server)
            || self.peers.heard_within(server, 3 * DOWN_AFTER) && self.view().is_some_and(is_isolated)
    }

    /// Sends a request, at most once.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub async fn request(
        &self,
        server: ServerId,
        parts: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<Vec<Bytes>, ControlError> {
        let request = |cluster_id| rpc::PresenceRequest { cluster_id, parts };
        Ok(self.peers.call_member(server, request, timeout).await?.parts)
    }

    pub(crate) async fn answer(
        &self,
        request: rpc::PresenceRequest,
    ) -> Result<rpc::PresenceReply, ControlError> {
        self.local.check_cluster(&request.cluster_id)?;
        let handler = self.handler.get().ok_or(Unavailable::NoEndpoint)?;
        Ok(rpc::PresenceReply { parts: handler(request.parts).await.ok_or(Unavailable::NoEndpoint)? })
    }
}
