//! Clients that behave like cluster clients. They find the leader, follow redirects, wait for elections, and record the
//! outcomes of their commands.
//!
//! As on a socket, a call can end with a definite or an indefinite error: it fails when the server's process ends, waits while
//! the server is suspended, and has a time-out.

use crate::judge::{Expiring, StaleRead};
use crate::lines::Lines;
use crate::server::{Directory, follower_reads, machine_at};
use crate::trace::{Trace, say};
use kvorum_cluster::{ExpectedRole, Intent, Route, route};
use kvorum_keyspace::{Sink, Slot, lookup, slot_of};
use kvorum_node::{FollowerReads, Node, SubmitError};
use kvorum_replica::{Batch, ReplySink};
use kvorum_testkit::check::counter::Increment;
use kvorum_testkit::check::history::{Action, Ending, Operation};
use kvorum_testkit::random::Random;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time-out for a reply.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Time during which a client follows redirects and waits for leaders.
const ROUTING_TIMEOUT: Duration = Duration::from_secs(3);
/// Duration of a redirect.
const ROUND_TRIP: Duration = Duration::from_micros(200);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// The registers change after this time, so that the history of each is short enough to check.
const GENERATION: Duration = Duration::from_millis(1200);
/// Number of registers in use at a time.
const REGISTERS: u64 = 5;
/// The counters of a run. Each type of value counts in its own way: see [`counting`].
const COUNTERS: [&str; 7] = ["c0", "c1", "h0", "l0", "z0", "s0", "s1"];
/// Counts by a read and a write, so that a write which meets another state than its script loses increments.
const COUNTING: &str =
    "local n = (redis.call('GET', KEYS[1]) or 0) + 1 redis.call('SET', KEYS[1], n) return n";
/// The same, after so much work that the script runs again on a copy of the state.
const COUNTING_SLOWLY: &str = "for i = 1, 600000 do end local n = (redis.call('GET', KEYS[1]) or 0) + 1 redis.call('SET', KEYS[1], n) return n";
const READING: &str = "return redis.call('GET', KEYS[1])";
/// Commands that change collections of all types in many ways. No history has their replies, but the replicas must stay equal.
const CHURN: [&str; 12] = [
    "HSET churn:h NUMBER text",
    "HPEXPIRE churn:h 300 FIELDS 1 NUMBER",
    "HDEL churn:h NUMBER",
    "LPUSH churn:l NUMBER",
    "LTRIM churn:l 0 40",
    "LREM churn:l 1 NUMBER",
    "SADD churn:s NUMBER text",
    "SPOP churn:s 2",
    "ZADD churn:z NUMBER NUMBER 0.5 text",
    "ZPOPMIN churn:z",
    "ZUNIONSTORE churn:z 1 churn:z WEIGHTS 0.3",
    "SORT churn:l STORE churn:l",
];
/// A key with a deadline is read for this long after it was written.
const EXPIRING_FOR: Duration = Duration::from_secs(6);
/// The most time that a slow clock loses while its machine is cut off: a twentieth of six seconds, and the others' initial
/// lead.
const CAUGHT_UP: Duration = Duration::from_millis(350);

/// State that all clients share.
#[derive(Clone)]
pub(crate) struct Town {
    pub(crate) directory: Directory,
    pub(crate) servers: u64,
    /// The suspended servers.
    pub(crate) suspended: watch::Receiver<BTreeSet<u64>>,
    /// Time in microseconds until which a wrong wall clock has an effect; `u64::MAX` while a clock is wrong.
    pub(crate) clocks_wrong_until_us: Arc<AtomicU64>,
    pub(crate) trace: Trace,
    /// Counts events: an event that ended before another began has the smaller number.
    pub(crate) events: Arc<AtomicU64>,
    pub(crate) books: Arc<Mutex<Books>>,
    /// Set when clients and operators must start nothing new.
    pub(crate) closing: Arc<AtomicBool>,
}

