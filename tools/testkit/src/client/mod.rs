//! A cluster-aware client that reports for each command whether it ran, did not run, or may have run.
//!
//! It keeps a map of slots and follows `MOVED`. It tries a command again only when the command *certainly* did not run: after a definite
//! error, or when no connection could be made. Otherwise it returns an indefinite error and never sends the command a second time. The tests
//! measure the server's promises against these reports.

pub mod addresses;
pub mod blocking;
pub mod browser;
pub mod connection;
pub mod http;
mod lines;
pub mod reply;
pub mod slots;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::addresses::join;
use crate::client::connection::{Connection, Value, encode, words};
use crate::client::slots::{SLOTS, slot_of};
use crate::wait::TIMEOUT;

/// The result of a command.
#[derive(Clone, PartialEq, Debug)]
pub enum Outcome {
    /// The command ran and got this reply; an error such as `WRONGTYPE` is a reply, too.
    Ok(Value),
    /// The command certainly did not run.
    Refused(String),
    /// The command may have run: a time-out, a connection that closed after sending, or `-UNKNOWN`.
    Unknown(String),
}

impl Outcome {
    /// The outcome that a reply stands for.
    pub fn of_reply(reply: Value) -> Outcome {
        match &reply {
            Value::Error(text) => match text.split(' ').next().unwrap_or_default() {
                "MOVED" | "ASK" | "CLUSTERDOWN" | "READONLY" | "CROSSSLOT" | "TRYAGAIN" | "LOADING"
                | "MASTERDOWN" | "NOREPLICAS" | "BUSY" => Outcome::Refused(text.clone()),
                "ERR" | "WRONGTYPE" | "NOAUTH" | "NOPERM" | "OOM" | "MISCONF" | "NOPROTO" | "NOGROUP"
                | "BUSYGROUP" => Outcome::Ok(reply),
                // `UNKNOWN`, and any error code that this client does not know.
                _ => Outcome::Unknown(text.clone()),
            },
            _ => Outcome::Ok(reply),
        }
    }

    /// The reply.
    ///
    /// # Panics
    /// When there is none: for tests of commands that must succeed.
    #[track_caller]
    pub fn expect_ok(self) -> Value {
        match self {
            Outcome::Ok(value) => value,
            other => panic!("expected a reply, got {other:?}"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Ok(reply) => write!(f, "{reply}"),
            Outcome::Refused(why) => write!(f, "refused: {why}"),
            Outcome::Unknown(why) => write!(f, "unknown: {why}"),
        }
    }
}

/// The time-outs of a client.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// For one reply. After it the command is `Unknown`.
    pub reply: Duration,
    /// For a command that is refused repeatedly, over all attempts. After it the command is `Refused`.
    pub command: Duration,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts { reply: TIMEOUT, command: TIMEOUT }
    }
}

/// Addresses that some clients cannot reach, to simulate a partition between clients and servers. Clones share one set.
#[derive(Clone, Default, Debug)]
pub struct Blocked(Arc<Mutex<BTreeSet<String>>>);

impl Blocked {
    /// Blocks exactly these addresses.
    pub fn set(&self, addrs: impl IntoIterator<Item = String>) {
        *self.0.lock() = addrs.into_iter().collect();
    }

    fn contains(&self, addr: &str) -> bool {
        self.0.lock().contains(addr)
    }
}

/// The way to the servers. Usually it is TCP.
pub trait Network: fmt::Debug + Send + Sync {
    /// Connects to `host:port`.
    fn connect<'a>(&'a self, addr: &'a str) -> Connecting<'a>;
}

/// A connection that is being made.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Connection>> + Send + 'a>>;

#[derive(Debug)]
struct Tcp;

impl Network for Tcp {
    fn connect<'a>(&'a self, addr: &'a str) -> Connecting<'a> {
        Box::pin(Connection::open(addr))
    }
}

