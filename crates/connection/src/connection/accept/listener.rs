//! The listener of one client port: accepts connections, and closes those that are idle or leave replies unread for too long.
//!
//! Connections are accepted a few at a time, and other tasks run in between. Further connections wait in the kernel's
//! queue and are not lost.

use super::intake::Intake;
use crate::client::Client;
use crate::limits::admission::{Refusal, Rules};
use crate::port::server::tls::{NEEDS_TLS, negotiate};
use crate::port::state::PortState;
use crate::port::{BACKLOG, Port, ServerContext};
use crate::stats::clock::NextTurn;
use crate::stats::{SAMPLE_INTERVAL, clock};
use futures::FutureExt;
use kvorum_config::{Settings, TlsMode};
use kvorum_platform::net;
use kvorum_tls::Stream;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinError, JoinSet};
use tracing::{error, warn};

/// Pause after a failed accept. Most likely the process has no file descriptor left, and only closing connections or time can help.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How long connections may take to finish when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a closing port checks for remaining connections.
const DRAIN_INTERVAL: Duration = Duration::from_millis(5);
/// Connections accepted before other tasks run.
const ACCEPT_TURN: usize = 16;
/// Unanswered probes after which TCP gives a client up, as in Redis.
const KEEPALIVE_PROBES: u32 = 3;
/// How often a port without connections is sampled.
const EMPTY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the log reports that clients are refused.
pub const REFUSAL_INTERVAL: Duration = Duration::from_secs(10);

/// Refused clients of all ports that get a handshake at a time, so that they can read the reason, and how long that may take.
static REFUSING: Semaphore = Semaphore::const_new(16);
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Clients know this refusal by its first words.
pub const DENIED: &str = "DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the default user. \
    Only clients on this server's machine may connect. Set requirepass, or protected-mode to false.";

/// Listens on an address.
///
/// # Errors
/// When the address is in use, or may not be used.
pub fn open_listener(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::from_std(net::listen(address, BACKLOG)?)
}