/// The recorded outcomes of all clients.
#[derive(Default)]
pub(crate) struct Books {
    pub(crate) registers: Vec<Operation>,
    /// When the write of each value was acknowledged, microseconds.
    pub(crate) acknowledged_us: BTreeMap<u64, u64>,
    pub(crate) stale_reads: Vec<StaleRead>,
    pub(crate) counters: BTreeMap<String, Counted>,
    pub(crate) expiring: BTreeMap<String, Expiring>,
    /// Keys whose expiry can be checked: the time when each was written, in microseconds, and its time to live, in
    /// milliseconds.
    recent: Vec<(String, u64, u64)>,
    values: u64,
    pub(crate) operations: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
    /// An error that a client noticed and that no history would show.
    pub(crate) wrong: Option<String>,
}

#[derive(Default)]
pub(crate) struct Counted {
    pub(crate) acknowledged: Vec<Increment>,
    pub(crate) unknown: u64,
}

/// The outcome of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Told {
    Reply(Reply),
    /// The command certainly did not run.
    Refused,
    /// The command may have run.
    Unknown,
}

/// A reply, limited to the types that these clients need.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Ok,
    Error(String),
    Int(i64),
    Bulk(Vec<u8>),
    Null,
    NotServed,
}

#[derive(Default)]
struct Replies(Vec<Reply>);

impl Sink for Replies {
    fn simple(&mut self, _: &str) {
        self.0.push(Reply::Ok);
    }
    fn error(&mut self, text: &[u8]) {
        self.0.push(Reply::Error(String::from_utf8_lossy(text).into_owned()));
    }
    fn int(&mut self, value: i64) {
        self.0.push(Reply::Int(value));
    }
    fn bulk(&mut self, bytes: &[u8]) {
        self.0.push(Reply::Bulk(bytes.to_vec()));
    }
    fn null(&mut self) {
        self.0.push(Reply::Null);
    }
    fn null_array(&mut self) {
        self.0.push(Reply::Null);
    }
    fn array(&mut self, _: usize) {}
    fn map(&mut self, _: usize) {}
    fn set(&mut self, _: usize) {}
    fn double(&mut self, value: f64) {
        self.0.push(Reply::Int(value as i64));
    }
    fn boolean(&mut self, value: bool) {
        self.0.push(Reply::Int(value.into()));
    }
    fn verbatim(&mut self, _: &str, text: &[u8]) {
        self.0.push(Reply::Bulk(text.to_vec()));
    }
}

impl ReplySink for Replies {
    fn not_served(&mut self, _: Slot) {
        self.0.push(Reply::NotServed);
    }
    fn mark(&self) -> usize {
        self.0.len()
    }
    fn rewind(&mut self, mark: usize) {
        self.0.truncate(mark);
    }
    fn draft(&self) -> Box<dyn ReplySink> {
        Box::new(Replies::default())
    }
    fn append_draft(&mut self, draft: Box<dyn ReplySink>) {
        let draft = (draft as Box<dyn std::any::Any>).downcast::<Replies>();
        self.0.extend(draft.into_iter().flat_map(|draft| draft.0));
    }
}

/// The way in which a command reaches a shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    /// To the leader of the shard that owns the slot.
    Routed,
    /// To the leader of another shard, as after a change of the slot's owner that the client does not know.
    Misrouted,
    /// To any replica, which may be behind the leader.
    Stale,
}

/// The result of a call to one server.
pub(crate) enum Served {
    Told(Told),
    Moved(u64),
    Hold,
}

/// The commands that increment a counter and read it. The first one replies with the new value.
fn counting(key: &str) -> (&'static [&'static str], &'static [&'static str]) {
    match key {
        "c0" => (&["INCR", "c0"], &["GET", "c0"]),
        "c1" => (&["INCR", "c1"], &["GET", "c1"]),
        "h0" => (&["HINCRBY", "h0", "n", "1"], &["HGET", "h0", "n"]),
        "l0" => (&["RPUSH", "l0", "x"], &["LLEN", "l0"]),
        "s0" => (&["EVAL", COUNTING, "1", "s0"], &["EVAL", READING, "1", "s0"]),
        "s1" => (&["EVAL", COUNTING_SLOWLY, "1", "s1"], &["GET", "s1"]),
        _ => (&["ZINCRBY", "z0", "1", "n"], &["ZSCORE", "z0", "n"]),
    }
}

/// The key of a command.
pub(crate) fn key_of(argv: &[Vec<u8>]) -> &[u8] {
    &argv[if argv[0] == b"EVAL" { 3 } else { 1 }]
}

