//! Random commands for each family of collections, on the keyspace and on a real Redis.
//!
//! The collections here grow to thousands of elements and shrink again, so they cross all limits of the encodings, and their trees have many
//! leaves. Replies with a defined order are compared in that order. `KVORUM_COMMANDS` is the number of commands for each family, `KVORUM_SEED`
//! the seed.

use crate::redis::Redis;
use crate::support::{Bare, Reply, number, texts};
use kvorum_testkit::{
    differential::{NO_ERROR_BEFORE, is_exception},
    random::Random,
};
use std::collections::BTreeSet;

type Words = Vec<Vec<u8>>;

const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Number of commands between two comparisons of all data.
const EPISODE: u64 = 500;

// A word in lower case stands for a random argument, `A|B` for one of the two, and `a,b*` for any number of `a b`.

const HASHES: &[&str] = &[
    "HSET key member,member*",
    "HSET key member member",
    "HSETNX key member member",
    "HDEL|HMGET key member*",
    "HGET|HEXISTS|HSTRLEN|HDEL key member",
    "HINCRBY key member index",
    "HLEN|HGETALL|HKEYS|HVALS key",
    "HRANDFIELD key count",
    "HEXPIREAT key 1|4000000000 |NX|GT FIELDS 2 member member",
];

const EXPIRING_HASHES: &[&str] = &[
    "HSET key member,member*",
    "HSET|HSETNX|HDEL key member member",
    "HINCRBY key member index",
    "HEXPIREAT key 1|time|time |NX|XX|GT|LT FIELDS 3 member member member",
    "HPERSIST key FIELDS 3 member member member",
    "HGETEX key PERSIST|EXAT,time FIELDS 3 member member member",
    "HSETEX key |KEEPTTL|EXAT,time|EXAT,time FIELDS 2 member member member member",
    "HGETALL|HKEYS|HVALS|OBJECT,ENCODING key",
];

const LISTS: &[&str] = &[
    "LPUSH|RPUSH|LPUSHX|RPUSHX key member*",
    "LPUSH|RPUSH key member*",
    "LPOP|RPOP|LLEN key",
    "LPOP|RPOP|LINDEX key index",
    "LSET|LREM key index member",
    "LRANGE|LRANGE|LTRIM key index index",
    "LINSERT key BEFORE|AFTER member member",
    "LPOS key member RANK count COUNT|MAXLEN index",
    "LMOVE key key LEFT|RIGHT LEFT|RIGHT",
    "LMPOP 2 key key LEFT|RIGHT COUNT count",
    "SORT key ASC|DESC |BY,NOSORT|BY,# |LIMIT,count,count |STORE,key",
];

const SETS: &[&str] = &[
    "SADD key member*",
    "SADD|SREM|SMISMEMBER key member*",
    "SADD|SREM|SISMEMBER key member",
    "SCARD|SMEMBERS|SPOP key",
    "SPOP|SRANDMEMBER key count",
    "SMOVE key key member",
    "SUNION|SINTER|SDIFF|SUNIONSTORE|SINTERSTORE|SDIFFSTORE key key |key |key",
    "SINTERCARD 2 key key |LIMIT,index",
    "SORT_RO key ASC|DESC |ALPHA |LIMIT,count,count",
];

const SORTED_SETS: &[&str] = &[
    "ZADD key score,member*",
    "ZADD key |NX|XX |GT|LT |CH score,member*",
    "ZADD|ZINCRBY key score member",
    "ZREM|ZMSCORE key member*",
    "ZSCORE|ZRANK|ZREVRANK|ZREM key member",
    "ZCARD|ZPOPMIN|ZPOPMAX key",
    "ZPOPMIN|ZPOPMAX|ZRANDMEMBER key count",
    "ZMPOP 2 key key MIN|MAX COUNT count",
    "ZRANGE key index index |REV |WITHSCORES",
    "ZRANGEBYSCORE|ZREVRANGEBYSCORE key bound bound |WITHSCORES |LIMIT,count,count",
    "ZCOUNT|ZREMRANGEBYSCORE key bound bound",
    "ZREMRANGEBYRANK|ZRANGESTORE,key key index index",
    "ZUNION|ZINTER|ZUNIONSTORE,key|ZINTERSTORE,key 2 key key |WEIGHTS,2,0.5 |AGGREGATE,MIN|AGGREGATE,MAX",
    "ZDIFF|ZDIFFSTORE,key|ZINTERCARD 3 key key key",
];

/// Rare commands of all families: copies, expired keys, and keys of the wrong type.
const OF_KEYS: &[&str] =
    &["COPY key key REPLACE", "RENAME key key", "PEXPIREAT key 1", "DEL key", "SETNX key 1"];

