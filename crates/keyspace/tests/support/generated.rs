//! Random commands, made from the usage lines of the command table. A new command is among them as soon as it has a row.

use super::{hostile, module_commands};
use kvorum_keyspace::{
    Command,
    command::{
        Flags, data,
        usage::{Argument, Kind, arguments},
    },
};
use kvorum_testkit::{
    differential::{Commands, is_exception},
    random::Random,
};

/// Commands that two servers may answer in different ways, both of them right. The tests have forms for them that leave no choice.
const FREE: [&str; 18] = [
    // The idempotent IDs of old entries expire at any moment.
    "xidmprecord",
    // They choose elements at random.
    "hrandfield",
    "spop",
    "srandmember",
    "zrandmember",
    // The order within a collection, or the steps of a cursor, are the server's own.
    "hscan",
    "scan",
    "sort",
    "sort_ro",
    "sscan",
    "zscan",
    // Ranges by name are only defined for members with equal scores.
    "zlexcount",
    "zrangebylex",
    "zremrangebylex",
    "zrevrangebylex",
    // Only Valkey has them.
    "clusterscan",
    "delifeq",
    // Redis keeps the result in the value.
    "pfcount",
];

/// Tokens that are left out: the id that depends on the clock, and distances as scores, whose last digit depends on the mathematical library.
const TOKENS: [&str; 2] = ["*", "STOREDIST"];

/// Arguments at the edges of what commands accept.
pub const ODD: [&str; 24] = [
    "",
    "0",
    "1",
    "-1",
    "2",
    "0-0",
    "0-1",
    "1-1",
    "2-0",
    "3-*",
    "*",
    "$",
    "-",
    "+",
    "(1",
    "inf",
    "-inf",
    "-0",
    "1e308",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "18446744073709551615-18446744073709551615",
];

/// Creates the commands.
pub struct Generator {
    random: Random,
    /// Creates the values of arguments.
    values: Commands,
    /// Payloads that DUMP returned, for RESTORE.
    dumped: Vec<Vec<u8>>,
    rows: Vec<(&'static Command, Vec<Argument>)>,
    keys: &'static [&'static [u8]],
    /// How often the arguments of the current command that may be repeated stand in it.
    times: u64,
    /// It uses all tokens, and [`ODD`] arguments.
    is_odd: bool,
}

type Words = Vec<Vec<u8>>;

