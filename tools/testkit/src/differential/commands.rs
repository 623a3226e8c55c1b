//! Random commands on string keys, connections and the server; most are valid, many are hostile.

use super::collections::{
    self, BIT_OFFSETS, COUNTS, ENCODINGS, EQUAL, EXACT, INDEXES, MEMBERS, NAME_ENDS, RADII, ROWS, SCORE_ENDS,
    SCORES, SORT_PATTERNS, WEIGHTS, ZADD,
};
use super::exceptions::is_exception;
use super::streams::{self, CONSUMERS, GROUPS, IDLE_TIMES, ODD_IDS};
use crate::random::Random;

/// A command: its name, its arguments, and options, some of which are appended.
///
/// | word | stands for |
/// |---|---|
/// | `key`, `keys`, `pairs` | a key; one or a few keys; a few keys with values |
/// | `val`, `blob` | a value; a value that may be long |
/// | `int`, `offset`, `count` | any integer; one that makes no string huge; a small one |
/// | `float` | any number |
/// | `secs`, `ms` | a relative time, far away or past |
/// | `at`, `atms` | an absolute time, far away or past |
/// | `db` | a database |
/// | `glob` | a pattern |
/// | `member`, `members` | a member, field or element; one or a few |
/// | `counted` | the number of some keys, and the keys |
/// | `fields`, `condition` | the word FIELDS with some fields; a condition of HEXPIRE |
/// | `index`, `score`, `option` | an index; a score; an option of ZADD |
/// | `scoreend`, `nameend` | the end of a range of scores or names |
/// | `names` | the key of a sorted set whose members have one score |
/// | `bit`, `bitoffset`, `encoding` | a bit; its offset; the type of a bit field |
/// | `spot`, `radius`, `unit` | a longitude and a latitude; a length and its unit |
/// | `stream`, `group`, `consumer` | the key of a stream; the name of a group or a consumer |
/// | `entry`, `newentry`, `end`, `idle` | an id; the id of a new entry; an end of a range of ids; an idle time |
/// | `row` | the key of a list or set that is sorted |
/// | `weights` | a key that SORT reads for BY |
/// | `digest` | the digest of a value, or a malformed one |
/// | `sorted` | a pattern of SORT |
/// | `payload` | a payload for RESTORE |
/// | `command` | another command |
/// | `NAME?` | the name of a subcommand of that command, or nonsense |
/// | any other word | itself |
#[derive(Debug)]
pub(super) struct Form {
    weight: u64,
    name: &'static str,
    fixed: &'static [&'static str],
    options: &'static [&'static str],
}

pub(super) const fn form(
    weight: u64,
    name: &'static str,
    fixed: &'static [&'static str],
    options: &'static [&'static str],
) -> Form {
    Form { weight, name, fixed, options }
}

