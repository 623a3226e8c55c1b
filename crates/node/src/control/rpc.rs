//! Typed requests between servers, other than Raft's messages.
//!
//! Each request type implements [`Rpc`], which names its response. A [`PeerRpc`] delivers requests: over
//! gRPC, or through a simulated network.
//!
//! Contract: a request is sent at most once, and its [`ControlError`] says whether it may have taken effect.

use crate::control::{ControlError, Indefinite};
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Addresses whichever server listens at the given address. No server has ID 0, so the address book never
/// redirects such a call.
pub(crate) const ANY_SERVER: ServerId = ServerId(0);

/// A request from one server to another.
pub trait Rpc: Sized + Send + 'static {
    /// The result of a successful request.
    type Response: Send + 'static;

    /// Wraps the request for a [`PeerRpc`].
    fn into_call(exchange: Exchange<Self>) -> PeerCall;
}

/// Delivers requests to other servers.
pub trait PeerRpc: Send + Sync + 'static {
    /// Has server `to`, at the peer address `addr`, complete the call. Fails after `timeout` at the latest.
    fn send(
        &self,
        to: ServerId,
        addr: &str,
        call: PeerCall,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(), ControlError>>;
}

impl dyn PeerRpc {
    /// Sends a request and returns its response.
    pub(crate) fn call<R: Rpc>(
        &self,
        to: ServerId,
        addr: &str,
        request: R,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<R::Response, ControlError>> {
        let (responder, mut response) = oneshot::channel();
        let sending = self.send(to, addr, R::into_call(Exchange { request, responder }), timeout);
        Box::pin(async move {
            sending.await?;
            response.try_recv().map_err(|error| Indefinite::invalid_response(error).into())
        })
    }
}

/// A request, and the channel for its response.
pub struct Exchange<R: Rpc> {
    request: R,
    responder: oneshot::Sender<R::Response>,
}

impl<R: Rpc> Exchange<R> {
    /// For a simulated network that treats some requests differently.
    pub fn request(&self) -> &R {
        &self.request
    }

    /// The same request, for a simulated network that repeats it. Nobody gets its response.
    #[must_use]
    pub fn duplicate(&self) -> Exchange<R>
    where
        R: Clone,
    {
        Exchange { request: self.request.clone(), responder: oneshot::channel().0 }
    }

    /// Runs `handler` on the request, and passes its response to the caller.
    pub(crate) async fn complete<E, F>(self, handler: impl FnOnce(R) -> F) -> Result<(), E>
    where
        F: Future<Output = Result<R::Response, E>>,
    {
        let response = handler(self.request).await?;
        // The caller may have stopped waiting.
        let _ = self.responder.send(response);
        Ok(())
    }
}

macro_rules! peer_calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty,)*) => {
        /// An [`Exchange`] of any request type.
        pub enum PeerCall {
            $($(#[$doc])* $name(Exchange<$request>),)*
        }

        $(impl Rpc for $request {
            type Response = $response;

            fn into_call(exchange: Exchange<Self>) -> PeerCall {
                PeerCall::$name(exchange)
            }
        })*
    };
}

peer_calls! {
    /// Asks a server for its identity.
    Describe(rpc::DescribeRequest) -> rpc::DescribeReply,
    /// Tells a server that its cluster does not accept its identity any more.
    Renew(rpc::RenewRequest) -> rpc::RenewReply,
    /// Makes a new server a member of a cluster.
    Adopt(rpc::AdoptRequest) -> rpc::AdoptReply,
    /// Asks the leader of the meta group to replace a replica by a new one.
    Replace(rpc::ReplaceRequest) -> rpc::ReplaceReply,
    /// Tells the leader of the meta group that a replica has joined.
    Joined(rpc::JoinedRequest) -> rpc::JoinedReply,
    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas.
    Change(rpc::ChangeRequest) -> rpc::ChangeReply,
    /// A request about the recovery of a shard.
    Recover(rpc::RecoverRequest) -> rpc::RecoverReply,
    /// Asks the server of a shard's leader to transfer the leadership.
    Transfer(rpc::TransferRequest) -> rpc::TransferReply,
    /// Asks the server of a shard's leader to run commands of a client.
    Forward(rpc::ForwardRequest) -> rpc::ForwardReply,
    /// Passes messages to the subscribers of a server.
    Publish(rpc::PublishRequest) -> rpc::PublishReply,
    /// A request of the web console.
    Console(rpc::ConsoleRequest) -> rpc::ConsoleReply,
    /// A request of another server's endpoint.
    Presence(rpc::PresenceRequest) -> rpc::PresenceReply,
    /// A request of the log archiver.
    Archive(rpc::ArchiveRequest) -> rpc::ArchiveReply,
    /// A request about slot migrations.
    Move(rpc::MoveRequest) -> rpc::MoveReply,
    /// A step of cross-slot requests.
    Epoch(rpc::EpochRequest) -> rpc::EpochReply,
}

impl PeerCall {
    /// A call whose response is discarded.
    pub fn one_way<R: Rpc>(request: R) -> PeerCall {
        R::into_call(Exchange { request, responder: oneshot::channel().0 })
    }
}
