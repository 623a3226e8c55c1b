//! One long random log, applied by several replicas, some of which are restored from snapshots in between. They stay
//! equal byte for byte, and the leader's clients get the same replies from each.

use crate::support::Rendered;
use kvorum_cluster::{
    ApplyObserver, BASE_LEVEL, Configure, EntryBuilder, Header, Mode, Note, Refusal, ShardId, ShardMachine,
    ShardSnapshot, SlotSet, SplitMix64, Unobserved,
};
use kvorum_keyspace::{Clients, Sink, argv, command};
use kvorum_keyspace::{Watched, command::transaction::Transaction};
use sha1::{Digest, Sha1};
use std::collections::BTreeSet;

const COMMANDS: usize = 100_000;
const COMMANDS_PER_ENTRY: u64 = 20;
const START_MS: u64 = 1_700_000_000_000;
const DATABASES: u16 = 3;

/// Writes that need level 2. `S` is a series, `N` a number.
const OF_SERIES: [&str; 10] = [
    "ts.create S CHUNK_SIZE 48 LABELS l N",
    "ts.alter S RETENTION N DUPLICATE_POLICY sum LABELS l N",
    "ts.add S N N",
    "ts.madd S N 0.1 S N N S N nan",
    "ts.incrby S 0.1 TIMESTAMP N",
    "ts.decrby S N TIMESTAMP N",
    "ts.del S N N",
    "ts.createrule S S AGGREGATION twa 50",
    "ts.deleterule S S",
    "ts.read S N BLOCK 100 2",
];

