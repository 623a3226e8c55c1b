//! Very many connections, and their effect on an established client.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::sync::{Barrier, Semaphore};
use tokio::task::JoinSet;

use crate::client::connection::{Connection, Value};
use crate::wait::TIMEOUT;

/// Pause of an established client between two commands.
const PACE: Duration = Duration::from_millis(2);
/// An established client sends at least this many commands, however early it is stopped.
const MIN_SAMPLES: usize = 20;
/// Number of loopback addresses that the connections come from: one address has too few ports, because ports stay reserved after a
/// connection ends.
const SOURCES: u64 = 100;
/// Most connections that are being opened at the same time.
const IN_FLIGHT: usize = 512;

/// Raises this process's limit of open files as far as the system allows.
///
/// # Errors
/// An error of the operating system.
pub fn many_files() -> Result<()> {
    kvorum_platform::process::raise_open_file_limit().context("raising the limit of open files")
}

/// An established client that sends commands at a steady pace, reads and writes in turns. It has a thread of its own, so that it waits
/// only for the server and not for other tasks of this process.
#[derive(Debug)]
pub struct Established {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Result<Vec<f64>>>,
}

impl Established {
    /// Connects and starts sending.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start(addr: &str) -> Result<Established> {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, addr) = (Arc::clone(&stop), addr.to_owned());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let thread = std::thread::Builder::new()
            .name("established".to_owned())
            .spawn(move || runtime.block_on(ask(&addr, &stopped)))?;
        Ok(Established { stop, thread })
    }

    /// Stops the client; returns the 99th percentile of its latencies in milliseconds.
    ///
    /// # Errors
    /// When the client could not connect, or a command failed.
    pub async fn p99_ms(self) -> Result<f64> {
        Ok(p99(&mut self.times_ms().await?))
    }

    /// Stops the client; returns the latency of each command in milliseconds.
    ///
    /// # Errors
    /// When the client could not connect, or a command failed.
    pub async fn times_ms(self) -> Result<Vec<f64>> {
        self.stop.store(true, Ordering::Relaxed);
        let times = tokio::task::spawn_blocking(|| self.thread.join()).await?;
        times.map_err(|_| anyhow::anyhow!("the established client panicked"))?
    }
}

/// The 99th percentile; 0 without values.
pub fn p99(times: &mut [f64]) -> f64 {
    times.sort_by(f64::total_cmp);
    times.get(times.len() * 99 / 100).copied().unwrap_or_default()
}

/// Sends commands until it is stopped; returns their latencies in milliseconds.
async fn ask(addr: &str, stopped: &AtomicBool) -> Result<Vec<f64>> {
    let mut connection = Connection::open(addr).await?;
    let mut times = Vec::new();
    let mut n = 0u64;
    while !stopped.load(Ordering::Relaxed) || times.len() < MIN_SAMPLES {
        n += 1;
        let began = Instant::now();
        let reply = match n % 2 {
            0 => connection.call(&["GET", "established"]).await?,
            _ => connection.call(&["SET", "established", &n.to_string()]).await?,
        };
        ensure!(reply.error().is_none(), "the established client got {reply}");
        times.push(began.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(PACE).await;
    }
    Ok(times)
}

/// Opens `clients` connections, then sends `commands` commands on each, all at once. Returns the time until all replies have arrived.
///
/// # Errors
/// When a connection is refused or breaks, or a reply is wrong: each client increments its own counter.
pub async fn burst(addr: &str, name: &str, clients: usize, commands: usize) -> Result<Duration> {
    let barrier = Arc::new(Barrier::new(clients + 1));
    let mut tasks = JoinSet::new();
    for n in 0..clients {
        let mut connection = Connection::open(addr).await.with_context(|| format!("connection {n}"))?;
        let (barrier, key) = (Arc::clone(&barrier), Bytes::from(format!("{name}:{n}")));
        tasks.spawn(async move {
            let requests = vec![vec![Bytes::from_static(b"INCR"), key]; commands];
            barrier.wait().await;
            let replies = connection.pipeline(&requests).await?;
            let right: Vec<Value> = (1..).take(commands).map(Value::Integer).collect();
            ensure!(replies == right, "client {n}: {replies:?}");
            Ok(())
        });
    }
    barrier.wait().await;
    let began = Instant::now();
    while let Some(done) = tasks.join_next().await {
        done.context("a client panicked")??;
    }
    Ok(began.elapsed())
}

/// The result of opening connections at a fixed rate.
#[derive(Clone, Copy, Debug)]
pub struct Arrivals {
    /// Number of connections that were opened, got a reply, and were closed.
    pub served: u64,
    /// Achieved number of connections per second.
    pub per_second: f64,
}

/// For some time opens `per_second` connections a second, or as many as this machine can. Each sends a PING, reads the reply, and closes.
///
/// # Errors
/// When a connection is refused or breaks, or gets another reply.
pub async fn arrivals(addr: &str, per_second: u64, length: Duration) -> Result<Arrivals> {
    let addr: SocketAddr = addr.parse()?;
    let (served, room) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(IN_FLIGHT)));
    let mut tasks = JoinSet::new();
    let began = Instant::now();
    let mut started = 0u64;
    while began.elapsed() < length {
        let due = (began.elapsed().as_secs_f64() * per_second as f64) as u64;
        while started < due && began.elapsed() < length {
            started += 1;
            let permit = Arc::clone(&room).acquire_owned().await?;
            let served = Arc::clone(&served);
            let source = Ipv4Addr::new(127, 0, 1, (1 + started % SOURCES) as u8);
            tasks.spawn(async move {
                let socket = TcpSocket::new_v4()?;
                // Closes with a reset, because a hundred thousand lingering connections would fill the connection table of the machine's
                // firewall.
                socket.set_zero_linger()?;
                socket.bind((source, 0).into())?;
                let mut stream = socket.connect(addr).await.context("connecting")?;
                stream.write_all(b"PING\r\n").await?;
                let mut reply = [0; 7];
                stream.read_exact(&mut reply).await.context("reading PONG")?;
                ensure!(reply == *b"+PONG\r\n", "{}", reply.escape_ascii());
                served.fetch_add(1, Ordering::Relaxed);
                drop(permit);
                Ok(())
            });
        }
        while let Some(done) = tasks.try_join_next() {
            done.context("a client panicked")??;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    while let Some(done) = tasks.join_next().await {
        done.context("a client panicked")??;
    }
    let took = began.elapsed().as_secs_f64();
    let served = served.load(Ordering::Relaxed);
    ensure!(served == started, "{started} connections, {served} served");
    Ok(Arrivals { served, per_second: served as f64 / took })
}

/// Connections that a client opened and never closed.
#[derive(Debug)]
pub struct Leaked {
    /// The open connections; they are closed when this is dropped.
    pub connections: Vec<Connection>,
    /// The error reply to the first refused connection.
    pub refusal: String,
}

/// Opens connections with the client name `name` until one is refused.
///
/// # Errors
/// When `most` connections are accepted, or one is closed without an error reply.
pub async fn leak(addr: &str, name: &str, most: usize) -> Result<Leaked> {
    let mut connections = Vec::new();
    while connections.len() < most {
        let mut connection = Connection::open(addr).await?;
        match connection.call_within(TIMEOUT, &["CLIENT", "SETNAME", name]).await {
            Ok(Value::Error(refusal)) => return Ok(Leaked { connections, refusal }),
            Ok(_) => connections.push(connection),
            Err(e) => anyhow::bail!("connection {} was closed without a word: {e}", connections.len() + 1),
        }
    }
    anyhow::bail!("{most} connections of one name were let in")
}
