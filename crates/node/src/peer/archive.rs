//! Carries the requests of the log archiver between servers, over the peer port. It does not read them.

use crate::control::{ControlError, Rejection, Unavailable};
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Further requests wait until the archiver takes one.
const QUEUED_REQUESTS: usize = 64;

/// A request to this server's archiver.
pub struct ArchiveCall {
    /// The encoded request.
    pub request: Bytes,
    /// Takes the encoded response.
    pub responder: oneshot::Sender<Vec<u8>>,
}

/// Connects the archivers of a cluster.
pub struct ArchiveTransport {
    local: Arc<LocalServer>,
    views: Arc<Views>,
    peers: Arc<Peers>,
    listener: Mutex<Option<mpsc::Sender<ArchiveCall>>>,
}

impl ArchiveTransport {
    pub(crate) fn new(local: Arc<LocalServer>, views: Arc<Views>, peers: Arc<Peers>) -> ArchiveTransport {
        ArchiveTransport { local, views, peers, listener: Mutex::default() }
    }

    /// The requests to this server. Without a receiver, they are rejected.
    pub fn listen(&self) -> mpsc::Receiver<ArchiveCall> {
        let (listener, calls) = mpsc::channel(QUEUED_REQUESTS);
        *self.listener.lock() = Some(listener);
        calls
    }

    /// Sends a request to a server, which may be this one.
    ///
    /// # Errors
    /// When the server does not respond in time, or has no archiver.
    pub async fn call(
        &self,
        to: ServerId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Bytes, ControlError> {
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let addr = view.topology.server(to).ok_or(Rejection::UnknownServer(to))?.peer_addr();
        let request =
            rpc::ArchiveRequest { cluster_id: view.topology.cluster_id.clone(), json: request.into() };
        let reply = if self.local.identity().server_id == Some(to) {
            self.answer(request).await?
        } else {
            self.peers.rpc().call(to, &addr, request, timeout).await?
        };
        Ok(reply.json)
    }

    pub(crate) async fn answer(
        &self,
        request: rpc::ArchiveRequest,
    ) -> Result<rpc::ArchiveReply, ControlError> {
        if self.local.cluster_id().as_deref() != Some(&*request.cluster_id) {
            return Err(Rejection::WrongCluster.into());
        }
        let listener = self.listener.lock().clone().ok_or(Unavailable::NoArchiver)?;
        let (responder, response) = oneshot::channel();
        let call = ArchiveCall { request: request.json, responder };
        listener.send(call).await.map_err(|_| Unavailable::NoArchiver)?;
        let json = response.await.map_err(|_| Unavailable::NoArchiver)?;
        Ok(rpc::ArchiveReply { json: json.into() })
    }
}