/// `K` is a key, `V` a value, `N` a number, `L` a value that is sometimes long, `D` a dump.
const TEMPLATES: &[(u64, &str)] = &[
    (34, "SET K L"),
    (34, "SET K V PX N"),
    (4, "SET K V EX N GET"),
    (4, "SET K V NX"),
    (4, "SET K V XX KEEPTTL"),
    (4, "SET K V PXAT N"),
    (3, "SETNX K V"),
    (3, "SETEX K N V"),
    (3, "PSETEX K N V"),
    (3, "GETSET K L"),
    (3, "GETDEL K"),
    (3, "GETEX K PX N"),
    (2, "GETEX K PERSIST"),
    (12, "APPEND K L"),
    (6, "INCR K"),
    (4, "INCRBY K N"),
    (3, "DECR K"),
    (3, "DECRBY K N"),
    (4, "MSET K V K L K V"),
    (6, "DEL K K"),
    (3, "UNLINK K K K"),
    (9, "EXPIRE K N"),
    (6, "PEXPIRE K N"),
    (2, "EXPIREAT K N"),
    (2, "PEXPIREAT K N"),
    (4, "PERSIST K"),
    (2, "SET K V IFEQ V GET"),
    (2, "SET K V IFNE V KEEPTTL"),
    (4, "INCRBYFLOAT K N"),
    (2, "INCRBYFLOAT K 0.1"),
    (3, "MSETNX K V K V"),
    (5, "SETRANGE K 3 L"),
    (2, "SETRANGE K 300 V"),
    (3, "SETBIT K 77 1"),
    (2, "BITOP XOR K K K"),
    (1, "BITOP NOT K K"),
    (3, "BITFIELD K INCRBY i5 #3 N OVERFLOW FAIL SET u9 100 N"),
    (2, "DELEX K IFNE V"),
    (2, "DELIFEQ K V"),
    (5, "RENAME K K"),
    (3, "RENAMENX K K"),
    (4, "COPY K K REPLACE"),
    (3, "COPY K K DB 1"),
    (3, "MOVE K 2"),
    (2, "RESTORE K 0 D REPLACE"),
    (2, "RESTORE K N D ABSTTL IDLETIME N"),
    (1, "RESTORE-ASKING K 0 D"),
    (6, "HSET H F V F L"),
    (1, "HMSET H F V"),
    (1, "HSETNX H F N"),
    (3, "HDEL H F F"),
    (2, "HINCRBY H F N"),
    (1, "HINCRBYFLOAT H F 0.1"),
    (1, "DEL H"),
    (3, "HEXPIRE H 1 FIELDS 2 F F"),
    (3, "HPEXPIRE H 50 FIELDS 2 F F"),
    (1, "HEXPIREAT H N FIELDS 1 F"),
    (1, "HPEXPIREAT H N GT FIELDS 1 F"),
    (1, "HPERSIST H FIELDS 1 F"),
    (1, "HGETEX H PX 200 FIELDS 1 F"),
    (2, "HSETEX H PX 100 FIELDS 2 F V F L"),
    (1, "HGETDEL H FIELDS 1 F"),
    (2, "MSETEX 2 K V K L PX 500"),
    (4, "PFADD hll: N F V"),
    (1, "PFMERGE hll: hll: hll:"),
    (1, "PFDEBUG TODENSE hll:"),
    (8, "RPUSH list: F V L"),
    (4, "LPUSH list: F L"),
    (1, "LPUSHX list: F"),
    (1, "RPUSHX list: F"),
    (2, "LPOP list: 2"),
    (2, "RPOP list:"),
    (2, "LSET list: 1 L"),
    (1, "LTRIM list: 1 -2"),
    (2, "LREM list: 1 F"),
    (2, "LINSERT list: BEFORE F V"),
    (1, "LMOVE list: list: LEFT RIGHT"),
    (1, "RPOPLPUSH list: list:"),
    (1, "LMPOP 2 list: list: RIGHT COUNT 3"),
    (8, "SADD set: N F V V"),
    (4, "SADD set: 1 2 -3 4000000 50000"),
    (2, "SREM set: F 1"),
    (2, "SPOP set: 2"),
    (1, "SPOP set:"),
    (1, "SMOVE set: set: 1"),
    (1, "SINTERSTORE set: set: set:"),
    (1, "SUNIONSTORE set: set: set:"),
    (1, "SDIFFSTORE set: set: set:"),
    (8, "ZADD zset: N F 1.5 V N F"),
    (2, "ZINCRBY zset: 0.1 F"),
    (2, "ZREM zset: F F"),
    (1, "ZRANGESTORE zset: zset: 0 5"),
    (1, "ZREMRANGEBYRANK zset: 0 1"),
    (1, "ZREMRANGEBYSCORE zset: -inf 5"),
    (1, "ZREMRANGEBYLEX zset: [a [b"),
    (1, "ZPOPMIN zset:"),
    (1, "ZPOPMAX zset: 2"),
    (1, "ZMPOP 2 zset: zset: MIN"),
    (1, "ZUNIONSTORE zset: 2 zset: set: WEIGHTS 1 0.3"),
    (1, "ZINTERSTORE zset: 2 zset: zset: AGGREGATE MAX"),
    (1, "ZDIFFSTORE zset: 2 zset: zset:"),
    (3, "GEOADD zset: 13.36 38.11 F -0.5 51.5 V"),
    (1, "GEOSEARCHSTORE zset: zset: FROMLONLAT 10 45 BYRADIUS 2000 km STOREDIST"),
    (1, "GEORADIUS zset: 10 45 1500 km COUNT 3 STORE zset:"),
    (1, "GEORADIUSBYMEMBER zset: F 5000 mi STOREDIST zset:"),
    (12, "XADD stream: * F V F L"),
    (3, "XADD stream: MAXLEN ~ 100 * F V"),
    (1, "XTRIM stream: MAXLEN 120"),
    (1, "XDEL stream: N"),
    (1, "XSETID stream: N"),
    (2, "XGROUP CREATE stream: group 0 MKSTREAM"),
    (1, "XGROUP SETID stream: group $"),
    (1, "XGROUP CREATECONSUMER stream: group F"),
    (1, "XGROUP DELCONSUMER stream: group F"),
    (6, "XREADGROUP GROUP group F COUNT 9 STREAMS stream: >"),
    (1, "XREADGROUP GROUP group F STREAMS stream: 0"),
    (1, "XACK stream: group N N"),
    (1, "XDELEX stream: ACKED IDS 2 N N"),
    (1, "XACKDEL stream: group DELREF IDS 1 N"),
    (1, "XCLAIM stream: group F 0 N FORCE"),
    (2, "XAUTOCLAIM stream: group F 20 0 COUNT 5"),
    (4, "BLPOP list: list: 0"),
    (2, "BRPOP list: 5"),
    (2, "BLMOVE list: list: LEFT RIGHT 0"),
    (1, "BRPOPLPUSH list: list: 0"),
    (1, "BLMPOP 0 2 list: list: RIGHT COUNT 2"),
    (2, "BZPOPMIN zset: 0"),
    (1, "BZPOPMAX zset: zset: 0"),
    (1, "BZMPOP 0 1 zset: MIN"),
    (2, "XREAD BLOCK 0 STREAMS stream: $"),
    (2, "XREADGROUP GROUP group F BLOCK 0 STREAMS stream: >"),
    (3, "DEL list: zset: stream:"),
    (1, "SORT set: BY nothing STORE list:"),
    (1, "SORT list: ALPHA STORE list:"),
];