/// Accepts connections of a port until `stopped` closes, and spawns what `serve` returns for each. Then it sets
/// `draining` and waits for the connections to finish. It calls `on_tick` regularly.
pub async fn accept_until<C>(
    listener: TcpListener,
    mut stopped: watch::Receiver<()>,
    port: &Arc<Port>,
    draining: &AtomicBool,
    serve: impl Fn(Stream, Arc<Client>) -> C + Clone + Send + 'static,
    next_turn: NextTurn,
    mut on_tick: impl FnMut(Instant),
) where
    C: Future<Output = ()> + Send + 'static,
{
    let mut connections = JoinSet::new();
    let mut listener = Some(listener);
    let mut warned = None;
    let mut intake = Intake::new(&port.server.stalls);
    // Nothing that waits at the Sentinel port can overwrite data.
    let serves_data = port.role.serves_data();
    let mut sample = tokio::time::interval(SAMPLE_INTERVAL);
    sample.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = stopped.changed() => break,
            () = port.moves.close_listener.notified() => {
                listener = None;
                port.moves.listener_closed.notify_one();
            }
            () = intake.outdated(), if serves_data => {
                if intake.renew(listener.iter().map(SockRef::from)).is_err() {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
            Some(accepted) = async { Some(listener.as_ref()?.accept().await) } => match accepted {
                Ok(first) => {
                    if connections.is_empty() {
                        sample.reset_at(next_turn(SAMPLE_INTERVAL));
                    }
                    // Accepts the connections queued behind the first one as well, so that a burst needs fewer rounds of this loop.
                    let others = std::iter::from_fn(|| listener.as_ref()?.accept().now_or_never().and_then(Result::ok));
                    for (stream, peer) in std::iter::once(first).chain(others).take(ACCEPT_TURN) {
                        // A client that has already disconnected has no address.
                        let Ok(local) = stream.local_addr() else { continue };
                        match admit(port, &stream, peer, local).inspect(|client| _ = client.belongs_to(intake.generation)) {
                            Ok(client) if port.settings.tls.get() == TlsMode::Off => _ = connections.spawn(serve(Stream::plain(stream), client)),
                            Ok(client) => {
                                let (port, serve, stopped) = (Arc::clone(port), serve.clone(), stopped.clone());
                                connections.spawn(async move {
                                    match open_stream(stream, &port, &client, stopped).await {
                                        Some(stream) => serve(stream, client).await,
                                        None => port.leave(&client),
                                    }
                                });
                            }
                            Err(error) => turn_away(stream, &port.server, error),
                        }
                    }
                }
                Err(error) => {
                    // The connection stays in the kernel's queue, so retrying at once would only use up the CPU.
                    if warned.is_none_or(|at: Instant| at.elapsed() >= REFUSAL_INTERVAL) {
                        warned = Some(Instant::now());
                        warn!(port = port.number, %error, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(ended) = connections.join_next() => report(ended),
            _ = sample.tick() => {
                let now = clock::now();
                sweep(port, now);
                on_tick(now);
                let is_empty = connections.is_empty();
                sample.reset_at(next_turn(if is_empty { EMPTY_INTERVAL } else { SAMPLE_INTERVAL }));
            }
        }
    }
    drop(listener);
    draining.store(true, Ordering::Release);
    port.clients.all().iter().for_each(|client| client.notify());
    let drained = async {
        while let Some(ended) = connections.join_next().await {
            report(ended);
        }
    };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        let left = port.clients.len();
        warn!(port = port.number, left, "closing connections that did not drain in time");
    }
}

/// Samples the statistics, and disconnects clients that are idle or do not read. Must be called regularly.
pub fn sweep(port: &Port, now: Instant) {
    port.stats.sample(now);
    end_idle(port, now);
    end_unread(port, now);
}

/// Closes a port whose connections belong to no listener. They finish the requests that they have received.
pub async fn drain<R>(shared: &PortState<R>) {
    let clients = &shared.port.clients;
    shared.draining.store(true, Ordering::Release);
    for client in clients.all() {
        client.notify();
    }
    let deadline = clock::now() + DRAIN_TIMEOUT;
    while !clients.is_empty() && clock::now() < deadline {
        tokio::time::sleep(DRAIN_INTERVAL).await;
    }
    for client in clients.all() {
        client.kill();
    }
}

/// Logs how many clients were refused since the last time.
pub fn report_refusals(port: &Port, reported: &mut u64) {
    let counts: Vec<(Refusal, u64)> = port.limits.refused().filter(|(_, count)| *count > 0).collect();
    let total = counts.iter().map(|(_, count)| count).sum();
    if total > *reported {
        let why: Vec<String> =
            counts.iter().map(|(refusal, count)| format!("{}={count}", refusal.word())).collect();
        warn!(
            port = port.number,
            refused = total - *reported,
            since_start = why.join(" "),
            "refused client connections"
        );
    }
    *reported = total;
}

/// Admits a client, unless a limit is reached or `protected-mode` refuses it.
pub(in crate::connection) fn admit(
    port: &Port,
    stream: &TcpStream,
    peer: SocketAddr,
    local: SocketAddr,
) -> Result<Arc<Client>, &'static str> {
    // The users may become known during the check, or during a TLS handshake.
    let is_early = port.defers_admission();
    check_admission(port, peer)?;
    keep_alive(stream, &port.settings);
    port.stats.connections_received.fetch_add(1, Ordering::Relaxed);
    let client = port.clients.enter(peer, local, net::number_of(&SockRef::from(stream)));
    client.awaits_admission.set(is_early);
    Ok(client)
}

/// Applies `protected-mode` and the connection limits, and counts a rejection.
pub fn check_admission(port: &Port, peer: SocketAddr) -> Result<(), &'static str> {
    let admitted = match port.is_protected() && !peer.ip().to_canonical().is_loopback() {
        true => Err(deny(port)),
        false => port.admit(peer.ip(), clock::now()).map_err(Refusal::text),
    };
    admitted.inspect_err(|_| _ = port.stats.connections_rejected.fetch_add(1, Ordering::Relaxed))
}

/// Like [`check_admission`], for the client of a proxy, which is not trusted. A proxy on this machine applies
/// `protected-mode` to its clients itself.
pub fn check_proxied(port: &Port, peer: SocketAddr) -> Result<(), &'static str> {
    let admitted = match port.is_protected() && !peer.ip().to_canonical().is_loopback() {
        true => Err(deny(port)),
        false => {
            port.admit_by(&Rules::untrusted(&port.settings), peer.ip(), clock::now()).map_err(Refusal::text)
        }
    };
    admitted.inspect_err(|_| _ = port.stats.connections_rejected.fetch_add(1, Ordering::Relaxed))
}