impl Generator {
    /// Creates commands of Redis 8.6 from a seed, on these keys.
    pub fn new(seed: u64, keys: &'static [&'static [u8]]) -> Generator {
        Generator::of(seed, keys, |row| {
            row.group != "timeseries"
                && !module_commands::has(row)
                && !FREE.contains(&row.name)
                && !row.flags.has(Flags::BLOCKING)
        })
    }

    /// Creates all commands of these groups, or of all but those of [`module_commands`] if none is named. Many arguments are odd.
    pub fn odd(seed: u64, keys: &'static [&'static [u8]], groups: &[&str]) -> Generator {
        Generator {
            is_odd: true,
            ..Generator::of(seed, keys, |row| {
                groups.is_empty() && !module_commands::has(row) || groups.contains(&row.group)
            })
        }
    }

    fn of(seed: u64, keys: &'static [&'static [u8]], is_wanted: impl Fn(&Command) -> bool) -> Generator {
        let rows = data().rows().filter(|row| {
            let is_called = (row.is_read() || row.is_write()) && !row.internal;
            is_called && !["scripting", "transactions"].contains(&row.group) && is_wanted(row)
        });
        Generator {
            random: Random::new(seed),
            values: Commands::on_collections(Random::new(seed), keys),
            dumped: Vec::new(),
            // DEBUG gets no random arguments: Redis has no limit for the keys that POPULATE creates.
            rows: rows
                .map(|row| (row, arguments(if row.container() == "debug" { "" } else { row.usage })))
                .collect(),
            keys,
            times: 1,
            is_odd: false,
        }
    }

    /// Keeps a payload that DUMP returned, for RESTORE.
    pub fn remember(&mut self, payload: &[u8]) {
        if self.dumped.len() == 50 {
            self.dumped.remove(0);
        }
        self.dumped.push(payload.to_vec());
    }

    /// The next command.
    pub fn command(&mut self) -> Words {
        let (row, arguments) = self.rows[self.random.below(self.rows.len() as u64) as usize].clone();
        // Rare, or the databases would nearly always be empty.
        if row.name.starts_with("flush") && self.random.chance(97) {
            return self.command();
        }
        self.times = 1 + self.random.below(3);
        let mut words: Words = row.name.split('|').map(|word| word.as_bytes().to_vec()).collect();
        arguments.iter().for_each(|argument| self.add(row, argument, &mut words));
        // Sometimes there is a word too much or too little.
        match self.random.below(60) {
            0 => words.push(b"more".to_vec()),
            1 if words.len() > 1 => drop(words.pop()),
            _ => {}
        }
        if !self.is_odd && is_exception(&words) { self.command() } else { words }
    }

    fn add(&mut self, row: &Command, argument: &Argument, words: &mut Words) {
        let is_odd = self.is_odd;
        let is_left_out = |argument: &Argument| !is_odd && TOKENS.contains(&argument.token);
        if argument.optional && (is_left_out(argument) || self.random.chance(65)) {
            return;
        }
        for time in 0..if argument.multiple { self.times } else { 1 } {
            if !argument.token.is_empty() && (time == 0 || argument.multiple_token) {
                let token = argument.token;
                words.push(
                    if self.random.chance(20) { token.to_lowercase() } else { token.to_owned() }.into_bytes(),
                );
            }
            match argument.kind {
                Kind::Token => {}
                Kind::OneOf => {
                    let parts: Vec<&Argument> =
                        argument.parts.iter().filter(|part| !is_left_out(part)).collect();
                    if !parts.is_empty() {
                        let part = parts[self.random.below(parts.len() as u64) as usize];
                        self.add(row, part, words);
                    }
                }
                Kind::Block => argument.parts.iter().for_each(|part| self.add(row, part, words)),
                _ => {
                    let value = self.value(row, argument);
                    words.push(value);
                }
            }
        }
    }

    /// Mostly the key that has a value of the command's type.
    fn key(&mut self, row: &Command) -> Vec<u8> {
        let groups: [&[&str]; 6] =
            [&["string", "bitmap"], &["list"], &["hash"], &["set"], &["hyperloglog"], &["sorted-set", "geo"]];
        match groups.iter().position(|names| names.contains(&row.group)) {
            Some(at) if self.random.chance(75) => self.keys[at].to_vec(),
            _ => self.values.argument("key").swap_remove(0),
        }
    }

    /// The value of an argument. Mostly it is valid for the command.
    fn value(&mut self, row: &Command, argument: &Argument) -> Vec<u8> {
        let is_stream = row.group == "stream";
        let is_name = argument.kind == Kind::Key || ["group", "groupname"].contains(&argument.name.as_str());
        if self.is_odd && !is_name && self.random.chance(25) {
            return ODD[self.random.below(ODD.len() as u64) as usize].into();
        }
        let kind = match (argument.name.as_str(), argument.kind) {
            ("numkeys" | "numfields" | "numids", _) => return self.times.to_string().into_bytes(),
            ("digest", _) => "digest",
            (_, Kind::Key) if is_stream => "stream",
            (_, Kind::Key) => return self.key(row),
            (_, Kind::Pattern) => "glob",
            ("unix-time-seconds", _) => "at",
            ("unix-time-milliseconds", _) if is_stream => "5",
            ("unix-time-milliseconds", _) => "atms",
            ("seconds", _) => "secs",
            ("milliseconds", _) => "ms",
            ("ttl", _) => "ttl",
            ("serialized-value", _) => return hostile::payload(&mut self.random, &self.dumped),
            ("value", Kind::Integer) => "bit",
            ("value", _) if row.group == "string" => "blob",
            ("element" | "field" | "member" | "member1" | "member2" | "pivot", _) => "member",
            ("increment", _) if row.group == "sorted-set" => "score",
            ("increment", Kind::Double) if self.random.chance(66) => return hostile::float(&mut self.random),
            ("increment", Kind::Double) => "float",
            ("decrement" | "frequency" | "increment", _) => "int",
            ("offset", _) if row.group == "bitmap" => "bitoffset",
            ("offset", _) if row.group == "string" => "offset",
            ("end" | "max" | "min" | "start" | "stop", Kind::String) if is_stream => "end",
            ("end" | "max" | "min" | "start" | "stop", Kind::String | Kind::Double) => {
                ["index", "scoreend"][self.random.below(2) as usize]
            }
            ("end" | "index" | "offset" | "start" | "stop", _) => "index",
            ("score" | "weight", _) => "score",
            ("count" | "entries_added" | "entries_read" | "len" | "limit" | "num-matches" | "rank", _) => {
                "count"
            }
            ("threshold", _) => ["count", "entry"][self.random.below(2) as usize],
            ("id", _) if row.name == "xadd" => "newentry",
            ("id" | "last-id" | "lastid" | "max_deleted_entry_id", _) => "entry",
            ("group" | "groupname", _) => "group",
            ("consumer" | "consumername", _) => "consumer",
            ("min-idle-time" | "ms", _) => "idle",
            ("db" | "destination-db" | "index1" | "index2", _) => "db",
            ("longitude", _) => return self.values.argument("spot").swap_remove(0),
            ("latitude", _) => return self.values.argument("spot").swap_remove(1),
            ("height" | "radius" | "width", _) => "radius",
            ("bit" | "encoding", _) => return self.values.argument(&argument.name).swap_remove(0),
            _ => "val",
        };
        self.values.argument(kind).swap_remove(0)
    }
}