/// A client of a whole cluster; it runs one command at a time.
#[derive(Debug)]
pub struct Client {
    network: Arc<dyn Network>,
    seeds: Vec<String>,
    timeout: Timeouts,
    blocked: Blocked,
    owners: Vec<Option<String>>,
    connections: HashMap<String, Connection>,
    /// The slots with their followers, when the client reads on these.
    followers: Vec<SlotRange>,
    /// Connections to followers, after READONLY.
    readers: HashMap<String, Connection>,
    /// Addresses that did not answer, and when. The client tries them again later, or when no other address is left.
    silent: HashMap<String, Instant>,
    next_seed: usize,
    refusals: BTreeMap<String, usize>,
    /// The Sentinels to ask for the master's address, and the master's name; empty in a cluster.
    sentinels: (Vec<String>, String),
    /// Whether it asks the servers for the slots.
    discovers: bool,
}

/// The words of a request.
pub type Request = Vec<Bytes>;

/// A transaction: MULTI, some commands, EXEC.
pub struct Transaction<'a> {
    /// Requests before MULTI on the same connection: WATCH, and reads. They change nothing.
    pub before: Vec<Request>,
    /// The commands of the transaction, which may depend on the replies to the earlier requests. Without commands nothing is sent any more.
    pub commands: &'a (dyn Fn(&[Value]) -> Vec<Request> + Send + Sync),
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("before", &self.before).finish_non_exhaustive()
    }
}

/// The requests that a client sends on one connection, and sends again only when they certainly did not run.
enum Job<'a> {
    /// An encoded request.
    Command(Vec<u8>),
    Transaction(&'a Transaction<'a>),
    Pipeline(&'a [Request]),
    /// A pipeline whose requests each leave in a write of their own.
    Trickle(&'a [Request]),
}

async fn trickle(connection: &mut Connection, requests: &[Request]) -> io::Result<Vec<Value>> {
    for request in requests {
        connection.send(request).await?;
        tokio::task::yield_now().await;
    }
    let mut replies = Vec::new();
    for _ in requests {
        replies.push(connection.receive().await?);
    }
    Ok(replies)
}

impl Job<'_> {
    /// Runs it. An error means that the connection cannot be used any more.
    async fn run(&self, connection: &mut Connection, limit: Duration) -> Result<Outcome, Outcome> {
        match self {
            Job::Command(request) => {
                let replied = connection.ask_within(limit, request).await;
                // Even when sending failed, the server may have received the whole command.
                replied.map(Outcome::of_reply).map_err(|e| Outcome::Unknown(e.to_string()))
            }
            Job::Transaction(transaction) => transaction.run(connection, limit).await,
            Job::Trickle(requests) => {
                let replied = tokio::time::timeout(limit, trickle(connection, requests)).await;
                let replies = replied
                    .map_err(io::Error::from)
                    .flatten()
                    .map_err(|e| Outcome::Unknown(e.to_string()))?;
                Ok(Outcome::Ok(Value::Array(replies)))
            }
            Job::Pipeline(requests) => {
                let replied = connection.pipeline_within(limit, requests).await;
                replied
                    .map(|replies| Outcome::Ok(Value::Array(replies)))
                    .map_err(|e| Outcome::Unknown(e.to_string()))
            }
        }
    }
}

impl Transaction<'_> {
    async fn run(&self, connection: &mut Connection, limit: Duration) -> Result<Outcome, Outcome> {
        let before = connection.pipeline_within(limit, &self.before).await;
        let before = before.map_err(|e| Outcome::Refused(e.to_string()))?;
        if let Some(why) = before.iter().find_map(Value::error) {
            return Ok(Outcome::Refused(why.to_owned()));
        }
        let commands = (self.commands)(&before);
        if commands.is_empty() {
            // Closing the connection ends its WATCH, but another request would need a reply that may not come.
            let unwatched = connection.pipeline_within(limit, &[words("UNWATCH")]).await;
            let nothing = Outcome::Ok(Value::Array(Vec::new()));
            return if unwatched.is_ok() { Ok(nothing) } else { Err(nothing) };
        }
        let requests = [vec![words("MULTI")], commands, vec![words("EXEC")]].concat();
        let replies = connection.pipeline_within(limit, &requests).await;
        Ok(outcome_of_exec(&replies.map_err(|e| Outcome::Unknown(e.to_string()))?))
    }
}

