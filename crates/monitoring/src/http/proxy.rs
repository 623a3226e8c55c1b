//! The paths of a proxy's HTTP port.

use super::{PLAIN, PROMETHEUS, guard, method_not_allowed, readiness, text};
use crate::metrics;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use kvorum_proxy::ProxyStatus;

pub(super) async fn respond(request: &Request<Incoming>, proxy: &ProxyStatus) -> Response<Full<Bytes>> {
    match request.uri().path() {
        _ if ![Method::GET, Method::HEAD].contains(request.method()) => method_not_allowed(),
        "/healthz" => text(StatusCode::OK, PLAIN, "ok\n"),
        "/readyz" => readiness(&proxy.unready().await),
        "/metrics" => match guard::check(request.headers(), false, |_| true) {
            Ok(()) => text(StatusCode::OK, PROMETHEUS, metrics::render_proxy(proxy)),
            Err(refusal) => text(StatusCode::FORBIDDEN, PLAIN, refusal.text()),
        },
        _ => text(StatusCode::NOT_FOUND, PLAIN, "not found\n"),
    }
}
