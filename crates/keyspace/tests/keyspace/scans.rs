//! HSCAN, SSCAN and ZSCAN on collections that change between calls.

use crate::support::{Bare, Reply, texts};
use kvorum_testkit::random::Random;
use std::collections::BTreeSet;

/// Between two steps elements come and go, a field gets a deadline, the value is built again, or another replica takes over. In the end
/// the value becomes a small one.
#[test]
fn scans_find_all_elements_that_stay() {
    for (scan, add, remove, other) in [
        ("HSCAN", "HSET k @ v", "HDEL k @", "HEXPIRE k 100 FIELDS 1 @"),
        ("SSCAN", "SADD k @", "SREM k @", "SUNIONSTORE k k"),
        ("ZSCAN", "ZADD k 0.5 @", "ZREM k @", "ZUNIONSTORE k 1 k WEIGHTS -1"),
    ] {
        for shrinks_at in [20, u64::MAX] {
            let (mut bare, mut random) = (Bare::new(), Random::new(shrinks_at));
            let run = |bare: &mut Bare, line: &str, n: u64| bare.line(&line.replace('@', &n.to_string()));
            (0..2_000).for_each(|n| _ = run(&mut bare, add, n));
            let (mut cursor, mut found) = (b"0".to_vec(), BTreeSet::new());
            for step in 0.. {
                let Reply::Array(reply) = bare.run(&[scan.as_bytes(), b"k", &cursor, b"COUNT", b"30"]) else {
                    panic!("{scan}")
                };
                found.extend(texts(&reply[1]).into_iter().map(<[u8]>::to_vec));
                cursor = reply[0].bytes().unwrap().to_vec();
                if cursor == b"0" {
                    assert!(step > 20, "{scan} ended at step {step}");
                    break;
                }
                for line in [add, remove].repeat(20) {
                    run(&mut bare, line, 100 + random.below(3_900));
                }
                if step == shrinks_at {
                    (100..4_000).for_each(|n| _ = run(&mut bare, remove, n));
                }
                if step % 2 == 0 { _ = run(&mut bare, other, step) } else { bare.reload() }
            }
            assert!((0..100).all(|n| found.contains(n.to_string().as_bytes())), "{scan}");
        }
    }
}

#[test]
fn results_beyond_the_reply_buffer_are_complete() {
    let mut bare = Bare::new();
    for n in 0..30 {
        // A short member still fits after a long one did not.
        bare.line(&format!("SADD set {n} {n}{}", "x".repeat(100_000)));
    }
    let members = bare.run(&[b"SMEMBERS", b"set"]);
    let scanned = bare.run(&[b"SSCAN", b"set", b"0", b"COUNT", b"99"]);
    assert!(scanned == Reply::Array(vec![Reply::Bulk(b"0".to_vec()), members]));

    bare.line(&format!("RPUSH list{}", " 7 b".repeat(300_000)));
    let positions = |bare: &mut Bare| bare.run(&[b"LPOS", b"list", b"7", b"COUNT", b"0"]);
    let expected = |from: i64, len: i64| Reply::Array((0..len).map(|n| Reply::Int(from + 2 * n)).collect());
    assert!(positions(&mut bare) == expected(0, 300_000));
    for count in [&b"140000"[..], b"-140000"] {
        assert_eq!(bare.run(&[b"LREM", b"list", count, b"7"]), Reply::Int(140_000));
    }
    assert!(positions(&mut bare) == expected(140_000, 20_000));

    let size = bare.keyspace.used_memory();
    let Reply::Bulk(dump) = bare.run(&[b"DUMP", b"list"]) else { panic!("no dump") };
    bare.run(&[b"RESTORE", b"list", b"0", &dump, b"REPLACE"]);
    assert_eq!(bare.keyspace.used_memory(), size);
}