/// Counts a refusal by `protected-mode`, and returns its error.
fn deny(port: &Port) -> &'static str {
    port.stats.protected_refusals.fetch_add(1, Ordering::Relaxed);
    DENIED
}

/// The stream of an admitted client on a port with TLS. `None` when it is refused or disconnected, or the port closes.
pub(in crate::connection) async fn open_stream(
    tcp: TcpStream,
    port: &Port,
    client: &Client,
    mut stopped: watch::Receiver<()>,
) -> Option<Stream> {
    let killed = async {
        while !client.is_killed() {
            client.notified().await;
        }
    };
    tokio::select! {
        stream = negotiate(tcp, &port.server.tls, NEEDS_TLS) => stream.inspect(|stream| client.is_encrypted.set(stream.is_encrypted())),
        () = killed => None,
        _ = stopped.changed() => None,
    }
}

/// Sends an error to a connection that is not admitted, within TLS if it may have that.
pub(in crate::connection) fn turn_away(tcp: TcpStream, server: &ServerContext, error: &'static str) {
    let Some(place) = REFUSING.try_acquire().ok().filter(|_| server.settings.tls.get() != TlsMode::Off)
    else {
        return refuse(&Stream::plain(tcp), error);
    };
    let tls = Arc::clone(&server.tls);
    tokio::spawn(async move {
        let _place = place;
        if let Ok(Some(stream)) = tokio::time::timeout(REFUSAL_TIMEOUT, negotiate(tcp, &tls, NEEDS_TLS)).await
        {
            // Closing before the first request has arrived would reset the connection.
            let _ = tokio::time::timeout(REFUSAL_TIMEOUT, stream.tcp().peek(&mut [0])).await;
            refuse(&stream, error);
        }
    });
}

/// Sends an error to a new connection that is about to be closed.
pub(in crate::connection) fn refuse(stream: &Stream, error: &str) {
    // As in Redis, one attempt is enough, because the empty buffer of a new connection takes the whole error.
    let _ = stream.write_now(format!("-{error}\r\n").as_bytes());
    discard_request(&SockRef::from(stream.tcp()));
}

/// Reads the bytes that a refused client has sent. Otherwise closing the socket would reset the connection, and the client might not see the error.
pub(in crate::connection) fn discard_request(mut socket: &socket2::Socket) {
    let _ = socket.read(&mut [0; 1024]);
}

/// Applies `tcp-keepalive` to a connection.
pub fn keep_alive(stream: &TcpStream, settings: &Settings) {
    let keepalive_s = settings.tcp_keepalive.get();
    if keepalive_s > 0 {
        let time = Duration::from_secs(keepalive_s);
        let keepalive = TcpKeepalive::new()
            .with_time(time)
            .with_interval((time / KEEPALIVE_PROBES).max(Duration::from_secs(1)))
            .with_retries(KEEPALIVE_PROBES);
        let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
    }
}

/// Removes a client from the port's lists, however its connection ended.
pub struct Registration<'a>(pub &'a Port, pub &'a Arc<Client>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let Registration(port, client) = *self;
        port.remove_monitor(client);
        port.server.channels.leave(client);
        port.tracking.stop(client);
        port.leave(client);
    }
}

