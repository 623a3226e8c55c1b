//! Runs random commands on two servers that must give the same replies: Kvorum and Redis 8.6.
//!
//! Commands are pipelined over one RESP2 and one RESP3 connection to each server, some in transactions and scripts. Every reply is compared,
//! including its type. Each server must accept the other's DUMP payloads in RESTORE. From time to time all keys are compared. A run consists of
//! episodes, which begin with empty databases and new connections. So a difference can be replayed alone, reduced, and printed as a golden script.
//!
//! Commands set only times that are far away or long past, so that the difference between the two clocks does not matter. A separate phase tests
//! expiry, with enough time for both servers.

mod agreement;
mod collections;
mod commands;
mod conversations;
mod exceptions;
mod nesting;
mod pipelines;
mod rights;
mod streams;
mod worker;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

pub use agreement::without_times;
pub use commands::{Commands, KEYS};
pub use conversations::converse;
pub use exceptions::is_exception;
pub use pipelines::compare_pipelines;
pub use rights::compare_rights;

use self::agreement::{Comparator, agree};
use crate::client::blocking::Plain;
use crate::client::connection::encode;
use crate::client::reply::{Reply, error_text};
use crate::random::Random;
use crate::wait;

/// Number of commands of an episode.
const EPISODE: u64 = 400;
/// Most commands that are sent at once.
const PIPELINE: u64 = 40;
/// Database for keys that only the comparison uses.
const SCRATCH_DATABASE: &str = "9";
/// All deadlines of 150 ms must be set within this time; otherwise the machine is too busy for the test.
const EXPIRY_LIMIT: Duration = Duration::from_millis(75);
/// After this time the deadlines have passed.
const EXPIRY_WAIT: Duration = Duration::from_millis(300);

/// Redis's SORT fails when an earlier command left an error of the C library behind. This command clears it.
pub const NO_ERROR_BEFORE: &str = "INCRBYFLOAT {t}calm 1";

/// A command on one of the connections.
type Sent = (usize, Vec<Vec<u8>>);

/// Both servers.
#[derive(Clone, Debug)]
pub struct Pair {
    /// `host:port` of the server under test.
    pub ours: String,
    /// `host:port` of Redis.
    pub redis: String,
    /// Where [`run`] sends its commands.
    pub scope: Scope,
}

/// Whether a server is an endpoint or a proxy, and not a data port.
fn is_endpoint(addr: &str) -> Result<bool> {
    Ok(Plain::open(addr)?.call(&["INFO", "stats"])?.render().contains("endpoint_stale_shards"))
}

/// The part of a server that random commands use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// All databases, in standalone mode.
    Standalone,
    /// Database 1 in cluster mode.
    Pinned,
    /// Database 0 of several shards, with `cross-slot yes`.
    Sharded,
}

impl Scope {
    /// Whether the manual says that a command gets an error here.
    fn excludes(self, argv: &[Vec<u8>]) -> bool {
        let has = |word: &str| argv.iter().any(|other| other.eq_ignore_ascii_case(word.as_bytes()));
        let uses_patterns = (is(argv, "SORT") || is(argv, "SORT_RO")) && (has("BY") || has("GET"));
        let is_store = |word: &&Vec<u8>| word.to_ascii_uppercase().starts_with(b"STORE");
        let stores_twice = (is(argv, "GEORADIUS") || is(argv, "GEORADIUSBYMEMBER"))
            && argv.iter().filter(is_store).count() > 1;
        let is_invalid_copy =
            is(argv, "COPY") && argv.iter().skip(3).any(|word| !word.eq_ignore_ascii_case(b"REPLACE"));
        match self {
            Scope::Standalone => false,
            Scope::Pinned => needs_standalone(argv),
            Scope::Sharded => {
                needs_standalone(argv)
                    || is(argv, "DEBUG")
                    || uses_patterns
                    || stores_twice
                    || is_invalid_copy
            }
        }
    }

    /// The same inside a transaction or a script.
    fn excludes_nested(self, argv: &[Vec<u8>]) -> bool {
        let on_all_shards = ["KEYS", "SCAN", "DBSIZE", "RANDOMKEY", "FLUSHDB", "SCRIPT", "FUNCTION"];
        self == Scope::Sharded && on_all_shards.iter().any(|name| is(argv, name))
    }
}

