//! Scripts in a log of level 1. Every replica runs them, so they end by counted work and memory, and each command has a price.
//!
//! Contract: replies and prices are frozen; the corpus guards them. From level 2 on, no entry holds a script.

use crate::command::script::host::{
    ARITY, Access, CALL, Data, NOT_ALLOWED, TOO_MUCH, UNKNOWN, message_bytes,
};
use crate::command::script::reply::Collector;
use crate::command::script::{Call, answer};
use crate::{Args, Error, Outcome, Run, Sink, command, command::Command, command::Flags};
use kvorum_script::{Answer, Budget, End, Host, Level, Protocol, Reply};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a script, and sends its reply. One that exhausts its budget is taken back.
pub(in crate::command) fn run(data: Data<'_, '_>, call: Call<'_>, out: &mut dyn Sink) -> Outcome {
    let level = data.keyspace().rules.level;
    let limits = data.keyspace().limits().clone();
    let budget = Budget { work: limits.script_work, memory: limits.script_memory };
    let mut end = End::OutOfWork;
    // A fault of the interpreter would stop every replica, again after each restart. So the script ends like one that works for too long.
    let mut run = |data: Data<'_, '_>| {
        // An old value is not a part of the script's own memory, and may be shared with a new one.
        let most_bytes = 4 * limits.script_memory;
        let mut host =
            Metered { access: Access::new(data, call.permissions, call.keys), out: &mut *out, most_bytes };
        let script = || (call.script)(budget, &mut host);
        end = catch_unwind(AssertUnwindSafe(script)).map_or(End::OutOfWork, |outcome| outcome.end);
        let is_done = matches!(end, End::Reply(_) | End::Error(_));
        host.access.finish(is_done, host.out);
        is_done
    };
    match data {
        Data::Writes(writer) => writer.attempt(|writer| run(Data::Writes(writer))),
        reads => _ = run(reads),
    }
    answer(end, level, out)
}

/// Runs the commands of one call of a script.
struct Metered<'d, 'k, 'o> {
    access: Access<'d, 'k>,
    /// The sink of the client. It differs between replicas, so nothing may depend on it.
    out: &'o mut dyn Sink,
    /// Most bytes of messages, and of old values that are kept in case that the script is stopped.
    most_bytes: u64,
}

/// Every replica runs the script, and has its own reply to such a command.
const OF_ONE_SERVER: Error = Error::new(
    "ERR This command depends on the server that runs it, and is only allowed from read-only scripts (EVAL_RO)",
);

/// The commands of Redis that are not about data. Only the first six work in scripts, because the others depend on the server or the client.
const OTHERS: &[&str] = &[
    "ping",
    "echo",
    "select",
    "time",
    "publish",
    "spublish",
    "acl",
    "asking",
    "auth",
    "bgrewriteaof",
    "bgsave",
    "client",
    "cluster",
    "command",
    "config",
    "discard",
    "eval",
    "eval_ro",
    "evalsha",
    "evalsha_ro",
    "exec",
    "failover",
    "fcall",
    "fcall_ro",
    "function",
    "hello",
    "info",
    "lastsave",
    "latency",
    "lolwut",
    "migrate",
    "module",
    "monitor",
    "multi",
    "psubscribe",
    "psync",
    "pubsub",
    "punsubscribe",
    "quit",
    "readonly",
    "readwrite",
    "replconf",
    "replicaof",
    "reset",
    "role",
    "save",
    "script",
    "shutdown",
    "slaveof",
    "slowlog",
    "ssubscribe",
    "subscribe",
    "sunsubscribe",
    "sync",
    "unsubscribe",
    "unwatch",
    "wait",
    "waitaof",
];