/// No command here may give more or less than one reply, close the connection, or stop the server.
const FORMS: &[Form] = &[
    // Strings.
    form(40, "SET", &["key", "blob"], SET),
    form(20, "GET", &["key"], &[]),
    form(8, "SETNX", &["key", "val"], &[]),
    form(8, "SETEX", &["key", "secs", "val"], &[]),
    form(8, "PSETEX", &["key", "ms", "val"], &[]),
    form(8, "GETSET", &["key", "val"], &[]),
    form(8, "GETDEL", &["key"], &[]),
    form(12, "GETEX", &["key"], &["PERSIST", "EX secs", "PX ms", "EXAT at", "PXAT atms", "NX"]),
    form(10, "MGET", &["keys"], &[]),
    form(8, "MSET", &["pairs"], &[]),
    form(8, "MSETNX", &["pairs"], &[]),
    form(6, "MSETEX", &["1", "key", "val"], SET),
    form(8, "MSETEX", &["2", "key", "val", "key", "val"], SET),
    form(1, "MSETEX", &["int", "pairs"], &[]),
    form(8, "SET", &["key", "val", "IFEQ", "val"], SET),
    form(8, "SET", &["key", "val", "IFDNE", "digest"], SET),
    form(8, "SET", &["key", "val"], COMPARISONS),
    form(8, "DELEX", &["key"], COMPARISONS),
    form(4, "DIGEST", &["key"], &[]),
    form(12, "APPEND", &["key", "blob"], &[]),
    form(8, "STRLEN", &["key"], &[]),
    form(10, "INCR", &["key"], &[]),
    form(8, "DECR", &["key"], &[]),
    form(12, "INCRBY", &["key", "int"], &[]),
    form(10, "DECRBY", &["key", "int"], &[]),
    form(16, "INCRBYFLOAT", &["key", "float"], &[]),
    form(14, "GETRANGE", &["key", "int", "int"], &[]),
    form(6, "SUBSTR", &["key", "int", "int"], &[]),
    form(14, "SETRANGE", &["key", "offset", "val"], &[]),
    form(10, "LCS", &["key", "key"], &["LEN", "IDX", "WITHMATCHLEN", "MINMATCHLEN count"]),
    // Keys.
    form(8, "DEL", &["keys"], &[]),
    form(6, "UNLINK", &["keys"], &[]),
    form(6, "EXISTS", &["keys"], &[]),
    form(6, "TOUCH", &["keys"], &[]),
    form(10, "EXPIRE", &["key", "secs"], &["NX", "XX", "GT", "LT"]),
    form(10, "PEXPIRE", &["key", "ms"], &["NX", "XX", "GT", "LT"]),
    form(10, "EXPIREAT", &["key", "at"], &["NX", "XX", "GT", "LT", "val"]),
    form(10, "PEXPIREAT", &["key", "atms"], &["NX", "XX", "GT", "LT"]),
    form(6, "TTL", &["key"], &[]),
    form(6, "PTTL", &["key"], &[]),
    form(6, "EXPIRETIME", &["key"], &[]),
    form(6, "PEXPIRETIME", &["key"], &[]),
    form(6, "PERSIST", &["key"], &[]),
    form(6, "TYPE", &["key"], &[]),
    form(10, "RENAME", &["key", "key"], &[]),
    form(8, "RENAMENX", &["key", "key"], &[]),
    form(14, "COPY", &["key", "key"], &["DB db", "REPLACE"]),
    form(10, "MOVE", &["key", "db"], &[]),
    form(2, "SWAPDB", &["db", "db"], &[]),
    form(4, "RANDOMKEY", &[], &[]),
    form(6, "DBSIZE", &[], &[]),
    form(6, "KEYS", &["glob"], &[]),
    form(6, "SCAN", &["0", "COUNT", "100000"], &["MATCH glob", "TYPE string", "TYPE hash", "COUNT 100000"]),
    form(3, "SCAN", &["int"], &["MATCH glob", "TYPE val", "COUNT int", "NOVALUES"]),
    form(8, "DUMP", &["key"], &[]),
    form(12, "RESTORE", &["key", "ttl", "payload"], &["REPLACE", "ABSTTL", "IDLETIME int", "FREQ int"]),
    form(10, "OBJECT", &["ENCODING", "key"], &[]),
    form(3, "OBJECT", &["IDLETIME", "key"], &[]),
    form(5, "OBJECT", &["REFCOUNT", "key"], &[]),
    form(3, "OBJECT", &["FREQ", "key"], &[]),
    form(1, "OBJECT", &["HELP"], &[]),
    form(2, "OBJECT", &["val", "key"], &[]),
    form(1, "FLUSHDB", &[], &["ASYNC", "SYNC"]),
    form(1, "FLUSHALL", &[], &["ASYNC", "SYNC"]),
    // Connection.
    form(3, "PING", &[], &["val"]),
    form(3, "ECHO", &["val"], &[]),
    form(6, "SELECT", &["db"], &[]),
    form(2, "HELLO", &["protover"], &["SETNAME name", "AUTH default val", "AUTH val val", "val"]),
    form(2, "AUTH", &["val"], &["val"]),
    form(1, "RESET", &[], &[]),
    form(3, "CLIENT", &["SETNAME", "name"], &[]),
    form(3, "CLIENT", &["GETNAME"], &[]),
    form(1, "CLIENT", &["ID"], &[]),
    form(1, "CLIENT", &["GETREDIR"], &[]),
    form(1, "CLIENT", &["TRACKINGINFO"], &[]),
    form(1, "CLIENT", &["NO-EVICT", "onoff"], &[]),
    form(1, "CLIENT", &["NO-TOUCH", "onoff"], &[]),
    form(1, "CLIENT", &["SETINFO", "LIB-NAME", "name"], &[]),
    form(1, "CLIENT", &["UNBLOCK", "int"], &["TIMEOUT", "ERROR"]),
    form(
        1,
        "CLIENT",
        &["KILL", "ID", "count"],
        &["SKIPME yes", "TYPE pubsub", "USER val", "ADDR val", "LADDR val"],
    ),
    form(1, "CLIENT", &["LIST"], &["ID int", "TYPE val", "TYPE master", "TYPE replica", "TYPE pubsub"]),
    form(1, "CLIENT", &["INFO"], &[]),
    form(1, "CLIENT", &["UNPAUSE"], &[]),
    form(1, "CLIENT", &["PAUSE", "0"], &["WRITE", "ALL"]),
    form(1, "CLIENT", &["REPLY", "ON"], &[]),
    form(1, "CLIENT", &["val"], &[]),
    form(1, "READONLY", &[], &[]),
    form(1, "READWRITE", &[], &[]),
    form(1, "ASKING", &[], &[]),
    // Server; only commands with deterministic replies.
    form(2, "CONFIG", &["GET", "setting"], &["setting"]),
    form(3, "CONFIG", &["SET", "safe", "int"], &["safe int"]),
    form(1, "CONFIG", &["val"], &[]),
    form(1, "CONFIG", &["SET", "val", "val"], &[]),
    form(1, "CONFIG", &["RESETSTAT"], &[]),
    form(4, "COMMAND", &["GETKEYS", "command"], &[]),
    form(3, "COMMAND", &["GETKEYSANDFLAGS", "command"], &[]),
    form(1, "COMMAND", &["INFO", "val"], &[]),
    form(1, "TIME", &[], &[]),
    form(1, "SLOWLOG", &["RESET"], &[]),
    form(1, "SLOWLOG", &["GET"], &["int"]),
    form(1, "SLOWLOG", &["LEN"], &[]),
    form(1, "SLOWLOG", &["val"], &[]),
    form(1, "LATENCY", &["RESET"], &["val"]),
    form(1, "LATENCY", &["HISTORY", "val"], &[]),
    form(1, "LATENCY", &["LATEST"], &[]),
    form(1, "LATENCY", &["val"], &[]),
    form(1, "MEMORY", &["USAGE", "key"], &["SAMPLES int"]),
    form(1, "MEMORY", &["DOCTOR"], &[]),
    form(1, "MEMORY", &["val"], &[]),
    form(4, "DEBUG", &["DIGEST-VALUE", "keys"], &[]),
    form(1, "DEBUG", &["SLEEP", "0"], &[]),
    form(1, "DEBUG", &["val"], &[]),
    form(1, "LOLWUT", &[], &["VERSION count"]),
    form(1, "INFO", &[], &["server", "keyspace", "val"]),
    form(3, "val", &[], &["val", "key", "blob"]),
];
const SET: &[&str] = &["NX", "XX", "GET", "KEEPTTL", "EX secs", "PX ms", "EXAT at", "PXAT atms"];
const COMPARISONS: &[&str] = &["IFEQ val", "IFNE val", "IFDEQ digest", "IFDNE digest"];
/// The digests of `1` and of the empty string, and malformed ones.
const DIGESTS: &[&str] = &["65cd25028f98f158", "2D06800538D394C2", "zzzzzzzzzzzzzzzz", "65cd", ""];

