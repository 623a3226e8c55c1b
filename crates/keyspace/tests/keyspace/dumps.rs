//! RESTORE of valid and corrupt payloads.
//!
//! `KVORUM_COMMANDS` is the number of corrupt payloads, `KVORUM_SEED` the seed.

use crate::series::check;
use crate::support::dumps::{corpus, damaged};
use crate::support::{Bare, number, payload};
use kvorum_keyspace::fallback_payload;
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;

/// The type and the module ID of a payload.
const ID_BYTES: usize = 10;

#[test]
fn newer_encodings_are_read() {
    let mut bare = Bare::new();
    for (name, version, line, reply) in [
        ("series", 10, "TS.GET k", "1) (integer) 600\n2) 60.5"),
        ("8-set-listpack", 11, "SCARD k", "(integer) 7"),
        (
            "8-hash-deadlines-listpack",
            12,
            "HEXPIRETIME k FIELDS 2 a b",
            "1) (integer) 33177117420\n2) (integer) -1",
        ),
        (
            "8-hash-deadlines-table",
            14,
            "HEXPIRETIME k FIELDS 2 b c",
            "1) (integer) -1\n2) (integer) 33177117999",
        ),
        (
            "valkey-hash-deadlines",
            80,
            "HEXPIRETIME k FIELDS 2 b c",
            "1) (integer) -1\n2) (integer) 33177117420",
        ),
    ] {
        let (_, body) = corpus("").into_iter().find(|(other, _)| other == name).unwrap();
        bare.run(&[b"RESTORE", b"k", b"0", &payload::signed(&body, version), b"REPLACE"]);
        assert_eq!(bare.line(line), reply, "{name}");
    }
}

#[test]
fn damaged_payloads_make_no_value_that_does_harm() {
    let mut random = Random::new(number("KVORUM_SEED", 1));
    for (_, body) in
        corpus("").iter().cycle().take(number("KVORUM_COMMANDS", repetitions(3_000, 10_000)) as usize)
    {
        payload::check(&damaged(body, &mut random));
    }
}

/// The payload without its footer.
fn body_of(bare: &mut Bare, args: &[&[u8]]) -> Vec<u8> {
    bare.run(args).bytes().unwrap().split_last_chunk::<10>().unwrap().0.to_vec()
}

fn restore(bare: &mut Bare, key: &str, body: &[u8]) -> String {
    bare.run(&[b"RESTORE", key.as_bytes(), b"0", &payload::signed(body, 10), b"REPLACE"]).render()
}

/// A value from an RDB file of RedisTimeSeries.
fn of_module(name: &str) -> Vec<u8> {
    corpus("").into_iter().find(|(other, _)| other.strip_prefix("timeseries-") == Some(name)).unwrap().1
}

#[test]
fn series_are_written_as_the_module_writes_them() {
    let bare = &mut Bare::new();
    for (name, key) in [("8.10-empty", "ts:empty"), ("8.10-bits", "ts:bits")] {
        assert_eq!(restore(bare, key, &of_module(name)), "OK");
        assert_eq!(
            body_of(bare, &[b"DUMP", key.as_bytes()])[ID_BYTES..],
            of_module(name)[ID_BYTES..],
            "{name}"
        );
    }
    // DUMP has only the chunks of this value, and TS.INFO RULES only its rules.
    let value = of_module("8.10-rules");
    assert_eq!(restore(bare, "{c}:source", &value), "OK");
    let rules = body_of(bare, &[b"TS.INFO", b"{c}:source", b"RULES"]);
    let head_bytes = rules.iter().zip(&value).take_while(|(ours, theirs)| ours == theirs).count();
    assert!(body_of(bare, &[b"DUMP", b"{c}:source"]).ends_with(&value[head_bytes..]), "{head_bytes}");
}

#[test]
fn random_samples_survive_the_format_of_the_module() {
    let mut random = Random::new(number("KVORUM_SEED", 1));
    for options in ["CHUNK_SIZE 48", "CHUNK_SIZE 56 ENCODING UNCOMPRESSED", "IGNORE 1 2 LABELS a b"] {
        let bare = &mut Bare::new();
        bare.line(&format!("TS.CREATE a {options}"));
        let mut time = 0;
        for _ in 0..500 {
            let width = random.below(50);
            time += 1 + random.below(1 << width);
            let value = f64::from_bits(random.below(u64::MAX) << random.below(64));
            bare.line(&format!("TS.ADD a {time} {value:e}"));
        }
        bare.line(&format!("TS.ADD a {} nan", i64::MAX));
        let body = body_of(bare, &[b"DUMP", b"a"]);
        assert_eq!(restore(bare, "b", &body), "OK");
        for read in ["TS.RANGE KEY - +", "TS.INFO KEY"] {
            assert_eq!(
                bare.line(&read.replace("KEY", "b")),
                bare.line(&read.replace("KEY", "a")),
                "{options}"
            );
        }
    }
}

#[test]
fn only_a_dump_of_level_2_revives_a_rule() {
    const CREATE: &str = "TS.CREATERULE raw sums AGGREGATION sum 10";
    for (level, key) in [(2, "raw"), (2, "sums"), (3, "raw"), (3, "sums")] {
        let [mut origin, mut bare] = [Bare::at_level(level), Bare::new()];
        for line in ["TS.CREATE raw", "TS.CREATE sums", CREATE, "TS.MADD raw 1 2 raw 2 3"] {
            assert_eq!(origin.line(line), bare.line(line));
        }
        let body = body_of(&mut origin, &[b"DUMP", key.as_bytes()]);
        bare.line(&format!("DEL {key}"));
        assert_eq!(restore(&mut bare, key, &body), "OK");
        assert_eq!(bare.line("TS.GET sums LATEST") == "1) (integer) 0\n2) 5", level == 2);
        assert_eq!(bare.line(CREATE) == "OK", level == 3);
        assert_eq!(restore(&mut Bare::at_level(2), key, &body) == "OK", level == 2);
    }
}

