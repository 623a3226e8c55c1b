//! Requests between servers besides Raft's messages: short questions with one answer, behind the trait [`PeerRpc`].
//!
//! [`GrpcPeerRpc`] uses the admin service on the peer port. A simulation calls the other [`Node`](crate::Node)
//! directly, through its own network. Each request is sent at most once. An error says whether the request may have
//! arrived ([`CallError`]).

use crate::shard::proposer::cancellation::Cancellation;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use kvorum_proto::admin::{self as rpc, admin_client};
use kvorum_raft::{AddressBook, Connector};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

/// The receiver of a call that goes to exactly the given address. No server has the number 0, so the address book has no entry for it.
pub(crate) const ANY_SERVER: ServerId = ServerId(0);

/// A request from one server to another.
#[derive(Clone, PartialEq, Debug)]
pub enum Call {
    /// Asks a server for its identity.
    Describe(rpc::DescribeRequest),
    /// Tells a server that its cluster does not accept its identity any more.
    Renew(rpc::RenewRequest),
    /// Makes a new server a member of a cluster.
    Adopt(rpc::AdoptRequest),
    /// Asks the leader of the meta group to replace a replica by a new one.
    Replace(rpc::ReplaceRequest),
    /// Tells the leader of the meta group that a replica has joined.
    Joined(rpc::JoinedRequest),
    /// Asks the leader of the meta group to change the servers of the cluster, or the placement of replicas.
    Change(rpc::ChangeRequest),
    /// Asks the server of a shard's leader to transfer the leadership.
    Transfer(rpc::TransferRequest),
    /// Asks the server of a shard's leader to run commands of a client.
    Forward(rpc::ForwardRequest),
    /// Passes messages to the subscribers of a server.
    Publish(rpc::PublishRequest),
    /// A question of the web console.
    Console(rpc::ConsoleRequest),
    /// A question about moves of slots.
    Move(rpc::MoveRequest),
}

/// The answer to the [`Call`] of the same name.
#[derive(Clone, PartialEq, Debug)]
#[expect(clippy::large_enum_variant, reason = "an answer is matched at once, and never stored")]
pub enum Answer {
    /// Answers [`Call::Describe`].
    Describe(rpc::DescribeReply),
    /// Answers [`Call::Renew`].
    Renew(rpc::RenewReply),
    /// Answers [`Call::Adopt`].
    Adopt(rpc::AdoptReply),
    /// Answers [`Call::Replace`].
    Replace(rpc::ReplaceReply),
    /// Answers [`Call::Joined`].
    Joined(rpc::JoinedReply),
    /// Answers [`Call::Change`].
    Change(rpc::ChangeReply),
    /// Answers [`Call::Transfer`].
    Transfer(rpc::TransferReply),
    /// Answers [`Call::Forward`].
    Forward(rpc::ForwardReply),
    /// Answers [`Call::Publish`].
    Publish(rpc::PublishReply),
    /// Answers [`Call::Console`].
    Console(rpc::ConsoleReply),
    /// Answers [`Call::Move`].
    Move(rpc::MoveReply),
}

/// Why a request has no answer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// Definite: no part of the request was sent, because there was no connection or the time-out passed.
    #[error("{0}")]
    NotSent(String),
    /// The request may have arrived. The other server refused it or did not answer.
    #[error("{0}")]
    Unanswered(String),
}

/// A text alone does not say whether the request arrived, so the request counts as possibly arrived.
impl From<String> for CallError {
    fn from(words: String) -> CallError {
        CallError::Unanswered(words)
    }
}

impl From<&str> for CallError {
    fn from(words: &str) -> CallError {
        CallError::Unanswered(words.to_owned())
    }
}

/// The text alone, for callers that need not know whether the request arrived.
impl From<CallError> for String {
    fn from(error: CallError) -> String {
        error.to_string()
    }
}

/// Sends requests to other servers. Addresses are peer addresses, `host:port`.
pub trait PeerRpc: Send + Sync + 'static {
    /// Sends a request to server `to` at `addr`. Fails after `timeout` at the latest.
    fn call(
        &self,
        to: ServerId,
        addr: &str,
        call: Call,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answer, CallError>>;
}

/// A channel that starts a request's [`Cancellation`] when the connection begins to write the request's content.
#[derive(Clone)]
struct CancellableChannel {
    channel: Channel,
    cancellation: Cancellation,
}

impl Service<http::Request<Body>> for CancellableChannel {
    type Response = <Channel as Service<http::Request<Body>>>::Response;
    type Error = <Channel as Service<http::Request<Body>>>::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let cancellation = self.cancellation.clone();
        self.channel.call(request.map(|content| Body::new(CancellableBody { content, cancellation })))
    }
}

/// The content of a request. The other server runs nothing without it, and the connection asks for it only after it has
/// written the headers.
struct CancellableBody {
    content: Body,
    cancellation: Cancellation,
}

impl http_body::Body for CancellableBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Self::Data>, Self::Error>>> {
        if self.cancellation.start() {
            Pin::new(&mut self.content).poll_frame(cx)
        } else {
            Poll::Ready(Some(Err(Status::cancelled("the request was cancelled"))))
        }
    }
}

