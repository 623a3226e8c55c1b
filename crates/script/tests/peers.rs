//! Runs scripts here and in Redis 8.6, and compares the replies letter by letter.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

#[path = "support/programs.rs"]
mod programs;

use kvorum_script::{
    Answer, Budget, CompileError, Demand, End, Host, Level, Library, Protocol, Reply, Script, Watchdog,
};
use kvorum_testkit::{
    client::{blocking::Plain, reply::Reply as Wire},
    redis::oracle,
};
use programs::Programs;
use std::rc::Rc;

const BUDGET: Budget = Budget { work: 5_000_000, memory: 64 << 20 };

/// Scripts that convert a number to an integer that cannot hold it. In Redis the result depends on the CPU;
/// Kvorum always gives that of x86-64.
const X86_SCRIPTS: [&str; 6] = [
    "return 0/0",
    "return 1e300",
    "return cjson.decode('1e400')",
    "return cmsgpack.pack(2^53, -2^53, 2^63, -2^63, 1/0)",
    "return string.format('%x', -1)",
    "return string.format('%u', -1)",
];
/// The default seeds whose programs differ in Redis on arm64: by such a conversion, or by the order in which
/// C evaluates two invalid arguments. Other seeds need a Redis on x86-64.
const X86_SEEDS: [u64; 3] = [157, 234, 444];

/// Commands of the scripts here run in another database of the same Redis.
struct Remote(Plain);

impl Host for Remote {
    fn call(&mut self, arguments: &[&[u8]], protocol: Protocol) -> Answer {
        let version = if protocol == Protocol::Resp3 { "3" } else { "2" };
        self.0.call(&["HELLO", version]).unwrap();
        let reply = match self.0.call(arguments).unwrap() {
            Wire::Error(text) if text.starts_with(b"ERR unknown command") => {
                Reply::Error(b"ERR Unknown Redis command called from script".to_vec())
            }
            Wire::Error(text) if text.starts_with(b"ERR wrong number of arguments for") => {
                Reply::Error(b"ERR Wrong number of args calling Redis command from script".to_vec())
            }
            reply => from_wire(reply),
        };
        Answer { reply, work: 10 }
    }

    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool> {
        let name = [b"COMMAND".as_slice(), b"INFO", arguments[0]];
        matches!(self.0.call(&name).unwrap(), Wire::Array(info) if !matches!(info[0], Wire::Null | Wire::NullArray)).then_some(true)
    }

    fn format_number(&mut self, number: f64) -> String {
        let echo = "return {double = tonumber(ARGV[1])}";
        self.0.call(&["EVAL", echo, "0", &format!("{number:e}")]).unwrap().text().unwrap()
    }

    fn seed(&mut self) -> u64 {
        1
    }

    fn log(&mut self, _: Level, _: &[u8]) {}

    fn watchdog(&self) -> Option<Rc<dyn Watchdog>> {
        Some(Rc::new(Unlimited))
    }
}

/// A server runs every script of Redis 8.6 under a watchdog, which also selects the platform's powers.
struct Unlimited;

impl Watchdog for Unlimited {
    fn demand(&self, _: u64) -> Demand {
        Demand::Continue
    }
}

fn from_wire(reply: Wire) -> Reply {
    let list = |items: Vec<Wire>| items.into_iter().map(from_wire).collect();
    match reply {
        Wire::Simple(text) => Reply::Status(text.into_bytes().into()),
        Wire::Error(text) => Reply::Error(text),
        Wire::Int(integer) => Reply::Integer(integer),
        Wire::Bulk(bytes) => Reply::Bulk(bytes),
        Wire::Null | Wire::NullArray => Reply::Null,
        Wire::Array(items) | Wire::Push(items) => Reply::Array(list(items)),
        Wire::Set(items) => Reply::Set(list(items)),
        Wire::Map(pairs) => {
            Reply::Map(pairs.into_iter().map(|(k, v)| (from_wire(k), from_wire(v))).collect())
        }
        Wire::Double(text) => Reply::Double(text.parse().unwrap()),
        Wire::Boolean(value) => Reply::Boolean(value),
        Wire::Verbatim(format, text) => Reply::Verbatim(format.as_bytes().try_into().unwrap(), text),
        Wire::BigNumber(digits) => Reply::BigNumber(digits.into_bytes()),
    }
}

