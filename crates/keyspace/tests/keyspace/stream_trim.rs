//! The bounds on the work of a trim with ACKED. `KVORUM_SEED` and `KVORUM_SEEDS` choose the runs.

use crate::support::{Bare, number};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;

#[test]
fn an_approximate_trim_skips_a_bounded_number_of_pending_entries() {
    for (threshold, removed) in [("~ 0 LIMIT 200", 1), ("~ 0", 2), ("~ 0 LIMIT 0", 2), ("0", 2)] {
        let mut bare = Bare::new();
        for id in 1..=1200 {
            bare.line(&format!("XADD s {id} a b"));
        }
        bare.line("XGROUP CREATE s g 0");
        bare.line("XREADGROUP GROUP g c STREAMS s >");
        bare.line("XACK s g 950 1150");
        let reply = bare.line(&format!("XTRIM s MAXLEN {threshold} ACKED"));
        assert_eq!(reply, format!("(integer) {removed}"), "{threshold}");
    }
}

/// `last` is the highest ID so far, and `len` the length of the stream.
fn random_command(last: &mut u64, len: u64, random: &mut Random) -> String {
    let group = random.below(5) / 4;
    let consumer = random.below(9);
    let id = if random.chance(30) { last.saturating_sub(random.below(4)) } else { random.below(*last + 1) };
    let policy = ["KEEPREF", "DELREF", "ACKED"][random.below(3) as usize];
    match random.below(100) {
        0..35 => {
            *last += 1;
            // A block holds a few of these entries.
            format!("XADD s {last} a {}", "x".repeat(300 + random.below(1200) as usize))
        }
        35..50 => format!("XREADGROUP GROUP {group} {consumer} STREAMS s >"),
        50..53 => "XREADGROUP GROUP 1 c NOACK STREAMS s >".to_owned(),
        53..63 => format!("XACK s {group} {id} {}", id + 1),
        63..66 => format!("XACKDEL s {group} {policy} IDS 1 {id}"),
        66..69 => format!("XDELEX s {policy} IDS 2 {id} {}", id + 1),
        69 => format!("XGROUP DELCONSUMER s {group} {consumer}"),
        70 => format!("XGROUP SETID s {group} {id}"),
        71 => "XGROUP DESTROY s 1".to_owned(),
        72 => format!("XGROUP CREATE s 1 {id}"),
        73 => format!("XAUTOCLAIM s {group} {consumer} 0 {id} COUNT 3"),
        74 => format!("XCLAIM s {group} {consumer} 0 {id} FORCE"),
        75 => format!("XTRIM s MINID {} {policy}", id / 3),
        76 => format!("XTRIM s MINID ~ {id} ACKED"),
        77..80 => {
            *last = last.saturating_sub(1);
            format!("XSETID s {last}")
        }
        80..86 => format!("XTRIM s MINID {id} ACKED"),
        86..95 => format!("XTRIM s MAXLEN {} ACKED", len.saturating_sub(random.below(8))),
        _ => "XTRIM s MAXLEN ~ 0 LIMIT 0 ACKED".to_owned(),
    }
}

#[test]
fn a_trim_that_skips_pending_blocks_equals_that_of_a_reloaded_replica() {
    for seed in (number("KVORUM_SEED", 0)..).take(number("KVORUM_SEEDS", repetitions(10, 40)) as usize) {
        let random = &mut Random::new(seed);
        let [mut bare, mut reloaded] = [Bare::new(), Bare::new()];
        let mut line = "XGROUP CREATE s 0 0 MKSTREAM".to_owned();
        let mut last = 0;
        for _ in 0..400 {
            assert_eq!(bare.line(&line), reloaded.line(&line), "seed {seed}: {line}");
            if line.starts_with("XTRIM") {
                reloaded.reload();
                assert!(bare.keyspace.dump() == reloaded.keyspace.dump(), "seed {seed}: {line}");
                assert_eq!(bare.keyspace.used_memory(), reloaded.keyspace.used_memory());
            }
            let len = bare.line("XLEN s").trim_start_matches("(integer) ").parse().unwrap();
            line = random_command(&mut last, len, random);
        }
    }
}