/// The outcome of a transaction, from the replies to MULTI, to its commands and to EXEC.
fn outcome_of_exec(replies: &[Value]) -> Outcome {
    let (Some(multi), Some(exec)) = (replies.first(), replies.last()) else {
        return Outcome::Unknown("no replies".to_owned());
    };
    if *multi != Value::ok() {
        // Without MULTI the commands ran one by one.
        return Outcome::Unknown(format!("MULTI answers {multi}"));
    }
    match exec {
        Value::Array(results) => {
            let unknown = results.iter().map(|result| Outcome::of_reply(result.clone()));
            let mut unknown = unknown.filter(|outcome| matches!(outcome, Outcome::Unknown(_)));
            unknown.next().unwrap_or_else(|| Outcome::Ok(exec.clone()))
        }
        Value::Error(text) if text.starts_with("EXECABORT") => {
            let cause = replies[..replies.len() - 1].iter().find_map(Value::error).unwrap_or(text);
            Outcome::Refused(cause.to_owned())
        }
        other => Outcome::of_reply(other.clone()),
    }
}

/// The connection, unless it cannot be used any more.
fn usable(connection: Option<Connection>) -> Option<Connection> {
    let mut connection = connection?;
    (!connection.is_spent()).then_some(connection)
}

const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";

/// Time-out for a reply of a Sentinel. After it the client asks the next one.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(200);

/// Time during which the client avoids an address that did not answer.
const PASSED_OVER: Duration = Duration::from_secs(5);

impl Client {
    /// A client that finds the cluster through any of `seeds` (`host:port`). It connects with the first command.
    pub fn new(seeds: impl IntoIterator<Item = String>) -> Client {
        let seeds: Vec<String> = seeds.into_iter().collect();
        assert!(!seeds.is_empty(), "a client needs an address to start from");
        Client {
            network: Arc::new(Tcp),
            seeds,
            timeout: Timeouts::default(),
            blocked: Blocked::default(),
            owners: vec![None; SLOTS.into()],
            connections: HashMap::new(),
            followers: Vec::new(),
            readers: HashMap::new(),
            silent: HashMap::new(),
            next_seed: 0,
            refusals: BTreeMap::new(),
            sentinels: Default::default(),
            discovers: true,
        }
    }

    /// The same client, which connects to servers in another way.
    pub fn with_network(mut self, network: Arc<dyn Network>) -> Client {
        self.network = network;
        self
    }

    /// The same client, which asks these Sentinels for the address of the master whenever it does not know it.
    pub fn with_sentinels(mut self, sentinels: impl IntoIterator<Item = String>, master: &str) -> Client {
        self.sentinels = (sentinels.into_iter().collect(), master.to_owned());
        self
    }

    /// The same client for endpoints and proxies: each seed serves all slots, and stands in for their followers.
    pub fn without_discovery(mut self) -> Client {
        self.discovers = false;
        self
    }

    /// The same client with other time-outs.
    pub fn with_timeouts(mut self, timeout: Timeouts) -> Client {
        self.timeout = timeout;
        self
    }

    /// The same client, which cannot reach the addresses that are in `blocked` at the time of a command.
    pub fn with_blocked(mut self, blocked: Blocked) -> Client {
        self.blocked = blocked;
        self
    }

    /// Its time-outs.
    pub fn timeout(&self) -> Timeouts {
        self.timeout
    }

    /// Number of refused attempts, also of commands that succeeded later: by the error's first word, or `no connection`. Redirects to another
    /// server do not count.
    pub fn refusals(&self) -> &BTreeMap<String, usize> {
        &self.refusals
    }

