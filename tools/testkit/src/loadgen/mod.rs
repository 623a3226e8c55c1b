//! A load generator for measurements. It must be cheap, because on a small machine it takes processor time from the measured server.
//!
//! It has a few threads (by default one), each with a poller and its share of the connections. The bytes of the requests are
//! prepared; only the numbers of the keys change ([`template`]). Of the replies only the ends are searched ([`frames`]). Durations are
//! counted in buckets ([`histogram`]). Any error reply, a closed connection, or [`TIMEOUT`] without a reply ends the run.
//!
//! | [`Pace`] | a request is sent | its duration counts from |
//! |---|---|---|
//! | `Closed` | when its connection has all replies | the time when it was sent |
//! | `Open` | when it is due, even while other requests wait | the time when it was *due*: a stall of the server cannot slow the measurement down |
//! | `Counted` | as `Closed`, until its connection has sent its number of requests | the time when it was sent |
//! | `Once` | as `Closed`, until each key had its request | the time when it was sent |
//!
//! It does not check values, follow redirects or retry anything. The workloads of [`load`](crate::workload::mixed) do.

pub mod frames;
pub mod histogram;
pub mod schedule;
pub mod template;
mod ticker;

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_platform::cpu::thread_time;
use mio::{Events, Interest, Poll, Token};

use crate::client::SlotRange;
use crate::client::slots::{SLOTS, slot_of};
use crate::random::Random;
use frames::Frames;
use histogram::Histogram;
use schedule::Schedule;
use template::{MOST_KEYS, Pipeline, Template, key};
use ticker::Ticker;

/// Longest time without a reply while some are outstanding.
pub const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Events that are taken from the poller at a time, and bytes that are read at a time.
const EVENTS: usize = 64;
const READ_BYTES: usize = 64 * 1024;
/// The timer of an open loop is not faster than this; requests that are due between two ticks are sent together.
const SHORTEST_TICK_NS: u64 = 50_000;
/// How often a thread without events checks for [`TIMEOUT`].
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
const TIMER: Token = Token(usize::MAX);

/// The requests to send, and the servers to send them to.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The request.
    pub template: Template,
    /// Requests that a connection sends at once; 1 in an open loop.
    pub depth: usize,
    /// The servers.
    pub targets: Vec<Target>,
    /// Number of sending threads; 1 in an open loop.
    pub threads: usize,
    /// When requests are sent.
    pub pace: Pace,
}

/// A server, or the leader of a shard.
#[derive(Clone, Debug)]
pub struct Target {
    /// Its address.
    pub addr: SocketAddr,
    /// The database that its connections select.
    pub database: u16,
    /// Connections to it.
    pub connections: usize,
    /// The numbers of the keys in its requests.
    pub keys: Arc<[u32]>,
}

/// When requests are sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pace {
    /// As fast as replies come.
    Closed {
        /// Time before the measurement begins.
        warm_up: Duration,
        /// Length of the measurement.
        length: Duration,
    },
    /// At a fixed rate.
    Open {
        /// Requests a second, over all connections.
        per_second: u64,
        /// See `Closed`.
        warm_up: Duration,
        /// See `Closed`.
        length: Duration,
    },
    /// As fast as replies come, until each connection has sent this many requests.
    Counted(usize),
    /// As fast as replies come, until each key of each target had one request. For requests with one key.
    Once,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// Number of measured replies.
    pub replies: u64,
    /// Length of the measurement.
    pub length: Duration,
    /// Durations of the measured requests.
    pub latency: Histogram,
    /// Delays between the due time and the sending of requests, which are the generator's own fault. Only in an open loop.
    pub late: Histogram,
    /// Number of all replies, including those outside the measurement.
    pub all_replies: u64,
    /// Processor time that the generator took for all replies.
    pub cpu: Duration,
}

impl Measured {
    /// Replies a second.
    pub fn rate(&self) -> f64 {
        self.replies as f64 / self.length.as_secs_f64()
    }

