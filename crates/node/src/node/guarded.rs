//! Checks every gRPC request of the peer port before its service sees it.

use crate::control::proof::Proof;
use crate::control::{ControlError, Denial, Rejection, Unavailable};
use crate::local::access::{PeerAccess, Purpose};
use futures::future::BoxFuture;
use kvorum_raft::GrpcCaller;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;

/// A gRPC service behind [`PeerAccess`].
#[derive(Clone)]
pub(super) struct Guarded<S> {
    pub(super) service: S,
    pub(super) access: Arc<PeerAccess>,
}

/// A method that is not named here gets the strictest check.
fn purpose_of(path: &str) -> Purpose {
    match path {
        "/kvorum.admin.v1.Admin/Describe" => Purpose::Describe,
        "/kvorum.admin.v1.Admin/Adopt" | "/kvorum.peer.v1.Peer/Snapshot" => Purpose::Replicate,
        _ => Purpose::Administer,
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Guarded { mut service, access } = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let caller: &GrpcCaller = head.extensions.get().expect("the listener describes each connection");
            let proof = || Proof::read(&MetadataMap::from_headers(head.headers.clone()));
            let error: ControlError = match access.check(caller, purpose_of(head.uri.path()), proof).await {
                Ok(()) => return service.call(http::Request::from_parts(head, body)).await,
                Err(denial @ Denial::UnknownUsers) => Unavailable::Denied(denial).into(),
                Err(denial) => Rejection::Denied(denial).into(),
            };
            Ok(Status::from(error).into_http())
        })
    }
}