/// One client.
pub(crate) struct Client {
    town: Town,
    number: u32,
    random: Random,
    /// The server that it asks first.
    home: u64,
    /// The last server that did not answer; the client avoids it.
    silent: Option<u64>,
    /// One command in this many goes to a shard that does not own its slot; `None` for never.
    misrouted_of: Option<u64>,
    /// Whether it speaks RESP with client ports; other clients call the replicas directly.
    by_port: bool,
    lines: Lines,
}

impl Client {
    pub(crate) fn new(town: Town, number: u32, seed: u64) -> Client {
        let mut random = Random::new(seed);
        let home = random.below(town.servers) + 1;
        let by_port = random.below(2) == 0;
        let lines = Lines::default();
        Client { town, number, random, home, silent: None, misrouted_of: Some(40), by_port, lines }
    }

    /// A sink for replies that no client reads.
    pub(crate) fn replies() -> impl ReplySink {
        Replies::default()
    }

    /// The same client, which always sends commands to the shard that owns their slot.
    pub(crate) fn well_informed(mut self) -> Client {
        self.misrouted_of = None;
        self
    }

    /// Sends commands until the run closes; ends after the outcome of the last command.
    pub(crate) async fn work(mut self) {
        while !self.town.closing.load(Ordering::Relaxed) {
            let pause = self.random.between(Duration::ZERO, Duration::from_millis(40));
            tokio::time::sleep(pause).await;
            match self.random.below(20) {
                0..=5 => self.write_register().await,
                6..=10 => self.read_register().await,
                11 => self.read_stale_register().await,
                12 => self.count().await,
                13 if self.random.below(2) == 0 => self.churn().await,
                13 => self.count().await,
                14 | 15 => self.write_expiring().await,
                _ => self.read_expiring().await,
            }
        }
    }

    fn event(&self) -> u64 {
        self.town.events.fetch_add(1, Ordering::Relaxed)
    }

    fn register(&mut self) -> u64 {
        let generation = self.town.trace.now_us() / GENERATION.as_micros() as u64;
        generation * REGISTERS + self.random.below(REGISTERS)
    }

    async fn write_register(&mut self) {
        let key = self.register();
        let value = {
            let mut books = self.town.books.lock();
            books.values += 1;
            books.values
        };
        let start_ns = self.event();
        // Every fourth value is so large that it is split into several log entries.
        let digits = if value % 4 == 0 { 80 } else { 0 };
        let told = self.ask(&["SET", &format!("r{key}"), &format!("{value:0digits$}")]).await;
        let ending = match told {
            Told::Reply(Reply::Ok) => Ending::Ok(None),
            Told::Reply(Reply::NotServed) | Told::Refused => Ending::Fail,
            Told::Unknown => Ending::Info,
            Told::Reply(other) => return self.astonished("SET", &other),
        };
        if matches!(ending, Ending::Ok(_)) {
            let now_us = self.town.trace.now_us();
            self.town.books.lock().acknowledged_us.insert(value, now_us);
        }
        self.record(key, Action::Write(value), start_ns, ending);
    }

    async fn read_register(&mut self) {
        let key = self.register();
        self.read_this_register(key).await;
    }

    /// Reads one register; returns whether it got a reply.
    pub(crate) async fn read_this_register(&mut self, key: u64) -> bool {
        let start_ns = self.event();
        let told = self.ask(&["GET", &format!("r{key}")]).await;
        let ending = match told {
            Told::Reply(Reply::Null) => Ending::Ok(None),
            Told::Reply(Reply::Bulk(value)) => match String::from_utf8_lossy(&value).parse() {
                Ok(value) => Ending::Ok(Some(value)),
                Err(_) => {
                    self.astonished("GET", &Reply::Bulk(value));
                    return true;
                }
            },
            Told::Reply(Reply::NotServed) | Told::Refused => Ending::Fail,
            Told::Unknown => Ending::Info,
            Told::Reply(other) => {
                self.astonished("GET", &other);
                return true;
            }
        };
        self.record(key, Action::Read, start_ns, ending);
        matches!(ending, Ending::Ok(_))
    }