impl Metered<'_, '_, '_> {
    fn run(&mut self, args: Args<'_>, protocol: Protocol) -> Result<Answer, Error> {
        let Some(command) = self.access.lookup(args[0]) else { return self.run_other(args) };
        let command = command.resolve(args).map_err(|_| UNKNOWN)?;
        self.access.admit(command, args)?;
        self.out.script_runs(command, args);

        let cost = Cost::of(command);
        let (before, kept) = (self.size(cost, command, args), self.kept_bytes());
        let mut collector = Collector::new(protocol);
        let db = self.access.db;
        let outcome = match (command.run, &mut self.access.data) {
            (Run::Read(run), Data::Reads(reader)) => {
                reader.with_db(db, |reader| run(reader, args, &mut collector))
            }
            (Run::Read(run), Data::Writes(writer)) => {
                if command.flags.has(Flags::PER_REPLICA) {
                    return Err(OF_ONE_SERVER);
                }
                writer.with_db(db, |writer| {
                    writer.begin_command();
                    run(&writer.reader(), args, &mut collector)
                })
            }
            (Run::Write(run), Data::Writes(writer)) => writer.with_db(db, |writer| {
                writer.begin_command();
                writer.admit_part(command, args)?;
                run(writer, args, &mut collector)
            }),
            _ => Err(NOT_ALLOWED),
        };
        let after = if command.is_write() { self.size(cost, command, args) } else { before };
        let kept = self.kept_bytes() - kept;
        let keyspace = self.access.data.keyspace();
        let keys = || keyspace.len(db) as u64;
        let work = match self.kept_bytes() > self.most_bytes {
            true => TOO_MUCH,
            false => {
                CALL + kept / 8 + work(cost, command, args, (before, after), keyspace.waiters() as u64, keys)
            }
        };
        let reply = match outcome {
            Ok(()) => collector.finish(),
            Err(error) => Reply::Error(error.text().to_vec()),
        };
        Ok(Answer { reply, work })
    }

    /// Runs a command that is not about data.
    fn run_other(&mut self, args: Args<'_>) -> Result<Answer, Error> {
        let name = args[0].to_ascii_lowercase();
        if !OTHERS.iter().any(|other| other.as_bytes() == name) {
            return Err(UNKNOWN);
        }
        let reply = match (name.as_slice(), &args[1..]) {
            (b"ping", []) => Reply::Status(b"PONG".into()),
            (b"ping" | b"echo", [text]) => Reply::Bulk(text.to_vec()),
            (b"select", [index]) => {
                self.access.select(index)?;
                Reply::Status(b"OK".into())
            }
            (b"time", []) => {
                let now_ms = match &self.access.data {
                    Data::Reads(reader) | Data::Attempts(reader) | Data::Remote(reader, _) => reader.now_ms(),
                    Data::Writes(writer) => writer.now_ms(),
                };
                let number = |number: u64| Reply::Bulk(number.to_string().into_bytes());
                Reply::Array(vec![number(now_ms / 1000), number(now_ms % 1000 * 1000)])
            }
            (b"publish" | b"spublish", [channel, message]) => {
                if !self.access.publish(channel, message, name == b"spublish", self.most_bytes) {
                    return Ok(Answer { reply: Reply::Integer(0), work: TOO_MUCH });
                }
                // The number of receivers differs between the replicas.
                return Ok(Answer {
                    reply: Reply::Integer(0),
                    work: CALL + message_bytes(channel, message) / 8,
                });
            }
            (b"ping" | b"echo" | b"select" | b"time" | b"publish" | b"spublish", _) => return Err(ARITY),
            _ => return Err(NOT_ALLOWED),
        };
        Ok(Answer { reply, work: CALL })
    }

    /// Bytes of old values that are kept in case that the script is stopped.
    fn kept_bytes(&self) -> u64 {
        if let Data::Writes(writer) = &self.access.data { writer.kept_bytes() } else { 0 }
    }

    /// Accounted bytes of the values of a command's keys, if its cost depends on them.
    fn size(&self, cost: Cost, command: &Command, args: Args<'_>) -> u64 {
        if cost == Cost::Arguments {
            return 0;
        }
        let (keyspace, mut bytes) = (self.access.data.keyspace(), 0);
        command.for_each_key(args, &mut |key| bytes += keyspace.size_of(self.access.db, key) as u64);
        bytes
    }
}

