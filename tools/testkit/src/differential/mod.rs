//! Runs random commands on two servers that must give the same replies: Kvorum and a real Redis.
//!
//! Commands are pipelined over one RESP2 and one RESP3 connection to each server. Every reply of one server is compared with that of the other,
//! including its type. Each server must accept the other's DUMP payloads in RESTORE. From time to time all keys are compared. A run consists of
//! episodes, which begin with empty databases and new connections. So a difference can be replayed alone, reduced, and printed as a golden script.
//!
//! Commands set only times that are far away or long past, so that the difference between the two clocks does not matter. A separate phase tests
//! expiry, with enough time for both servers.

mod collections;
mod commands;
mod conversations;
mod rights;
mod streams;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

pub use commands::{Commands, KEYS};
pub use conversations::converse;
pub use rights::compare_rights;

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
/// Largest accepted difference between times that the two servers return.
const TOLERANCE_MS: u64 = 10_000;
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
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Findings {
    /// Number of compared commands.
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
        let mut history = Vec::new();
        match episode(&pair, &mut commands, &mut random, &mut history, &mut findings)? {
            None => {}
            Some(Stop::NoLeader) => {
                findings.interrupted += 1;
                ensure!(findings.interrupted < 50, "the server under test is no leader, again and again");
                pair.ours = wait::blocking("a server leads", &mut leader)?;
            }
            Some(Stop::Difference(difference)) => {
                let found = shrink(&pair, &history, difference)?;
                if seen.insert(found.kind) {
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
    /// New connections, empty databases and default settings.
    fn clean(addr: &str) -> Result<Side> {
        let mut first = Plain::open(addr).with_context(|| format!("connecting to {addr}"))?;
        for line in [
            "CONFIG SET slowlog-max-len 128",
            "CONFIG SET slowlog-log-slower-than 10000",
            "CONFIG SET latency-monitor-threshold 0",
            "CONFIG SET maxmemory 0",
        ] {
            first.call(&line.split(' ').collect::<Vec<_>>())?;
        }
        first.call(&["FLUSHALL"])?;
        let mut second = Plain::open(addr)?;
        second.call(&["HELLO", "3"])?;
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
    let (mut ours, mut redis) = (Side::clean(&pair.ours)?, Side::clean(&pair.redis)?);
    let mut dumps = Vec::new();
    while (history.len() as u64) < EPISODE {
        let connection = random.below(2) as usize;
        let length = if random.chance(30) { 1 } else { 1 + random.below(PIPELINE) };
        let begin = history.len();
        for _ in 0..length {
            let command = commands.command();
            if is(&command, "DBSIZE") {
                history.push((connection, look_at_all()));
            }
            if is(&command, "SORT") || is(&command, "SORT_RO") {
                history.push((
                    connection,
                    NO_ERROR_BEFORE.split(' ').map(|word| word.as_bytes().to_vec()).collect(),
                ));
            }
            history.extend(consumer_first(command).into_iter().map(|command| (connection, command)));
        }
        let bytes: Vec<u8> = history[begin..].iter().flat_map(|(_, argv)| encode(argv)).collect();
        ours.0[connection].send(&bytes)?;
        redis.0[connection].send(&bytes)?;
        // Reads all replies before it compares any: otherwise the rest would be read in the next episode.
        let mut replies = Vec::new();
        for (_, argv) in &history[begin..] {
            let theirs = redis.0[connection].receive().with_context(|| format!("Redis, {}", show(argv)))?;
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
            findings.commands += 1;
            if leads_no_more(&ours) {
                return Ok(Some(Stop::NoLeader));
            }
            if !agree(argv, &ours, &theirs) {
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
    if random.chance(10) { expiry(pair, history) } else { Ok(None) }
}

/// A command, after those that create the consumer that it names. Since 7.2 Redis creates it even if it gets nothing, and so does Kvorum.
pub fn consumer_first(command: Vec<Vec<u8>>) -> Vec<Vec<Vec<u8>>> {
    let (keys, names) = match command.as_slice() {
        [_, _, group, consumer, rest @ ..] if is(&command, "XREADGROUP") => (rest, [group, consumer]),
        [_, _, group, consumer, ..] if is(&command, "XCLAIM") || is(&command, "XAUTOCLAIM") => {
            (&command[1..2], [group, consumer])
        }
        _ => return vec![command],
    };
    let keys = keys.rsplit(|word| word.eq_ignore_ascii_case(b"STREAMS")).next().unwrap_or_default();
    let create = |key: &Vec<u8>| {
        [&b"XGROUP"[..], b"CREATECONSUMER", key, names[0], names[1]].map(<[u8]>::to_vec).to_vec()
    };
    keys.iter().map(create).chain([command.clone()]).collect()
}

/// Whether Redis 7.0 refuses a command only because it is newer: `+` in XREAD stands for the last entry since 7.4.
pub fn is_newer(argv: &[Vec<u8>]) -> bool {
    (is(argv, "XREAD") || is(argv, "XREADGROUP")) && argv.iter().any(|word| word == b"+")
}

/// Redis counts a key that was set with a past deadline until a command looks at it; Kvorum never stores it.
fn look_at_all() -> Vec<Vec<u8>> {
    std::iter::once(b"EXISTS".to_vec()).chain(KEYS.iter().map(|key| key.to_vec())).collect()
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
        let mut both = |argv: &[&[u8]]| -> Result<[Reply; 2]> { Ok([ours.call(argv)?, redis.call(argv)?]) };
        both(&[b"SELECT", database.as_bytes()])?;
        let [a, b] = both(&[b"KEYS", b"*"])?.map(Reply::sorted);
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
            for look in looks {
                let [a, b] = both(look)?;
                let argv: Vec<Vec<u8>> = look.iter().map(|word| word.to_vec()).collect();
                if !agree(&argv, &a, &b) {
                    return differ(&show(&argv), &a, &b);
                }
            }
        }
    }
    Ok(None)
}

/// Tests keys that expire on both servers.
fn expiry(pair: &Pair, history: &mut Vec<Sent>) -> Result<Option<Stop>> {
    let (mut ours, mut redis) = (Side::clean(&pair.ours)?, Side::clean(&pair.redis)?);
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

fn is(argv: &[Vec<u8>], name: &str) -> bool {
    argv.first().is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

fn leads_no_more(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if ["READONLY You", "UNKNOWN ", "CLUSTERDOWN", "MASTERDOWN"].iter().any(|code| text.starts_with(code.as_bytes())))
}

/// The reply to a command on streams, without times: those of deliveries, and how long ago they were.
pub fn without_times(argv: &[Vec<u8>], reply: Reply) -> Reply {
    const THIS_CENTURY: i64 = 1_000_000_000_000;
    fn changed(reply: Reply, change: &dyn Fn(usize, Reply) -> Reply) -> Reply {
        match reply {
            Reply::Array(items) => {
                Reply::Array(items.into_iter().enumerate().map(|(at, item)| change(at, item)).collect())
            }
            Reply::Map(pairs) => Reply::Map(
                pairs
                    .into_iter()
                    .enumerate()
                    .map(|(at, (key, item))| (key, change(2 * at + 1, item)))
                    .collect(),
            ),
            other => other,
        }
    }
    fn without_dates(reply: Reply) -> Reply {
        match reply {
            Reply::Int(THIS_CENTURY..) => Reply::Int(0),
            other => changed(other, &|_, item| without_dates(item)),
        }
    }
    /// Without the times of consumers that Redis 7.0 does not have.
    fn as_in_7_0(reply: Reply) -> Reply {
        let is_new = |name: &Reply| matches!(name.bytes(), Some(b"inactive" | b"active-time"));
        match changed(reply, &|_, item| as_in_7_0(item)) {
            Reply::Array(mut items) => {
                if let Some(at) = items.iter().position(is_new) {
                    items.drain(at..(at + 2).min(items.len()));
                }
                Reply::Array(items)
            }
            Reply::Map(pairs) => Reply::Map(pairs.into_iter().filter(|(name, _)| !is_new(name)).collect()),
            other => other,
        }
    }
    let reply = if is(argv, "XINFO") { as_in_7_0(reply) } else { reply };
    // The place of the idle time in each entry.
    let idle = match argv.get(1) {
        Some(_) if is(argv, "XPENDING") => 2,
        Some(word) if is(argv, "XINFO") && word.eq_ignore_ascii_case(b"consumers") => 5,
        _ if is(argv, "XINFO") => return without_dates(reply),
        _ => return reply,
    };
    changed(reply, &|_, entry| {
        changed(entry, &|at, item| match item {
            Reply::Int(_) if at == idle => Reply::Int(0),
            other => other,
        })
    })
}

/// Whether the replies to a command are equal, apart from accepted differences.
fn agree(argv: &[Vec<u8>], ours: &Reply, theirs: &Reply) -> bool {
    if ours == theirs || is_newer(argv) {
        return true;
    }
    let word = |at: usize| {
        argv.get(at).map(|word| String::from_utf8_lossy(word).to_ascii_uppercase()).unwrap_or_default()
    };
    let close = |tolerance: u64| match (ours, theirs) {
        (Reply::Int(ours @ 0..), Reply::Int(theirs @ 0..)) => ours.abs_diff(*theirs) <= tolerance,
        _ => false,
    };
    let same_type =
        std::mem::discriminant(ours) == std::mem::discriminant(theirs) && !matches!(ours, Reply::Error(_));
    match word(0).as_str() {
        "PTTL" | "PEXPIRETIME" => close(TOLERANCE_MS),
        "TTL" | "EXPIRETIME" => close(TOLERANCE_MS / 1000),
        // Sets and large hashes have no order of their own, and SORT keeps theirs where elements are equal.
        "KEYS" | "HGETALL" | "HKEYS" | "HVALS" | "HRANDFIELD" | "HSCAN" | "SMEMBERS" | "SRANDMEMBER"
        | "SPOP" | "SINTER" | "SUNION" | "SDIFF" | "SSCAN" | "ZRANDMEMBER" | "ZSCAN" | "SORT" | "SORT_RO" => {
            ours.clone().sorted() == theirs.clone().sorted()
        }
        "SCAN" => scans_agree(&word(1), ours, theirs),
        "XPENDING" | "XINFO" => without_times(argv, ours.clone()) == without_times(argv, theirs.clone()),
        // Any key is right, because the choice is random.
        "RANDOMKEY" | "TIME" | "LOLWUT" | "INFO" => same_type,
        // RESTORE checks the payload.
        "DUMP" => same_type,
        "HELLO" => without_identity(ours) == without_identity(theirs),
        // Redis 7.0 takes the lowest rank for a positive one: `newer` in docs/compatibility.md.
        "LPOS" => matches!(ours, Reply::Error(text) if text.starts_with(b"ERR value is out of range, value")),
        // `frequency` in docs/compatibility.md.
        "OBJECT" if word(1) == "FREQ" => true,
        // Redis shares small integers and their time of last use: `refcount` in docs/compatibility.md.
        "OBJECT" if matches!(word(1).as_str(), "IDLETIME" | "REFCOUNT" | "HELP") => same_type,
        "CLIENT" => matches!(word(1).as_str(), "ID" | "INFO" | "LIST" | "HELP") && same_type,
        "CONFIG" if word(1) == "GET" => ours.clone().sorted() == theirs.clone().sorted(),
        // A command may be slow on only one server; `memory` in docs/compatibility.md.
        "SLOWLOG" => matches!(word(1).as_str(), "GET" | "LEN") && same_type,
        // The list of all commands: Redis has more of them, in another order.
        "COMMAND" => argv.len() <= 2 && same_type,
        "LATENCY" => matches!(word(1).as_str(), "LATEST" | "RESET") && same_type,
        "MEMORY" => matches!(word(1).as_str(), "USAGE" | "DOCTOR" | "STATS") && same_type,
        _ => false,
    }
}

/// A complete scan from the start must find the same keys; other scans may differ.
fn scans_agree(cursor: &str, ours: &Reply, theirs: &Reply) -> bool {
    let parts = |reply: &Reply| match reply {
        Reply::Array(items) if items.len() == 2 => Some((items[0].clone(), items[1].clone().sorted())),
        _ => None,
    };
    match (parts(ours), parts(theirs)) {
        (Some(ours), Some(theirs)) => cursor != "0" || ours.0 != theirs.0 || ours == theirs,
        _ => false,
    }
}

/// The reply to HELLO without the fields that differ between any two servers: version, connection id and modules.
fn without_identity(reply: &Reply) -> Reply {
    let private = |key: &Reply| matches!(key.bytes(), Some(b"version" | b"id" | b"modules"));
    match reply {
        Reply::Map(pairs) => Reply::Map(pairs.iter().filter(|(key, _)| !private(key)).cloned().collect()),
        Reply::Array(items) => {
            Reply::Array(items.chunks(2).filter(|pair| !private(&pair[0])).flatten().cloned().collect())
        }
        other => other.clone(),
    }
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
    // First removes whole commands, many at a time in the beginning.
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
        step /= 2;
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

/// The command that shows a difference, and the beginnings of both replies.
fn kind(difference: &Difference, history: &[Sent]) -> String {
    let argv = history.get(difference.at).map(|(_, argv)| argv.as_slice()).unwrap_or_default();
    let name =
        argv.first().map(|word| String::from_utf8_lossy(word).to_ascii_uppercase()).unwrap_or_default();
    let begin = |text: &str| {
        let letters: String = text.chars().filter(|c| !c.is_ascii_digit()).take(30).collect();
        letters
    };
    format!("{name} {} {}", begin(&difference.ours), begin(&difference.theirs))
}

/// Runs a history one command at a time from empty databases. Returns the first difference, or a difference of the keys at the end.
fn replay(pair: &Pair, history: &[Sent]) -> Result<Option<Difference>> {
    if history.is_empty() {
        return Ok(None);
    }
    let (mut ours, mut redis) = (Side::clean(&pair.ours)?, Side::clean(&pair.redis)?);
    for (at, (connection, argv)) in history.iter().enumerate() {
        let theirs = redis.0[*connection].call(argv)?;
        let ours = match ours.0[*connection].call(argv) {
            Ok(reply) => reply,
            Err(e) => {
                return Ok(Some(Difference { at, ours: format!("no reply: {e}"), theirs: shown(&theirs) }));
            }
        };
        if leads_no_more(&ours) {
            return Ok(None);
        }
        if !agree(argv, &ours, &theirs) {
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

    #[test]
    fn replies_agree_only_as_far_as_they_must() {
        let (int, bulk) = (Reply::Int, |text: &str| Reply::Bulk(text.as_bytes().to_vec()));
        assert!(agree(&argv("TTL k"), &int(100), &int(99)));
        assert!(!agree(&argv("TTL k"), &int(-1), &int(-2)) && !agree(&argv("TTL k"), &int(100), &int(200)));
        assert!(
            !agree(&argv("GET k"), &bulk("a"), &bulk("b"))
                && !agree(&argv("GET k"), &Reply::Null, &Reply::NullArray)
        );
        let (ab, ba) = (Reply::Array(vec![bulk("a"), bulk("b")]), Reply::Array(vec![bulk("b"), bulk("a")]));
        assert!(agree(&argv("KEYS *"), &ab, &ba) && !agree(&argv("MGET a b"), &ab, &ba));
        let error = |text: &str| Reply::Error(text.into());
        assert!(!agree(&argv("INFO x"), &error("ERR a"), &error("ERR b")));
    }
}
