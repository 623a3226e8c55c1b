//! The [`PeerRpc`] of real servers: calls the admin service on the peer port, and tracks whether a request
//! has left this server.

use crate::control::cancellation::Cancellation;
use crate::control::proof::SERVER_HEADER;
use crate::control::rpc::{PeerCall, PeerRpc};
use crate::control::{ControlError, Indefinite};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ParseAddressError, ServerId};
use kvorum_proto::admin::admin_client::AdminClient;
use kvorum_raft::{AddressBook, Connector};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Response, Status};

/// The limit for a server's part of a reply such as CLIENT LIST.
const PRESENCE_REPLY_BYTES: usize = 256 << 20;

/// A channel that starts a request's [`Cancellation`] when the connection begins to write the request's
/// content.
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

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        request.headers_mut().insert(SERVER_HEADER, http::HeaderValue::from_static("1"));
        let cancellation = self.cancellation.clone();
        self.channel.call(request.map(|content| Body::new(CancellableBody { content, cancellation })))
    }
}

/// The content of a request. The other server runs nothing without it, and the connection asks for it only
/// after it has written the headers.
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

/// Sends requests over gRPC, on one connection to each server. The host name is resolved again for each new
/// connection.
pub(crate) struct GrpcPeerRpc {
    connector: Connector,
    book: AddressBook,
    channels: Arc<Mutex<BTreeMap<ServerId, (String, Channel)>>>,
}

impl GrpcPeerRpc {
    pub(crate) fn new(connector: Connector, book: AddressBook) -> GrpcPeerRpc {
        GrpcPeerRpc { connector, book, channels: Arc::default() }
    }

    fn channel(&self, to: ServerId, addr: &str) -> Result<Channel, ParseAddressError> {
        let mut channels = self.channels.lock();
        if let Some((known, channel)) = channels.get(&to)
            && known == addr
        {
            return Ok(channel.clone());
        }
        let endpoint = crate::control::endpoint::endpoint(addr)?;
        let channel = endpoint.connect_with_connector_lazy(self.connector.clone());
        channels.insert(to, (addr.to_owned(), channel.clone()));
        Ok(channel)
    }
}

impl PeerRpc for GrpcPeerRpc {
    fn send(
        &self,
        to: ServerId,
        addr: &str,
        call: PeerCall,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(), ControlError>> {
        let channel = self.channel(to, &self.book.address_of(to.0, addr));
        let channels = Arc::clone(&self.channels);
        Box::pin(async move {
            let channel = channel.map_err(|error| ControlError::NotSent(error.to_string()))?;
            let cancellation = Cancellation::default();
            let client = AdminClient::new(CancellableChannel { channel, cancellation: cancellation.clone() });
            let error = match tokio::time::timeout(timeout, dispatch(client, call)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(status)) => ControlError::from(&status),
                Err(_) => {
                    // The connection may be dead without an error. The next request opens a new one.
                    channels.lock().remove(&to);
                    Indefinite::TimedOut.into()
                }
            };
            let is_unsent = cancellation.cancel();
            match error {
                ControlError::Indefinite(cause) if is_unsent => Err(ControlError::NotSent(cause.to_string())),
                error => Err(error),
            }
        })
    }
}

async fn dispatch(mut client: AdminClient<CancellableChannel>, call: PeerCall) -> Result<(), Status> {
    match call {
        PeerCall::Describe(call) => {
            call.complete(|it| client.describe(it).map_ok(Response::into_inner)).await
        }
        PeerCall::Renew(call) => call.complete(|it| client.renew(it).map_ok(Response::into_inner)).await,
        PeerCall::Adopt(call) => call.complete(|it| client.adopt(it).map_ok(Response::into_inner)).await,
        PeerCall::Replace(call) => call.complete(|it| client.replace(it).map_ok(Response::into_inner)).await,
        PeerCall::Joined(call) => call.complete(|it| client.joined(it).map_ok(Response::into_inner)).await,
        PeerCall::Change(call) => call.complete(|it| client.change(it).map_ok(Response::into_inner)).await,
        PeerCall::Recover(call) => call.complete(|it| client.recover(it).map_ok(Response::into_inner)).await,
        PeerCall::Transfer(call) => {
            call.complete(|it| client.transfer(it).map_ok(Response::into_inner)).await
        }
        PeerCall::Publish(call) => call.complete(|it| client.publish(it).map_ok(Response::into_inner)).await,
        PeerCall::Archive(call) => call.complete(|it| client.archive(it).map_ok(Response::into_inner)).await,
        PeerCall::Console(call) => call.complete(|it| client.console(it).map_ok(Response::into_inner)).await,
        PeerCall::Move(call) => call.complete(|it| client.r#move(it).map_ok(Response::into_inner)).await,
        PeerCall::Epoch(call) => {
            // The sender limits the replies.
            let mut client = client.max_decoding_message_size(usize::MAX);
            call.complete(|it| client.epoch(it).map_ok(Response::into_inner)).await
        }
        PeerCall::Presence(call) => {
            let mut client = client.max_decoding_message_size(PRESENCE_REPLY_BYTES);
            call.complete(|it| client.presence(it).map_ok(Response::into_inner)).await
        }
        PeerCall::Forward(call) => {
            // Replies can be as large as values.
            let mut client = client.max_decoding_message_size(usize::MAX);
            call.complete(|it| client.forward(it).map_ok(Response::into_inner)).await
        }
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

    async fn call(peer_rpc: &dyn PeerRpc, addr: &str) -> ControlError {
        let call = kvorum_proto::admin::ForwardRequest::default();
        peer_rpc.call(ServerId(2), addr, call, TIMEOUT).await.unwrap_err()
    }

    #[tokio::test]
    async fn a_request_without_a_connection_was_not_sent() {
        let ports = PortBlock::take().unwrap();
        let addr = format!("127.0.0.1:{}", ports.base());
        let peer_rpc = peer_rpc();
        for _ in 0..3 {
            assert!(matches!(call(&peer_rpc, &addr).await, ControlError::NotSent(_)), "nobody listens");
        }
        assert!(matches!(call(&peer_rpc, "no address").await, ControlError::NotSent(_)));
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
        assert!(matches!(call(&peer_rpc(), &addr).await, ControlError::Indefinite(_)));
        server.abort();
    }
}
