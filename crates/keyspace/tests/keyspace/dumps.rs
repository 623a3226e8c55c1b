//! RESTORE of valid and corrupt payloads.
//!
//! `KVORUM_COMMANDS` is the number of corrupt payloads, `KVORUM_SEED` the seed.

use crate::support::dumps::{corpus, damaged};
use crate::support::{Bare, number, payload};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;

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
