//! The HTTP port: the web console, whether the process runs, whether the server is ready, its metrics, and the failovers that it saw.
//!
//! It only reads. It answers GET and HEAD of a few paths, one request per connection, in a short time. An answer costs the client ports only a
//! short look at their counters.
//!
//! Probes get an answer whatever pages do. When all places are taken, the connection that has waited longest without a request is closed. And
//! requests of pages, which may wait for other servers, have only half of the places.
//!
//! Browsers are asked for more than others, because any page can make them send requests ([`guard`]).

mod assets;
mod exposure;
mod guard;
mod keys;
mod login;
mod proxy;
mod statistics;

use crate::console::{Clients, Console};
use crate::history::Span;
use crate::{connect, metrics};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use kvorum_frontend::{Permissions, ServerStatus, open_listener};
use kvorum_proxy::ProxyStatus;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tracing::{debug, warn};

/// How much the thread gives way to others, from 0 to 19.
const NICE: i32 = 10;
/// Connections at a time.
const CONNECTIONS: usize = 64;
/// Requests of pages at a time.
const PAGE_REQUESTS: usize = 32;
/// A client has this long to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection lives no longer than this.
const LIFETIME: Duration = Duration::from_secs(15);
/// The largest request head.
const HEAD_BYTES: usize = 16 * 1024;
/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const PLAIN: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The answer to a request without TLS where that is required.
const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\nThis server requires TLS: use https://\n";

/// The headers of every answer. The page may run its own script and ask its own server. No text that gets into it can do more, and no other site
/// can show it in a frame or read an answer.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// The open HTTP port. Dropping it closes the port.
pub struct HttpServer {
    _stop: oneshot::Sender<()>,
}

/// The process that the port belongs to.
#[derive(Clone)]
enum Site {
    Server(Arc<Console>),
    Proxy(Arc<ProxyStatus>),
}

impl Site {
    fn status(&self) -> ServerStatus {
        match self {
            Site::Server(console) => console.status.clone(),
            Site::Proxy(proxy) => ServerStatus::of_proxy(proxy.context()),
        }
    }
}

/// A connection, and whether its request has arrived.
struct HttpClient {
    task: AbortHandle,
    has_asked: Arc<AtomicBool>,
}

/// Opens the port, and answers on a thread of its own. The thread has a low priority, so that pages delay no commands when the processors are busy.
///
/// # Errors
/// When the port cannot be opened, or the thread cannot be started.
pub fn serve_http(address: SocketAddr, console: Arc<Console>) -> io::Result<HttpServer> {
    open(address, Site::Server(console))
}

/// Like [`serve_http`], with the probes and metrics of a proxy.
///
/// # Errors
/// Like [`serve_http`].
pub fn serve_proxy_http(address: SocketAddr, proxy: ProxyStatus) -> io::Result<HttpServer> {
    open(address, Site::Proxy(Arc::new(proxy)))
}

fn open(address: SocketAddr, site: Site) -> io::Result<HttpServer> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _there = runtime.enter();
        open_listener(address)?
    };
    let (stop, stopped) = oneshot::channel();
    thread::Builder::new().name("kvorum-http".to_owned()).spawn(move || {
        if let Err(error) = kvorum_platform::cpu::lower_thread_priority(NICE) {
            debug!(%error, "cannot lower the priority of the HTTP thread");
        }
        runtime.block_on(async {
            tokio::select! {
                () = serve(listener, site) => {}
                _ = stopped => {}
            }
        });
    })?;
    Ok(HttpServer { _stop: stop })
}