    /// Processor time of the generator per request, in nanoseconds.
    pub fn cpu_ns(&self) -> f64 {
        self.cpu.as_nanos() as f64 / self.all_replies.max(1) as f64
    }

    fn absorb(&mut self, other: &Measured) {
        self.replies += other.replies;
        self.length = self.length.max(other.length);
        self.latency.absorb(&other.latency);
        self.late.absorb(&other.late);
        self.all_replies += other.all_replies;
        self.cpu += other.cpu;
    }
}

/// One target for keys `0..count`.
pub fn single(addr: SocketAddr, count: u32, connections: usize) -> Vec<Target> {
    vec![Target { addr, database: 0, connections, keys: (0..count).collect() }]
}

/// One target for each leader, with an equal share of the connections. Each target gets the keys among `0..count` with this prefix that
/// are in its slots.
///
/// # Errors
/// When a slot has no leader, a leader has no key, or there are fewer connections than leaders.
pub fn spread(ranges: &[SlotRange], prefix: &str, count: u32, connections: usize) -> Result<Vec<Target>> {
    let mut leaders: Vec<&str> = ranges.iter().map(|range| range.leader.as_str()).collect();
    leaders.sort_unstable();
    leaders.dedup();
    ensure!(connections >= leaders.len(), "{connections} connections for {} leaders", leaders.len());
    let mut owners = vec![None; SLOTS.into()];
    for range in ranges {
        let owner = leaders.binary_search(&range.leader.as_str()).ok();
        owners[usize::from(range.first)..=usize::from(range.last)].fill(owner);
    }
    let mut keys = vec![Vec::new(); leaders.len()];
    for number in 0..count {
        let slot = slot_of(key(prefix, number).as_bytes());
        keys[owners[usize::from(slot)].with_context(|| format!("slot {slot} has no leader"))?].push(number);
    }
    let (share, rest) = (connections / leaders.len(), connections % leaders.len());
    let targets = leaders.iter().zip(keys).enumerate().map(|(n, (leader, keys))| {
        ensure!(!keys.is_empty(), "{leader} has none of {count} keys");
        let addr = leader.parse().with_context(|| format!("the address {leader}"))?;
        Ok(Target { addr, database: 0, connections: share + usize::from(n < rest), keys: keys.into() })
    });
    targets.collect()
}

/// Sends the requests, and waits for all replies.
///
/// # Errors
/// When the plan is invalid, or a server cannot be reached, replies with an error, or does not reply.
pub fn run(plan: &Plan) -> Result<Measured> {
    check(plan)?;
    let mut shares: Vec<Vec<Line>> = (0..plan.threads).map(|_| Vec::new()).collect();
    let mut number = 0;
    for target in &plan.targets {
        for n in 0..target.connections {
            shares[number as usize % plan.threads].push(Line::open(target, n, plan.pace, number)?);
            number += 1;
        }
    }
    let began = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            shares.into_iter().map(|lines| scope.spawn(|| Worker::new(plan, lines, began)?.run())).collect();
        let mut sum = Measured::default();
        for thread in threads {
            sum.absorb(&thread.join().expect("a thread of the generator panicked")?);
        }
        Ok(sum)
    })
}

fn check(plan: &Plan) -> Result<()> {
    let connections: usize = plan.targets.iter().map(|target| target.connections).sum();
    ensure!(plan.depth >= 1, "a depth of at least 1");
    ensure!((1..=connections).contains(&plan.threads), "{} threads, {connections} connections", plan.threads);
    if plan.template.keys() > 0 {
        for Target { addr, keys, .. } in &plan.targets {
            ensure!(!keys.is_empty(), "no keys for {addr}");
            ensure!(keys.iter().all(|key| *key < MOST_KEYS), "keys have numbers below {MOST_KEYS}");
        }
    }
    match plan.pace {
        Pace::Closed { length, .. } => ensure!(!length.is_zero(), "some time"),
        Pace::Open { per_second, length, .. } => {
            ensure!(per_second >= 1 && !length.is_zero(), "some requests for some time");
            ensure!(plan.threads == 1 && plan.depth == 1, "an open loop has one thread and depth 1");
        }
        Pace::Counted(requests) => ensure!(requests >= 1, "some requests"),
        Pace::Once => ensure!(plan.template.keys() == 1, "a request with one key"),
    }
    Ok(())
}