/// Calls the commands in its arguments, each after its length. The other lines are ways to end: well, by an error, and never.
const CALLS: &str = "local at, reply = 1 while at <= #ARGV do local length = tonumber(ARGV[at]) \
                     reply = redis.pcall(unpack(ARGV, at + 1, at + length)) at = at + length + 1 end ";
const ENDS: [&str; 4] = [
    "return {reply, math.random(1000), tostring({}), redis.call('time')}",
    "return 1",
    "error('stop')",
    "while true do end",
];
const LIBRARY: &str = "#!lua name=lib\nlocal count = 0 redis.register_function('f', function(keys, args) \
                       count = count + 1 return redis.call('set', 'key:1', args[1] .. count) end)";

pub(crate) fn pack(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut packed = Vec::new();
    argv::pack(&mut packed, words.iter().map(AsRef::as_ref));
    packed
}

pub(crate) struct Generator {
    seeds: SplitMix64,
    pub(crate) clock_ms: u64,
    /// Number of keys for strings.
    keys: u64,
    version: u64,
    commands: usize,
    used: BTreeSet<String>,
}

impl Generator {
    pub(crate) fn new(seed: u64, keys: u64) -> Generator {
        Generator {
            seeds: SplitMix64::new(seed),
            clock_ms: START_MS,
            keys,
            version: 0,
            commands: 0,
            used: BTreeSet::new(),
        }
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.seeds.draw() % limit
    }