/// The keys that commands use: few, so that commands often use the same one.
pub const KEYS: &[&[u8]] = &[
    b"a",
    b"b",
    b"c",
    b"d",
    b"{t}e",
    b"{t}f",
    b"",
    b"key with spaces",
    b"\x00\xff\r\n",
    b"n1",
    b"n2",
    b"a-key-that-is-longer-than-any-that-would-be-kept-in-place-0123456789-0123456789",
];
const VALUES: &[&[u8]] = &[
    b"",
    b"0",
    b"1",
    b"-1",
    b"12",
    b"9999",
    b"10000",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"9223372036854775808",
    b"01",
    b" 1",
    b"1 ",
    b"+1",
    b"-0",
    b"1.5",
    b"-1.25e3",
    b"3.0",
    b"1e400",
    b"0x1f",
    b"nan",
    b"inf",
    b"text",
    b"another text",
    b"text and more",
    b"\x00",
    b"\x00\x01\xfe\xff",
    b"\xff\xfea\xe2\x82",
    b"a\r\nb",
    b"\"quoted\"",
    b"\xc3\xa4",
    b"abcdefghijklmnopqrstuvwxyzabcdefghijklmn",
    b"abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqr",
    b"abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrs",
    b"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
];
const INTEGERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "-2",
    "3",
    "5",
    "-5",
    "10",
    "100",
    "-100",
    "1000000",
    "2147483647",
    "2147483648",
    "-2147483648",
    "4294967295",
    "4294967296",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "-9223372036854775809",
    "18446744073709551615",
    "18446744073709551616",
    "99999999999999999999",
    "01",
    "+1",
    "1.0",
    "1e3",
    " 1",
    "1 ",
    "",
    "-",
    "abc",
    "nan",
    "0x10",
    "\u{0}",
];
const FLOATS: &[&str] = &[
    "0",
    "1",
    "-1",
    "0.1",
    "-0.1",
    "0.5",
    "1.5",
    "3.0",
    "1e3",
    "1.0e-3",
    "5e-324",
    "1e-17",
    "1e17",
    "1e18",
    "1e20",
    "123456789.123456789",
    "1.7976931348623157e308",
    "1e308",
    "-1e308",
    "1e309",
    "1e4932",
    "1e5000",
    "0.1e-5",
    "99999999999999999999",
    "9223372036854775807",
    "9007199254740993",
    "inf",
    "-inf",
    "+inf",
    "infinity",
    "nan",
    "-nan",
    "NaN",
    "0x10",
    "0x1p3",
    " 1",
    "1 ",
    "",
    "-",
    "+5",
    ".5",
    "5.",
    "1e",
    "e5",
    "1,5",
    "--1",
    "abc",
    "1\u{0}",
];
/// Invalid times of all kinds, times long past, and times that overflow.
const ODD_TIMES: &[&str] = &[
    "0",
    "-1",
    "-100000",
    "-9223372036854775808",
    "9223372036854775807",
    "9223372036854775",
    "9223372036854776",
    "9223370000000000",
    "99999999999999999999",
    "",
    "abc",
    "1.5",
    " 1",
];
const DATABASES: &[&str] = &[
    "0",
    "1",
    "2",
    "3",
    "0",
    "1",
    "16",
    "15",
    "-1",
    "abc",
    "",
    "99999999999999999999",
    "1.0",
    "01",
    "4294967296",
];
const GLOBS: &[&str] = &[
    "*", "?", "a*", "[a-c]", "[^a]", "[a", "\\a", "*t}*", "", "n[0-9]", "n[9-0]", "**", "[]", "[\\]", "*\\",
    "[a-", "[^", "?*?", "{t}?",
];
const NAMES: &[&str] = &["", "me", "a-longer-name", "a b", "a\nb", "\u{e4}", "!~"];
const SETTINGS: &[&str] = &[
    "timeout",
    "databases",
    "requirepass",
    "maxmemory-policy",
    "slave-read-only",
    "replica-read-only",
    "tcp-keepalive",
    "slowlog-max-len",
    "slowlog-log-slower-than",
    "latency-monitor-threshold",
    "nonsense",
    "",
    "*keepalive",
    "slowlog-*",
    "[t]imeout",
    "TIMEOUT",
];
/// Settings that accept any integer without affecting the run.
const SAFE: &[&str] =
    &["slowlog-max-len", "slowlog-log-slower-than", "latency-monitor-threshold", "nonsense", "databases"];