/// A connection.
#[derive(Debug)]
struct Line {
    socket: mio::net::TcpStream,
    addr: SocketAddr,
    keys: Arc<[u32]>,
    choice: Choice,
    /// Number of requests that it may still send.
    left: usize,
    frames: Frames,
    /// Requests without a reply, in the order in which they were sent.
    owed: VecDeque<Owed>,
    /// Bytes that the socket did not accept yet.
    unsent: Vec<u8>,
}

/// Requests that were sent together.
#[derive(Debug)]
struct Owed {
    since_ns: u64,
    replies: u64,
    /// With a barrier: the number of replies that count when its own arrives.
    confirmed: Option<u64>,
}

/// Chooses the next key.
#[derive(Debug)]
enum Choice {
    Random(Random),
    /// Each key once: the connections of a target share its keys.
    Once {
        next: usize,
        step: usize,
    },
}

impl Line {
    /// The n-th connection of a target. `seed` determines its random keys.
    fn open(target: &Target, n: usize, pace: Pace, seed: u64) -> Result<Line> {
        let (step, random) = (target.connections, Choice::Random(Random::new(seed)));
        let (choice, left) = match pace {
            Pace::Once => {
                (Choice::Once { next: n, step }, target.keys.len().saturating_sub(n).div_ceil(step))
            }
            Pace::Counted(requests) => (random, requests),
            Pace::Closed { .. } | Pace::Open { .. } => (random, usize::MAX),
        };
        let socket = TcpStream::connect_timeout(&target.addr, CONNECT_TIMEOUT)
            .with_context(|| format!("connecting to {}", target.addr))?;
        socket.set_nodelay(true)?;
        if target.database != 0 {
            select(&socket, target.database)?;
        }
        socket.set_nonblocking(true)?;
        Ok(Line {
            socket: mio::net::TcpStream::from_std(socket),
            addr: target.addr,
            keys: Arc::clone(&target.keys),
            choice,
            left,
            frames: Frames::default(),
            owed: VecDeque::new(),
            unsent: Vec::new(),
        })
    }

    fn next_key(&mut self) -> u32 {
        match &mut self.choice {
            // Multiplies and shifts, which is faster than a remainder.
            Choice::Random(random) => {
                let scaled = (random.next() >> 32) * self.keys.len() as u64;
                self.keys[(scaled >> 32) as usize]
            }
            Choice::Once { next, step } => {
                *next += *step;
                self.keys[*next - *step]
            }
        }
    }
}

fn select(mut socket: &TcpStream, database: u16) -> Result<()> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(format!("SELECT {database}\r\n").as_bytes())?;
    let mut reply = [0; 5];
    socket.read_exact(&mut reply)?;
    ensure!(&reply == b"+OK\r\n", "SELECT {database} was rejected");
    Ok(())
}

/// A thread.
struct Worker<'a> {
    plan: &'a Plan,
    lines: Vec<Line>,
    pipeline: Pipeline,
    poll: Poll,
    incoming: Vec<u8>,
    began: Instant,
    /// The time of the measurement, in nanoseconds since the start.
    window: Range<u64>,
    /// Number of outstanding replies.
    owed: u64,
    last_reply_ns: u64,
    measured: Measured,
}

/// The schedule of an open loop.
struct Arrivals {
    ticker: Ticker,
    schedule: Schedule,
    next_line: usize,
    /// All requests that were due during the run have been sent.
    are_over: bool,
}