/// Sends requests over gRPC, on one connection to each server. The host name is resolved again for each new connection.
pub(crate) struct GrpcPeerRpc {
    connector: Connector,
    book: AddressBook,
    channels: Arc<Mutex<BTreeMap<ServerId, (String, Channel)>>>,
}

impl GrpcPeerRpc {
    pub(crate) fn new(connector: Connector, book: AddressBook) -> GrpcPeerRpc {
        GrpcPeerRpc { connector, book, channels: Arc::default() }
    }

    fn channel(&self, to: ServerId, addr: &str) -> Result<Channel, String> {
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&to)
            && known == addr
        {
            return Ok(channel.clone());
        }
        let endpoint = crate::peer::endpoint::endpoint(addr).map_err(|error| error.to_string())?;
        let channel = endpoint.connect_with_connector_lazy(self.connector.clone());
        channels.insert(to, (addr.to_owned(), channel.clone()));
        Ok(channel)
    }
}

impl PeerRpc for GrpcPeerRpc {
    fn call(
        &self,
        to: ServerId,
        addr: &str,
        call: Call,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answer, CallError>> {
        let channel = self.channel(to, &self.book.address_of(to.0, addr));
        let channels = Arc::clone(&self.channels);
        let cancellation = Cancellation::default();
        let shared = cancellation.clone();
        let asking = async move {
            let channel = CancellableChannel { channel: channel?, cancellation: shared };
            let mut client = admin_client::AdminClient::new(channel);
            let answer = match call {
                Call::Describe(request) => {
                    client.describe(request).await.map(|reply| Answer::Describe(reply.into_inner()))
                }
                Call::Renew(request) => {
                    client.renew(request).await.map(|reply| Answer::Renew(reply.into_inner()))
                }
                Call::Adopt(request) => {
                    client.adopt(request).await.map(|reply| Answer::Adopt(reply.into_inner()))
                }
                Call::Replace(request) => {
                    client.replace(request).await.map(|reply| Answer::Replace(reply.into_inner()))
                }
                Call::Joined(request) => {
                    client.joined(request).await.map(|reply| Answer::Joined(reply.into_inner()))
                }
                Call::Change(request) => {
                    client.change(request).await.map(|reply| Answer::Change(reply.into_inner()))
                }
                Call::Transfer(request) => {
                    client.transfer(request).await.map(|reply| Answer::Transfer(reply.into_inner()))
                }
                Call::Publish(request) => {
                    client.publish(request).await.map(|reply| Answer::Publish(reply.into_inner()))
                }
                Call::Console(request) => {
                    client.console(request).await.map(|reply| Answer::Console(reply.into_inner()))
                }
                Call::Move(request) => {
                    client.r#move(request).await.map(|reply| Answer::Move(reply.into_inner()))
                }
                Call::Forward(request) => {
                    // Replies can be as large as values.
                    let mut client = client.max_decoding_message_size(usize::MAX);
                    match client.forward(request).await {
                        Ok(reply) => Ok(Answer::Forward(reply.into_inner())),
                        // The other server runs a version without this request, so no command ran.
                        Err(status) if status.code() == tonic::Code::Unimplemented => {
                            Ok(Answer::Forward(rpc::ForwardReply::default()))
                        }
                        Err(status) => Err(status),
                    }
                }
            };
            answer.map_err(|status| status.message().to_owned())
        };
        let asking = tokio::time::timeout(timeout, asking);
        asking
            .map(move |outcome| {
                let outcome = outcome.unwrap_or_else(|_| {
                    // The connection may be dead without an error. The next request opens a new one.
                    channels.lock().remove(&to);
                    Err("no answer in time".to_owned())
                });
                outcome.map_err(|words| match cancellation.cancel() {
                    true => CallError::NotSent(words),
                    false => CallError::Unanswered(words),
                })
            })
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_testkit::{os::ports::PortBlock, wait::TIMEOUT};
    use tokio::io::AsyncReadExt;

    fn peer_rpc() -> GrpcPeerRpc {
        GrpcPeerRpc::new(Connector::new(TIMEOUT, BTreeMap::new()), AddressBook::default())
    }

    async fn call(peer_rpc: &GrpcPeerRpc, addr: &str) -> CallError {
        let call = Call::Forward(rpc::ForwardRequest::default());
        peer_rpc.call(ServerId(2), addr, call, TIMEOUT).await.unwrap_err()
    }

    #[tokio::test]
    async fn a_request_without_a_connection_was_not_sent() {
        let ports = PortBlock::take().unwrap();
        let addr = format!("127.0.0.1:{}", ports.base());
        let peer_rpc = peer_rpc();
        for _ in 0..3 {
            assert!(matches!(call(&peer_rpc, &addr).await, CallError::NotSent(_)), "nobody listens");
        }
        assert!(matches!(call(&peer_rpc, "no address").await, CallError::NotSent(_)));
    }

    #[tokio::test]
    async fn a_request_that_was_written_may_have_arrived() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        // Reads requests and never answers.
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut bytes = [0; 4096];
            assert!(stream.read(&mut bytes).await.unwrap() > 0);
            // The timeout of the call passes in virtual time.
            tokio::time::pause();
            while stream.read(&mut bytes).await.is_ok_and(|read| read > 0) {}
        });
        assert!(matches!(call(&peer_rpc(), &addr).await, CallError::Unanswered(_)));
        server.abort();
    }
}