    fn record_refusal(&mut self, why: &str) {
        let code = why.split(' ').next().unwrap_or_default();
        let kind = match code {
            "MOVED" | "ASK" => return,
            code if code.chars().all(|c| c.is_ascii_uppercase()) => code,
            _ => "no connection",
        };
        *self.refusals.entry(kind.to_owned()).or_default() += 1;
    }

    /// Runs a command whose first key is its second word; a command without a key goes to any server.
    pub async fn call<A: AsRef<[u8]>>(&mut self, argv: &[A]) -> Outcome {
        let slot = argv.get(1).map_or(0, |key| slot_of(key.as_ref()));
        self.run(slot, &Job::Command(encode(argv))).await
    }

    /// Runs a command on `key` that has its key at another place, for example EVAL.
    pub async fn call_on<A: AsRef<[u8]>>(&mut self, key: &str, argv: &[A]) -> Outcome {
        self.run(slot_of(key.as_bytes()), &Job::Command(encode(argv))).await
    }

    /// Opens another connection to `host:port`.
    ///
    /// # Errors
    /// An error of the network.
    pub async fn open(&self, addr: &str) -> io::Result<Connection> {
        self.network.connect(addr).await
    }

    /// The servers of the slot of `key`, as one server knows them. For callers that open connections of their own.
    ///
    /// # Errors
    /// When this server does not answer, or the slot has no leader. The next call asks another server.
    pub async fn servers_of(&mut self, key: &str) -> Result<SlotRange, String> {
        let slot = slot_of(key.as_bytes());
        let ranges = self.ask_slots().await?;
        let mut ranges = ranges.into_iter();
        let range = ranges.find(|range| (range.first..=range.last).contains(&slot));
        range.ok_or_else(|| format!("no server serves slot {slot}"))
    }

