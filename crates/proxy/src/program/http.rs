//! The paths of a proxy's HTTP port.

use crate::ProxyStatus;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use kvorum_connection::port::server::tls::ClientTls;
use kvorum_daemon::http::response::{PLAIN, PROMETHEUS, method_not_allowed, readiness, text};
use kvorum_daemon::http::{Site, guard};
use std::net::SocketAddr;
use std::sync::Arc;

impl Site for ProxyStatus {
    fn tls(&self) -> Arc<ClientTls> {
        Arc::clone(&self.context().tls)
    }

    async fn respond(&self, request: &Request<Incoming>, _from: SocketAddr) -> Response<Full<Bytes>> {
        match request.uri().path() {
            _ if ![Method::GET, Method::HEAD].contains(request.method()) => method_not_allowed(),
            "/healthz" => text(StatusCode::OK, PLAIN, "ok\n"),
            "/readyz" => readiness(&self.unready().await),
            "/metrics" => match guard::check(request.headers(), false, |_| true) {
                Ok(()) => text(StatusCode::OK, PROMETHEUS, self.metrics()),
                Err(refusal) => text(StatusCode::FORBIDDEN, PLAIN, refusal.text()),
            },
            _ => text(StatusCode::NOT_FOUND, PLAIN, "not found\n"),
        }
    }
}
