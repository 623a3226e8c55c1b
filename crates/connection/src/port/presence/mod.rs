//! The requests between servers that make all endpoints look like one Redis.
//!
//! A request or response is a JSON header followed by binary parts. Requests are sent at most
//! once, and only to servers that are up. Nothing here is replicated or durable.

mod clients;

pub(crate) use clients::client_exists;
pub(crate) use clients::invalidate;
pub use clients::invalidate_local;
pub use clients::query_clients;
pub use clients::query_local_clients;

use crate::client::pubsub::counts::CountUpdate;
use crate::client::query::ClientQuery;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The header of a request.
#[derive(Debug, Serialize, Deserialize)]
pub enum PeerRequest {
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
pub struct CommandOrigin {
    pub user: Vec<u8>,
    pub address: SocketAddr,
    pub resp3: bool,
    /// The receiver first waits for this version of the topology.
    pub topology_version: u64,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("the server is down")]
    Down,
    #[error(transparent)]
    Transport(Box<dyn std::error::Error + Send + Sync>),
    #[error("malformed response")]
    Malformed,
}

/// Carries requests to the other servers.
pub trait PeerTransport: Send + Sync {
    /// Whether a server is up.
    fn is_alive(&self, peer: ServerId) -> bool;

    /// All servers of the cluster.
    fn servers(&self) -> Vec<ServerId>;

    /// Sends a request at most once.
    fn request(
        &self,
        peer: ServerId,
        request: Vec<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Vec<Bytes>, PeerError>>;
}

impl std::fmt::Debug for dyn PeerTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerTransport")
    }
}

/// The other servers of the cluster. There are none in a proxy, and before a server has joined a cluster.
#[derive(Clone, Debug, Default)]
pub struct EndpointPeers(OnceLock<(ServerId, Arc<dyn PeerTransport>)>);

impl EndpointPeers {
    pub fn join(&self, me: ServerId, transport: Arc<dyn PeerTransport>) {
        self.0.get_or_init(|| (me, transport));
    }

    /// This server; 0 without a cluster.
    pub fn me(&self) -> ServerId {
        self.0.get().map_or(ServerId(0), |(me, _)| *me)
    }

    fn transport(&self) -> Option<&dyn PeerTransport> {
        Some(&*self.0.get()?.1)
    }

    pub fn is_alive(&self, peer: ServerId) -> bool {
        self.transport().is_some_and(|transport| transport.is_alive(peer))
    }

    /// The other servers that are up.
    pub fn live(&self) -> Vec<ServerId> {
        let servers = self.transport().map(PeerTransport::servers).unwrap_or_default();
        servers.into_iter().filter(|id| *id != self.me() && self.is_alive(*id)).collect()
    }

    /// Sends a request, and returns the header and the parts of the response.
    pub async fn request<T: DeserializeOwned>(
        &self,
        peer: ServerId,
        request: &PeerRequest,
        parts: &[Bytes],
        timeout: Duration,
    ) -> Result<(T, Vec<Bytes>), PeerError> {
        let transport = self.transport().ok_or(PeerError::Down)?;
        decode(transport.request(peer, encode(request, parts), timeout).await?).ok_or(PeerError::Malformed)
    }
}

pub fn encode(header: &impl Serialize, parts: &[Bytes]) -> Vec<Bytes> {
    let header = serde_json::to_vec(header).expect("headers have only string and integer keys");
    [&[header.into()], parts].concat()
}

pub fn decode<T: DeserializeOwned>(mut message: Vec<Bytes>) -> Option<(T, Vec<Bytes>)> {
    let header = serde_json::from_slice(message.first()?).ok()?;
    message.remove(0);
    Some((header, message))
}
