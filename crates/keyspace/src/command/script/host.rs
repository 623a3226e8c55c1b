//! The commands that a script calls.

use super::reply::Collector;
use crate::{
    Args, Context, Error, Reader, Run, Sink, Slot, Writer, command, command::Command, command::Flags,
};
use kvorum_script::{Answer, Demand, Flags as Permissions, Host, Level, Protocol, Reply};

/// The data that a script may use.
pub(super) enum Data<'d, 'k> {
    Reads(&'d Reader<'k>),
    Writes(&'d mut Writer<'k>),
}

/// Runs the commands of one call of a script.
pub(super) struct Commands<'d, 'k> {
    data: Data<'d, 'k>,
    context: Context<'k>,
    /// The database that the script has selected.
    db: u16,
    /// The feature level of the shard.
    level: u16,
    may_write: bool,
    /// Whether the memory limit does not concern the script.
    may_grow: bool,
    has_written: bool,
    /// The slot that all keys must have, once it is known; `None` inside when any slot of the shard will do.
    slot: Option<Option<Slot>>,
    seed: u64,
    /// Lines for the server's log.
    lines: Vec<(Level, Vec<u8>)>,
    /// Messages that the script publishes: channel, message, and whether the channel belongs to a shard.
    messages: Vec<(Vec<u8>, Vec<u8>, bool)>,
    message_bytes: u64,
    /// Most bytes of messages, and of old values that are kept in case that the script is stopped.
    most_bytes: u64,
}

/// Work of a call, beside what the command does.
const CALL: u64 = 100;
/// More work than any script may do: ends it.
const TOO_MUCH: u64 = 1 << 60;
/// Bytes that a message takes beside its text.
const MESSAGE: usize = 64;
/// Most lines for the log, and most bytes of each.
const LINES: usize = 100;
const LINE_BYTES: usize = 1024;

const UNKNOWN: Error = Error::new("ERR Unknown Redis command called from script");
const ARITY: Error = Error::new("ERR Wrong number of args calling Redis command from script");
const NOT_ALLOWED: Error = Error::new("ERR This Redis command is not allowed from script");
/// Every replica runs the script, and has its own reply to such a command.
const OF_ONE_SERVER: Error = Error::new(
    "ERR This command depends on the server that runs it, and is only allowed from read-only scripts (EVAL_RO)",
);
const READ_ONLY: Error = Error::new("ERR Write commands are not allowed from read-only scripts.");
const FOREIGN_KEY: Error = Error::new("ERR Script attempted to access a non local key in a cluster node");
const OTHER_SLOT: Error = Error::new("ERR Script attempted to access keys that do not hash to the same slot");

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

impl<'d, 'k> Commands<'d, 'k> {
    /// `permissions` are the flags in the first line of the script, if it has one.
    pub(super) fn new(
        data: Data<'d, 'k>,
        permissions: Option<Permissions>,
        keys: &[&[u8]],
    ) -> Commands<'d, 'k> {
        let (db, context, seed, rules) = match &data {
            Data::Reads(reader) => (reader.db(), reader.context(), reader.draw(), &reader.keyspace().rules),
            Data::Writes(writer) => (writer.db(), writer.context(), writer.seed(), writer.rules()),
        };
        let (limits, level) = (rules.limits, rules.level);
        // An old value is not a part of the script's own memory, and may be shared with a new one.
        let most_bytes = 4 * limits.script_memory;
        let flags = permissions.unwrap_or_default();
        let any_slot = permissions.is_none() || flags.allow_cross_slot_keys;
        Commands {
            may_write: matches!(data, Data::Writes(_)) && !flags.no_writes,
            may_grow: flags.allow_oom,
            slot: if any_slot { Some(None) } else { keys.first().map(|key| Some(crate::slot_of(key))) },
            data,
            context,
            db,
            level,
            has_written: false,
            seed,
            lines: Vec::new(),
            messages: Vec::new(),
            message_bytes: 0,
            most_bytes,
        }
    }