    /// Reads a recent register on any replica, as after READONLY.
    async fn read_stale_register(&mut self) {
        let generation = self.town.trace.now_us() / GENERATION.as_micros() as u64;
        let key = generation.saturating_sub(self.random.below(4)) * REGISTERS + self.random.below(REGISTERS);
        let server = self.random.below(self.town.servers) + 1;
        let began_us = self.town.trace.now_us();
        let argv = vec![b"GET".to_vec(), format!("r{key}").into_bytes()];
        let start_ns = self.event();
        let served = self.call(server, argv, Way::Stale).await;
        let value = match served {
            Served::Told(Told::Reply(Reply::Null)) => None,
            Served::Told(Told::Reply(Reply::Bulk(value))) => String::from_utf8_lossy(&value).parse().ok(),
            _ => return,
        };
        say!(self.town.trace, "client {} reads r{key} at {server}, stale: {value:?}", self.number);
        if follower_reads(server) == FollowerReads::Linearizable {
            self.record(key, Action::Read, start_ns, Ending::Ok(value));
        }
        let ended = self.event();
        self.town.books.lock().stale_reads.push(StaleRead { key, value, began_us, ended });
    }

    fn record(&self, key: u64, action: Action, start_ns: u64, ending: Ending) {
        let end_ns = self.event();
        let operation = Operation { client: self.number, key, action, start_ns, end_ns, ending };
        self.town.books.lock().registers.push(operation);
    }

    async fn count(&mut self) {
        // The short script counts most often.
        let key = (*COUNTERS.get(self.random.below(COUNTERS.len() as u64 + 4) as usize).unwrap_or(&"s0"))
            .to_owned();
        let start_ns = self.event();
        // Only with RESP3, a score is not a text.
        let told = match self.ask(counting(&key).0).await {
            Told::Reply(Reply::Bulk(text)) => match String::from_utf8_lossy(&text).parse() {
                Ok(value) => Told::Reply(Reply::Int(value)),
                Err(_) => Told::Reply(Reply::Bulk(text)),
            },
            told => told,
        };
        let end_ns = self.event();
        let mut books = self.town.books.lock();
        let counted = books.counters.entry(key).or_default();
        match told {
            Told::Reply(Reply::Int(value)) => {
                counted.acknowledged.push(Increment { start_ns, end_ns, value: value.unsigned_abs() });
            }
            Told::Reply(Reply::NotServed) | Told::Refused => {}
            Told::Unknown => counted.unknown += 1,
            Told::Reply(other) => {
                drop(books);
                self.astonished("a counter", &other);
            }
        }
    }

    /// The value of a counter.
    pub(crate) async fn read_counter(&mut self, key: &str) -> Option<u64> {
        match self.ask(counting(key).1).await {
            Told::Reply(Reply::Null) => Some(0),
            Told::Reply(Reply::Int(value)) => u64::try_from(value).ok(),
            Told::Reply(Reply::Bulk(value)) => String::from_utf8_lossy(&value).parse().ok(),
            _ => None,
        }
    }

    async fn churn(&mut self) {
        let line = CHURN[self.random.below(CHURN.len() as u64) as usize];
        let number = self.random.below(100).to_string();
        let argv: Vec<&str> =
            line.split(' ').map(|word| if word == "NUMBER" { &number } else { word }).collect();
        self.ask(&argv).await;
    }

    async fn write_expiring(&mut self) {
        let number = self.event();
        let key = format!("e{number}");
        let life_ms = 100 + self.random.below(2500);
        let begun_us = self.town.trace.now_us();
        let told = self.ask(&["SET", &key, "x", "PX", &life_ms.to_string()]).await;
        if told == Told::Reply(Reply::Ok) {
            let written = self.event();
            let mut books = self.town.books.lock();
            books.expiring.insert(key.clone(), Expiring { written, reads: Vec::new() });
            books.recent.push((key, begun_us, life_ms));
        }
    }

