//! Random conversations of two connections, which subscribe, track keys, publish, write and are paused.
//!
//! In each step one connection sends a pipeline. Then both are asked for a marker, and everything that they received before it is compared:
//! the replies, the messages and the invalidations, each in their order.
//!
//! On a data port, a third connection sometimes waits in a blocking command during a step, and the error statistics
//! are compared at the end.
//!
//! An endpoint gets keyspace notifications from the leader asynchronously. There, a [`Barrier`] awaits them before the
//! markers and before a subscription to them changes, and their order is compared apart from that of published messages.
//! With several shards, only the notifications for one key have an order.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::worker::Worker;
use super::{Commands, Pair, Scope, is, nesting, reduces, show, typed};
use crate::client::blocking::Plain;
use crate::client::connection::encode;
use crate::client::reply::Reply;
use crate::golden::words;
use crate::random::Random;
use crate::wait::{self, Fatal};

const STEPS: u64 = 40;
const KEYS: &[&[u8]] = &[b"a", b"ab", b"b", b"c"];
const MARKER: &str = "marker";
/// The prefix of the channels of keyspace notifications.
const NOTIFICATIONS: &str = "__key";

/// Lines of commands, separated by `;`. `key` and `room` stand for random names, `other` for the id of the other connection.
const ON_DATA: &[&str] = &[
    "SET key 1",
    "SET key 2 EX 5000",
    "SET key 3 NX",
    "MSET key 1 key 2",
    "GET key",
    "GET key",
    "MGET key key",
    "EXISTS key",
    "INCR key",
    "APPEND key 1",
    "GETDEL key",
    "GETEX key PERSIST",
    "SETBIT key 3 1",
    "PFADD key x",
    "DEL key key",
    "RENAME key key",
    "COPY key key REPLACE",
    "MOVE key 1",
    "EXPIRE key 5000",
    "PEXPIRE key -1",
    "PERSIST key",
    "PUBLISH room hello",
    "PUBLISH room again",
    "SPUBLISH room hello",
    "EVAL \"return redis.call('INCR', KEYS[1])\" 1 key",
    "EVAL \"return redis.call('GET', KEYS[1])\" 1 key",
    "EVAL \"return redis.call('PUBLISH', ARGV[1], 'script')\" 0 room",
    "EVAL \"return redis.call('SET', KEYS[1], 19.99)\" 1 key",
    "EVAL \"return redis.call('BLPOP', KEYS[1], 0)\" 1 key",
    "EVAL \"redis.pcall('LPOP', KEYS[1]) redis.pcall('INCR', KEYS[1])\" 1 key",
    "EVAL \"#!lua flags='no-writes'\\nreturn redis.call('GET', KEYS[1])\" 1 key",
    "EVAL_RO \"return redis.call('PUBLISH', ARGV[1], 'script')\" 0 room",
    "SADD letters z x y; EVAL \"return table.concat(redis.call('SORT', KEYS[1], 'BY', 'nosort'))\" 1 letters",
    "SCRIPT LOAD \"return 1\"",
    "FCALL read 1 key",
    "FCALL write 1 key",
    "BITCOUNT key x y",
];
const LIBRARY: &str = "#!lua name=\"conversation\"\n\
    redis.register_function('write', function(keys) return redis.call('INCR', keys[1]) end) \
    redis.register_function{function_name = 'read', flags = {'no-writes'}, \
    callback = function(keys) return redis.call('GET', keys[1]) end}";