/// A reply as a client with RESP3 gets it.
fn to_wire(reply: Reply) -> Wire {
    let list = |items: Vec<Reply>| items.into_iter().map(to_wire).collect();
    match reply {
        Reply::Null => Wire::Null,
        Reply::Integer(integer) => Wire::Int(integer),
        Reply::Bulk(bytes) => Wire::Bulk(bytes),
        Reply::Status(text) => Wire::Simple(String::from_utf8_lossy(&text).into_owned()),
        Reply::Error(text) => Wire::Error(text),
        Reply::Array(items) => Wire::Array(list(items)),
        Reply::Set(items) => Wire::Set(list(items)),
        Reply::Map(pairs) => Wire::Map(pairs.into_iter().map(|(k, v)| (to_wire(k), to_wire(v))).collect()),
        Reply::Double(number) => Wire::Double(number.to_string()),
        Reply::Boolean(value) => Wire::Boolean(value),
        Reply::Verbatim(format, text) => Wire::Verbatim(String::from_utf8_lossy(&format).into_owned(), text),
        Reply::BigNumber(digits) => Wire::BigNumber(String::from_utf8_lossy(&digits).into_owned()),
    }
}

/// The reply that a client gets; `None` for a script that has not ended. Redis would take too long for it, too.
fn end_to_wire(end: End) -> Option<Wire> {
    match end {
        End::Reply(reply) => Some(to_wire(reply)),
        End::Error(text) => Some(Wire::Error(text)),
        End::OutOfWork | End::OutOfMemory | End::Stopped => None,
    }
}

fn compile_error(error: CompileError) -> Wire {
    match error {
        CompileError::Invalid(text) => Wire::Error(text),
        CompileError::OutOfBudget => panic!("the budget is enough to compile every script"),
    }
}

struct Comparison {
    redis: Plain,
    remote: Remote,
    /// Whether Redis runs on x86-64.
    is_x86: bool,
    _server: oracle::Redis,
}

impl Comparison {
    fn start() -> Comparison {
        let server = oracle::Redis::reference(&[]).unwrap();
        let mut remote = server.connect().unwrap();
        remote.call(&["SELECT", "1"]).unwrap();
        let mut redis = server.connect().unwrap();
        redis.call(&["HELLO", "3"]).unwrap();
        let is_x86 = remote.call(&["INFO", "server"]).unwrap().text().unwrap().contains(" x86_64\r\n");
        Comparison { redis, remote: Remote(remote), is_x86, _server: server }
    }

    /// The replies of both, if they differ.
    fn difference(&mut self, source: &str) -> Option<(Wire, Wire)> {
        self.remote.0.call(&["FLUSHALL"]).unwrap();
        let ours = match Script::compile(source.as_bytes(), BUDGET) {
            Ok(script) => {
                end_to_wire(script.run(&[b"k1", b"k2"], &[b"a1", b"a2"], BUDGET, &mut self.remote).end)?
            }
            Err(error) => compile_error(error),
        };
        self.redis.call(&["FLUSHALL"]).unwrap();
        let arguments = ["EVAL", source, "2", "k1", "k2", "a1", "a2"];
        let theirs = self
            .redis
            .call(&arguments)
            .unwrap_or_else(|error| panic!("Redis with this script: {error}\n{source}"));
        (ours != theirs).then_some((ours, theirs))
    }
}

fn report(source: &str, (ours, theirs): &(Wire, Wire)) -> String {
    format!("----\n{source}\n  here: {}\n Redis: {}\n", ours.render(), theirs.render())
}