    /// Asks a server for the slots. One in standalone mode has all.
    async fn ask_slots(&mut self) -> Result<Vec<SlotRange>, String> {
        let seed = self.any_seed();
        let learned = async {
            if !self.discovers {
                return Err(io::ErrorKind::Unsupported.into());
            }
            cluster_slots(&mut self.open(&seed).await?).await
        };
        match tokio::time::timeout(self.timeout.reply, learned).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::Unsupported => {
                Ok(vec![SlotRange { first: 0, last: SLOTS - 1, leader: seed, followers: self.seeds.clone() }])
            }
            Ok(learned) => learned.map_err(|e| format!("{seed}: {e}")),
            Err(_) => {
                self.forget(&seed);
                Err(format!("{seed} does not answer"))
            }
        }
    }

    /// Runs a transaction on keys of the same slot as `key`. The outcome is the reply to EXEC: an array of the replies to all commands, or null
    /// when a watched key was changed and nothing ran. It is an empty array when the transaction had no commands.
    pub async fn transact(&mut self, key: &str, transaction: &Transaction<'_>) -> Outcome {
        self.run(slot_of(key.as_bytes()), &Job::Transaction(transaction)).await
    }

    /// Sends requests together to an endpoint or a proxy. The outcome has an array of their replies, which may be errors.
    pub async fn pipeline(&mut self, requests: &[Request]) -> Outcome {
        self.run(0, &Job::Pipeline(requests)).await
    }

    /// The same, but each request leaves by itself, as those of a multiplexer's callers do.
    pub async fn trickle(&mut self, requests: &[Request]) -> Outcome {
        self.run(0, &Job::Trickle(requests)).await
    }

    /// Runs a command that reads on a follower of its key's slot, after READONLY. `choice` selects one of the followers. There is only one attempt.
    pub async fn call_follower<A: AsRef<[u8]>>(&mut self, argv: &[A], choice: u64) -> Outcome {
        let slot = argv.get(1).map_or(0, |key| slot_of(key.as_ref()));
        let outcome = self.try_follower(slot, argv, choice).await;
        if !matches!(outcome, Outcome::Ok(_)) {
            // The leader may have changed, and so the followers.
            self.followers.clear();
        }
        outcome
    }

    async fn try_follower<A: AsRef<[u8]>>(&mut self, slot: u16, argv: &[A], choice: u64) -> Outcome {
        let refused = |why: String| Outcome::Refused(why);
        if self.followers.is_empty() {
            match self.ask_slots().await {
                Ok(ranges) => self.followers = ranges,
                Err(why) => return refused(why),
            }
        }
        let range = self.followers.iter().find(|range| (range.first..=range.last).contains(&slot));
        let Some(range) = range.filter(|range| !range.followers.is_empty()) else {
            return refused(format!("slot {slot} has no follower"));
        };
        let addr = range.followers[(choice % range.followers.len() as u64) as usize].clone();
        let mut connection = match usable(self.readers.remove(&addr)) {
            Some(connection) => connection,
            _ => {
                let opened = async {
                    let mut connection = self.open(&addr).await?;
                    connection.call_within(self.timeout.reply, &["READONLY"]).await?;
                    io::Result::Ok(connection)
                };
                match opened.await {
                    Ok(connection) => connection,
                    Err(e) => return refused(format!("{addr}: {e}")),
                }
            }
        };
        match connection.call_within(self.timeout.reply, argv).await {
            Ok(reply) => {
                self.readers.insert(addr, connection);
                Outcome::of_reply(reply)
            }
            Err(e) => Outcome::Unknown(format!("{addr}: {e}")),
        }
    }

    async fn run(&mut self, slot: u16, job: &Job<'_>) -> Outcome {
        let slot = usize::from(slot);
        let deadline = Instant::now() + self.timeout.command;
        let mut pause = Duration::from_millis(2);
        loop {
            let addr = match &self.owners[slot] {
                Some(addr) => addr.clone(),
                None => match self.told_by_sentinel().await {
                    Some(master) => master,
                    None => self.any_seed(),
                },
            };
            let why = match self.attempt(&addr, job).await {
                Outcome::Refused(why) => why,
                certain => return certain,
            };
            self.record_refusal(&why);
            let moved = why.strip_prefix("MOVED ").and_then(|rest| rest.split_once(' '));
            if let Some((moved_slot, to)) = moved {
                // Redis writes IPv6 addresses without brackets here.
                let to = to.rsplit_once(':').map(|(host, port)| join(host.trim_matches(['[', ']']), port));
                if moved_slot.parse() == Ok(slot) && to.as_ref() != Some(&addr) {
                    self.learn(&addr).await;
                    self.owners[slot] = to;
                    if Instant::now() < deadline {
                        continue;
                    }
                }
            } else if ["CROSSSLOT", "ASK"].iter().any(|code| why.starts_with(code)) {
                return Outcome::Refused(why);
            }
            if Instant::now() >= deadline {
                return Outcome::Refused(why);
            }
            // This server does not know the leader: waits, then asks another one.
            self.owners[slot] = None;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }

    async fn attempt(&mut self, addr: &str, job: &Job<'_>) -> Outcome {
        if self.blocked.contains(addr) {
            self.connections.remove(addr);
            return Outcome::Refused(format!("{addr} is out of reach"));
        }
        // Removes the connection from the map; it is put back only after a complete reply.
        let mut connection = match usable(self.connections.remove(addr)) {
            Some(connection) => connection,
            _ => match self.open(addr).await {
                Ok(connection) => connection,
                Err(e) => return Outcome::Refused(format!("connecting to {addr}: {e}")),
            },
        };
        match job.run(&mut connection, self.timeout.reply).await {
            Ok(outcome) => {
                self.connections.insert(addr.to_owned(), connection);
                outcome
            }
            Err(outcome) => {
                self.forget(addr);
                match outcome {
                    Outcome::Ok(reply) => Outcome::Ok(reply),
                    Outcome::Refused(why) => Outcome::Refused(format!("{addr}: {why}")),
                    Outcome::Unknown(why) => Outcome::Unknown(format!("{addr}: {why}")),
                }
            }
        }
    }

    /// Asks the server that redirected the client for the whole slot map, as every cluster client does: when one slot has moved, others
    /// probably have, too.
    async fn learn(&mut self, addr: &str) {
        let Some(connection) = self.connections.get_mut(addr) else { return };
        match cluster_slots(connection).await {
            Ok(ranges) => {
                for range in ranges {
                    let slots = usize::from(range.first)..=usize::from(range.last);
                    self.owners[slots].fill(Some(range.leader));
                }
            }
            // The redirect is enough to continue, but this connection is broken.
            Err(_) => drop(self.connections.remove(addr)),
        }
    }

    async fn told_by_sentinel(&self) -> Option<String> {
        let (sentinels, master) = &self.sentinels;
        for sentinel in sentinels {
            let asking = async {
                let mut connection = self.open(sentinel).await.ok()?;
                let argv = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", master];
                let reply = connection.call_within(SENTINEL_TIMEOUT, &argv).await.ok()?;
                let parts = reply.items()?;
                Some(join(&parts.first()?.text()?, parts.get(1)?.text()?))
            };
            if let Ok(Some(addr)) = tokio::time::timeout(SENTINEL_TIMEOUT, asking).await {
                return Some(addr);
            }
        }
        None
    }

    fn forget(&mut self, addr: &str) {
        self.silent.insert(addr.to_owned(), Instant::now());
        self.owners.iter_mut().filter(|owner| owner.as_deref() == Some(addr)).for_each(|owner| *owner = None);
    }

    fn any_seed(&mut self) -> String {
        self.silent.retain(|_, since| since.elapsed() < PASSED_OVER);
        let silent_hosts: BTreeSet<&str> = self.silent.keys().map(|addr| host(addr)).collect();
        let in_turns = (1..=self.seeds.len()).map(|n| (self.next_seed + n) % self.seeds.len());
        // Takes another host if one did not fail to answer, otherwise another port.
        let other_host = in_turns.clone().find(|&seed| !silent_hosts.contains(host(&self.seeds[seed])));
        let other_port = || in_turns.clone().find(|&seed| !self.silent.contains_key(&self.seeds[seed]));
        self.next_seed = other_host.or_else(other_port).unwrap_or(self.next_seed);
        self.seeds[self.next_seed].clone()
    }
}

fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host)
}

/// A range of slots and its servers, as CLUSTER SLOTS returns it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotRange {
    /// First slot.
    pub first: u16,
    /// Last slot, included.
    pub last: u16,
    /// `host:port` of the leader.
    pub leader: String,
    /// `host:port` of the other replicas.
    pub followers: Vec<String>,
}

/// Sends CLUSTER SLOTS to a server.
///
/// # Errors
/// When the connection fails, or the reply does not have the format of Redis.
pub async fn cluster_slots(connection: &mut Connection) -> io::Result<Vec<SlotRange>> {
    let reply = connection.call_within(Duration::from_secs(5), &["CLUSTER", "SLOTS"]).await?;
    let kind = if reply.error() == Some(NO_CLUSTER) {
        io::ErrorKind::Unsupported
    } else {
        io::ErrorKind::InvalidData
    };
    let odd = || io::Error::new(kind, format!("CLUSTER SLOTS answered {reply}"));
    let node = |value: &Value| -> Option<String> {
        let parts = value.items()?;
        Some(join(&parts.first()?.text()?, parts.get(1)?.integer()?))
    };
    let range = |value: &Value| -> Option<SlotRange> {
        let parts = value.items()?;
        let mut nodes = parts.get(2..)?.iter().map(node).collect::<Option<Vec<_>>>()?.into_iter();
        Some(SlotRange {
            first: parts.first()?.integer()?.try_into().ok()?,
            last: parts.get(1)?.integer()?.try_into().ok()?,
            leader: nodes.next()?,
            followers: nodes.collect(),
        })
    };
    reply.items().and_then(|ranges| ranges.iter().map(range).collect()).ok_or_else(odd)
}