/// What the [`Worker`] waits in, and a command that serves it.
const WAITS: &[(&str, &str)] = &[
    ("BLPOP jobs key 0", "RPUSH jobs x"),
    ("BLMOVE jobs key LEFT RIGHT 0", "RPUSH jobs x"),
    ("BLMPOP 0 1 jobs LEFT COUNT 2", "RPUSH jobs x y z"),
    ("BZPOPMIN jobs 0", "ZADD jobs 0.1 x"),
    ("XREAD BLOCK 0 STREAMS jobs $", "XADD jobs 1-* f v"),
    (
        "DEL jobs; XGROUP CREATE jobs g $ MKSTREAM; XREADGROUP GROUP g w BLOCK 0 STREAMS jobs >",
        "XADD jobs 1-* f v",
    ),
];
/// What happens just before that command. Kvorum ends the wait when a permission is revoked, and Redis when the key is ready.
const ON_JOBS: &[&str] = &[
    "EXISTS jobs",
    "SET jobs text",
    "DEL jobs",
    "XGROUP DESTROY jobs g",
    "MULTI; RPUSH jobs x; DEL jobs; EXEC",
    "ACL SETUSER worker resetkeys",
    "ACL SETUSER worker -@blocking",
];
const ON_CONNECTION: &[&str] = &[
    "SUBSCRIBE room room",
    "SUBSCRIBE __redis__:invalidate",
    "SUBSCRIBE __keyspace@0__:a __keyevent@0__:del",
    "PSUBSCRIBE __key*",
    "PSUBSCRIBE __key*",
    "SSUBSCRIBE room",
    "UNSUBSCRIBE room",
    "PUNSUBSCRIBE __key*",
    "SUNSUBSCRIBE room",
    "PUBSUB NUMSUB room",
    "PUBSUB NUMPAT",
    "CLIENT TRACKING ON",
    "CLIENT TRACKING ON NOLOOP",
    "CLIENT TRACKING ON REDIRECT other",
    "CLIENT TRACKING ON BCAST PREFIX a",
    "CLIENT TRACKING ON OPTIN",
    "CLIENT CACHING YES; GET key",
    "CLIENT CACHING YES; PING; GET key",
    "CLIENT TRACKING ON OPTOUT",
    "CLIENT CACHING NO",
    "CLIENT CACHING NO; CLIENT GETNAME; GET key",
    "CLIENT CACHING NO; PING; GET key",
    "CLIENT TRACKING OFF",
    "CLIENT REPLY SKIP; INCR key",
    "CLIENT REPLY OFF; PUBLISH room quiet; INCR key; CLIENT REPLY ON",
    "SELECT 0",
    "SELECT 1; INCR key; SELECT 0",
    "MULTI; SUBSCRIBE room; EXEC",
    "MULTI; SSUBSCRIBE room; UNSUBSCRIBE room; EXEC",
    "MULTI; DEBUG DIGEST-VALUE missing; EXEC",
    "CONFIG GET replicaof",
    "UNWATCH",
    "RESET; HELLO 3",
    "RESET",
];
/// These end a WATCH in Kvorum even if they do not change the value of its key.
const NOT_WITH_WATCH: &[&str] = &["FLUSHALL"];
/// These change consumer groups, which in Kvorum also ends a WATCH and invalidates the key.
const ON_GROUPS: &[&str] =
    &["XGROUP", "XACK", "XACKDEL", "XDELEX", "XSETID", "XREADGROUP", "XCLAIM", "XAUTOCLAIM"];
/// Their replies are random, or depend on the clock.
const INCOMPARABLE: &[&str] = &[
    "DUMP",
    "RESTORE",
    "DEBUG",
    "OBJECT",
    "MEMORY",
    "XINFO",
    "XPENDING",
    "HSCAN",
    "SSCAN",
    "ZSCAN",
    "HRANDFIELD",
    "SRANDMEMBER",
    "ZRANDMEMBER",
    "SORT",
    "SORT_RO",
    "HTTL",
    "HPTTL",
    "HEXPIRETIME",
    "HPEXPIRETIME",
];

/// Commands that belong together, such as a transaction.
type Group = Vec<Vec<Vec<u8>>>;

#[derive(Clone, Debug)]
struct Step {
    speaker: usize,
    groups: Vec<Group>,
    /// Writes are paused until the pipeline is answered or waits.
    is_paused: bool,
    /// The commands of the worker, which may wait in the last one during this step.
    wait: Option<Group>,
}