    pub(crate) fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }

    /// A third of the keys share a slot, and a few names are too long to be packed.
    fn key(&mut self) -> Vec<u8> {
        let n = self.below(self.keys);
        match n % 3 {
            0 => format!("key:{n}").into_bytes(),
            1 => format!("{{one slot}}:{n}").into_bytes(),
            _ => [format!("{n}:").as_bytes(), &b"x".repeat(if n.is_multiple_of(11) { 260 } else { 5 })]
                .concat(),
        }
    }

    fn value(&mut self, long: bool) -> Vec<u8> {
        match self.below(40) {
            0..15 => self.below(1000).to_string().into_bytes(),
            15 => i64::MAX.to_string().into_bytes(),
            16 if long => vec![b'l'; 250 + self.below(10) as usize],
            17 if long => vec![b'b'; self.below(3000) as usize],
            18 if long && self.chance(4) => vec![b'B'; 50_000 + self.below(50_000) as usize],
            _ => vec![b'v'; self.below(30) as usize],
        }
    }

    fn number(&mut self) -> Vec<u8> {
        match self.below(12) {
            0 => b"0".to_vec(),
            1 => b"-5".to_vec(),
            2 => b"x".to_vec(),
            3 => i64::MAX.to_string().into_bytes(),
            4..8 => (self.clock_ms + self.below(3000)).to_string().into_bytes(),
            8 => (1 + self.below(2000)).to_string().into_bytes(),
            _ => (1 + self.below(100_000)).to_string().into_bytes(),
        }
    }

    /// A script that calls other commands, or something about scripts.
    pub(crate) fn script(&mut self) -> Vec<Vec<u8>> {
        let end = ENDS[self.below(ENDS.len() as u64) as usize];
        let source = format!("{CALLS}{end}");
        let words = |words: &[&str]| words.iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        let mut words = match self.below(40) {
            0 => words(&["script", "load", &source]),
            1 => words(&["function", "load", "replace", LIBRARY]),
            2 if self.chance(3) => words(&["script", "flush"]),
            2 if self.chance(3) => words(&["function", "flush"]),
            2..8 => words(&["fcall", "f", "0", "x"]),
            8..20 => words(&["evalsha", &sha1(&source), "0"]),
            20..25 => words(&["eval", &format!("{source} -- {}", self.commands), "0"]),
            _ => words(&["eval", &source, "0"]),
        };
        self.used.insert(String::from_utf8(words[0].clone()).unwrap());
        if words[0].starts_with(b"eval") {
            for _ in 0..1 + self.below(5) {
                let command = self.command();
                words.push(command.len().to_string().into_bytes());
                words.extend(command);
            }
        }
        words
    }

    pub(crate) fn command(&mut self) -> Vec<Vec<u8>> {
        self.commands += 1;
        if self.chance(20) {
            return self.script();
        }
        let template = if self.chance(6000) {
            "FLUSHALL"
        } else if self.chance(3000) {
            "FLUSHDB"
        } else if self.chance(2000) {
            "SWAPDB 0 1"
        } else {
            let mut left = self.below(TEMPLATES.iter().map(|(weight, _)| weight).sum());
            let row = TEMPLATES.iter().find(|(weight, _)| {
                let found = left < *weight;
                left = left.saturating_sub(*weight);
                found
            });
            row.unwrap().1
        };
        self.used.insert(template.split(' ').next().unwrap().to_lowercase());
        template
            .split(' ')
            .map(|word| match word {
                "K" => self.key(),
                "V" => self.value(false),
                "L" => self.value(true),
                "N" => self.number(),
                // Few, so that a hash gets several fields.
                "H" => format!("hash:{}", self.below(40)).into_bytes(),
                "F" => format!("field {}", self.below(12)).into_bytes(),
                "list:" | "set:" | "zset:" | "hll:" | "stream:" => {
                    format!("{word}{}", self.below(30)).into_bytes()
                }
                // `aaaa…`, ninety times, as Redis dumps it.
                "D" => b"\x00\xc3\t@Z\x01aa\xe0M\x00\x01aa\n\x00\xd0$7e)h[\x80".to_vec(),
                word => word.as_bytes().to_vec(),
            })
            .collect()
    }

    pub(crate) fn db(&mut self) -> u16 {
        let db = if self.chance(5) { 1 + self.below(u64::from(DATABASES) - 1) } else { 0 };
        u16::try_from(db).unwrap()
    }

    /// Up to eight commands as one. Often a key is watched, and has changed or not.
    pub(crate) fn transaction(&mut self) -> Vec<u8> {
        let mut transaction = Transaction::default();
        for _ in 0..self.below(3) {
            let sequence = self.chance(2).then(|| self.below(2 * self.commands as u64));
            let seen = sequence.map_or(kvorum_keyspace::Seen::AbsentAtLevel1, kvorum_keyspace::Seen::Present);
            transaction.watch(&Watched { db: self.db(), key: self.key(), seen });
        }
        loop {
            let command = self.command();
            let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
            let row = command::lookup(args[0]).unwrap().resolve(&args).unwrap();
            transaction.push(row, self.db(), &args);
            let (row, args) = transaction.command();
            if row.is_write() && self.chance(4) {
                return pack(&args);
            }
        }
    }

    /// An entry of level 2 with each write of time series.
    fn series_entry(&mut self) -> Vec<u8> {
        let (clock_ms, seed) = (self.clock_ms, self.seeds.draw());
        let mut entry = EntryBuilder::new(Header {
            feature_level: 2,
            clock_ms,
            seed,
            out_of_memory: false,
            budget: Default::default(),
        });
        for template in OF_SERIES {
            let word = |word: &str| match word {
                "S" => format!("{{one slot}}:series:{}", self.below(6)),
                "N" => self.below(2000).to_string(),
                word => word.to_owned(),
            };
            let (words, mut packed): (Vec<String>, _) = (template.split(' ').map(word).collect(), Vec::new());
            argv::pack(&mut packed, words.iter().map(String::as_bytes));
            entry.command(0, &packed);
            self.used.insert(words[0].clone());
        }
        entry.finish()
    }

    /// The next entry; `None` is an entry of Raft itself.
    fn entry(&mut self) -> Option<Vec<u8>> {
        if self.chance(50) {
            return None;
        }
        self.clock_ms += self.below(40);
        let header = Header {
            feature_level: BASE_LEVEL,
            clock_ms: self.clock_ms,
            seed: self.seeds.draw(),
            out_of_memory: self.chance(20),
            budget: Default::default(),
        };
        let mut entry = EntryBuilder::new(header);
        if self.version == 0 || self.chance(200) {
            self.version += 1;
            entry.configure(&configure(self.version));
        }
        for _ in 0..self.below(2 * COMMANDS_PER_ENTRY + 1) {
            let db = self.db();
            let packed = if self.chance(10) { self.transaction() } else { pack(&self.command()) };
            entry.command(db, &packed);
        }
        if self.chance(4) {
            entry.tick(self.below(30));
        }
        if self.chance(20) {
            entry.check();
        }
        Some(entry.finish())
    }
}

