//! The requests between servers that make all endpoints look like one Redis.
//!
//! A request or response is a JSON header followed by binary parts. Requests are sent at most
//! once, and only to servers that are up. Nothing here is replicated or durable.

mod clients;
mod subscriptions;

pub(crate) use clients::{client_exists, invalidate, invalidate_local, query_clients, query_local_clients};
pub(crate) use subscriptions::share_subscriptions;

use crate::client::pubsub::counts::CountUpdate;
use crate::client::query::ClientQuery;
use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_node::{ControlError, PresenceTransport};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// The header of a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    /// Followed by the names. The response says whether the receiver's endpoint is in use.
    Subscriptions(CountUpdate),
    /// The response has the affected clients.
    Clients(ClientQuery),
    /// Redirected invalidations, followed by the keys. The response says whether the client exists.
    Invalidate { client: u64, is_flush: bool },
    /// Followed by the arguments. The response lists ports, and is followed by their replies.
    Command(CommandOrigin),
    /// From level 4. The response has the receiver as a candidate of the tie-breaker, if it is one.
    TieBreaker,
}

/// The client of a command that runs on all servers. Its own server has authorized the command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CommandOrigin {
    pub(crate) user: Vec<u8>,
    pub(crate) address: SocketAddr,
    pub(crate) resp3: bool,
    /// The receiver first waits for this version of the topology.
    pub(crate) topology_version: u64,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("the server is down")]
    Down,
    #[error(transparent)]
    Transport(#[from] ControlError),
    #[error("malformed response")]
    Malformed,
}

/// The other servers of the cluster. There are none in a proxy, and before a server has joined a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointPeers(OnceLock<(ServerId, Weak<PresenceTransport>)>);

impl EndpointPeers {
    pub(crate) fn join(&self, me: ServerId, transport: &Weak<PresenceTransport>) {
        self.0.get_or_init(|| (me, transport.clone()));
    }

    /// This server; 0 without a cluster.
    pub(crate) fn me(&self) -> ServerId {
        self.0.get().map_or(ServerId(0), |(me, _)| *me)
    }

    fn transport(&self) -> Option<Arc<PresenceTransport>> {
        self.0.get()?.1.upgrade()
    }

    pub(crate) fn is_alive(&self, peer: ServerId) -> bool {
        self.transport().is_some_and(|transport| transport.is_alive(peer))
    }

    /// The other servers that are up.
    pub(crate) fn live(&self) -> Vec<ServerId> {
        let view = self.transport().and_then(|transport| transport.view());
        let servers = view.iter().flat_map(|view| view.topology.servers.keys().copied());
        servers.filter(|id| *id != self.me() && self.is_alive(*id)).collect()
    }

    /// Sends a request, and returns the header and the parts of the response.
    pub(crate) async fn request<T: DeserializeOwned>(
        &self,
        peer: ServerId,
        request: &PeerRequest,
        parts: &[Bytes],
        timeout: Duration,
    ) -> Result<(T, Vec<Bytes>), PeerError> {
        let transport = self.transport().ok_or(PeerError::Down)?;
        match transport.request(peer, encode(request, parts), timeout).await {
            Ok(response) => decode(response).ok_or(PeerError::Malformed),
            Err(_) if !transport.is_alive(peer) => Err(PeerError::Down),
            Err(error) => Err(error.into()),
        }
    }
}

pub(crate) fn encode(header: &impl Serialize, parts: &[Bytes]) -> Vec<Bytes> {
    let header = serde_json::to_vec(header).expect("headers have only string and integer keys");
    [&[header.into()], parts].concat()
}

pub(crate) fn decode<T: DeserializeOwned>(mut message: Vec<Bytes>) -> Option<(T, Vec<Bytes>)> {
    let header = serde_json::from_slice(message.first()?).ok()?;
    message.remove(0);
    Some((header, message))
}