#[derive(Clone, Debug)]
struct Conversation {
    /// The value of `notify-keyspace-events`.
    events: &'static str,
    steps: Vec<Step>,
}

/// The replies, messages and invalidations that one connection has received in a step.
#[derive(PartialEq, Debug, Default)]
struct Heard {
    has_waited: bool,
    replies: Vec<String>,
    messages: Vec<String>,
    invalidations: Vec<String>,
}

/// Holds `count` conversations with both servers. Returns a short form of those in which they differ.
/// If our address is an endpoint or a proxy, `leaders` has the data port of each shard's leader.
///
/// # Errors
/// When a server does not answer.
pub fn converse(pair: &Pair, leaders: &[String], seed: u64, count: u64) -> Result<Vec<String>> {
    let (mut random, mut differences) = (Random::new(seed), Vec::new());
    for _ in 0..count {
        let conversation = Conversation::random(&mut random, leaders.is_empty(), pair.scope);
        if let Some(difference) = conversation.difference(pair, leaders)? {
            let reduced = conversation.shrink(pair, leaders, difference)?;
            eprintln!("{reduced}\n");
            differences.push(reduced);
        }
        if differences.len() == 5 {
            break;
        }
    }
    Ok(differences)
}

fn pick<T: Copy>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize]
}

fn group_of(random: &mut Random, lines: &[&str]) -> Group {
    let commands = pick(random, lines).split("; ").map(|line| words(line).expect("a line of this file"));
    let mut named = |word: Vec<u8>| match word.as_slice() {
        b"key" => pick(random, KEYS).to_vec(),
        b"room" => pick(random, &["hall", "hall", "yard"]).into(),
        _ => word,
    };
    commands.map(|argv| argv.into_iter().map(&mut named).collect()).collect()
}

fn on_data(random: &mut Random, collections: &mut Commands) -> Group {
    let command = collections.command();
    let has = |word: &str| command.iter().any(|other| other.eq_ignore_ascii_case(word.as_bytes()));
    // Kvorum runs these as reads, and PFCOUNT, too.
    let only_reads = ["BITFIELD", "GEORADIUS", "GEORADIUSBYMEMBER"].into_iter().any(has)
        && !["SET", "STORE"].into_iter().any(has);
    if random.chance(60)
        || only_reads
        || is(&command, "PFCOUNT")
        || has("CLAIM")
        || INCOMPARABLE.iter().any(|name| is(&command, name))
    {
        return group_of(random, ON_DATA);
    }
    vec![if random.chance(15) { nesting::in_script(random, command) } else { command }]
}

/// Whether a request is one of these commands, or a script that only calls one.
fn calls_any(argv: &[Vec<u8>], names: &[&str]) -> bool {
    names.iter().any(|name| is(nesting::called_command(argv), name))
}

fn runs_lua(argv: &[Vec<u8>]) -> bool {
    ["EVAL", "EVAL_RO", "FCALL", "SCRIPT"].iter().any(|name| is(argv, name))
}

/// Whether a group subscribes to keyspace notifications, or unsubscribes from them.
fn changes_notifications(group: &Group) -> bool {
    group.iter().flatten().any(|word| word == b"RESET" || word.starts_with(NOTIFICATIONS.as_bytes()))
}