    fn run(&mut self, args: Args<'_>, protocol: Protocol) -> Result<Answer, Error> {
        let Some(command) = command::lookup_at(self.level, args[0]) else { return self.run_other(args) };
        let command = command.resolve(args).map_err(|_| UNKNOWN)?;
        command.check_arity(args).map_err(|_| ARITY)?;
        if command.flags.has(Flags::NOSCRIPT) {
            return Err(NOT_ALLOWED);
        }
        if command.is_write() && !self.may_write {
            return Err(READ_ONLY);
        }
        let grows = command.flags.has(Flags::DENYOOM) && !self.may_grow && !self.has_written;
        if self.context.out_of_memory && grows {
            return Err(Error::OVER_MAX_MEMORY);
        }
        self.check_slots(command, args)?;
        self.has_written |= command.is_write();

        let cost = Cost::of(command);
        let (before, kept) = (self.size(cost, command, args), self.kept_bytes());
        let mut collector = Collector::new(protocol);
        let db = self.db;
        let outcome = match (command.run, &mut self.data) {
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
                writer.admit_part(command)?;
                run(writer, args, &mut collector)
            }),
            _ => Err(NOT_ALLOWED),
        };
        let after = if command.is_write() { self.size(cost, command, args) } else { before };
        let kept = self.kept_bytes() - kept;
        let work = match self.kept_bytes() > self.most_bytes {
            true => TOO_MUCH,
            false => {
                CALL + kept / 8 + work(cost, command, args, (before, after), self.waiters(), || self.keys())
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
                self.select(index)?;
                Reply::Status(b"OK".into())
            }
            (b"time", []) => {
                let now_ms = match &self.data {
                    Data::Reads(reader) => reader.now_ms(),
                    Data::Writes(writer) => writer.now_ms(),
                };
                let number = |number: u64| Reply::Bulk(number.to_string().into_bytes());
                Reply::Array(vec![number(now_ms / 1000), number(now_ms % 1000 * 1000)])
            }
            (b"publish" | b"spublish", [channel, message]) => {
                let bytes = (channel.len() + message.len() + MESSAGE) as u64;
                self.message_bytes += bytes;
                if self.message_bytes > self.most_bytes {
                    return Ok(Answer { reply: Reply::Integer(0), work: TOO_MUCH });
                }
                self.messages.push((channel.to_vec(), message.to_vec(), name == b"spublish"));
                // The number of receivers differs between the replicas.
                return Ok(Answer { reply: Reply::Integer(0), work: CALL + bytes / 8 });
            }
            (b"ping" | b"echo" | b"select" | b"time" | b"publish" | b"spublish", _) => return Err(ARITY),
            _ => return Err(NOT_ALLOWED),
        };
        Ok(Answer { reply, work: CALL })
    }

    fn select(&mut self, index: &[u8]) -> Result<(), Error> {
        let databases = match &self.data {
            Data::Reads(reader) => reader.keyspace().databases(),
            Data::Writes(writer) => writer.databases(),
        };
        let index = command::integer(index)?;
        if self.context.owns.is_some() && index != 0 {
            return Err(Error::new("ERR SELECT is not allowed in cluster mode"));
        }
        let index = u16::try_from(index).ok().filter(|index| *index < databases);
        self.db = index.ok_or(Error::DB_OUT_OF_RANGE)?;
        Ok(())
    }

    /// In cluster mode, the keys of a command must belong to this shard, and to the slot of the script if it has only one.
    fn check_slots(&mut self, command: &Command, args: Args<'_>) -> Result<(), Error> {
        let Some(owns) = self.context.owns else { return Ok(()) };
        let (mut first, mut result) = (None, Ok(()));
        command.for_each_key(args, &mut |key| {
            let slot = crate::slot_of(key);
            if !owns(slot) || *first.get_or_insert(slot) != slot {
                result = Err(FOREIGN_KEY);
            }
        });
        result?;
        match (first, self.slot) {
            (Some(slot), Some(Some(other))) if slot != other => Err(OTHER_SLOT),
            (Some(slot), None) => {
                self.slot = Some(Some(slot));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Bytes of old values that are kept in case that the script is stopped.
    fn kept_bytes(&self) -> u64 {
        match &self.data {
            Data::Reads(_) => 0,
            Data::Writes(writer) => writer.kept_bytes(),
        }
    }

    /// Accounted bytes of the values of a command's keys, if its cost depends on them.
    fn size(&self, cost: Cost, command: &Command, args: Args<'_>) -> u64 {
        if cost == Cost::Arguments {
            return 0;
        }
        let mut bytes = 0;
        command.for_each_key(args, &mut |key| {
            bytes += match &self.data {
                Data::Reads(reader) => reader.keyspace().size_of(self.db, key),
                Data::Writes(writer) => writer.size_of(self.db, key),
            } as u64;
        });
        bytes
    }

    /// Number of commands that wait for a key.
    fn waiters(&self) -> u64 {
        match &self.data {
            Data::Reads(_) => 0,
            Data::Writes(writer) => writer.reader().keyspace().waiters() as u64,
        }
    }

    /// Number of keys in the database.
    fn keys(&self) -> u64 {
        match &self.data {
            Data::Reads(reader) => reader.keyspace().len(self.db) as u64,
            Data::Writes(writer) => writer.reader().keyspace().len(self.db) as u64,
        }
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

impl Host for Commands<'_, '_> {
    fn call(&mut self, arguments: &[&[u8]], protocol: Protocol) -> Answer {
        self.run(arguments, protocol)
            .unwrap_or_else(|error| Answer { reply: Reply::Error(error.text().to_vec()), work: CALL })
    }

    fn may_call(&mut self, arguments: &[&[u8]]) -> Option<bool> {
        let is_other = || OTHERS.iter().any(|other| other.as_bytes().eq_ignore_ascii_case(arguments[0]));
        let command =
            command::lookup_at(self.level, arguments[0]).map(|command| command.resolve(arguments).is_ok());
        command.unwrap_or_else(is_other).then_some(true)
    }

    fn seed(&mut self) -> u64 {
        self.seed
    }

    fn log(&mut self, level: Level, text: &[u8]) {
        if self.lines.len() < LINES {
            self.lines.push((level, text[..text.len().min(LINE_BYTES)].to_vec()));
        }
    }

    fn demand(&self) -> Demand {
        self.context.demand.map_or(Demand::Continue, |demand| demand())
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        self.context.runner
    }
}

impl Commands<'_, '_> {
    /// Passes on what the script has for the server: lines for the log and, if the script ended well, messages.
    pub(super) fn finish(&self, is_done: bool, out: &mut dyn Sink) {
        self.lines.iter().for_each(|(level, text)| out.log(*level, text));
        for (channel, message, sharded) in self.messages.iter().filter(|_| is_done) {
            out.publish(channel, message, *sharded);
        }
    }
}
