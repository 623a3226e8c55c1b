//! Payloads of every encoding, whole and damaged, on the keyspace and on a real Redis that checks them deeply.
//!
//! The payloads are the corpus of the fuzz target `restore`. `KVORUM_COMMANDS` is the number of damaged ones, `KVORUM_SEED` the seed.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod support;

use kvorum_testkit::random::Random;
use support::{Bare, Reply, number, payload, redis::Redis};

/// Encodings with scores as texts. Redis takes any text for a number there, and Kvorum refuses it.
const WITH_TEXT_SCORES: [&str; 3] =
    ["7.0-old-sorted-set-texts", "7.0-old-sorted-set-ziplist", "7.0-sorted-set-listpack"];

/// The names of the payloads with this prefix, and their bytes without version and CRC.
fn corpus(prefix: &str) -> Vec<(String, Vec<u8>)> {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/restore")).unwrap();
    let mut bodies: Vec<_> = files
        .map(Result::unwrap)
        .map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap()))
        .filter(|(name, _)| name.starts_with(prefix))
        .collect();
    bodies.sort();
    assert!(bodies.len() >= 18, "the corpus is where it should be");
    bodies
}

/// Changes one or two bytes behind the type, or cuts the end off.
fn damaged(body: &[u8], random: &mut Random) -> Vec<u8> {
    let mut body = body.to_vec();
    for _ in 0..=random.below(2) {
        let at = 1 + random.below(body.len() as u64 - 1) as usize;
        match random.below(10) {
            0 => body.truncate(at + 1),
            1..4 => body[at] = random.below(256) as u8,
            4..6 => body[at] = body[at].wrapping_add([1, 255][random.below(2) as usize]),
            _ => body[at] ^= 1 << random.below(8),
        }
    }
    body
}

fn strict_redis() -> Redis {
    let mut redis = Redis::start();
    redis.run(&[b"CONFIG", b"SET", b"sanitize-dump-payload", b"yes"]);
    redis
}

/// The error of RESTORE, or the digest of the value.
fn restored(mut run: impl FnMut(&[&[u8]]) -> Reply, payload: &[u8]) -> Reply {
    match run(&[b"RESTORE", b"k", b"0", payload, b"REPLACE"]) {
        Reply::Simple(_) => run(&[b"DEBUG", b"DIGEST-VALUE", b"k"]),
        error => error,
    }
}

#[test]
fn every_encoding_of_redis_7_is_read_alike() {
    let (mut bare, mut redis) = (Bare::new(), strict_redis());
    for (name, body) in corpus("7.0-") {
        let payload = payload::signed(&body, 10);
        let digest = restored(|args| redis.run(args), &payload);
        assert!(matches!(digest, Reply::Array(_)), "{name}: {digest:?}");
        assert_eq!(restored(|args| bare.run(args), &payload), digest, "{name}");
        let encoding: &[&[u8]] = &[b"OBJECT", b"ENCODING", b"k"];
        assert_eq!(bare.run(encoding), redis.run(encoding), "{name}");
        let ours = bare.run(&[b"DUMP", b"k"]);
        assert_eq!(restored(|args| redis.run(args), ours.bytes().unwrap()), digest, "{name}");
    }
}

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
fn lists_are_cut_into_the_nodes_of_redis() {
    let (mut bare, mut redis) = (Bare::new(), Redis::start());
    let elements: Vec<String> = (0..3_000).map(|n| format!("{}{n}", "e".repeat(n % 7 * 9))).collect();
    let push: Vec<&[u8]> =
        ["RPUSH", "k"].into_iter().chain(elements.iter().map(String::as_str)).map(str::as_bytes).collect();
    bare.run(&push);
    for list_node in [-9, -5, -2, -1, 0, 1, 100, 1_000] {
        bare.keyspace.set_limits(kvorum_keyspace::EncodingLimits { list_node, ..Default::default() });
        redis.run(&[b"CONFIG", b"SET", b"list-max-listpack-size", list_node.to_string().as_bytes()]);
        redis.run(&[b"DEL", b"k"]);
        redis.run(&push);
        // The type and the number of nodes.
        let [ours, theirs] = [bare.run(&[b"DUMP", b"k"]), redis.run(&[b"DUMP", b"k"])];
        assert_eq!(ours.bytes().unwrap()[..4], theirs.bytes().unwrap()[..4], "{list_node}");
    }
}

#[test]
fn damaged_payloads_are_refused_as_redis_does() {
    let (count, seed) = (number("KVORUM_COMMANDS", 20_000), number("KVORUM_SEED", 1));
    let (mut bare, mut redis, mut random) = (Bare::new(), strict_redis(), Random::new(seed));
    let (mut refused, mut stricter) = (0, 0);
    for (name, body) in corpus("7.0-").iter().cycle().take(count as usize) {
        let payload = payload::signed(&damaged(body, &mut random), 10);
        let (ours, theirs) =
            (restored(|args| bare.run(args), &payload), restored(|args| redis.run(args), &payload));
        refused += u64::from(matches!(ours, Reply::Error(_)));
        if ours == Reply::Error(b"ERR Bad data format".to_vec()) && !matches!(theirs, Reply::Error(_)) {
            stricter += u64::from(!WITH_TEXT_SCORES.contains(&name.as_str()));
            continue;
        }
        assert_eq!(ours, theirs, "seed {seed}, {name}: {}", payload.escape_ascii());
    }
    assert!((count / 4..count * 9 / 10).contains(&refused), "{refused}");
    // Redis may also accept a wrong length behind an element of a listpack, if the bytes before it happen to give the right one.
    assert!(stricter <= count / 1000, "{stricter}");
}

#[test]
fn damaged_payloads_make_no_value_that_does_harm() {
    let mut random = Random::new(number("KVORUM_SEED", 1));
    for (_, body) in corpus("").iter().cycle().take(number("KVORUM_COMMANDS", 10_000) as usize) {
        payload::check(&damaged(body, &mut random));
    }
}