pub(crate) fn configure(version: u64) -> Configure {
    Configure {
        version,
        shard: ShardId(0),
        group: 1,
        mode: Mode::Standalone,
        databases: DATABASES,
        hash_seed: [9; 16],
        slots: SlotSet::all(),
        // So that scripts without an end take little time.
        settings: [("script-work-limit".to_owned(), 100_000.into())].into(),
    }
}

fn sha1(source: &str) -> String {
    Sha1::digest(source).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[derive(Default)]
struct Told(Rendered);

impl Clients for Told {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.0.0.push(format!("to {waiter}"));
        &mut self.0
    }

    fn served(&mut self, waiter: u64) {
        self.0.0.push(format!("{waiter} served"));
    }
}

impl ApplyObserver for Told {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        &mut self.0
    }

    fn refused(&mut self, n: usize, refusal: Refusal) {
        self.0.0.push(format!("{n} {refusal:?}"));
    }

    fn waits(&mut self, n: usize, waiter: u64) {
        self.0.0.push(format!("{n} waits as {waiter}"));
    }
}

fn apply(machine: &mut ShardMachine, index: u64, entry: Option<&[u8]>, witness: &mut dyn ApplyObserver) {
    let term = 1 + index / 1000;
    match entry {
        Some(entry) => machine.apply(index, term, entry, witness).unwrap(),
        None => machine.advance(index, term).unwrap(),
    }
}

fn through_bytes(snapshot: &ShardSnapshot) -> ShardMachine {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).unwrap();
    ShardMachine::restore(&mut bytes.as_slice()).unwrap()
}

/// The largest values at any time.
#[derive(Default, Debug)]
struct Peak {
    keys: usize,
    expiring: usize,
    bytes: u64,
}