/// Disconnects clients that have been idle for too long.
fn end_idle(port: &Port, now: Instant) {
    let Some(timeout) = port.settings.idle_timeout() else { return };
    for client in port.clients.all() {
        if client.idle(now) < timeout || client.is_blocked() || client.is_link.is_on() {
            continue;
        }
        // As in Redis, a client that waits for commands or messages of others is not idle.
        if !client.monitors.is_on() && !client.is_subscriber() {
            client.kill();
        }
    }
}

/// Disconnects clients that leave too much unread for too long: the soft limit of `client-output-buffer-limit`.
fn end_unread(port: &Port, now: Instant) {
    let limits = &port.settings.client_output_buffer_limit;
    if limits.normal().soft_bytes == 0 && limits.pubsub().soft_bytes == 0 {
        return;
    }
    for client in port.clients.all() {
        let limit = port.output_limit(&client);
        if limit.soft_bytes > 0 && client.is_over_soft_limit(limit, now) && !client.is_killed() {
            port.stats.output_limit_disconnections.fetch_add(1, Ordering::Relaxed);
            warn!(
                client = %client.describe(now),
                "disconnecting a client that exceeded the soft output buffer limit"
            );
            client.kill();
        }
    }
}

fn report(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        error!(%error, "connection task failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Scripted, port};

    #[tokio::test]
    async fn protected_mode_refuses_other_machines_until_there_is_a_password() {
        let listener = open_listener(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let (address, port) = (listener.local_addr().unwrap(), port());
        let refusal = async |peer: &str| {
            let mut client = TcpStream::connect(address).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            match admit(&port, &stream, peer.parse().unwrap(), address) {
                Ok(_) => drop(stream),
                Err(error) => turn_away(stream, &port.server, error),
            }
            let mut said = String::new();
            tokio::io::AsyncReadExt::read_to_string(&mut client, &mut said).await.unwrap();
            said
        };
        port.settings.protected_mode.set(false);
        assert_eq!(refusal("192.0.2.1:1").await, "");
        port.settings.protected_mode.set(true);
        assert!(refusal("192.0.2.1:1").await.starts_with("-DENIED Redis is running in protected mode"));
        assert_eq!(refusal("[::ffff:127.0.0.1]:1").await, "");
        assert_eq!(port.stats.protected_refusals.load(Ordering::Relaxed), 1);
        let proxies = ["127.0.0.1:1", "192.0.2.1:1"].map(|peer| check_proxied(&port, peer.parse().unwrap()));
        assert_eq!(proxies, [Ok(()), Err(DENIED)]);
        port.settings.requirepass.set("secret".parse().unwrap());
        assert_eq!(refusal("192.0.2.1:1").await, "");
    }

    #[tokio::test]
    async fn every_connection_has_its_options_as_they_are_set_when_it_is_let_in() {
        let listener = open_listener(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = PortState::<Scripted>::new(port());
        for keepalive_s in [300, 60, 2, 0] {
            let _client = TcpStream::connect(address).await.unwrap();
            let (stream, peer) = listener.accept().await.unwrap();
            // This changes while the connection waits to be accepted.
            shared.port.settings.tcp_keepalive.set(keepalive_s);
            let client = admit(&shared.port, &stream, peer, stream.local_addr().unwrap()).unwrap();
            assert_eq!((client.peer, client.local), (peer, address));
            let socket = SockRef::from(&stream);
            assert!(socket.tcp_nodelay().unwrap());
            assert_eq!(socket.keepalive().unwrap(), keepalive_s > 0);
            if keepalive_s > 0 {
                assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(keepalive_s));
                assert_eq!(
                    socket.tcp_keepalive_interval().unwrap(),
                    Duration::from_secs((keepalive_s / 3).max(1))
                );
                assert_eq!(socket.tcp_keepalive_retries().unwrap(), 3);
            }
        }
    }
}
