//! Handshakes. The socket stays on its runtime, and the cryptography runs on a few other threads, so that a burst of handshakes delays no
//! shard and no heartbeat. The caller limits the time.

use crate::stream::{Polled, Stream, flush, pending_if_blocked};
use rustls::server::{AcceptedAlert, ClientHello};
use std::future::poll_fn;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// The first byte of a record with a handshake message, and of one with an alert.
const HANDSHAKE: u8 = 0x16;
const ALERT: u8 = 0x15;

/// How long a refused side may take to read its alert. Closing earlier would reset the connection.
const LINGER: Duration = Duration::from_secs(1);

/// The threads of the process for handshakes with clients: one for every four CPUs.
pub(crate) static OF_CLIENTS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(4)))
});

/// Peers have their own, so that they never wait behind clients.
pub(crate) static OF_PEERS: Semaphore = Semaphore::const_new(2);

/// Waits for the first byte of an accepted connection, and says whether it begins a handshake.
///
/// # Errors
/// When the connection is broken or closed.
pub async fn begins_handshake(tcp: &TcpStream) -> io::Result<bool> {
    Ok(first_byte(tcp).await? == HANDSHAKE)
}

async fn first_byte(tcp: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match tcp.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Runs the handshake of the side that has connected. Fails with `Unsupported` when the other side speaks no TLS.
pub(crate) async fn connect(
    mut tcp: TcpStream,
    (config, host): (std::sync::Arc<rustls::ClientConfig>, &str),
    threads: &'static Semaphore,
) -> io::Result<Stream> {
    let name =
        host.to_owned().try_into().map_err(|_| io::Error::other(format!("invalid host name {host}")))?;
    let mut tls = rustls::ClientConnection::new(config, name).map_err(io::Error::other)?.into();
    send(&mut tls, &mut tcp).await?;
    match first_byte(&tcp).await {
        Ok(HANDSHAKE | ALERT) => finish(tcp, tls, threads).await,
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "the remote endpoint does not use TLS")),
    }
}

/// Runs the handshake of the side that has accepted, with the configuration that `choose` picks.
pub(crate) async fn accept(
    mut tcp: TcpStream,
    choose: impl FnOnce(ClientHello<'_>) -> std::sync::Arc<rustls::ServerConfig>,
    threads: &'static Semaphore,
) -> io::Result<Stream> {
    let mut acceptor = rustls::server::Acceptor::default();
    let accepted = loop {
        receive(&mut tcp, |socket| acceptor.read_tls(socket)).await?;
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(accepted)) => break accepted,
            Err((error, alert)) => return Err(reject_hello(tcp, error, alert).await),
        }
    };
    let config = choose(accepted.client_hello());
    let mut tls = match compute(threads, move || accepted.into_connection(config).map_err(Box::new)).await? {
        Ok(tls) => tls.into(),
        Err(rejection) => return Err(reject_hello(tcp, rejection.0, rejection.1).await),
    };
    send(&mut tls, &mut tcp).await?;
    finish(tcp, tls, threads).await
}

async fn finish(
    mut tcp: TcpStream,
    mut tls: rustls::Connection,
    threads: &'static Semaphore,
) -> io::Result<Stream> {
    while tls.is_handshaking() {
        receive(&mut tcp, |socket| tls.read_tls(socket)).await?;
        let outcome;
        (outcome, tls) = compute(threads, move || (tls.process_new_packets().map(drop), tls)).await?;
        let sent = send(&mut tls, &mut tcp).await;
        if let Err(error) = outcome {
            return Err(close_after_alert(tcp, error).await);
        }
        sent?;
    }
    Ok(Stream::encrypted(tcp, tls))
}

/// Runs cryptography on one of the handshake threads.
async fn compute<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    // A task waits for the thread, because the caller may never be polled again: a gRPC channel whose request was
    // cancelled keeps its unfinished connection. Dropping the set aborts the task.
    let mut task = JoinSet::new();
    task.spawn(async move {
        let thread = threads.acquire().await.map_err(io::Error::other)?;
        let step = move || {
            let _thread = thread;
            work()
        };
        Ok(tokio::task::spawn_blocking(step).await?)
    });
    task.join_next().await.expect("the set has a task")?
}

async fn reject_hello(mut tcp: TcpStream, error: rustls::Error, mut alert: AcceptedAlert) -> io::Error {
    let _ = poll_fn(|cx| pending_if_blocked(alert.write_all(&mut Polled(&mut tcp, cx)))).await;
    close_after_alert(tcp, error).await
}

async fn close_after_alert(mut tcp: TcpStream, error: rustls::Error) -> io::Error {
    let _ = tcp.shutdown().await;
    let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut tcp, &mut tokio::io::sink())).await;
    io::Error::new(io::ErrorKind::InvalidData, crate::certificate::verify::explained(error))
}

async fn receive(
    tcp: &mut TcpStream,
    mut read: impl FnMut(&mut dyn io::Read) -> io::Result<usize>,
) -> io::Result<()> {
    match poll_fn(|cx| pending_if_blocked(read(&mut Polled(tcp, cx)))).await? {
        0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "connection closed during the TLS handshake")),
        _ => Ok(()),
    }
}

async fn send(tls: &mut rustls::Connection, tcp: &mut TcpStream) -> io::Result<()> {
    poll_fn(|cx| pending_if_blocked(flush(tls, &mut Polled(tcp, cx)))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::task::{Context, Waker};

    #[tokio::test]
    async fn a_handshake_that_is_no_longer_polled_keeps_no_thread() {
        static THREADS: Semaphore = Semaphore::const_new(1);
        let busy = THREADS.acquire().await.unwrap();
        let mut parked = pin!(compute(&THREADS, || ()));
        assert!(parked.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        tokio::task::yield_now().await;
        drop(busy);
        let next = tokio::time::timeout(Duration::from_secs(30), compute(&THREADS, || 7)).await;
        assert_eq!(next.expect("the thread is free again").unwrap(), 7);
    }
}