async fn serve(listener: TcpListener, site: Site) {
    let pages = Arc::new(Semaphore::new(PAGE_REQUESTS));
    let mut connections = JoinSet::new();
    let mut clients: VecDeque<HttpClient> = VecDeque::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    clients.retain(|client| !client.task.is_finished());
                    if clients.len() >= CONNECTIONS {
                        let silent = clients.iter().position(|client| !client.has_asked.load(Ordering::Relaxed));
                        // Without room the connection is closed, which tells a probe as much as a time-out would.
                        let Some(silent) = silent.and_then(|at| clients.remove(at)) else { continue };
                        silent.task.abort();
                    }
                    let has_asked = Arc::new(AtomicBool::new(false));
                    let answering = answer(stream, site.clone(), Arc::clone(&pages), Arc::clone(&has_asked));
                    let task = connections.spawn(async move {
                        if tokio::time::timeout(LIFETIME, answering).await.is_err() {
                            debug!("HTTP connection timed out");
                        }
                    });
                    clients.push_back(HttpClient { task, has_asked });
                }
                Err(error) => {
                    warn!(%error, "cannot accept an HTTP connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn answer(stream: TcpStream, site: Site, pages: Arc<Semaphore>, has_asked: Arc<AtomicBool>) {
    let Ok(from) = stream.peer_addr() else { return };
    let Some(stream) = site.status().negotiate_tls(stream, NEEDS_TLS).await else { return };
    let service = service_fn(move |request: Request<Incoming>| {
        has_asked.store(true, Ordering::Relaxed);
        let site = site.clone();
        let pages = Arc::clone(&pages);
        async move {
            Ok::<_, Infallible>(match site {
                Site::Server(console) => respond((&request, from), &console, &pages).await,
                Site::Proxy(status) => proxy::respond(&request, &status).await,
            })
        }
    });
    let served = http1::Builder::new()
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        debug!(%error, "HTTP connection lost");
    }
}

async fn respond(
    (request, from): (&Request<Incoming>, SocketAddr),
    console: &Console,
    pages: &Semaphore,
) -> Response<Full<Bytes>> {
    let (path, headers) = (request.uri().path(), request.headers());
    let admits_standby = request.uri().query() == Some("or-standby");
    let page = assets::find(path);
    let is_probe = ["/healthz", "/readyz"].contains(&path);
    let key_route = keys::Route::of(path);
    let is_console = ["/console/overview", "/console/history", "/console/details"].contains(&path)
        || path == "/console/connect"
        || key_route.is_some()
        || statistics::PATHS.contains(&path);
    let is_monitoring = ["/metrics", "/events"].contains(&path);
    if !is_probe && !is_console && !is_monitoring && page.is_none() {
        return text(StatusCode::NOT_FOUND, PLAIN, "not found\n");
    }
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return method_not_allowed();
    }
    // Load balancers and Prometheus ask under any name. The answer to a probe is no secret, so other sites may ask for it, too.
    let is_known = |host: &str| is_monitoring || console.is_own_host(host);
    if !is_probe && let Err(refusal) = guard::check(headers, path == "/", is_known) {
        return text(StatusCode::FORBIDDEN, PLAIN, refusal.text());
    }
    let part = match path {
        "/console/details" | statistics::BACKUPS => Some(login::Part::Names),
        _ => (!is_probe && console.status.settings().http_auth.get()).then_some(login::Part::Figures),
    };
    let Ok(_place) = (is_console || part.is_some()).then(|| pages.try_acquire()).transpose() else {
        return text(StatusCode::SERVICE_UNAVAILABLE, PLAIN, "too many concurrent console requests\n");
    };
    if let Some(route) = key_route {
        return keys::respond(route, request, from, console).await;
    }
    let user = match part {
        Some(part) => match login::check(&console.status, headers, from, part).await {
            Ok(user) => Some(user),
            Err(refusal) => return refused(part, refusal),
        },
        None => None,
    };
    if path == "/console/connect" {
        return text(StatusCode::OK, JSON, connect::json(&console.node, &console.status) + "\n");
    }
    if let Some((kind, content)) = page {
        return text(StatusCode::OK, kind, content);
    }
    if path == "/console/overview" {
        let may_see_names = login::check(&console.status, headers, from, login::Part::Names).await.is_ok();
        let clients = if may_see_names { Clients::Named } else { Clients::Hidden };
        return respond_with_overview(request.uri().query(), console, clients).await;
    }
    if is_console {
        return respond_with_json(path, request.uri().query(), console, user.as_ref()).await;
    }
    match path {
        "/healthz" => text(StatusCode::OK, PLAIN, "ok\n"),
        "/readyz" => readiness(&unready(&console.node, admits_standby)),
        "/events" => text(StatusCode::OK, JSON, console.node.timeline_json() + "\n"),
        _ => {
            // When all places for waiting requests are taken, the last reports have to do.
            if let Ok(_place) = pages.try_acquire() {
                console.refresh().await;
            }
            let body = metrics::render(&console.node, &console.status, |out| {
                crate::health::metrics::report(&console.node, &console.problems(), out);
            });
            text(StatusCode::OK, PROMETHEUS, body)
        }
    }
}

