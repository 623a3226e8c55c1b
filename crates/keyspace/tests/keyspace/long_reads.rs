//! Expired keys and fields count as work, and every kind of long read can be stopped.

use crate::support::{Bare, Reply, texts};
use kvorum_keyspace::command::work::SHORT;
use kvorum_keyspace::{FEATURE_LEVEL, NullSink, interruption, lookup};
use std::cell::Cell;

fn is_long(bare: &Bare, line: &str) -> bool {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    lookup(args[0]).unwrap().estimate(&args, || bare.keyspace.reader(0, bare.now_ms, bare.now_ms)) > SHORT
}

/// Has the key `kept`, and the hash `h` with the field `kept`. Many others expire in a second.
fn before_mass_expiry(level: u16) -> Bare {
    let mut bare = Bare::at_level(level);
    for n in 0..=SHORT {
        bare.line(&format!("SET {n} v PX 1000"));
        bare.line(&format!("HSETEX h PX 1000 FIELDS 1 {n} v"));
    }
    bare.line("SET kept v");
    bare.line("HSET h kept v");
    bare
}

#[test]
fn scan_returns_a_cursor_among_expired_keys() {
    for (level, calls) in [(4, 1..2), (FEATURE_LEVEL, 90..110)] {
        let mut bare = before_mass_expiry(level);
        bare.now_ms += 1000;
        assert_eq!(is_long(&bare, "SCAN 0 COUNT 100"), level == 4);
        let mut cursor = b"0".to_vec();
        let mut found = Vec::new();
        let mut pages = 0;
        while pages == 0 || cursor != b"0" {
            let Reply::Array(reply) = bare.run(&[b"SCAN", &cursor, b"COUNT", b"100"]) else {
                panic!("no page")
            };
            found.extend(texts(&reply[1]).into_iter().map(<[u8]>::to_vec));
            cursor = reply[0].bytes().unwrap().to_vec();
            pages += 1;
        }
        found.sort();
        assert_eq!(found, [&b"h"[..], b"kept"]);
        assert!(calls.contains(&pages), "{pages} calls at level {level}");
    }
}

#[test]
fn random_picks_are_long_while_expired_keys_or_fields_remain() {
    let mut bare = before_mass_expiry(FEATURE_LEVEL);
    let lines = ["RANDOMKEY", "HRANDFIELD h", "HRANDFIELD h 2"];
    assert!(!lines.iter().any(|line| is_long(&bare, line)));
    bare.now_ms += 1000;
    assert!(lines.iter().all(|line| is_long(&bare, line)));
    assert_eq!(bare.line("HRANDFIELD h"), "\"kept\"");
    bare.line("DEL h");
    assert_eq!(bare.line("RANDOMKEY"), "\"kept\"");
}

#[test]
fn every_kind_of_long_read_can_be_stopped_midway() {
    let mut bare = Bare::new();
    for n in 0..3000 {
        for line in [
            "SET k# v",
            "SADD set m#",
            "ZADD scores # m#",
            "HSET hash f# v",
            "RPUSH list element-#",
            "XADD log * a #",
            "TS.ADD ts # 0.#7",
        ] {
            bare.line(&line.replace('#', &n.to_string()));
        }
    }
    let text = "a".repeat(2000);
    bare.line(&format!("SET text {text}"));
    bare.line(&format!("SADD long {text}"));
    let pattern = format!("SSCAN long 0 MATCH *{}b", &text[..1000]);
    let lines = [
        "KEYS none",
        "SCAN 0 COUNT 9999",
        "SINTERCARD 2 set set",
        "ZUNION 2 scores set",
        "ZREVRANGE scores 0 -1",
        "HGETALL hash",
        "SORT_RO list ALPHA",
        "XRANGE log - +",
        "XREVRANGE log + -",
        "TS.RANGE ts - +",
        "LCS text text LEN",
        &pattern,
    ];
    for line in lines {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let checks = Cell::new(0);
        let third_check = move || checks.replace(checks.get() + 1) == 2;
        let stopped = interruption::run(third_check, || bare.dispatch(&args, &mut NullSink));
        assert_eq!(stopped, Err(interruption::Interrupted), "{line:.30}");
        assert_eq!(
            interruption::run(|| false, || bare.dispatch(&args, &mut NullSink)),
            Ok(Ok(())),
            "{line:.30}"
        );
    }
}