impl Conversation {
    fn random(random: &mut Random, has_worker: bool, scope: Scope) -> Conversation {
        let mut collections = Commands::on_collections(random.fork(), KEYS);
        let watches = random.chance(40);
        let is_allowed = |group: &Group| {
            let ends_watch =
                group.iter().any(|argv| calls_any(argv, NOT_WITH_WATCH) || calls_any(argv, ON_GROUPS));
            let is_excluded = |argv: &Vec<Vec<u8>>| {
                scope.excludes(nesting::called_command(argv))
                    || group.len() > 1 && scope.excludes_nested(argv)
            };
            !(watches && ends_watch || group.iter().any(is_excluded))
        };
        let mut group = |random: &mut Random| match random.below(10) {
            0 if random.chance(30) => group_of(random, if watches { &["WATCH key"] } else { &["FLUSHALL"] }),
            0..3 => group_of(random, ON_CONNECTION),
            3 => {
                let body: Group =
                    (0..=random.below(3)).flat_map(|_| on_data(random, &mut collections)).collect();
                [vec![vec![b"MULTI".to_vec()]], body, vec![vec![b"EXEC".to_vec()]]].concat()
            }
            _ => on_data(random, &mut collections),
        };
        let step = |_| {
            let mut groups: Vec<Group> =
                (0..=random.below(6)).map(|_| group(random)).filter(is_allowed).collect();
            let mut wait = None;
            if has_worker && random.chance(8) {
                let (blocking, serving) = pick(random, WAITS);
                wait = Some(group_of(random, &[blocking]));
                let ending = format!("{}; {serving}; TYPE jobs; DEL jobs", pick(random, ON_JOBS));
                groups.push(group_of(random, &[&ending]));
            }
            Step {
                speaker: random.below(2) as usize,
                // An endpoint rejects CLIENT PAUSE in cluster mode.
                is_paused: wait.is_none() && random.chance(5) && scope == Scope::Standalone,
                groups,
                wait,
            }
        };
        let steps = (0..STEPS).map(step).collect();
        Conversation { events: pick(random, &["KEA", "KEAn", "KEAnoc", "EA", "Kg$", ""]), steps }
    }

    /// The first step in which the servers differ, and what was heard in it.
    fn difference(&self, pair: &Pair, leaders: &[String]) -> Result<Option<(usize, String)>> {
        let (mut ours, mut redis) = (Talkers::meet(&pair.ours, self)?, Talkers::meet(&pair.redis, self)?);
        ours.barrier = (!leaders.is_empty()).then(|| Barrier::open(&pair.ours, leaders)).transpose()?;
        ours.separates_notifications = !leaders.is_empty() && !self.events.is_empty();
        redis.separates_notifications = ours.separates_notifications;
        for (at, step) in self.steps.iter().enumerate() {
            let mut theirs = redis.take(step).with_context(|| format!("Redis, {step:?}"))?;
            let mut heard = ours.take(step).with_context(|| format!("after\n{}", self.script(at + 1)))?;
            if pair.scope == Scope::Sharded {
                heard.iter_mut().chain(&mut theirs).for_each(Heard::order_by_key);
            }
            for (heard, theirs) in heard.iter_mut().zip(&theirs).filter(|_| ours.may_be_told_more) {
                if theirs.invalidations.iter().all(|told| heard.invalidations.contains(told)) {
                    heard.invalidations.clone_from(&theirs.invalidations);
                }
            }
            let ours = heard;
            if let Some(n) = (0..2).find(|&n| ours[n] != theirs[n]) {
                return Ok(Some((at, format!("# {n} heard: {:?}\n# at Redis: {:?}", ours[n], theirs[n]))));
            }
        }
        if !leaders.is_empty() {
            return Ok(None);
        }
        let ours = ours.error_statistics()?;
        let theirs = redis.error_statistics()?;
        Ok((ours != theirs)
            .then(|| (self.steps.len() - 1, format!("# counted: {ours:?}\n# at Redis: {theirs:?}"))))
    }