impl Pair {
    /// Servers that can run all commands.
    pub fn new(ours: String, redis: String) -> Pair {
        Pair { ours, redis, scope: Scope::Standalone }
    }

    /// New connections to our server and to Redis, with empty databases and default settings.
    fn clean(&self) -> Result<(Side, Side)> {
        Ok((Side::clean(&self.ours, self.scope)?, Side::clean(&self.redis, self.scope)?))
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Findings {
    /// Number of compared random commands, without MULTI, EXEC and the checks in between.
    pub commands: u64,
    /// Commands that the server under test does not have.
    pub missing: Vec<&'static str>,
    /// Small scripts, each showing one difference.
    pub differences: Vec<String>,
    /// Number of DUMP payloads that were exchanged.
    pub dumps: u64,
    /// Number of episodes that ended early because the server under test was no longer the leader.
    pub interrupted: u64,
}

/// Two replies that are not the same.
#[derive(Clone, Debug)]
struct Difference {
    /// Index of the command in the history.
    at: usize,
    ours: String,
    theirs: String,
}

/// The reason why an episode ended early.
enum Stop {
    Difference(Difference),
    /// The server under test is no longer the leader.
    NoLeader,
}

/// Runs random commands until `wanted` of them are compared or `most` different differences are found.
///
/// `leader` returns the address of the server under test; it is called again when the leadership changes.
///
/// # Errors
/// When a server does not answer.
pub fn run(
    mut pair: Pair,
    seed: u64,
    wanted: u64,
    most: usize,
    mut leader: impl FnMut() -> Result<String>,
) -> Result<Findings> {
    let mut findings = Findings { missing: missing(&pair)?, ..Findings::default() };
    let mut random = Random::new(seed);
    let mut seen = BTreeSet::new();
    while findings.commands < wanted && findings.differences.len() < most {
        let mut commands = Commands::new(random.fork(), &findings.missing);
        commands.scope = pair.scope;
        let mut history = Vec::new();
        match episode(&pair, &mut commands, &mut random, &mut history, &mut findings)? {
            None => {}
            Some(Stop::NoLeader) => {
                findings.interrupted += 1;
                ensure!(findings.interrupted < 50, "the server under test is no leader, again and again");
                pair.ours = wait::blocking("a server leads", &mut leader)?;
            }
            Some(Stop::Difference(difference)) => {
                // Reducing takes hundreds of replays, so it is skipped for a known kind.
                let first_kind = kind(&difference, &history);
                if !seen.insert(first_kind.clone()) {
                    continue;
                }
                let found = shrink(&pair, &history, difference)?;
                if found.kind == first_kind || seen.insert(found.kind) {
                    eprintln!("{}\n", found.text);
                    findings.differences.push(found.text);
                }
            }
        }
    }
    Ok(findings)
}

/// The commands that the server under test does not have.
fn missing(pair: &Pair) -> Result<Vec<&'static str>> {
    let mut ours = Plain::open(&pair.ours)?;
    let mut missing = Vec::new();
    for name in Commands::names() {
        match ours.call(&["COMMAND", "INFO", name])? {
            Reply::Array(items) if matches!(items.first(), Some(Reply::Null | Reply::NullArray)) => {
                missing.push(name)
            }
            Reply::Array(_) => {}
            other => bail!("COMMAND INFO {name} answers {}", other.render()),
        }
    }
    Ok(missing)
}

/// The connections of an episode to one server: the first speaks RESP2, the second RESP3.
struct Side([Plain; 2]);

impl Side {
    fn clean(addr: &str, scope: Scope) -> Result<Side> {
        let mut first = Plain::open(addr).with_context(|| format!("connecting to {addr}"))?;
        let defaults =
            "CONFIG SET slowlog-max-len 128 slowlog-log-slower-than 10000 latency-monitor-threshold 0";
        first.call(&defaults.split(' ').collect::<Vec<_>>())?;
        first.call(&["FLUSHALL"])?;
        let mut second = Plain::open(addr)?;
        second.call(&["HELLO", "3"])?;
        if scope == Scope::Pinned {
            for connection in [&mut first, &mut second] {
                ensure!(connection.call(&["SELECT", "1"])?.render() == "OK", "{addr} has no database 1");
            }
        }
        Ok(Side([first, second]))
    }
}

fn episode(
    pair: &Pair,
    commands: &mut Commands,
    random: &mut Random,
    history: &mut Vec<Sent>,
    findings: &mut Findings,
) -> Result<Option<Stop>> {
    let (mut ours, mut redis) = pair.clean()?;
    let mut comparators = <[Comparator; 2]>::default();
    let is_first = findings.commands == 0;
    let mut dumps = Vec::new();
    while (history.len() as u64) < EPISODE {
        let connection = random.below(2) as usize;
        let length = if random.chance(30) { 1 } else { 1 + random.below(PIPELINE) };
        let begin = history.len();
        history
            .extend(nesting::pipeline(commands, random, length).into_iter().map(|argv| (connection, argv)));
        findings.commands += length;
        let bytes: Vec<u8> = history[begin..].iter().flat_map(|(_, argv)| encode(argv)).collect();
        ours.0[connection].send(&bytes)?;
        redis.0[connection].send(&bytes)?;
        // Reads all replies before it compares any: otherwise the rest would be read in the next episode.
        let mut replies = Vec::new();
        let pipeline = || history[begin..].iter().map(|(_, argv)| show(argv)).collect::<Vec<_>>().join("\n");
        for number in 1..=history.len() - begin {
            let missing = || format!("reply {number} of Redis to:\n{}", pipeline());
            let theirs = redis.0[connection].receive().with_context(missing)?;
            replies.push((ours.0[connection].receive(), theirs));
        }
        for (at, (ours, theirs)) in (begin..).zip(replies) {
            let argv = &history[at].1;
            let ours = match ours {
                Ok(reply) => reply,
                Err(e) => {
                    let (ours, theirs) = (format!("no reply: {e}"), shown(&theirs));
                    history.truncate(at + 1);
                    return Ok(Some(Stop::Difference(Difference { at, ours, theirs })));
                }
            };
            if leads_no_more(&ours) {
                return Ok(Some(Stop::NoLeader));
            }
            if !comparators[connection].agree(argv, &ours, &theirs) {
                if comparators[connection].is_guarded_flush(&ours) && is_endpoint(&pair.ours)? {
                    return Ok(None);
                }
                let difference = Difference { at, ours: shown(&ours), theirs: shown(&theirs) };
                history.truncate(at + 1);
                return Ok(Some(Stop::Difference(difference)));
            }
            if is(argv, "DUMP")
                && let (Reply::Bulk(ours), Reply::Bulk(theirs)) = (ours, theirs)
            {
                dumps.push((at, ours, theirs));
            }
        }
        for (at, ours, theirs) in dumps.drain(..) {
            commands.remember(&ours);
            commands.remember(&theirs);
            if let Some(stop) = exchange_dumps(pair, at, &ours, &theirs)? {
                return Ok(Some(stop));
            }
            findings.dumps += 1;
        }
    }
    if let Some(stop) = compare_keys(pair, history.len() - 1)? {
        return Ok(Some(stop));
    }
    if is_first || random.chance(1) { expiry(pair, history) } else { Ok(None) }
}

/// Each server restores the other's dump; both must then have the same value.
fn exchange_dumps(pair: &Pair, at: usize, ours: &[u8], theirs: &[u8]) -> Result<Option<Stop>> {
    let mut values = Vec::new();
    for (addr, payload) in [(&pair.ours, theirs), (&pair.redis, ours)] {
        let mut connection = Plain::open(addr)?;
        connection.call(&["SELECT", SCRATCH_DATABASE])?;
        let restored = connection.call(&[&b"RESTORE"[..], b"x", b"0", payload, b"REPLACE"])?;
        if leads_no_more(&restored) {
            return Ok(Some(Stop::NoLeader));
        }
        let value = connection.call(&["GET", "x"])?;
        let digest = connection.call(&["DEBUG", "DIGEST-VALUE", "x"])?;
        connection.call(&["DEL", "x"])?;
        values.push([restored, value, digest]);
    }
    let ok = matches!(&values[0][0], Reply::Simple(text) if text == "OK");
    if ok && values[0] == values[1] {
        return Ok(None);
    }
    let said = |side: &[Reply; 3], payload: &[u8]| {
        let replies: Vec<String> = side.iter().map(shown).collect();
        format!("RESTORE of \"{}\", GET, DEBUG DIGEST-VALUE: {}", payload.escape_ascii(), replies.join(", "))
    };
    let (ours, theirs) = (said(&values[0], theirs), said(&values[1], ours));
    Ok(Some(Stop::Difference(Difference { at, ours, theirs })))
}

/// Compares all keys of the databases that the commands use: value, deadline, encoding and digest.
fn compare_keys(pair: &Pair, at: usize) -> Result<Option<Stop>> {
    let (mut ours, mut redis) = (Plain::open(&pair.ours)?, Plain::open(&pair.redis)?);
    for database in ["0", "1", "2", "3", "15"] {
        let mut both = |requests: &[&[&[u8]]]| -> Result<Vec<[Reply; 2]>> {
            let bytes: Vec<u8> = requests.iter().flat_map(|argv| encode(argv)).collect();
            ours.send(&bytes)?;
            redis.send(&bytes)?;
            requests.iter().map(|_| Ok([ours.receive()?, redis.receive()?])).collect()
        };
        let [a, b] =
            both(&[&[b"SELECT", database.as_bytes()], &[b"KEYS", b"*"]])?.remove(1).map(Reply::sorted);
        if leads_no_more(&a) {
            return Ok(Some(Stop::NoLeader));
        }
        let differ = |what: &str, a: &Reply, b: &Reply| {
            let said = |reply| format!("database {database}, {what}: {}", shown(reply));
            Ok(Some(Stop::Difference(Difference { at, ours: said(a), theirs: said(b) })))
        };
        if a != b {
            return differ("KEYS *", &a, &b);
        }
        let Reply::Array(keys) = a else { return differ("KEYS *", &a, &b) };
        for key in keys.iter().filter_map(Reply::bytes) {
            let looks: [&[&[u8]]; 7] = [
                &[b"GET", key],
                &[b"TYPE", key],
                &[b"OBJECT", b"ENCODING", key],
                &[b"PEXPIRETIME", key],
                &[b"DEBUG", b"DIGEST-VALUE", key],
                &[b"XINFO", b"STREAM", key],
                &[b"XINFO", b"GROUPS", key],
            ];
            let mut replies = both(&looks)?;
            if pair.scope == Scope::Sharded && database == "0" {
                // An endpoint runs DEBUG only in a pinned database.
                let [dumps] =
                    <[_; 1]>::try_from(both(&[&[b"DUMP", key]])?).expect("one reply for each request");
                replies[4] = [digest_of(&pair.ours, &dumps[0])?, digest_of(&pair.redis, &dumps[1])?];
            }
            for (look, [a, b]) in looks.iter().zip(replies) {
                let argv: Vec<Vec<u8>> = look.iter().map(|word| word.to_vec()).collect();
                if !agree(&argv, &a, &b) {
                    return differ(&show(&argv), &a, &b);
                }
            }
        }
    }
    Ok(None)
}

/// The digest of a dumped value.
fn digest_of(addr: &str, dump: &Reply) -> Result<Reply> {
    let mut connection = Plain::open(addr)?;
    connection.call(&["SELECT", SCRATCH_DATABASE])?;
    connection.call(&[&b"RESTORE"[..], b"x", b"0", dump.bytes().unwrap_or_default(), b"REPLACE"])?;
    let digest = connection.call(&["DEBUG", "DIGEST-VALUE", "x"])?;
    connection.call(&["DEL", "x"])?;
    Ok(digest)
}

/// Tests keys that expire on both servers.
fn expiry(pair: &Pair, history: &mut Vec<Sent>) -> Result<Option<Stop>> {
    let (mut ours, mut redis) = pair.clean()?;
    let lines = [
        "SET a 1 PX 150",
        "SET b 1",
        "PEXPIRE b 150",
        "SET c 1 PX 150",
        "PERSIST c",
        "SET d 1 PX 150",
        "SET d 2 KEEPTTL",
        "SETEX e 1000 1",
        "GETEX e PX 150",
        "SET f 1 PX 150",
        "APPEND f x",
        "SET g 1 PX 150",
        "INCR g",
        "SET h 1 PX 150",
        "SET h 2",
        "SET i 1 PX 150",
        "RENAME i j",
        "SET k 1 PX 150",
        "COPY k l",
        "SET m 1 PX 150",
        "MOVE m 1",
    ];
    let looks = [
        "GET a",
        "EXISTS a b c d e f g h i j k l m",
        "TTL a",
        "PTTL b",
        "TYPE d",
        "STRLEN f",
        "KEYS *",
        "DBSIZE",
        "INCR g",
        "TTL g",
        "SETNX a new",
        "SET b x XX",
        "GETDEL d",
        "RENAME j q",
        "TOUCH k l",
        "OBJECT ENCODING e",
        "DUMP f",
        "SELECT 1",
        "DBSIZE",
        "KEYS *",
        "SELECT 0",
    ];
    history.clear();
    let began = Instant::now();
    for (wait, lines) in [(false, &lines[..]), (true, &looks[..])] {
        if wait {
            std::thread::sleep(EXPIRY_WAIT);
        }
        for line in lines.iter().filter(|line| !line.starts_with("DBSIZE")) {
            let argv: Vec<Vec<u8>> = line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
            if pair.scope.excludes(&argv) {
                continue;
            }
            let (ours, theirs) = (ours.0[0].call(&argv)?, redis.0[0].call(&argv)?);
            history.push((0, argv));
            if leads_no_more(&ours) {
                return Ok(Some(Stop::NoLeader));
            }
            let (_, argv) = &history[history.len() - 1];
            // After a stall a deadline may pass on one server before the next command arrives.
            if !wait && began.elapsed() >= EXPIRY_LIMIT {
                return Ok(None);
            }
            if !agree(argv, &ours, &theirs) {
                let at = history.len() - 1;
                return Ok(Some(Stop::Difference(Difference {
                    at,
                    ours: shown(&ours),
                    theirs: shown(&theirs),
                })));
            }
        }
    }
    Ok(None)
}

/// Whether a command leaves its database, or is a server command that differs in cluster mode.
fn needs_standalone(argv: &[Vec<u8>]) -> bool {
    let has = |word: &str| argv.iter().any(|other| other.eq_ignore_ascii_case(word.as_bytes()));
    ["MOVE", "SWAPDB", "SELECT", "RESET", "FLUSHALL", "READONLY", "READWRITE", "ASKING"]
        .iter()
        .any(|name| is(argv, name))
        || is(argv, "COPY") && has("DB")
        || is(argv, "CLIENT") && (has("PAUSE") || has("UNPAUSE"))
        || is(argv, "DEBUG") && !has("DIGEST-VALUE")
}

fn is(argv: &[Vec<u8>], name: &str) -> bool {
    argv.first().is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

fn leads_no_more(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if ["READONLY You", "UNKNOWN ", "CLUSTERDOWN", "MASTERDOWN"].iter().any(|code| text.starts_with(code.as_bytes())))
}

/// With `KVORUM_REDUCE=0`, differences are reported as they are found, which is much faster.
fn reduces() -> bool {
    std::env::var_os("KVORUM_REDUCE").is_none_or(|value| value != "0")
}

/// A reduced history.
struct Found {
    /// Two findings with the same kind count as one.
    kind: String,
    text: String,
}

/// Removes everything from a history that is not needed to show the difference at its end.
fn shrink(pair: &Pair, history: &[Sent], difference: Difference) -> Result<Found> {
    let mut history = history[..=difference.at.min(history.len() - 1)].to_vec();
    let mut difference = difference;
    if !reduces() {
        let last: Vec<String> =
            history[start_of_last(&history)..].iter().map(|(_, argv)| show(argv)).collect();
        let text =
            format!("> {}\n# ours:  {}\n# Redis: {}", last.join("\n> "), difference.ours, difference.theirs);
        return Ok(Found { kind: kind(&difference, &history), text });
    }
    let Some(again) = replay(pair, &history)? else {
        let text = format!(
            "# seen once and not again when replayed alone: {}\n# ours:  {}\n# Redis: {}",
            show(&history[history.len() - 1].1),
            difference.ours,
            difference.theirs
        );
        return Ok(Found { kind: text.clone(), text });
    };
    history.truncate(again.at + 1);
    difference.ours.clone_from(&again.ours);
    difference.theirs.clone_from(&again.theirs);
    // Most differences need only the last command, or those on its keys.
    let keys = last_keys(&history);
    let mut related = history.clone();
    related.retain(|(_, argv)| {
        ["MULTI", "EXEC", "DISCARD", "SELECT"].iter().any(|name| is(argv, name))
            || argv.iter().any(|word| keys.contains(word))
    });
    for mut candidate in [history[start_of_last(&history)..].to_vec(), related] {
        if let Some(smaller) = replay(pair, &candidate)? {
            candidate.truncate(smaller.at + 1);
            history = candidate;
            difference = smaller;
            break;
        }
    }
    // Removes whole commands, many at a time in the beginning.
    let mut step = history.len() / 2;
    while step > 0 {
        let mut from = 0;
        while from < history.len() {
            let mut without = history.clone();
            without.drain(from..(from + step).min(history.len()));
            match replay(pair, &without)? {
                Some(smaller) if !without.is_empty() => {
                    without.truncate(smaller.at + 1);
                    history = without;
                    difference = smaller;
                }
                _ => from += step,
            }
        }
        step = (step / 2).min(history.len().div_ceil(2));
    }
    // Then removes words of the remaining commands.
    for command in (0..history.len()).rev() {
        for word in (1..history.get(command).map_or(0, |(_, argv)| argv.len())).rev() {
            let mut without = history.clone();
            without[command].1.remove(word);
            if let Some(smaller) = replay(pair, &without)?
                && smaller.at + 1 == without.len()
                && kind(&smaller, &without) == kind(&difference, &history)
            {
                history = without;
                difference = smaller;
            }
        }
    }
    let mut text = String::new();
    for (connection, argv) in &history {
        let resp3 = if *connection == 0 { "" } else { "b" };
        let _ = writeln!(text, "{resp3}> {}", show(argv));
    }
    let _ = write!(text, "# ours:  {}\n# Redis: {}", difference.ours, difference.theirs);
    if history.iter().any(|(connection, _)| *connection == 1) {
        text.push_str("\n# b speaks RESP3");
    }
    Ok(Found { kind: kind(&difference, &history), text })
}

/// The index of the last command, or of its MULTI if it is EXEC.
fn start_of_last(history: &[Sent]) -> usize {
    let last = history.len() - 1;
    let multi = history.iter().rposition(|(_, argv)| is(argv, "MULTI"));
    multi.filter(|_| is(&history[last].1, "EXEC")).unwrap_or(last)
}

/// The arguments of the last command or transaction that look like keys.
fn last_keys(history: &[Sent]) -> Vec<Vec<u8>> {
    let words = history[start_of_last(history)..].iter().flat_map(|(_, argv)| argv);
    words.filter(|word| KEYS.contains(&word.as_slice()) || word.starts_with(b"{t}")).cloned().collect()
}

/// The command that shows a difference, and the beginnings of both replies.
fn kind(difference: &Difference, history: &[Sent]) -> String {
    let argv = history.get(difference.at).map(|(_, argv)| argv.as_slice()).unwrap_or_default();
    let argv = nesting::called_command(argv);
    let name =
        argv.first().map(|word| String::from_utf8_lossy(word).to_ascii_uppercase()).unwrap_or_default();
    let begin = |text: &str| {
        let letters: String = text.chars().filter(|c| !c.is_ascii_digit()).take(30).collect();
        letters
    };
    format!("{name} {} {}", begin(&difference.ours), begin(&difference.theirs))
}

/// Runs a history from empty databases. Returns the first difference, or a difference of the keys at the end.
fn replay(pair: &Pair, history: &[Sent]) -> Result<Option<Difference>> {
    if history.is_empty() {
        return Ok(None);
    }
    let (mut ours, mut redis) = pair.clean()?;
    let mut comparators = <[Comparator; 2]>::default();
    let mut replies = Vec::new();
    for (at, (connection, _)) in history.iter().enumerate() {
        if at == 0 || history[at - 1].0 != *connection {
            let pipeline = history[at..].iter().take_while(|(next, _)| next == connection);
            let bytes = pipeline.map(|(_, argv)| encode(argv)).collect::<Vec<_>>().concat();
            ours.0[*connection].send(&bytes)?;
            redis.0[*connection].send(&bytes)?;
        }
        let theirs = redis.0[*connection].receive()?;
        let ours = match ours.0[*connection].receive() {
            Ok(reply) => reply,
            Err(e) => {
                return Ok(Some(Difference { at, ours: format!("no reply: {e}"), theirs: shown(&theirs) }));
            }
        };
        replies.push((ours, theirs));
    }
    for (at, ((connection, argv), (ours, theirs))) in history.iter().zip(replies).enumerate() {
        if leads_no_more(&ours) {
            return Ok(None);
        }
        if !comparators[*connection].agree(argv, &ours, &theirs) {
            return Ok(Some(Difference { at, ours: shown(&ours), theirs: shown(&theirs) }));
        }
        if is(argv, "DUMP")
            && let (Reply::Bulk(ours), Reply::Bulk(theirs)) = (ours, theirs)
            && let Some(Stop::Difference(difference)) = exchange_dumps(pair, at, &ours, &theirs)?
        {
            return Ok(Some(difference));
        }
    }
    match compare_keys(pair, history.len() - 1)? {
        Some(Stop::Difference(difference)) => Ok(Some(difference)),
        _ => Ok(None),
    }
}

/// A command as a line of a golden script.
fn show(argv: &[Vec<u8>]) -> String {
    let word = |word: &Vec<u8>| match word.as_slice() {
        plain if !plain.is_empty() && plain.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'"') => {
            String::from_utf8_lossy(plain).into_owned()
        }
        other => format!("\"{}\"", escaped(other)),
    };
    argv.iter().map(word).collect::<Vec<_>>().join(" ")
}

