//! The histograms of INFO keysizes always equal a full count.

use crate::support::{Bare, LEVEL, Reply, generated::Generator, texts};
use kvorum_keyspace::{Budget, slot_of};
use kvorum_testkit::random::Random;
use std::collections::BTreeMap;

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"", b"{a}e"];

fn assert_exact(bare: &Bare, what: &str) {
    let mut counted: BTreeMap<(u16, &str, usize), usize> = BTreeMap::new();
    for db in (0..bare.keyspace.databases()).filter(|db| bare.keyspace.len(*db) > 0) {
        // At time 0, no key or field is hidden.
        let mut all = Bare { keyspace: bare.keyspace.frozen(), now_ms: 0, db, level: bare.level };
        for key in texts(&all.run(&[b"KEYS", b"*"])) {
            let (name, command) = match all.run(&[b"TYPE", key]).render().as_str() {
                "string" => ("strings_sizes", "STRLEN"),
                "list" => ("lists_items", "LLEN"),
                "set" => ("sets_items", "SCARD"),
                "zset" => ("zsets_items", "ZCARD"),
                "hash" => ("hashes_items", "HLEN"),
                _ => continue,
            };
            let Reply::Int(length) = all.run(&[command.as_bytes(), key]) else { panic!("{command} failed") };
            *counted.entry((db, name, length.checked_ilog2().map_or(0, |bits| 1 << bits))).or_insert(0) += 1;
        }
    }
    let mut shown = BTreeMap::new();
    for histogram in bare.keyspace.key_sizes() {
        shown.extend(histogram.keys.iter().map(|(bin, keys)| ((histogram.db, histogram.name, *bin), *keys)));
    }
    assert_eq!(shown, counted, "after {what}");
}

fn run_random(bare: &mut Bare, generator: &mut Generator) {
    for _ in 0..20 {
        let words = generator.command();
        bare.keyspace.set_budget(Budget { room: 1 << 20, ..Budget::NONE });
        bare.run(&Vec::from_iter(words.iter().map(Vec::as_slice)));
        assert_exact(bare, &words.join(&b' ').escape_ascii().to_string());
    }
}

#[test]
fn histograms_follow_random_histories() {
    const BULK: [&str; 4] = ["FLUSHDB", "FLUSHALL", "SWAPDB 0 1", "FLUSHDB-SLOTS 0-9000 flushdb"];
    for level in 2..=LEVEL {
        let mut random = Random::new(level.into());
        let mut generator = Generator::new(level.into(), KEYS);
        let mut shards = [Bare::at_level(level), Bare::at_level(level)];
        for round in 0..150 {
            let [bare, other] = &mut shards;
            run_random(bare, &mut generator);
            let bulk = BULK[random.below(4) as usize];
            match round % 5 {
                0 => _ = bare.line(bulk),
                1 => bare.reload(),
                2 => {
                    bare.now_ms += 100_000;
                    bare.keyspace.expire_due(bare.now_ms, 2);
                }
                3 => {
                    bare.keyspace.begin_trial(bare.now_ms);
                    run_random(bare, &mut generator);
                    bare.line(bulk);
                    run_random(bare, &mut generator);
                    bare.keyspace.take_back();
                }
                _ => {
                    bare.migrate(&[slot_of(b"b"), slot_of(b"a")], other);
                    shards.swap(0, 1);
                }
            }
            for bare in &shards {
                assert_exact(bare, &format!("round {round} at level {level}"));
            }
        }
    }
}

/// Values of over 255 bytes keep their cached length between commands.
#[test]
fn histograms_follow_collections_that_grow_and_shrink() {
    for commands in [
        ["HSET a # 1", "HINCRBY a # 7", "HSET a # 123", "HDEL a #", "HGETDEL a FIELDS 1 #"],
        ["RPUSH a #", "LPUSH a #", "LSET a 0 #", "RPOP a", "LTRIM a 1 -1"],
        ["SADD a #", "SADD a # x", "SADD a 1", "SREM a #", "SPOP a"],
        ["ZADD a 1 #", "ZINCRBY a 1 #", "ZADD a 9 #", "ZREM a #", "ZPOPMIN a"],
    ] {
        let mut random = Random::new(1);
        let mut bare = Bare::new();
        for step in 0..1500 {
            let is_shrinking = step / 100 % 2 == 1;
            let command = match random.below(40) {
                0 => "COPY a b REPLACE",
                1 => "RENAME b a",
                n if is_shrinking && n > 9 => commands[3 + n as usize % 2],
                n => commands[n as usize % 4],
            };
            let line = command.replace('#', &format!("{:x<40}", random.below(50)));
            bare.line(&line);
            assert_exact(&bare, &line);
        }
    }
}

#[test]
fn a_large_shard_is_counted_exactly() {
    let mut bare = Bare::new();
    bare.line("DEBUG POPULATE 5000 short 20");
    bare.line("DEBUG POPULATE 3 {long} 100");
    assert_eq!(bare.keyspace.key_sizes()[0].keys, BTreeMap::from([(16, 5000), (64, 3)]));
}