    fn shrink(mut self, pair: &Pair, leaders: &[String], (at, mut heard): (usize, String)) -> Result<String> {
        self.steps.truncate(at + 1);
        if !reduces() {
            return Ok(self.report(&heard));
        }
        for length in [16, 8, 4, 2] {
            let mut from = 0;
            while from + length < self.steps.len() {
                let mut without = self.clone();
                without.steps.drain(from..from + length);
                if let Some((at, smaller)) = without.difference(pair, leaders)? {
                    without.steps.truncate(at + 1);
                    self = without;
                    heard = smaller;
                } else {
                    from += length;
                }
            }
        }
        let sizes: Vec<usize> = self.steps.iter().map(|step| step.groups.len()).collect();
        for (step, size) in sizes.into_iter().enumerate().rev() {
            for gone in std::iter::once(0..size).chain((0..size).rev().map(|group| group..group + 1)) {
                let mut without = self.clone();
                let Some(step) = without.steps.get_mut(step).filter(|step| gone.end <= step.groups.len())
                else {
                    continue;
                };
                step.groups.drain(gone);
                step.wait.take_if(|_| step.groups.is_empty());
                if let Some((at, smaller)) = without.difference(pair, leaders)? {
                    without.steps.truncate(at + 1);
                    (self, heard) = (without, smaller);
                }
            }
        }
        Ok(self.report(&heard))
    }

    fn report(&self, heard: &str) -> String {
        format!("# events {:?}; 0 begins in RESP3\n{}\n{heard}", self.events, self.script(usize::MAX))
    }