/// Why the server should get no clients. With `admits_standby`, the probe only asks whether the server does its job.
fn unready(node: &kvorum_node::Node, admits_standby: bool) -> Vec<String> {
    let is_standby = node.backup_status().borrow().standby.as_ref().is_some_and(|it| it.knows_no_cluster);
    if admits_standby && is_standby {
        return Vec::new();
    }
    let mut reasons = node.unready();
    if !admits_standby && node.is_replaced() {
        reasons.push("the cluster was replaced by its standby".to_owned());
    }
    reasons
}

async fn respond_with_overview(
    query: Option<&str>,
    console: &Console,
    clients: Clients,
) -> Response<Full<Bytes>> {
    let after = query.and_then(|query| query.strip_prefix("after="));
    match after.map_or(Ok(0), str::parse) {
        Ok(after) => text(StatusCode::OK, JSON, console.overview(after, clients).await),
        Err(_) => text(
            StatusCode::BAD_REQUEST,
            PLAIN,
            "invalid `after`: expected milliseconds since the Unix epoch\n",
        ),
    }
}

async fn respond_with_json(
    path: &str,
    query: Option<&str>,
    console: &Console,
    user: Option<&Permissions>,
) -> Response<Full<Bytes>> {
    if statistics::PATHS.contains(&path) {
        return statistics::respond(path, query, console).await;
    }
    let span = match query.and_then(|query| query.strip_prefix("span=")).map(Span::named) {
        Some(None) => {
            return text(
                StatusCode::BAD_REQUEST,
                PLAIN,
                "invalid `span`: expected minutes, hour, day or week\n",
            );
        }
        span => span.flatten(),
    };
    if path == "/console/history" {
        return match console.past(span.unwrap_or(Span::Hour)).await {
            Some(past) => text(StatusCode::OK, JSON, past + "\n"),
            None => text(
                StatusCode::SERVICE_UNAVAILABLE,
                PLAIN,
                "history is unavailable; check `history-days` and the server log\n",
            ),
        };
    }
    text(StatusCode::OK, JSON, console.details(span, user).await + "\n")
}

fn method_not_allowed() -> Response<Full<Bytes>> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, PLAIN, "method not allowed: use GET or HEAD\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response
}

fn readiness(reasons: &[String]) -> Response<Full<Bytes>> {
    match reasons {
        [] => text(StatusCode::OK, PLAIN, "ok\n"),
        reasons => text(StatusCode::SERVICE_UNAVAILABLE, PLAIN, reasons.join("\n") + "\n"),
    }
}

fn refused(part: login::Part, refusal: login::Refusal) -> Response<Full<Bytes>> {
    use login::{Part, Refusal};
    let (status, why) = match (part, refusal) {
        (_, Refusal::Remote(denial)) => return text(StatusCode::FORBIDDEN, PLAIN, format!("{denial}\n")),
        (Part::Names, Refusal::Password) => {
            (StatusCode::UNAUTHORIZED, "missing or invalid password in the X-Kvorum-Password header\n")
        }
        (Part::Names, Refusal::Rights) => {
            (StatusCode::FORBIDDEN, "permission denied: requires +client|list +slowlog|get %R~*\n")
        }
        (Part::Figures, Refusal::Password) => (StatusCode::UNAUTHORIZED, "authentication required\n"),
        (Part::Figures, Refusal::Rights) => (StatusCode::FORBIDDEN, "permission denied: requires +info\n"),
    };
    let mut response = text(status, PLAIN, why);
    // The page has a form of its own for the names.
    if (part, refusal) == (Part::Figures, Refusal::Password) {
        response
            .headers_mut()
            .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Kvorum\", charset=\"UTF-8\""));
    }
    response
}

fn text(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    for (name, value) in HEADERS {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}
