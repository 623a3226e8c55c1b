//! Carries the requests of the log archiver between servers, and those of operators about standbys, over the peer
//! port. It does not read them.

use crate::control::{ControlError, Indefinite, Unavailable};
use crate::local::LocalServer;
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
    peers: Arc<Peers>,
    listener: Mutex<Option<mpsc::Sender<ArchiveCall>>>,
    operator_queue: mpsc::Sender<ArchiveCall>,
    operator_calls: Mutex<Option<mpsc::Receiver<ArchiveCall>>>,
}

impl ArchiveTransport {
    pub(crate) fn new(local: Arc<LocalServer>, peers: Arc<Peers>) -> ArchiveTransport {
        let (operator_queue, calls) = mpsc::channel(QUEUED_REQUESTS);
        let operator_calls = Mutex::new(Some(calls));
        ArchiveTransport { local, peers, listener: Mutex::default(), operator_queue, operator_calls }
    }

    /// The requests of [`AdminClient::ask_site`](crate::AdminClient::ask_site), for the first caller. They wait for
    /// it, because the peer port opens earlier.
    pub fn take_operator_calls(&self) -> Option<mpsc::Receiver<ArchiveCall>> {
        self.operator_calls.lock().take()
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
        let request = |cluster_id| rpc::ArchiveRequest { cluster_id, json: request.into() };
        let reply = self.peers.call_or_answer(to, request, timeout, |request| self.answer(request)).await?;
        Ok(reply.json)
    }

    pub(crate) async fn answer(
        &self,
        request: rpc::ArchiveRequest,
    ) -> Result<rpc::ArchiveReply, ControlError> {
        let is_from_operator = request.cluster_id.is_empty();
        let listener = if is_from_operator {
            self.operator_queue.clone()
        } else {
            self.local.check_cluster(&request.cluster_id)?;
            self.listener.lock().clone().ok_or(Unavailable::NoArchiver)?
        };
        let gone = || {
            if is_from_operator {
                ControlError::from(Indefinite::ShuttingDown)
            } else {
                Unavailable::NoArchiver.into()
            }
        };
        let (responder, response) = oneshot::channel();
        let call = ArchiveCall { request: request.json, responder };
        listener.send(call).await.map_err(|_| gone())?;
        let json = response.await.map_err(|_| gone())?;
        Ok(rpc::ArchiveReply { json: json.into() })
    }
}