impl<'a> Worker<'a> {
    fn new(plan: &'a Plan, mut lines: Vec<Line>, began: Instant) -> Result<Worker<'a>> {
        let poll = Poll::new()?;
        for (n, line) in lines.iter_mut().enumerate() {
            poll.registry().register(&mut line.socket, Token(n), Interest::READABLE)?;
        }
        let window = match plan.pace {
            Pace::Closed { warm_up, length } | Pace::Open { warm_up, length, .. } => {
                nanos(warm_up)..nanos(warm_up + length)
            }
            Pace::Counted(_) | Pace::Once => 0..u64::MAX,
        };
        Ok(Worker {
            plan,
            lines,
            pipeline: plan.template.repeat(plan.depth),
            poll,
            incoming: vec![0; READ_BYTES],
            began,
            window,
            owed: 0,
            last_reply_ns: 0,
            measured: Measured::default(),
        })
    }

    fn run(mut self) -> Result<Measured> {
        let cpu_before = thread_time();
        let mut arrivals = match self.plan.pace {
            Pace::Open { per_second, .. } => Some(Arrivals::start(per_second, &self.poll)?),
            _ => None,
        };
        if arrivals.is_none() {
            for at in 0..self.lines.len() {
                self.send(at, self.now_ns(), self.plan.depth)?;
            }
        }
        let mut events = Events::with_capacity(EVENTS);
        let timeout =
            arrivals.as_ref().map_or(Some(IDLE_INTERVAL), |arrivals| arrivals.ticker.poll_timeout());
        while self.owed > 0 || arrivals.as_ref().is_some_and(|arrivals| !arrivals.are_over) {
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                result => result.context("polling the connections")?,
            }
            if let Some(arrivals) = arrivals.as_mut().filter(|arrivals| !arrivals.are_over) {
                self.send_due(arrivals)?;
            }
            for event in &events {
                if event.token() == TIMER {
                    arrivals.as_ref().context("a timer nobody started")?.ticker.acknowledge();
                    continue;
                }
                let Token(at) = event.token();
                if event.is_writable() {
                    self.flush(at)?;
                }
                let is_closed = event.is_read_closed() || event.is_error();
                if event.is_readable() || is_closed {
                    let now_ns = self.drain(at, is_closed)?;
                    let more = arrivals.is_none() && now_ns < self.window.end;
                    if more && self.lines[at].owed.is_empty() {
                        self.send(at, now_ns, self.plan.depth)?;
                    }
                }
            }
            let silent_ns = self.now_ns().saturating_sub(self.last_reply_ns);
            ensure!(
                self.owed == 0 || silent_ns < nanos(TIMEOUT),
                "{} replies are owed, and none came for {TIMEOUT:?}",
                self.owed
            );
        }
        self.measured.length = match self.plan.pace {
            Pace::Counted(_) | Pace::Once => self.began.elapsed(),
            _ => Duration::from_nanos(self.window.end - self.window.start),
        };
        self.measured.cpu = thread_time().saturating_sub(cpu_before);
        Ok(self.measured)
    }

    fn send_due(&mut self, arrivals: &mut Arrivals) -> Result<()> {
        loop {
            let now_ns = self.now_ns();
            let Some(due_ns) = arrivals.schedule.next(now_ns) else { return Ok(()) };
            if due_ns >= self.window.end {
                arrivals.are_over = true;
                return Ok(());
            }
            if self.window.contains(&due_ns) {
                self.measured.late.record(now_ns - due_ns, 1);
            }
            let at = arrivals.next_line;
            arrivals.next_line = (at + 1) % self.lines.len();
            if self.owed == 0 {
                // The time without replies counts from the first outstanding request.
                self.last_reply_ns = now_ns;
            }
            self.send(at, due_ns, 1)?;
        }
    }

    /// Sends requests whose duration counts from `since_ns`.
    fn send(&mut self, at: usize, since_ns: u64, wanted: usize) -> Result<()> {
        let line = &mut self.lines[at];
        let requests = wanted.min(line.left);
        line.left -= requests;
        if requests == 0 {
            return Ok(());
        }
        let bytes = self.pipeline.fill(requests, || line.next_key());
        let replies = (requests * self.plan.template.commands()) as u64;
        let confirmed = self.plan.template.has_barrier().then_some(replies);
        let replies = replies + u64::from(confirmed.is_some());
        line.owed.push_back(Owed { since_ns, replies, confirmed });
        self.owed += replies;
        if !line.unsent.is_empty() {
            line.unsent.extend_from_slice(bytes);
            return Ok(());
        }
        let sent =
            written((&line.socket).write(bytes)).with_context(|| format!("sending to {}", line.addr))?;
        if sent < bytes.len() {
            line.unsent.extend_from_slice(&bytes[sent..]);
            self.watch(at, Interest::READABLE | Interest::WRITABLE)?;
        }
        Ok(())
    }