/// Commands that take a relative time.
const TIMED: &[&str] = &[
    "SET",
    "SETEX",
    "PSETEX",
    "GETEX",
    "EXPIRE",
    "PEXPIRE",
    "RESTORE",
    "MSETEX",
    "HEXPIRE",
    "HPEXPIRE",
    "HGETEX",
    "HSETEX",
    "XCLAIM",
    "XAUTOCLAIM",
    "XPENDING",
    "XREADGROUP",
    "XCFGSET",
];

/// Creates the commands.
#[derive(Debug)]
pub struct Commands {
    random: Random,
    forms: Vec<&'static Form>,
    keys: &'static [&'static [u8]],
    /// Payloads that DUMP returned so far, for RESTORE.
    payloads: Vec<Vec<u8>>,
    /// The milliseconds in the newest id of a stream's entry.
    newest_ms: u64,
    /// Where the commands must work.
    pub(super) scope: super::Scope,
}

/// The forms of all commands.
fn all() -> impl Iterator<Item = &'static Form> {
    FORMS
        .iter()
        .chain(collections::FORMS)
        .chain(collections::DEADLINES)
        .chain(streams::FORMS)
        .filter(|form| is_comparable(form))
}

/// Whether a local Redis must give the same replies. Its `long double` is Kvorum's only on x86-64.
fn is_comparable(form: &Form) -> bool {
    cfg!(target_arch = "x86_64") || !form.name.ends_with("INCRBYFLOAT")
}