    async fn read_expiring(&mut self) {
        let now_us = self.town.trace.now_us();
        let chosen = {
            let mut books = self.town.books.lock();
            let oldest = now_us.saturating_sub(EXPIRING_FOR.as_micros() as u64);
            books.recent.retain(|(_, begun_us, _)| *begun_us >= oldest);
            let count = books.recent.len() as u64;
            if count == 0 {
                return;
            }
            books.recent[self.random.below(count) as usize].clone()
        };
        let (key, begun_us, life_ms) = chosen;
        let began = self.event();
        let told = self.ask(&["GET", &key]).await;
        let there = match told {
            Told::Reply(Reply::Bulk(_)) => true,
            Told::Reply(Reply::Null) => false,
            Told::Reply(Reply::NotServed) | Told::Refused | Told::Unknown => return,
            Told::Reply(other) => return self.astonished("GET", &other),
        };
        let ended = self.event();
        let lived_us = self.town.trace.now_us() - begun_us;
        let mut books = self.town.books.lock();
        // While one clock is wrong and another server is out of reach, no majority knows the time. The log's clock jumps when
        // it does again.
        let knows_time = begun_us > self.town.clocks_wrong_until_us.load(Ordering::Relaxed);
        // The log's clock is slewed by a tenth at most, and a machine's clock is fast by a twentieth at most. A leader that
        // was cut off has lost time by its own clock, and catches up with the others.
        if !there && knows_time && life_ms * 850 > lived_us + CAUGHT_UP.as_micros() as u64 {
            books
                .wrong
                .get_or_insert(format!("{key} lived {lived_us} us, its time to live was {life_ms} ms"));
        }
        if let Some(expiring) = books.expiring.get_mut(&key) {
            expiring.reads.push((began, ended, there));
        }
    }

    fn astonished(&self, command: &str, reply: &Reply) {
        self.town.books.lock().wrong.get_or_insert(format!("{command} was answered {reply:?}"));
    }

    /// Sends a command that is not recorded in a history.
    pub(crate) async fn ask_for(&mut self, argv: &[&str]) -> Told {
        self.ask(argv).await
    }

    /// Sends a command and retries it as a cluster client does.
    async fn ask(&mut self, argv: &[&str]) -> Told {
        let told = self.try_to_ask(argv).await;
        say!(self.town.trace, "client {} {argv:?} -> {told:?}", self.number);
        let mut books = self.town.books.lock();
        books.operations += 1;
        books.refused += u64::from(told == Told::Refused);
        books.unknown += u64::from(told == Told::Unknown);
        drop(books);
        told
    }

    async fn try_to_ask(&mut self, argv: &[&str]) -> Told {
        let deadline = tokio::time::Instant::now() + ROUTING_TIMEOUT;
        // Some commands were routed before the slot's owner changed, so they reach the wrong shard.
        let misrouted = self.misrouted_of.is_some_and(|of| self.random.below(of) == 0);
        let way = if misrouted { Way::Misrouted } else { Way::Routed };
        let mut server = self.home;
        while tokio::time::Instant::now() < deadline {
            let argv = argv.iter().map(|argument| argument.as_bytes().to_vec()).collect();
            match self.call(server, argv, way).await {
                Served::Told(told) => {
                    self.home = server;
                    // A server that refuses the command knows no leader for the slot. It may continue to refuse while another
                    // server has a leader.
                    if matches!(told, Told::Unknown | Told::Refused) {
                        self.silent = Some(server);
                        self.home = self.another();
                    }
                    return told;
                }
                Served::Moved(to) => {
                    // Servers may disagree until they have exchanged messages, and redirect a client back and forth meanwhile.
                    tokio::time::sleep(ROUND_TRIP).await;
                    server = to;
                }
                Served::Hold => {
                    tokio::time::sleep(PAUSE).await;
                    server = self.another();
                }
            }
        }
        Told::Refused
    }

    fn another(&mut self) -> u64 {
        let Some(silent) = self.silent else { return self.random.below(self.town.servers) + 1 };
        let server = self.random.below(self.town.servers - 1) + 1;
        if server < silent { server } else { server + 1 }
    }