/// Escapes bytes as in the words of a golden script.
fn escaped(bytes: &[u8]) -> String {
    let one = |byte: &u8| match byte {
        b'"' | b'\\' => format!("\\{}", char::from(*byte)),
        b' '..=b'~' => char::from(*byte).to_string(),
        other => format!("\\x{other:02x}"),
    };
    bytes.iter().map(one).collect()
}

/// A reply with its type, shortened when it is long.
fn shown(reply: &Reply) -> String {
    let text = typed(reply);
    match text.char_indices().nth(600) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// A reply with its type, on one line.
fn typed(reply: &Reply) -> String {
    let all = |items: &[Reply]| items.iter().map(typed).collect::<Vec<_>>().join(", ");
    match reply {
        Reply::Simple(text) => format!("+{text}"),
        Reply::Error(text) => format!("-{}", error_text(text)),
        Reply::Int(value) => format!(":{value}"),
        Reply::Bulk(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Reply::Null => "null".to_owned(),
        Reply::NullArray => "null array".to_owned(),
        Reply::Array(items) => format!("[{}]", all(items)),
        Reply::Set(items) => format!("set [{}]", all(items)),
        Reply::Push(items) => format!("push [{}]", all(items)),
        Reply::Map(pairs) => {
            let pairs: Vec<String> =
                pairs.iter().map(|(key, value)| format!("{}: {}", typed(key), typed(value))).collect();
            format!("{{{}}}", pairs.join(", "))
        }
        Reply::Double(text) => format!(",{text}"),
        Reply::BigNumber(text) => format!("({text}"),
        Reply::Boolean(value) => format!("#{value}"),
        Reply::Verbatim(format, text) => format!("={format}:\"{}\"", text.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::words;

    fn argv(line: &str) -> Vec<Vec<u8>> {
        words(line).unwrap()
    }

    #[test]
    fn the_same_seed_makes_the_same_commands_and_all_names_come() {
        let make = || {
            let mut commands = Commands::new(Random::new(7), &[]);
            (0..5000).map(|_| commands.command()).collect::<Vec<_>>()
        };
        let commands = make();
        assert_eq!(commands, make());
        for name in Commands::names() {
            assert!(commands.iter().any(|argv| is(argv, name)), "{name}");
        }
    }

    #[test]
    fn commands_are_shown_as_scripts_write_them() {
        let command = vec![b"SET".to_vec(), b"a b\x00\"\\".to_vec(), Vec::new()];
        assert_eq!(argv(&show(&command)), command);
    }
}