/// Replaces the series `k` by a copy that has both its samples and its rules, as this option of TS.INFO returns them.
pub(crate) fn reimport(bare: &mut Bare, option: &str) {
    let with_rules = body_of(bare, &[b"TS.INFO", b"k", option.as_bytes()]);
    let dump = body_of(bare, &[b"DUMP", b"k"]);
    assert_eq!(restore(bare, "k", &dump), "OK");
    let without_rules = body_of(bare, &[b"TS.INFO", b"k", b"RULES"]);
    // After the module ID, they first differ in the number of rules.
    let common = with_rules.iter().zip(&without_rules).skip(ID_BYTES).take_while(|(a, b)| a == b).count();
    let chunks_at = ID_BYTES + common + 1;
    let tail_bytes = without_rules.len() - chunks_at;
    let body = [&with_rules[..with_rules.len() - tail_bytes], &dump[chunks_at..]].concat();
    assert_eq!(restore(bare, "k", &body), "OK");
}

#[test]
fn an_imported_rule_recomputes_only_complete_buckets() {
    const FOUR: &str = "k 1100 1 k 1200 1 k 1300 1 k 1900 1";
    for (aggregator, retention, history, late, expected) in [
        ("sum", 100, &*format!("{FOUR}\nTS.ALTER k RETENTION 5000"), 1890, 5),
        ("count", 100, &format!("{FOUR}\nTS.ALTER k RETENTION 5000"), 1890, 5),
        ("sum", 100, &format!("{FOUR} k 2500 1\nTS.ALTER k RETENTION 0"), 1890, 4),
        ("sum", 100, &format!("{FOUR} k 2000 1\nTS.ALTER k RETENTION 0"), 1890, 4),
        ("sum", 100, &format!("{FOUR} k 2000 1\nTS.ALTER k"), 1995, 4),
        ("sum", 100, "k 1990 1 k 2010 1", 1995, 2),
        ("avg", 100, "k 1100 7 k 1990 7 k 2010 1\nTS.ALTER k", 1995, 7),
        ("twa", 1100, "k 500 17 k 1500 1 k 1700 1 k 2050 1\nTS.ALTER k", 1600, 3),
        ("sum", 100, &format!("{FOUR}\nTS.DEL k 1900 1900"), 1950, 4),
        ("avg", 100, "k 5 7 k 1100 7 k 1990 7 k 2010 1\nTS.ALTER k RETENTION 0", 1995, 7),
        ("avg", 0, "k 5 7 k 1100 7 k 1990 7 k 2010 1", 1995, 5),
        ("sum", 100, &format!("{FOUR} k 2000 1\nTS.ALTER k RETENTION 0\nTS.MADD k 5 1 d 0 1"), 1890, 4),
    ] {
        let bare = &mut Bare::new();
        check(bare, &format!("TS.CREATE k RETENTION {retention}\nTS.CREATE d"));
        check(bare, &format!("TS.CREATERULE k d AGGREGATION {aggregator} 1000\nTS.MADD {history}"));
        reimport(bare, "RULES");
        bare.reload();
        check(bare, &format!("TS.MADD k {late} 1 k 3500 1\nTS.RANGE d 1000 1000 => 1000 {expected}"));
    }
}

#[test]
fn corrupt_series_of_the_module_are_rejected_or_harmless() {
    let mut random = Random::new(number("KVORUM_SEED", 1));
    let mut accepted = 0;
    let values = ["8.10-rules", "1.12-rules", "8.10-uncompressed", "8.10-bits"].map(of_module);
    for value in values.iter().cycle().take(number("KVORUM_COMMANDS", 1_000) as usize) {
        let bare = &mut Bare::new();
        // The destinations stay linked when their source is replaced, so the restored aggregates are used.
        bare.line("TS.CREATE k");
        for name in ["avg", "twa", "std.s", "range", "countall"] {
            bare.line(&format!("TS.CREATE {{c}}:{name} LABELS set import"));
            bare.line(&format!("TS.CREATERULE k {{c}}:{name} AGGREGATION sum 1"));
        }
        if restore(bare, "k", &damaged(value, &mut random)) != "OK" {
            continue;
        }
        accepted += 1;
        for line in [
            "TS.MGET LATEST FILTER set=import",
            "TS.INFO k RULES",
            "TS.MADD k 1700000065000 1 k 1700000051001 2",
        ] {
            bare.line(line);
        }
        bare.reload();
        let body = body_of(bare, &[b"DUMP", b"k"]);
        assert_eq!(restore(bare, "k", &body), "OK");
    }
    assert!(accepted > 100, "{accepted}");
}

#[test]
fn field_ttls_have_the_format_of_redis_and_fall_back_to_that_of_valkey() {
    for (len, kind) in [(1, 25), (65, 24)] {
        let [valkey, redis] = [2, 3].map(|level| {
            let mut bare = Bare::at_level(level);
            bare.line(&format!("HSETEX k PXAT 1800000000000 FIELDS 1 a {}", "b".repeat(len)));
            bare.run(&[b"DUMP", b"k"]).bytes().unwrap().to_vec()
        });
        assert_eq!([valkey[0], redis[0]], [22, kind]);
        assert_eq!(fallback_payload(&redis, [1; 16]), Some(valkey));
    }
}