/// The quantity that the time of a command grows with. The script itself pays for the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cost {
    /// Its arguments.
    Arguments,
    /// Its arguments, and the growth of its values.
    Growth,
    /// The sizes of its values.
    Values,
}

impl Cost {
    /// The costs decide replies, so they are frozen here, and do not follow changes of the rows.
    fn of(command: &Command) -> Cost {
        match command.name {
            _ if command.flags.has(Flags::FAST) => Cost::Arguments,
            "set" | "setex" | "psetex" | "mset" | "del" | "unlink" => Cost::Arguments,
            "getrange" | "substr" | "lrange" | "lindex" | "zrange" | "zrevrange" | "zrangebyscore"
            | "zrevrangebyscore" | "zrangebylex" | "zrevrangebylex" | "xrange" | "xrevrange" | "xread"
            | "hrandfield" | "srandmember" | "zrandmember" => Cost::Arguments,
            "setrange" | "setbit" | "bitfield" | "copy" | "rename" | "renamenx" | "move" | "lset"
            | "lmove" | "rpoplpush" | "xreadgroup" => Cost::Growth,
            _ => Cost::Values,
        }
    }
}

/// The work of a command, from the sizes of its values before and after. It never depends on time.
fn work(
    cost: Cost,
    command: &Command,
    args: Args<'_>,
    (before, after): (u64, u64),
    waiters: u64,
    keys: impl Fn() -> u64,
) -> u64 {
    let text: usize = args.iter().map(|arg| arg.len()).sum();
    #[cfg(feature = "bugs")]
    let text =
        text + 8 * usize::from(command.name == "zadd" && kvorum_bugs::has(kvorum_bugs::Bug::CostChanged));
    let growth = after.saturating_sub(before);
    let visited = match command.name {
        "keys" | "scan" | "randomkey" => 10 * keys().min(scanned(command, args)),
        // They concern all clients that wait for a key.
        "swapdb" | "flushall" | "flushdb" => 10 * waiters,
        "lcs" => before.saturating_mul(before) / 16,
        _ if cost != Cost::Values => 0,
        _ if ["string", "bitmap", "hyperloglog"].contains(&command.group) => before.max(after) / 32,
        _ => before.max(after),
    };
    (text as u64 + growth) / 8 + visited
}

/// Number of keys that SCAN or another command may visit.
fn scanned(command: &Command, args: Args<'_>) -> u64 {
    if command.name != "scan" {
        return u64::MAX;
    }
    let option = args.windows(2).find(|pair| pair[0].eq_ignore_ascii_case(b"count"));
    option.and_then(|pair| command::integer(pair[1]).ok()?.try_into().ok()).unwrap_or(10)
}

impl Host for Metered<'_, '_, '_> {
    fn call(&mut self, arguments: &[&[u8]], protocol: Protocol) -> Answer {
        self.run(arguments, protocol)
            .unwrap_or_else(|error| Answer { reply: Reply::Error(error.text().to_vec()), work: CALL })
    }

    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool> {
        let is_other = || OTHERS.iter().any(|other| other.as_bytes().eq_ignore_ascii_case(arguments[0]));
        let command = self.access.lookup(arguments[0]).map(|command| command.resolve(arguments).is_ok());
        command.unwrap_or_else(is_other).then_some(true)
    }

    fn format_number(&mut self, number: f64) -> String {
        crate::format_double(number)
    }

    fn seed(&mut self) -> u64 {
        self.access.seed
    }

    fn log(&mut self, level: Level, text: &[u8]) {
        self.access.log(level, text);
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        self.access.context.runner
    }
}