    /// Sends one request to one server.
    async fn call(&mut self, server: u64, argv: Vec<Vec<u8>>, way: Way) -> Served {
        let Some(process) = self.town.directory.get(server) else { return Served::Hold };
        let (node, mut suspended) = (process.node.clone(), self.town.suspended.clone());
        if self.by_port && way == Way::Routed {
            let exchange = async {
                awake(&mut suspended, server).await;
                let served = self.lines.exchange(server, &process, &argv).await;
                awake(&mut suspended, server).await;
                served
            };
            let served = tokio::time::timeout(TIMEOUT, exchange).await;
            return served.unwrap_or_else(|_| {
                self.lines.hang_up(server);
                Served::Told(Told::Unknown)
            });
        }
        let exchange = async {
            awake(&mut suspended, server).await;
            let serving = process.environment.spawn(serve(node, argv, way));
            let served = serving.await;
            awake(&mut suspended, server).await;
            served
        };
        match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(Ok(served)) => served,
            // The connection broke, or no reply arrived in time.
            Ok(Err(_)) | Err(_) => Served::Told(Told::Unknown),
        }
    }
}

/// Waits while a server is suspended.
pub(crate) async fn awake(suspended: &mut watch::Receiver<BTreeSet<u64>>, server: u64) {
    // This cannot fail, because the sender exists until the end of the run.
    let _ = suspended.wait_for(|suspended| !suspended.contains(&server)).await;
}

/// Runs a command with one key on a server.
async fn serve(node: Node, argv: Vec<Vec<u8>>, way: Way) -> Served {
    let Some(view) = node.view() else { return Served::Hold };
    let command = argv.first().and_then(|name| lookup(name)).expect("a command of the table");
    let slot = slot_of(key_of(&argv));
    let Some(me) = node.server().server_id else { return Served::Hold };
    let shards = &view.topology.shards;
    let shard = if way == Way::Misrouted {
        shards.iter().find(|shard| !shard.slots.contains(slot))
    } else {
        shards.iter().find(|shard| shard.slots.contains(slot))
    };
    let Some(shard) = shard else { return Served::Hold };
    let Some(replica) = shard.replicas.iter().find(|replica| replica.server == me) else {
        return Served::Hold;
    };
    let intent = if command.is_write() { Intent::Write } else { Intent::Read };
    match way {
        Way::Stale => {}
        Way::Misrouted => {
            if view.leader(shard).is_none_or(|leader| leader.id != replica.id) {
                return Served::Hold;
            }
        }
        Way::Routed => match route(&view, replica.id, [slot].into_iter(), intent, ExpectedRole::Any) {
            Route::Local => {}
            Route::Moved { host, .. } => return Served::Moved(machine_at(&host).unwrap_or(1)),
            _ => return Served::Hold,
        },
    }
    let Some(handle) = node.shard(shard.id) else { return Served::Hold };
    let mut batch = Batch::new();
    batch.push(command, 0, &argv.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let mut out = Replies::default();
    let replies = if command.is_write() {
        match handle.submit(batch, Box::new(out)).await {
            Ok(out) => match (out as Box<dyn std::any::Any>).downcast::<Replies>() {
                Ok(replies) => replies.0,
                Err(_) => return Served::Told(Told::Unknown),
            },
            Err(SubmitError::NotLeader(..)) => return Served::Hold,
            Err(SubmitError::Unknown) => return Served::Told(Told::Unknown),
            Err(
                SubmitError::TimedOut
                | SubmitError::CrossSlot(_)
                | SubmitError::SessionClosed
                | SubmitError::TooLarge
                | SubmitError::NeedsUpgrade(_)
                | SubmitError::OutOfMemory
                | SubmitError::Busy(_)
                | SubmitError::NoSpace,
            ) => {
                return Served::Told(Told::Refused);
            }
        }
    } else {
        let read = match way {
            Way::Stale => handle.read_on_follower(&batch, Instant::now(), &mut out).await,
            Way::Routed | Way::Misrouted => handle.read(&batch, &mut out).await,
        };
        match read {
            Ok(()) => out.0,
            Err(_) => return Served::Hold,
        }
    };
    match replies.into_iter().next() {
        Some(Reply::Error(text)) if text.starts_with("CLUSTERDOWN") => Served::Hold,
        // On a full disk, the first write of a script gets OOM.
        Some(Reply::Error(text))
            if ["TRYAGAIN", "MISCONF", "OOM"].iter().any(|code| text.starts_with(code)) =>
        {
            Served::Told(Told::Refused)
        }
        Some(reply) => Served::Told(Told::Reply(reply)),
        None => Served::Told(Told::Unknown),
    }
}