    /// Sends bytes that the socket did not accept before.
    fn flush(&mut self, at: usize) -> Result<()> {
        let line = &mut self.lines[at];
        while !line.unsent.is_empty() {
            let sent = written((&line.socket).write(&line.unsent))
                .with_context(|| format!("sending to {}", line.addr))?;
            if sent == 0 {
                return Ok(());
            }
            line.unsent.drain(..sent);
        }
        self.watch(at, Interest::READABLE)
    }

    fn watch(&mut self, at: usize, interest: Interest) -> Result<()> {
        Ok(self.poll.registry().reregister(&mut self.lines[at].socket, Token(at), interest)?)
    }

    /// Reads all that has arrived, because the poller reports it only once. Returns the time of the last read.
    fn drain(&mut self, at: usize, is_closed: bool) -> Result<u64> {
        loop {
            let (length, now_ns) = self.receive(at)?;
            // A short read has emptied the socket, but only a further read reports a close.
            if length == 0 || (length < READ_BYTES && !is_closed) {
                return Ok(now_ns);
            }
        }
    }

    /// Reads replies once. Returns the number of bytes and the time of the read.
    fn receive(&mut self, at: usize) -> Result<(usize, u64)> {
        let line = &mut self.lines[at];
        let length = match (&line.socket).read(&mut self.incoming) {
            Ok(0) => bail!("{} closed a connection", line.addr),
            Ok(length) => length,
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => 0,
            Err(e) => return Err(e).with_context(|| format!("receiving from {}", line.addr)),
        };
        let now_ns = nanos(self.began.elapsed());
        let mut replies = line
            .frames
            .feed(&self.incoming[..length])
            .with_context(|| format!("{} answered with something else than a value", line.addr))?;
        if replies > 0 {
            self.last_reply_ns = now_ns;
        }
        while replies > 0 {
            let first = line.owed.front_mut();
            let first = first.with_context(|| format!("{} answered what was not asked", line.addr))?;
            let of_it = replies.min(first.replies);
            let counted = first.confirmed.map_or(of_it, |all| if of_it == first.replies { all } else { 0 });
            // In an open loop a request counts when it was due during the measurement, even if its reply came later.
            let counts_from = if let Pace::Open { .. } = self.plan.pace { first.since_ns } else { now_ns };
            if self.window.contains(&counts_from) {
                self.measured.replies += counted;
                self.measured.latency.record(now_ns.saturating_sub(first.since_ns), counted);
            }
            self.measured.all_replies += counted;
            self.owed -= of_it;
            replies -= of_it;
            first.replies -= of_it;
            if first.replies == 0 {
                line.owed.pop_front();
            }
        }
        Ok((length, now_ns))
    }

    fn now_ns(&self) -> u64 {
        nanos(self.began.elapsed())
    }
}

impl Arrivals {
    fn start(per_second: u64, poll: &Poll) -> Result<Arrivals> {
        let interval = Duration::from_nanos((1_000_000_000 / per_second).max(SHORTEST_TICK_NS));
        let ticker = Ticker::start(interval, poll, TIMER)?;
        Ok(Arrivals { ticker, schedule: Schedule::new(per_second), next_line: 0, are_over: false })
    }
}