const HOSTILE_NUMBERS: &[&str] =
    &["", "x", "nan", "inf", "-inf", "1e400", "007", "9223372036854775807", "-9223372036854775807"];

/// Makes the commands of an episode.
struct Generator {
    random: Random,
    /// Number of different members.
    members: u64,
    /// Bytes that members have beside their number; with 0 they are integers.
    padding: usize,
    is_hostile: bool,
}

impl Generator {
    fn new(random: Random) -> Generator {
        let mut new = Generator { random, members: 0, padding: 0, is_hostile: false };
        new.members = new.pick(&[8, 40, 160, 160, 640, 640, 4_000]);
        (new.padding, new.is_hostile) = (new.pick(&[0, 0, 1, 20, 62]), new.pick(&[false, true]));
        new
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize]
    }

    /// A number up to that of the members, more often a small one.
    fn amount(&mut self) -> u64 {
        let most = self.pick(&[3, 3, self.members / 8, self.members]);
        self.random.below(most + 1)
    }

    fn command(&mut self, lines: &[&str]) -> Words {
        let lines = if self.random.chance(2) { OF_KEYS } else { lines };
        let mut words = Words::new();
        for choices in self.pick(lines).split(' ') {
            let chosen = self.pick(&choices.split('|').collect::<Vec<_>>());
            let times = if chosen.ends_with('*') { 1 + self.amount() } else { 1 };
            let is_hostile = self.is_hostile && self.random.chance(20);
            for n in 0..times {
                let parts = chosen.trim_end_matches('*').split_terminator(',');
                words.extend(parts.map(|word| self.argument(word, is_hostile && n == times / 2)));
            }
        }
        if is_exception(&words) { self.command(lines) } else { words }
    }

    fn argument(&mut self, word: &str, is_hostile: bool) -> Vec<u8> {
        let number = self.random.below(self.members);
        match word {
            "key" => self.pick(&KEYS).into(),
            "member" | "index" | "score" | "bound" if is_hostile && self.random.chance(60) => {
                self.pick(HOSTILE_NUMBERS).into()
            }
            "member" if is_hostile => {
                vec![0xf0 | number as u8; self.pick(&[1, 64, 65, 254, 255, 3_600, 70_000])]
            }
            "member" => format!("{}{number}", "m".repeat(self.padding)).into(),
            "index" | "count" => (self.amount().cast_signed() * self.pick(&[1, 1, -1])).to_string().into(),
            "score" => (number as f64 / self.pick(&[1.0, 1.0, 3.0]) - 4.0).to_string().into(),
            "time" => (4_000_000_000 + number % 3).to_string().into(),
            "bound" => format!("{}{number}", self.pick(&["", "("])).into(),
            word => word.into(),
        }
    }
}

struct Both {
    bare: Bare,
    redis: Redis,
    /// The seed and the number of the command, for messages.
    place: (u64, u64),
}

impl Both {
    fn expect_equal(&self, args: &[&[u8]], ours: &Reply, theirs: &Reply) {
        let shown = || args.join(&b' ').escape_ascii().to_string();
        assert!(
            ours == theirs,
            "seed and command {:?}: {:.300}\nours: {:.600}\nRedis: {:.600}",
            self.place,
            shown(),
            ours.render(),
            theirs.render()
        );
    }

    fn compare(&mut self, args: &[&[u8]]) -> Reply {
        let ours = self.bare.run(args);
        match args[0] {
            b"SPOP" | b"SRANDMEMBER" | b"HRANDFIELD" | b"ZRANDMEMBER" if !texts(&ours).is_empty() => {
                self.follow_choice(args, &texts(&ours))
            }
            _ if self.is_unordered(args) => {
                let theirs = self.redis.run(args).sorted();
                self.expect_equal(args, &ours.clone().sorted(), &theirs);
            }
            name => {
                if name.starts_with(b"SORT") {
                    self.compare(&NO_ERROR_BEFORE.split(' ').map(str::as_bytes).collect::<Vec<_>>());
                }
                let theirs = self.redis.run(args);
                self.expect_equal(args, &ours, &theirs);
            }
        }
        ours
    }

    fn is_unordered(&mut self, args: &[&[u8]]) -> bool {
        match args[0] {
            b"HGETALL" | b"HKEYS" | b"HVALS" => {
                self.bare.run(&[b"OBJECT", b"ENCODING", args[1]]).bytes() == Some(b"hashtable")
            }
            name => matches!(name, b"SMEMBERS" | b"SUNION" | b"SINTER" | b"SDIFF"),
        }
    }

