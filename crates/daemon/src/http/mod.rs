//! The HTTP port of a server or proxy. It takes one request per connection, in a short time.
//!
//! When all places are taken, the connection that has waited longest without a request is closed, so that probes get an answer.

pub mod guard;
pub mod response;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use kvorum_connection::port::BACKLOG;
use kvorum_connection::port::server::tls::{ClientTls, negotiate};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tracing::{debug, warn};

/// How much the thread gives way to others, from 0 to 19.
const NICE: i32 = 10;
/// Connections at a time.
const CONNECTIONS: usize = 64;
/// A client has this long to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection lives no longer than this.
const LIFETIME: Duration = Duration::from_secs(15);
/// The largest request head.
const HEAD_BYTES: usize = 16 * 1024;
/// Pause after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The answer to a request without TLS where that is required.
const NEEDS_TLS: &[u8] = b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\nThis server requires TLS: use https://\n";

/// What a port serves.
pub trait Site: Send + Sync + 'static {
    /// The TLS settings of the process.
    fn tls(&self) -> Arc<ClientTls>;

    /// Answers a request that has come from this address.
    fn respond(
        &self,
        request: &Request<Incoming>,
        from: SocketAddr,
    ) -> impl Future<Output = Response<Full<Bytes>>> + Send;
}

/// The open HTTP port. Dropping it closes the port.
pub struct HttpServer {
    _stop: oneshot::Sender<()>,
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
pub fn open(address: SocketAddr, site: impl Site) -> io::Result<HttpServer> {
    // This comes first, because dropping a runtime within another one panics.
    let listener = kvorum_platform::net::listen(address, BACKLOG)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _there = runtime.enter();
        TcpListener::from_std(listener)?
    };
    let (stop, stopped) = oneshot::channel();
    thread::Builder::new().name("kvorum-http".to_owned()).spawn(move || {
        if let Err(error) = kvorum_platform::cpu::lower_thread_priority(NICE) {
            debug!(%error, "cannot lower the priority of the HTTP thread");
        }
        runtime.block_on(async {
            tokio::select! {
                () = serve(listener, Arc::new(site)) => {}
                _ = stopped => {}
            }
        });
    })?;
    Ok(HttpServer { _stop: stop })
}

async fn serve(listener: TcpListener, site: Arc<impl Site>) {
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
                    let answering = answer(stream, Arc::clone(&site), Arc::clone(&has_asked));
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

async fn answer(stream: TcpStream, site: Arc<impl Site>, has_asked: Arc<AtomicBool>) {
    let Ok(from) = stream.peer_addr() else { return };
    let Some(stream) = negotiate(stream, &site.tls(), NEEDS_TLS).await else { return };
    let service = service_fn(move |request: Request<Incoming>| {
        has_asked.store(true, Ordering::Relaxed);
        let site = Arc::clone(&site);
        async move { Ok::<_, Infallible>(site.respond(&request, from).await) }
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