    fn script(&self, steps: usize) -> String {
        let line = |step: &Step| {
            let commands: Vec<String> = step.groups.iter().flatten().map(|argv| show(argv)).collect();
            let wait: Vec<String> =
                step.wait.iter().flatten().map(|argv| format!("worker> {}\n", show(argv))).collect();
            format!(
                "{}{}{}> {}",
                wait.concat(),
                step.speaker,
                if step.is_paused { " paused" } else { "" },
                commands.join("; ")
            )
        };
        let lines = self.steps.iter().take(steps).filter(|step| !step.groups.is_empty()).map(line);
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Waits for the messages on their way to an endpoint, by publishing one behind them on each path.
struct Barrier {
    subscriber: Plain,
    publishers: Vec<Plain>,
}

impl Barrier {
    fn open(endpoint: &str, leaders: &[String]) -> Result<Barrier> {
        let mut subscriber = Plain::open_endpoint(endpoint)?;
        subscriber.call(&["SUBSCRIBE", MARKER])?;
        let mut publishers = vec![Plain::open_endpoint(endpoint)?];
        for leader in leaders {
            publishers.push(Plain::open(leader)?);
        }
        Ok(Barrier { subscriber, publishers })
    }

    fn wait(&mut self) -> Result<()> {
        for publisher in &mut self.publishers {
            publisher.call(&["PUBLISH", MARKER, ""])?;
            self.subscriber.receive().context("waiting for the barrier")?;
        }
        Ok(())
    }
}

/// The connections of a conversation to one server.
struct Talkers {
    addr: String,
    operator: Plain,
    connections: [Plain; 2],
    ids: [String; 2],
    barrier: Option<Barrier>,
    separates_notifications: bool,
    /// Such a connection gets no pipelines: Kvorum may send it more invalidations for them than Redis, or fewer for the same keys.
    has_tracked: [bool; 2],
    /// Such a connection has run a script or a transaction, all of whose keys count as read at its end. Or a consumer group has changed.
    may_be_told_more: bool,
    /// Such a connection does not track again: Redis would still remember what it has read before.
    has_stopped: [bool; 2],
}

impl Talkers {
    fn meet(addr: &str, conversation: &Conversation) -> Result<Talkers> {
        let mut operator = Plain::open_endpoint(addr)?;
        operator.call(&["FLUSHALL"])?;
        operator.call(&["CONFIG", "SET", "notify-keyspace-events", conversation.events])?;
        operator.call(&["FUNCTION", "LOAD", "REPLACE", LIBRARY])?;
        operator.call(&["CONFIG", "RESETSTAT"])?;
        let mut connections = [Plain::open_endpoint(addr)?, Plain::open_endpoint(addr)?];
        let mut ids = [String::new(), String::new()];
        for (connection, id) in connections.iter_mut().zip(&mut ids) {
            *id = connection.call(&["CLIENT", "ID"])?.render().replace("(integer) ", "");
        }
        connections[0].call(&["HELLO", "3"])?;
        Ok(Talkers {
            addr: addr.to_owned(),
            operator,
            connections,
            ids,
            barrier: None,
            separates_notifications: false,
            has_tracked: [false; 2],
            may_be_told_more: false,
            has_stopped: [false; 2],
        })
    }

    /// The lines of INFO that count error replies.
    fn error_statistics(&mut self) -> Result<Vec<String>> {
        let info = self.operator.call(&["INFO", "stats", "errorstats"])?.text().context("INFO is a text")?;
        let counts_errors =
            |line: &&str| line.starts_with("errorstat_") || line.starts_with("total_error_replies");
        Ok(info.lines().filter(counts_errors).map(str::to_owned).collect())
    }

    fn take(&mut self, step: &Step) -> Result<[Heard; 2]> {
        let (own, mut heard) = (step.speaker, [Heard::default(), Heard::default()]);
        let tracks = |argv: &Vec<Vec<u8>>| argv.get(1).is_some_and(|word| word == b"TRACKING");
        self.has_tracked[own] |= step.groups.iter().flatten().any(tracks);
        let is_compound = |argv: &Vec<Vec<u8>>| runs_lua(argv) || is(argv, "EXEC");
        self.may_be_told_more |= step.groups.iter().flatten().any(|argv| calls_any(argv, ON_GROUPS));
        self.may_be_told_more |= self.has_tracked[own] && step.groups.iter().flatten().any(is_compound);
        // The group that serves a worker is a pipeline with reads and writes of one key.
        self.may_be_told_more |= self.has_tracked[own] && step.wait.is_some();
        // Redis gathers the keys of a whole pipeline for clients that track prefixes.
        let is_pipelined = !self.has_tracked.contains(&true);
        let separates = self.separates_notifications;
        let joins = |_: &Group, next: &Group| is_pipelined && !(separates && changes_notifications(next));
        let start = |commands: &Group| Worker::start(&self.addr, &mut self.operator, commands);
        let worker = step.wait.as_ref().map(start).transpose()?;
        if worker.is_some() {
            self.collect_messages(&mut heard)?;
        }
        for groups in step.groups.chunk_by(joins) {
            if groups.iter().flatten().any(tracks) && self.has_stopped[own] {
                continue;
            }
            let stops = |argv: &Vec<Vec<u8>>| is(argv, "RESET") || tracks(argv) && argv[2] == b"OFF";
            self.has_stopped[own] |= self.has_tracked[own] && groups.iter().flatten().any(stops);
            if step.is_paused {
                self.operator.call(&["CLIENT", "PAUSE", "60000", "WRITE"])?;
            }
            let other = self.ids[1 - own].as_bytes();
            let request = |argv: &Vec<Vec<u8>>| {
                encode(
                    &argv.iter().map(|word| if word == b"other" { other } else { word }).collect::<Vec<_>>(),
                )
            };
            let requests = groups.iter().flatten().flat_map(request).chain(encode(&["PING", MARKER]));
            self.connections[own].send(&requests.collect::<Vec<u8>>())?;
            let is_answered = step.is_paused && self.is_answered_in_pause(own, &mut heard[own])?;
            heard[own].has_waited |= step.is_paused && !is_answered;
            if !is_answered {
                self.until_marker(own, &mut heard[own])?;
            }
            if let Some(barrier) = &mut self.barrier {
                barrier.wait()?;
            }
            self.collect_messages(&mut heard)?;
        }
        if let Some(worker) = worker {
            heard[own].replies.push(format!("worker: {}", typed(&worker.finish(&mut self.operator)?)));
        }
        if separates {
            for heard in &mut heard {
                heard.messages.sort_by_key(|message| message.contains(NOTIFICATIONS));
            }
        }
        Ok(heard)
    }

    /// Takes what both connections have been sent so far.
    fn collect_messages(&mut self, heard: &mut [Heard; 2]) -> Result<()> {
        let ping = encode(&["PING", MARKER]);
        // A message may follow the first marker.
        for _ in 0..2 {
            for connection in &mut self.connections {
                connection.send(&ping)?;
            }
            for (n, heard) in heard.iter_mut().enumerate() {
                self.until_marker(n, heard)?;
            }
        }
        Ok(())
    }

    /// Ends the pause when the connection has got its marker, or waits.
    fn is_answered_in_pause(&mut self, n: usize, heard: &mut Heard) -> Result<bool> {
        let is_answered = wait::blocking("the connection is answered or blocked", || {
            while let Some(reply) =
                self.connections[n].receive_within(Duration::from_millis(1)).context(Fatal)?
            {
                if heard.add(reply) {
                    return Ok(true);
                }
            }
            let clients = self.operator.call(&["INFO", "clients", "stats"]).context(Fatal)?.render();
            ensure!(clients.contains("blocked_clients:1"), "{clients}");
            ensure!(!clients.contains("endpoint_stale_shards:1"), "the leader's values are cached");
            Ok(false)
        })?;
        self.operator.call(&["CLIENT", "UNPAUSE"])?;
        Ok(is_answered)
    }

    fn until_marker(&mut self, n: usize, heard: &mut Heard) -> Result<()> {
        while !heard.add(self.connections[n].receive()?) {}
        Ok(())
    }
}

impl Drop for Talkers {
    /// The next conversation must not count these subscribers. Unlike a disconnect, RESET waits for the other servers.
    fn drop(&mut self) {
        for n in 0..2 {
            let _ = self.connections[n].send(&[encode(&["RESET"]), encode(&["PING", MARKER])].concat());
            let _ = self.until_marker(n, &mut Heard::default());
        }
        for id in &self.ids {
            let _ = self.operator.call(&["CLIENT", "KILL", "ID", id]);
        }
        for connection in &mut self.connections {
            while connection.receive().is_ok() {}
        }
    }
}

impl Heard {
    /// Forgets the order of notifications and invalidations for different keys, and how the latter were grouped.
    fn order_by_key(&mut self) {
        self.messages.sort_by_cached_key(|message| {
            let key = match message.split_once("__keyspace@0__:") {
                Some((_, rest)) => rest.split('"').next(),
                None => message.rsplit('"').nth(1).filter(|_| message.contains(NOTIFICATIONS)),
            };
            key.map(str::to_owned)
        });
        let lists =
            self.invalidations.iter().filter_map(|told| told.trim_end_matches(']').rsplit('[').next());
        let keys: BTreeSet<&str> = lists.flat_map(|keys| keys.split(", ")).collect();
        self.invalidations = keys.into_iter().map(str::to_owned).collect();
    }

    /// Returns whether this is the marker.
    fn add(&mut self, reply: Reply) -> bool {
        let word = |at: usize| match &reply {
            Reply::Array(items) | Reply::Push(items) => items.get(at).and_then(Reply::bytes),
            other => other.bytes(),
        };
        if word(1) == Some(MARKER.as_bytes()) {
            return true;
        }
        match (word(0), word(1)) {
            (Some(b"invalidate"), _) | (Some(b"message"), Some(b"__redis__:invalidate")) => {
                self.invalidations.push(typed(&reply.sorted()));
            }
            (Some(kind), _) if kind.ends_with(b"message") || kind.ends_with(b"subscribe") => {
                self.messages.push(typed(&reply));
            }
            _ if matches!(&reply, Reply::Map(pairs) if pairs.iter().any(|(key, _)| key.bytes() == Some(b"proto"))) =>
                {}
            _ => self.replies.push(typed(&reply.sorted())),
        }
        false
    }
}