impl Peak {
    fn see(&mut self, machine: &ShardMachine) {
        let keyspace = machine.keyspace();
        self.keys = self.keys.max(keyspace.len(0));
        self.expiring = self.expiring.max(keyspace.expiring(0));
        self.bytes = self.bytes.max(keyspace.used_memory());
    }
}

#[test]
fn invariant_replicas_stay_equal_through_snapshots() {
    let mut log = Generator::new(20_240_601, 6000);
    // A leader that never stops, and a follower that is restored now and then.
    let (mut steady, mut restored) = (ShardMachine::new(), ShardMachine::new());
    let mut restores = 0;
    let mut peak = Peak::default();
    // A snapshot that exists while the leader continues, with the index at which it was taken and its dump.
    let mut alive: Option<(u64, ShardSnapshot, Vec<u8>)> = None;
    let mut index = 0;
    while log.commands < COMMANDS {
        let entry = log.entry();
        let mut told = Told::default();
        apply(&mut steady, index, entry.as_deref(), &mut told);
        if index % 3 == 0 {
            let mut told_again = Told::default();
            apply(&mut restored, index, entry.as_deref(), &mut told_again);
            assert_eq!(told.0, told_again.0, "at entry {index}");
        } else {
            apply(&mut restored, index, entry.as_deref(), &mut Unobserved);
        }
        assert_eq!(steady.checksum(), restored.checksum(), "at entry {index}");
        assert_eq!(steady.next_deadline(), restored.next_deadline(), "at entry {index}");
        if index % 611 == 610 {
            let (a, b) = (steady.snapshot().dump(), restored.snapshot().dump());
            assert!(a == b, "the dumps differ at entry {index}");
            restored = through_bytes(&restored.snapshot());
            assert!(restored.snapshot().dump() == a, "the dump changed through a snapshot at entry {index}");
            restores += 1;
        }
        if index % 400 == 100 {
            let snapshot = steady.snapshot();
            let dump = snapshot.dump();
            alive = Some((index, snapshot, dump));
        }
        if let Some((since, snapshot, dump)) = alive.take_if(|(since, ..)| *since + 150 == index) {
            assert!(snapshot.dump() == dump, "the snapshot of entry {since} changed");
        }
        peak.see(&steady);
        index += 1;
    }
    let mut accepted = 0;
    for index in index..index + 300 {
        let (entry, before) = (log.series_entry(), steady.checksum());
        apply(&mut steady, index, Some(&entry), &mut Unobserved);
        apply(&mut restored, index, Some(&entry), &mut Unobserved);
        assert_eq!(steady.checksum(), restored.checksum(), "at entry {index}");
        accepted += usize::from(steady.checksum() != before);
        if index % 100 == 0 {
            restored = through_bytes(&restored.snapshot());
        }
    }
    assert!(accepted > 200, "{accepted} entries changed a series");
    assert!(steady.snapshot().dump() == restored.snapshot().dump());
    let notes: Vec<Note> = steady.notes().collect();
    assert_eq!(notes, restored.notes().collect::<Vec<_>>());
    assert_eq!(notes.len(), 16);
    // The test is meaningful only if all of this happened.
    assert!(restores >= 5, "{restores} restores");
    assert!(peak.keys > 1000 && peak.expiring > 300, "{peak:?}");
    assert!(peak.bytes > 1_000_000, "{peak:?}");
    assert!(steady.keyspace().stats().expired_keys > 500, "{}", steady.keyspace().stats().expired_keys);
    let writes: BTreeSet<String> = command::data()
        .commands()
        .iter()
        .filter(|row| row.is_write() || row.shown_subcommands().iter().any(|row| row.is_write()))
        .map(|row| row.name.to_owned())
        .collect();
    // The writes that need level 3 have a random log of their own.
    let newer = crate::streams::WRITES.iter().copied().chain(crate::module_types::writes());
    log.used.extend(newer.map(|line| line.split(' ').next().unwrap().to_lowercase()));
    assert_eq!(log.used, writes, "each write of the command table is in the log, and nothing else");
}