impl Commands {
    /// Creates commands from `random`, without those whose name is in `missing`.
    pub fn new(random: Random, missing: &[&'static str]) -> Commands {
        let forms = all().filter(|form| !missing.contains(&form.name)).collect();
        Commands {
            random,
            forms,
            keys: KEYS,
            payloads: Vec::new(),
            newest_ms: 1,
            scope: super::Scope::Standalone,
        }
    }

    /// Creates commands on collections and streams under these keys.
    pub fn on_collections(random: Random, keys: &'static [&'static [u8]]) -> Commands {
        let forms =
            collections::FORMS.iter().chain(streams::FORMS).filter(|form| is_comparable(form)).collect();
        Commands { forms, keys, ..Commands::new(random, &[]) }
    }

    /// Creates commands on fields with deadlines, in hashes under these keys.
    pub fn on_deadlines(random: Random, keys: &'static [&'static [u8]]) -> Commands {
        Commands { forms: collections::DEADLINES.iter().collect(), keys, ..Commands::new(random, &[]) }
    }

    /// The names of all possible commands.
    pub fn names() -> Vec<&'static str> {
        let mut names: Vec<&str> = all().map(|form| form.name).filter(|name| *name != "val").collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Keeps a payload that DUMP returned.
    pub fn remember(&mut self, payload: &[u8]) {
        if self.payloads.len() == 64 {
            let at = self.random.below(64) as usize;
            self.payloads.swap_remove(at);
        }
        self.payloads.push(payload.to_vec());
    }

    /// Random arguments of a kind: a word of the table at `Form`.
    pub fn argument(&mut self, kind: &str) -> Vec<Vec<u8>> {
        let mut argv = Vec::new();
        self.word(kind, &mut argv);
        argv
    }

    /// The next command.
    pub fn command(&mut self) -> Vec<Vec<u8>> {
        loop {
            let argv = self.candidate();
            let is_excluded = is_exception(&argv) || self.scope.excludes(&argv);
            if !is_excluded {
                return argv;
            }
        }
    }

    fn candidate(&mut self) -> Vec<Vec<u8>> {
        let mut at = self.random.below(self.forms.iter().map(|form| form.weight).sum());
        let chosen = self.forms.iter().find(|form| {
            let found = at < form.weight;
            at = at.saturating_sub(form.weight);
            found
        });
        let form: &'static Form = chosen.copied().unwrap_or(&FORMS[0]);
        let mut argv = Vec::new();
        self.word(form.name, &mut argv);
        form.fixed.iter().for_each(|word| self.word(word, &mut argv));
        if !form.options.is_empty() {
            let options = [0, 0, 1, 1, 1, 2, 2, 3, 5][self.random.below(9) as usize];
            for _ in 0..options {
                if self.random.chance(3) {
                    argv.push(b"bogus".to_vec());
                    continue;
                }
                let option = form.options[self.random.below(form.options.len() as u64) as usize];
                option.split(' ').for_each(|word| self.word(word, &mut argv));
            }
        }
        // COMMAND GETKEYS has another command in its arguments.
        let is_exact = argv
            .iter()
            .any(|argument| EXACT.iter().any(|name| argument.eq_ignore_ascii_case(name.as_bytes())));
        // Sometimes adds an argument, removes one, or replaces one.
        match self.random.below(60) {
            _ if is_exact || form.fixed.first() == Some(&"names") => {}
            0 => argv.push(self.value()),
            1 if argv.len() > 1 => drop(argv.pop()),
            2 if argv.len() > 2 => drop(argv.remove(1)),
            3 if argv.len() > 1 => {
                let at = 1 + self.random.below(argv.len() as u64 - 1) as usize;
                // Does not replace a length, which might then be huge, nor the key of SORT: Redis changes the encoding of a sorted set.
                if !matches!(form.name, "SETRANGE" | "CLIENT" | "CONFIG" | "DEBUG" | "SORT" | "SORT_RO") {
                    argv[at] = self.value();
                }
                // Does not set a time that passes during the run.
                let near = [&b"1"[..], b"12", b"9999", b"10000"].contains(&argv[at].as_slice());
                if near && TIMED.contains(&form.name) {
                    argv[at] = b"0".to_vec();
                }
            }
            _ => {}
        }
        argv
    }

    fn word(&mut self, word: &str, argv: &mut Vec<Vec<u8>>) {
        let text = match word {
            "key" => return argv.push(self.key()),
            "val" => return argv.push(self.value()),
            "blob" => return argv.push(self.blob()),
            "payload" => return argv.push(self.payload()),
            "keys" => {
                let count = 1 + self.random.below(4);
                return (0..count).for_each(|_| argv.push(self.key()));
            }
            "pairs" => {
                let count = 1 + self.random.below(3);
                return (0..count).for_each(|_| argv.extend([self.key(), self.value()]));
            }
            "command" => {
                let command = self.command();
                // Only one level of nesting.
                return if command[0].eq_ignore_ascii_case(b"command") {
                    argv.push(b"PING".to_vec())
                } else {
                    argv.extend(command)
                };
            }
            "int" => self.pick(INTEGERS),
            "offset" => match self.pick(INTEGERS) {
                // Replaces lengths that are valid but would fill the memory of this machine.
                "1000000" | "2147483647" => "300",
                other => other,
            },
            "count" => self.pick(COUNTS),
            "float" => self.pick(FLOATS),
            "db" => self.pick(DATABASES),
            "glob" => self.pick(GLOBS),
            "row" => return argv.push(ROWS[self.random.below(ROWS.len() as u64) as usize].to_vec()),
            "names" => return argv.push(EQUAL[self.random.below(EQUAL.len() as u64) as usize].to_vec()),
            "weights" => {
                return argv.push(WEIGHTS[self.random.below(WEIGHTS.len() as u64) as usize].to_vec());
            }
            "digest" => self.pick(DIGESTS),
            "member" => return argv.push(self.member()),
            "members" => {
                let count = 1 + self.random.below(4);
                return (0..count).for_each(|_| argv.push(self.member()));
            }
            "counted" => {
                let count = 1 + self.random.below(3);
                argv.push(
                    if self.random.chance(95) { count.to_string() } else { "0".to_owned() }.into_bytes(),
                );
                return (0..count).for_each(|_| argv.push(self.key()));
            }
            "fields" => {
                let count = 1 + self.random.below(4);
                argv.extend([b"FIELDS".to_vec(), count.to_string().into_bytes()]);
                return (0..count).for_each(|_| argv.push(self.member()));
            }
            "condition" => self.pick(&["NX", "XX", "GT", "LT"]),
            "index" => self.pick(INDEXES),
            "stream" if self.random.chance(90) => {
                return argv
                    .push([&b"{t}stream"[..], b"{t}other stream"][self.random.below(2) as usize].to_vec());
            }
            "stream" => return argv.push(self.key()),
            "group" => self.pick(GROUPS),
            "consumer" => self.pick(CONSUMERS),
            "idle" => self.pick(IDLE_TIMES),
            "entry" | "newentry" | "end" => return argv.push(self.id(word)),
            "spot" => return argv.extend(self.spot()),
            "radius" => self.pick(RADII),
            "unit" => self.pick(&["m", "km", "KM", "ft", "mi", "km", "m", "cm"]),
            "bit" => self.pick(&["0", "1", "0", "1", "0", "1", "2", "x"]),
            "bitoffset" => self.pick(BIT_OFFSETS),
            "encoding" => self.pick(ENCODINGS),
            "score" => self.pick(SCORES),
            "option" => self.pick(ZADD),
            "scoreend" => self.pick(SCORE_ENDS),
            "nameend" => self.pick(NAME_ENDS),
            "sorted" => self.pick(SORT_PATTERNS),
            "name" => self.pick(NAMES),
            "protover" => self.pick(&["2", "3", "2", "3", "4", "1", "0", "-1", "abc", ""]),
            "onoff" => self.pick(&["on", "OFF", "maybe"]),
            "setting" => self.pick(SETTINGS),
            "safe" => self.pick(SAFE),
            "secs" | "ms" | "at" | "atms" | "ttl" => return argv.push(self.time(word)),
            name => {
                let lower = self.random.chance(20);
                let mixed = self.random.chance(10);
                let cased = name.bytes().enumerate().map(|(at, byte)| match byte {
                    _ if mixed && at % 2 == 0 => byte.to_ascii_lowercase(),
                    _ if lower => byte.to_ascii_lowercase(),
                    _ => byte,
                });
                return argv.push(cased.collect());
            }
        };
        argv.push(text.as_bytes().to_vec());
    }

    /// A time that neither server's clock reaches during the run. Two such times are always far apart.
    fn time(&mut self, kind: &str) -> Vec<u8> {
        if self.random.chance(25) {
            return self.pick(ODD_TIMES).as_bytes().to_vec();
        }
        let far = 1_000 + self.random.below(1_000_000);
        let text = match kind {
            "secs" => (10 * far).to_string(),
            "ms" | "ttl" => (10_000 * far).to_string(),
            "at" => (4_000_000_000 + 10 * far).to_string(),
            _ => (4_000_000_000_000 + 10_000 * far).to_string(),
        };
        text.into_bytes()
    }

    /// The id of an entry: of one that may exist, or of a new one.
    fn id(&mut self, kind: &str) -> Vec<u8> {
        if kind == "end" && self.random.chance(40) {
            return if self.random.chance(50) { b"-".to_vec() } else { b"+".to_vec() };
        }
        if self.random.chance(if kind == "newentry" { 2 } else { 10 }) {
            return self.pick(ODD_IDS).as_bytes().to_vec();
        }
        if kind == "newentry" {
            self.newest_ms += self.random.below(3);
            return match self.random.below(3) {
                0 => format!("{}-*", self.newest_ms),
                1 => format!("{}-{}", self.newest_ms, self.random.below(1000)),
                _ => self.newest_ms.to_string(),
            }
            .into_bytes();
        }
        let ms = self.newest_ms.saturating_sub(self.random.below(60));
        let exclusive = if kind == "end" && self.random.chance(20) { "(" } else { "" };
        match self.random.below(3) {
            0 => format!("{exclusive}{ms}-1"),
            _ => format!("{exclusive}{ms}"),
        }
        .into_bytes()
    }

    /// A place, nearly always another one: members with equal distances have no order of their own.
    fn spot(&mut self) -> [Vec<u8>; 2] {
        const EDGES: [[&str; 2]; 9] = [
            ["180", "85.05112878"],
            ["-180", "-85.05112878"],
            ["0", "0"],
            ["181", "0"],
            ["0", "85.06"],
            ["x", "0"],
            ["0", "nan"],
            ["inf", "1"],
            ["1e300", "0"],
        ];
        if self.random.chance(10) {
            return EDGES[self.random.below(9) as usize].map(|text| text.as_bytes().to_vec());
        }
        // Mostly in one region.
        let size = [1_000, 100, 10, 1][self.random.below(4) as usize];
        let mut degrees = |most: u64| {
            let millionths = self.random.below(2 * most * 1_000_000) as f64 - most as f64 * 1e6;
            format!("{}", millionths / 1e6 / 1000.0 * f64::from(size)).into_bytes()
        };
        [degrees(180), degrees(85)]
    }

    fn key(&mut self) -> Vec<u8> {
        self.keys[self.random.below(self.keys.len() as u64) as usize].to_vec()
    }

    fn member(&mut self) -> Vec<u8> {
        if self.random.chance(15) {
            // Enough different ones to fill a small collection.
            return self.random.below(300).to_string().into_bytes();
        }
        MEMBERS[self.random.below(MEMBERS.len() as u64) as usize].to_vec()
    }

    fn value(&mut self) -> Vec<u8> {
        VALUES[self.random.below(VALUES.len() as u64) as usize].to_vec()
    }

    fn blob(&mut self) -> Vec<u8> {
        match self.random.below(20) {
            0 => {
                let length = self.random.below(400) as usize;
                (0..length).map(|_| self.random.below(256) as u8).collect()
            }
            1 => b"compressible ".repeat(self.random.below(100) as usize),
            2 => self.random.next().to_string().into_bytes(),
            3 => (self.random.next().cast_signed() >> self.random.below(64)).to_string().into_bytes(),
            _ => self.value(),
        }
    }

    fn payload(&mut self) -> Vec<u8> {
        if self.payloads.is_empty() || self.random.chance(5) {
            return self.value();
        }
        let at = self.random.below(self.payloads.len() as u64) as usize;
        let mut payload = self.payloads[at].clone();
        match self.random.below(20) {
            0 => {
                let at = self.random.below(payload.len() as u64) as usize;
                payload[at] ^= 1 << self.random.below(8);
            }
            1 => payload.truncate(self.random.below(payload.len() as u64) as usize),
            _ => {}
        }
        payload
    }

    fn pick(&mut self, from: &[&'static str]) -> &'static str {
        from[self.random.below(from.len() as u64) as usize]
    }
}