    /// Checks that Redis could have chosen these elements, too. After SPOP, removes them there.
    fn follow_choice(&mut self, args: &[&[u8]], chosen: &[&[u8]]) {
        let (choose, find): (&[u8], &[u8]) = match args[0][0] {
            b'H' => (args[0], b"HMGET"),
            b'Z' => (args[0], b"ZMSCORE"),
            _ => (b"SRANDMEMBER", b"SMISMEMBER"),
        };
        let key = args[1];
        assert_eq!(
            texts(&self.redis.run(&[&[choose], &args[1..]].concat())).len(),
            chosen.len(),
            "{:?}",
            self.place
        );
        let Reply::Array(found) = self.redis.run(&[&[find, key], chosen].concat()) else {
            panic!("{:?}", self.place)
        };
        assert!(!found.contains(&Reply::Null) && !found.contains(&Reply::Int(0)), "{:?}", self.place);
        let may_repeat = args.get(2).is_some_and(|count| count.starts_with(b"-"));
        assert!(
            may_repeat || chosen.iter().collect::<BTreeSet<_>>().len() == chosen.len(),
            "{:?}",
            self.place
        );
        if args[0] == b"SPOP" {
            self.redis.run(&[&[&b"SREM"[..], key], chosen].concat());
            // Redis's own SPOP makes a new set of a small rest.
            if matches!(self.compare(&[b"SCARD", key]), Reply::Int(left) if 5 * left as usize <= chosen.len())
            {
                self.rebuild_as_spop_does(key);
            }
        }
    }

    /// Turns a hash table in Redis into a listpack if its members fit, even if all are integers.
    fn rebuild_as_spop_does(&mut self, key: &[u8]) {
        if self.redis.run(&[b"OBJECT", b"ENCODING", key]).bytes() != Some(b"hashtable") {
            return;
        }
        let reply = self.redis.run(&[b"SMEMBERS", key]);
        let members = texts(&reply);
        self.redis.run(&[b"DEL", key]);
        self.redis.run(&[b"SADD", key, b"text", members[0]]);
        self.redis.run(&[b"SREM", key, b"text"]);
        self.redis.run(&[&[&b"SADD"[..], key], &members[..]].concat());
    }

    /// Kvorum's lists have no nodes, so one may be a listpack again while Redis still has it in two nodes.
    fn compare_encoding(&mut self, key: &[u8]) {
        let args: &[&[u8]] = &[b"OBJECT", b"ENCODING", key];
        let ours = self.bare.run(args);
        let theirs = self.redis.run(args);
        if ours.bytes() != Some(b"listpack") || theirs.bytes() != Some(b"quicklist") {
            self.expect_equal(args, &ours, &theirs);
        }
    }

    /// Compares a value and its encoding, and lets each side restore the dump of the other.
    fn compare_value(&mut self, key: &[u8]) {
        self.compare_encoding(key);
        let digest = self.compare(&[b"DEBUG", b"DIGEST-VALUE", key]);
        let (Reply::Bulk(ours), Reply::Bulk(theirs)) =
            (self.bare.run(&[b"DUMP", key]), self.redis.run(&[b"DUMP", key]))
        else {
            return;
        };
        self.bare.run(&[b"RESTORE", b"restored", b"0", &theirs]);
        self.redis.run(&[b"RESTORE", b"restored", b"0", &ours]);
        assert_eq!(self.compare(&[b"DEBUG", b"DIGEST-VALUE", b"restored"]), digest, "{:?}", self.place);
        // The encoding follows the format of the payload.
        for payload in [&ours, &theirs] {
            self.compare(&[b"RESTORE", b"restored", b"0", payload, b"REPLACE"]);
            self.compare_encoding(b"restored");
            self.compare(&[b"HKEYS", b"restored"]);
        }
        self.compare(&[b"DEL", b"restored"]);
    }
}

fn compare_family(lines: &[&str]) {
    let (commands, seed) = (number("KVORUM_COMMANDS", 20_000), number("KVORUM_SEED", 1));
    let (mut random, mut both) =
        (Random::new(seed), Both { bare: Bare::new(), redis: Redis::start(), place: (seed, 0) });
    while both.place.1 < commands {
        let mut generator = Generator::new(random.fork());
        for _ in 0..EPISODE {
            both.place.1 += 1;
            both.compare(&generator.command(lines).iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
        KEYS.iter().for_each(|key| both.compare_value(key.as_bytes()));
        both.bare.reload();
        if random.chance(70) {
            both.compare(&[b"FLUSHALL"]);
        }
    }
}

#[test]
fn hashes_work_as_in_redis() {
    compare_family(HASHES);
}

#[test]
fn field_ttls_work_as_in_redis() {
    compare_family(EXPIRING_HASHES);
}

#[test]
fn lists_work_as_in_redis() {
    compare_family(LISTS);
}

#[test]
fn sets_work_as_in_redis() {
    compare_family(SETS);
}

#[test]
fn sorted_sets_work_as_in_redis() {
    compare_family(SORTED_SETS);
}