/// The number of bytes that the socket accepted.
fn written(result: std::io::Result<usize>) -> std::io::Result<usize> {
    match result {
        Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(0),
        other => other,
    }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::net::TcpListener;

    /// A server for one connection. Each request has `length` bytes; `answer` makes the reply from them.
    fn server(
        length: usize,
        answer: impl Fn(&[u8]) -> Option<Vec<u8>> + Send + 'static,
    ) -> (SocketAddr, std::thread::JoinHandle<Vec<Vec<u8>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let (mut request, mut requests) = (vec![0; length], Vec::new());
            while stream.read_exact(&mut request).is_ok() {
                requests.push(request.clone());
                match answer(&request) {
                    Some(reply) => stream.write_all(&reply).unwrap(),
                    None => return requests,
                }
            }
            requests
        });
        (addr, thread)
    }

    fn plan(addr: SocketAddr, template: Template, pace: Pace) -> Plan {
        Plan { template, depth: 1, targets: single(addr, 10, 1), threads: 1, pace }
    }

    #[test]
    fn each_key_is_set_once() {
        let template = Template::set("k:", 5);
        let length = template.repeat(1).fill(1, || 0).len();
        let (addr, thread) = server(length, |_| Some(b"+OK\r\n".to_vec()));
        let plan = Plan { depth: 4, ..plan(addr, template.clone(), Pace::Once) };
        let measured = run(&plan).unwrap();
        assert_eq!((measured.all_replies, measured.latency.total()), (10, 10));
        let expected: Vec<Vec<u8>> = (0..10).map(|n| template.repeat(1).fill(1, || n).to_vec()).collect();
        assert_eq!(thread.join().unwrap(), expected);
    }

    #[test]
    fn connections_share_the_keys_of_a_target() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let target = Target { addr, database: 0, connections: 3, keys: (0..10).collect() };
        let mut seen = BTreeMap::new();
        for n in 0..3 {
            let mut line = Line::open(&target, n, Pace::Once, 0).unwrap();
            for _ in 0..line.left {
                *seen.entry(line.next_key()).or_insert(0) += 1;
            }
        }
        assert_eq!(seen, (0..10).map(|n| (n, 1)).collect());
    }

    #[test]
    fn an_error_a_close_and_too_many_replies_end_the_run() {
        let pace = Pace::Closed { warm_up: Duration::ZERO, length: Duration::from_secs(20) };
        let answers: [(Option<&[u8]>, &str); 3] =
            [(Some(b"-ERR no\r\n"), "ERR no"), (None, "closed"), (Some(b"+OK\r\n+OK\r\n"), "not asked")];
        for (answer, why) in answers {
            let (addr, _) = server(6, move |_| answer.map(<[u8]>::to_vec));
            let error = run(&plan(addr, Template::raw(b"PING\r\n"), pace)).unwrap_err();
            assert!(format!("{error:#}").contains(why), "{error:#}");
        }
    }

    #[test]
    fn a_stall_is_in_the_times_of_everything_that_was_due_meanwhile() {
        // The 200th reply takes 100 ms. At 1,000 requests a second about 100 requests wait for it, 50 ms each on average.
        let requests = std::sync::atomic::AtomicU64::new(0);
        let (addr, _) = server(6, move |_| {
            if requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 200 {
                std::thread::sleep(Duration::from_millis(100));
            }
            Some(b"+PONG\r\n".to_vec())
        });
        let pace =
            Pace::Open { per_second: 1_000, warm_up: Duration::ZERO, length: Duration::from_millis(500) };
        let measured = run(&plan(addr, Template::raw(b"PING\r\n"), pace)).unwrap();
        assert_eq!((measured.replies, measured.late.total()), (500, 500));
        // A tenth of all requests waited for at least half of the stall.
        assert!(
            measured.latency.percentile(91.0) >= Duration::from_millis(50),
            "{:?}",
            measured.latency.longest()
        );
        assert!(measured.latency.longest() >= Duration::from_millis(90));
    }

    #[test]
    fn requests_larger_than_the_buffers_of_the_system_arrive_whole() {
        let template = Template::set("k:", 1 << 20);
        let request = template.repeat(1).fill(1, || 3).to_vec();
        let (addr, thread) = server(request.len(), |_| Some(b"+OK\r\n".to_vec()));
        let targets = vec![Target { addr, database: 0, connections: 1, keys: [3].into() }];
        let pace = Pace::Closed { warm_up: Duration::ZERO, length: Duration::from_millis(200) };
        let measured = run(&Plan { depth: 16, targets, ..plan(addr, template, pace) }).unwrap();
        let requests = thread.join().unwrap();
        assert_eq!(requests.len() as u64, measured.all_replies);
        assert!(requests.len() >= 16 && requests.iter().all(|r| *r == request));
    }

    #[test]
    fn replies_larger_than_the_read_buffer_are_counted() {
        let value = "x".repeat(5 * READ_BYTES);
        let reply = format!("${}\r\n{value}\r\n", value.len());
        let (addr, _) = server(6, move |_| Some(reply.clone().into_bytes()));
        let measured = run(&plan(addr, Template::raw(b"PING\r\n"), Pace::Counted(20))).unwrap();
        assert_eq!(measured.all_replies, 20);
    }

    #[test]
    fn each_leader_receives_exactly_the_keys_of_its_slots() {
        let template = Template::set("key:", 3);
        let request = |number| template.repeat(1).fill(1, || number).to_vec();
        let mut ranges = Vec::new();
        let mut leaders = Vec::new();
        for (first, last) in [(0, 4_999), (5_000, 9_999), (10_000, SLOTS - 1)] {
            let (addr, leader) = server(request(0).len(), |_| Some(b"+OK\r\n".to_vec()));
            ranges.push(SlotRange { first, last, leader: addr.to_string(), followers: Vec::new() });
            leaders.push((first..=last, leader));
        }
        let targets = spread(&ranges, "key:", 300, 3).unwrap();
        let plan = Plan { template: template.clone(), depth: 8, targets, threads: 2, pace: Pace::Once };
        assert_eq!(run(&plan).unwrap().all_replies, 300);
        for (slots, leader) in leaders {
            let own = (0..300).filter(|number| slots.contains(&slot_of(key("key:", *number).as_bytes())));
            assert_eq!(leader.join().unwrap(), own.map(request).collect::<Vec<_>>());
        }
    }

    #[test]
    fn plans_that_make_no_sense_are_refused() {
        let addr: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let closed = Pace::Closed { warm_up: Duration::ZERO, length: Duration::from_secs(1) };
        let good = plan(addr, Template::get("k:"), closed);
        check(&good).unwrap();
        let open = Pace::Open { per_second: 1, warm_up: Duration::ZERO, length: Duration::from_secs(1) };
        for bad in [
            Plan { depth: 0, ..good.clone() },
            Plan { threads: 2, ..good.clone() },
            Plan { targets: single(addr, 0, 1), ..good.clone() },
            Plan { targets: single(addr, MOST_KEYS + 1, 1), ..good.clone() },
            Plan { pace: open, depth: 2, ..good.clone() },
            Plan { pace: Pace::Once, template: Template::raw(b"PING\r\n"), ..good },
        ] {
            assert!(check(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn leaders_get_their_keys_and_their_share_of_connections() {
        let range = |first, last, leader: &str| SlotRange {
            first,
            last,
            leader: leader.to_owned(),
            followers: Vec::new(),
        };
        let ranges = [
            range(0, 99, "127.0.0.1:2"),
            range(100, 9_999, "127.0.0.1:1"),
            range(10_000, SLOTS - 1, "127.0.0.1:2"),
        ];
        let targets = spread(&ranges, "key:", 5_000, 5).unwrap();
        assert_eq!(targets.iter().map(|t| t.connections).collect::<Vec<_>>(), [3, 2]);
        for target in &targets {
            for number in target.keys.iter() {
                let slot = slot_of(key("key:", *number).as_bytes());
                assert_eq!((100..10_000).contains(&slot), target.addr.port() == 1);
            }
        }
        assert_eq!(targets.iter().map(|t| t.keys.len()).sum::<usize>(), 5_000);
        assert!(spread(&ranges, "key:", 5_000, 1).is_err());
        assert!(spread(&ranges[..2], "key:", 5_000, 5).is_err());
    }
}