#[test]
fn scripts_answer_like_redis() {
    let mut comparison = Comparison::start();
    let scripts = include_str!("data/scripts.txt");
    let mut differences = String::new();
    for source in scripts.lines().filter(|line| !line.is_empty() && !line.starts_with("# ")) {
        if !comparison.is_x86 && X86_SCRIPTS.contains(&source) {
            continue;
        }
        // A line with a first line for the engine shows its end.
        let source = source.replace("<newline>", "\n");
        if let Some(difference) = comparison.difference(&source) {
            differences += &report(&source, &difference);
        }
    }
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn libraries_answer_like_redis() {
    let mut comparison = Comparison::start();
    let mut differences = String::new();
    for source in include_str!("data/libraries.txt").split("\n----\n") {
        comparison.redis.call(&["FUNCTION", "FLUSH"]).unwrap();
        let theirs = comparison.redis.call(&["FUNCTION", "LOAD", source]).unwrap();
        let (ours, functions) = match Library::load(
            kvorum_script::RedisVersion::V8_6,
            source.as_bytes(),
            BUDGET,
            &mut comparison.remote,
        ) {
            Ok(library) => (Wire::Bulk(library.name().into()), Some(library)),
            Err(error) => (compile_error(error), None),
        };
        if ours != theirs {
            differences += &report(source, &(ours, theirs));
        }
        let Some(library) = functions else { continue };
        for function in library.functions() {
            let name = function.name.as_str();
            let theirs = comparison.redis.call(&["FCALL", name, "1", "k", "a", "b"]).unwrap();
            let outcome = library.call(name, &[b"k"], &[b"a", b"b"], BUDGET, &mut comparison.remote);
            let ours = end_to_wire(outcome.unwrap().end).unwrap();
            if ours != theirs {
                differences += &report(&format!("{source}\n{name}"), &(ours, theirs));
            }
        }
        let outcome = library.call("unknown", &[], &[], BUDGET, &mut comparison.remote);
        assert!(outcome.is_none(), "there is no such function");
    }
    assert!(differences.is_empty(), "{differences}");
}

/// `KVORUM_PROGRAMS` is their number, `KVORUM_SEED` the first seed.
#[test]
fn random_programs_answer_like_redis() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) = (number("KVORUM_SEED", 1), number("KVORUM_PROGRAMS", 500));
    let mut comparison = Comparison::start();
    let show = include_str!("data/show.lua");
    let (mut differences, mut found) = (String::new(), 0);
    for seed in first..first + count {
        if !comparison.is_x86 && X86_SEEDS.contains(&seed) {
            continue;
        }
        let source = show.replace("CODE", &Programs::new(seed).program());
        if let Some(difference) = comparison.difference(&source) {
            found += 1;
            if found <= 10 {
                differences += &format!("seed {seed} {}", report(&source, &difference));
            }
        }
    }
    assert!(found == 0, "{found} of {count} programs differ:\n{differences}");
}

/// `KVORUM_PROGRAMS` is their number, `KVORUM_SEED` the first seed.
#[test]
fn damaged_scripts_compile_like_in_redis() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) = (number("KVORUM_SEED", 1), number("KVORUM_PROGRAMS", 2000));
    let mut comparison = Comparison::start();
    let (mut differences, mut found) = (String::new(), 0);
    for seed in first..first + count {
        let source = Programs::new(seed).damaged();
        // Lua 5.1 takes a zero byte after these for a dot or an exponent.
        if source.windows(2).any(|pair| matches!(pair, [b'.' | b'0'..=b'9', 0])) {
            continue;
        }
        let theirs = comparison.redis.call(&[b"SCRIPT".as_slice(), b"LOAD", &source]).unwrap();
        let ours = match Script::compile(&source, BUDGET) {
            Ok(script) => Wire::Bulk(script.sha().into()),
            Err(error) => compile_error(error),
        };
        if ours != theirs {
            found += 1;
            if found <= 10 {
                let source = source.escape_ascii().to_string();
                differences += &format!("seed {seed} {}", report(&source, &(ours, theirs)));
            }
        }
    }
    assert!(found == 0, "{found} of {count} scripts differ:\n{differences}");
}

/// `KVORUM_PROGRAMS` is the number of random programs, `KVORUM_SEED` the first seed.
#[test]
fn functions_are_dumped_like_in_redis() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let (first, count) = (number("KVORUM_SEED", 1), number("KVORUM_PROGRAMS", 200));
    let mut comparison = Comparison::start();
    let listed = include_str!("data/scripts.txt").lines().map(str::to_owned);
    let random = (first..first + count).map(|seed| Programs::new(seed).program());
    // Operands can name only 256 constants.
    let constants: Vec<String> = (1000..1254).map(|number| number.to_string()).collect();
    let constants = constants.join(",");
    for code in listed.chain(random) {
        for code in [code.replace(' ', "\n"), format!("local _ = {{{constants}}} {code}"), code] {
            let source =
                format!("local f = loadstring([====[{code}]====], '=f') return f and string.dump(f)");
            if let Some(difference) = comparison.difference(&source) {
                panic!("{}", report(&source, &difference));
            }
        }
    }
}