/// Asks the leader at `source` to move a range of slots to the leader at `target`. Returns when the move has begun.
///
/// # Errors
/// When a server does not answer within two seconds, or refuses.
pub async fn migrate_slots(source: &str, target: &str, (first, last): (u16, u16)) -> io::Result<()> {
    let ask = async |addr: &str, line: &str| {
        Connection::open(addr).await?.call_within(Duration::from_secs(2), &connection::words(line)).await
    };
    let id = ask(target, "CLUSTER MYID").await?.text().unwrap_or_default();
    match ask(source, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE {first} {last} NODE {id}")).await? {
        reply if reply == Value::ok() => Ok(()),
        reply => Err(io::Error::other(format!("CLUSTER MIGRATESLOTS answered {reply}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// A client that soon stops retrying a rejected command.
    fn impatient(addr: String) -> Client {
        Client::new([addr]).with_timeouts(Timeouts { reply: TIMEOUT, command: Duration::from_millis(100) })
    }

    /// A server that answers each read with the next of `answers`, and closes the connection after the last.
    async fn server(answers: Vec<String>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut answers = answers.into_iter();
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut buffer = [0; 1024];
                while socket.read(&mut buffer).await.is_ok_and(|n| n > 0) {
                    let Some(answer) = answers.next() else { break };
                    socket.write_all(answer.as_bytes()).await.unwrap();
                }
            }
        });
        addr
    }

    #[test]
    fn a_transaction_ran_completely_or_not_at_all_or_its_outcome_is_unknown() {
        let error = |text: &str| Value::Error(text.to_owned());
        let queued = || Value::Status("QUEUED".to_owned());
        let outcome = |command: Value, exec: Value| outcome_of_exec(&[Value::ok(), command, exec]);
        let done = Value::Array(vec![Value::Integer(1)]);
        assert_eq!(outcome(queued(), done.clone()), Outcome::Ok(done));
        assert_eq!(outcome(queued(), Value::Null), Outcome::Ok(Value::Null));
        let aborted = error("EXECABORT Transaction discarded because of previous errors.");
        assert_eq!(outcome(error("MOVED 1 a:1"), aborted), Outcome::Refused("MOVED 1 a:1".to_owned()));
        assert!(matches!(outcome(queued(), error("UNKNOWN x")), Outcome::Unknown(_)));
        assert!(matches!(outcome(queued(), Value::Array(vec![error("UNKNOWN x")])), Outcome::Unknown(_)));
        let no_multi = [error("ERR unknown command"), Value::Integer(1), error("ERR unknown command")];
        assert!(matches!(outcome_of_exec(&no_multi), Outcome::Unknown(_)));
    }

    #[test]
    fn replies_are_classified() {
        let class = |text: &str| match Outcome::of_reply(Value::Error(text.to_owned())) {
            Outcome::Ok(_) => "ok",
            Outcome::Refused(_) => "refused",
            Outcome::Unknown(_) => "unknown",
        };
        for text in [
            "MOVED 1 a:1",
            "CLUSTERDOWN The cluster is down",
            "READONLY x",
            "TRYAGAIN x",
            "LOADING x",
            "NOREPLICAS x",
        ] {
            assert_eq!(class(text), "refused", "{text}");
        }
        assert_eq!(class("ERR value is not an integer or out of range"), "ok");
        assert_eq!(class("UNKNOWN the outcome of this command"), "unknown");
        assert_eq!(class("NEVERHEARDOF it"), "unknown");
    }

    #[tokio::test]
    async fn moved_is_followed_and_remembered() {
        let slot = slot_of(b"k");
        let right = server(vec!["+OK\r\n".to_owned(), "$1\r\nv\r\n".to_owned()]).await;
        let port = right.rsplit_once(':').unwrap().1;
        let map = format!("*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$9\r\n127.0.0.1\r\n:{port}\r\n");
        let wrong = server(vec![format!("-MOVED {slot} {right}\r\n"), map]).await;
        let mut client = Client::new([wrong]);
        assert_eq!(client.call(&["SET", "k", "v"]).await, Outcome::Ok(Value::ok()));
        // The client has learnt the whole map, so a command for another slot goes to the right server at once.
        assert_ne!(slot_of(b"other"), slot);
        assert_eq!(client.call(&["GET", "other"]).await, Outcome::Ok(Value::bulk("v")));
    }

    #[test]
    fn a_silent_address_is_skipped_with_its_host_if_there_are_others() {
        let seeds = ["a:1", "a:2", "b:1", "b:2"].map(str::to_owned);
        let mut client = Client::new(seeds);
        client.forget("a:1");
        let asked: Vec<String> = (0..3).map(|_| client.any_seed()).collect();
        assert_eq!(asked, ["b:1", "b:2", "b:1"]);
        client.forget("b:2");
        let asked: Vec<String> = (0..3).map(|_| client.any_seed()).collect();
        assert_eq!(asked, ["a:2", "b:1", "a:2"]);
        client.forget("a:2");
        client.forget("b:1");
        client.any_seed();
    }

    #[tokio::test]
    async fn a_sentinel_is_asked_for_the_master() {
        let master = server(vec!["+OK\r\n".to_owned()]).await;
        let (host, port) = master.rsplit_once(':').unwrap();
        let told = format!("*2\r\n${}\r\n{host}\r\n${}\r\n{port}\r\n", host.len(), port.len());
        let sentinel = server(vec![told; 100]).await;
        let silent = server(vec![String::new()]).await;
        let nobody = "127.0.0.1:1".to_owned();
        let mut client = Client::new([nobody]).with_sentinels([silent, sentinel], "mymaster");
        assert_eq!(client.call(&["SET", "k", "v"]).await, Outcome::Ok(Value::ok()));
    }

    #[tokio::test]
    async fn a_refused_connection_is_definite() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        drop(listener);
        assert!(matches!(impatient(addr).call(&["SET", "k", "v"]).await, Outcome::Refused(_)));
    }

    #[tokio::test]
    async fn an_unreachable_server_is_not_asked() {
        let addr = server(vec!["+OK\r\n".to_owned(), "+OK\r\n".to_owned()]).await;
        let blocked = Blocked::default();
        let mut client = impatient(addr.clone()).with_blocked(blocked.clone());
        assert_eq!(client.call(&["SET", "k", "v"]).await, Outcome::Ok(Value::ok()));
        blocked.set([addr]);
        assert!(matches!(client.call(&["SET", "k", "v"]).await, Outcome::Refused(_)));
        blocked.set([]);
        assert_eq!(client.call(&["SET", "k", "v"]).await, Outcome::Ok(Value::ok()));
    }

    #[tokio::test]
    async fn a_closed_connection_and_a_late_reply_are_not() {
        let closes = server(vec![]).await;
        assert!(matches!(impatient(closes).call(&["SET", "k", "v"]).await, Outcome::Unknown(_)));
        let silent = server(vec![String::new()]).await;
        let timeouts = Timeouts { reply: Duration::from_millis(100), command: TIMEOUT };
        let mut client = Client::new([silent]).with_timeouts(timeouts);
        assert!(matches!(client.call(&["SET", "k", "v"]).await, Outcome::Unknown(_)));
    }

    #[tokio::test]
    async fn refusals_are_retried_until_the_timeout() {
        let down = "-CLUSTERDOWN The cluster is down\r\n".to_owned();
        let addr = server(vec![down.clone(), down, "+OK\r\n".to_owned()]).await;
        let mut client = Client::new([addr]);
        assert_eq!(client.call(&["SET", "k", "v"]).await, Outcome::Ok(Value::ok()));
        assert_eq!(client.refusals(), &BTreeMap::from([("CLUSTERDOWN".to_owned(), 2)]));
    }
}
