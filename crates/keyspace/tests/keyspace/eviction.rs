//! The choice of victims, their removal, and the counters of uses.

use crate::support::Bare;
use kvorum_keyspace::{Choice, EncodingLimits, Evictor, POLICIES, Policy};

fn with_policy(name: &str) -> Bare {
    let mut bare = Bare::new();
    let eviction = Policy::numbered(POLICIES.iter().position(|policy| *policy == name).unwrap());
    bare.keyspace.set_limits(EncodingLimits { eviction, ..EncodingLimits::default() });
    bare
}

/// Runs a line for each number, which takes the place of `#`.
fn each(bare: &mut Bare, numbers: std::ops::Range<u32>, line: &str) -> Vec<String> {
    numbers.map(|n| bare.line(&line.replace('#', &format!("{n:05}")))).collect()
}

fn present(bare: &mut Bare, numbers: std::ops::Range<u32>, key: &str) -> usize {
    each(bare, numbers, &format!("EXISTS {key}")).iter().filter(|reply| reply.ends_with('1')).count()
}

fn choose(evictor: &mut Evictor, bare: &Bare, limit: u64, is_settled: bool) -> Choice {
    evictor.choose(&bare.keyspace, limit, 5_000, is_settled, bare.now_ms, limit)
}

/// Evicts this many bytes. Returns whether there were enough.
fn free(bare: &mut Bare, bytes: u64) -> bool {
    let (mut evictor, limit) = (Evictor::default(), bare.keyspace.used_memory() - bytes);
    while bare.keyspace.used_memory() > limit {
        let choice = choose(&mut evictor, bare, limit, true);
        bare.keyspace.evict(&choice.victims).unwrap();
        if choice.victims.is_empty() && bare.keyspace.evictable_bytes() == 0 {
            return false;
        }
    }
    // One key, alone in its slot.
    assert!(bare.keyspace.used_memory() + 430 > limit, "more keys went than had to");
    true
}

#[test]
fn each_policy_spares_the_keys_that_it_values() {
    // With a hash tag, all keys are in one table.
    for (policy, tag) in POLICIES[..7].iter().flat_map(|policy| [(policy, ""), (policy, "{t}")]) {
        let (mut bare, good, bad) = (with_policy(policy), format!("{tag}good#"), format!("{tag}poor#"));
        each(&mut bare, 0..1000, &format!("SET {good} v EX 9000"));
        each(&mut bare, 0..1000, &format!("SET {bad} v EX 8000"));
        each(&mut bare, 0..1000, &format!("SET {tag}lasting# v"));
        bare.now_ms += 5_000;
        each(&mut bare, 0..1000, &format!("GET {good}"));
        if policy.ends_with("lfu") {
            // Recent, but not frequent.
            bare.now_ms += 5_000;
            each(&mut bare, 0..1000, &format!("DEL {bad}"));
            each(&mut bare, 0..1000, &format!("SET {bad} v EX 8000"));
        }
        let part = bare.keyspace.used_memory() / 5;
        assert!(free(&mut bare, part));
        let left = [&good, &bad, &format!("{tag}lasting#")].map(|key| present(&mut bare, 0..1000, key));
        assert_eq!(left[2] == 1000, policy.starts_with("volatile"), "{policy} {tag}: {left:?}");
        let is_right =
            if policy.ends_with("random") { left[0].abs_diff(left[1]) < 100 } else { left[0] >= 995 };
        assert!(is_right, "{policy} {tag}: {left:?}");
        assert_eq!(bare.keyspace.stats().evicted_keys as usize, 3000 - left.iter().sum::<usize>());
    }
}

#[test]
fn lrm_policies_count_writes_but_not_reads() {
    for (policy, write) in [("allkeys-lrm", "APPEND written# w"), ("volatile-lrm", "EXPIRE written# 8000")] {
        let mut bare = with_policy(policy);
        each(&mut bare, 0..1000, "SET written# v EX 9000");
        each(&mut bare, 0..1000, "SET fetched# v EX 9000");
        each(&mut bare, 0..1000, "SET lasting# v");
        bare.now_ms += 5_000;
        each(&mut bare, 0..1000, write);
        bare.now_ms += 5_000;
        each(&mut bare, 0..1000, "GET fetched#");
        each(&mut bare, 0..1000, "SET fetched# w NX");
        let part = bare.keyspace.used_memory() / 5;
        assert!(free(&mut bare, part));
        let left = ["written#", "fetched#", "lasting#"].map(|key| present(&mut bare, 0..1000, key));
        assert!(left[0] >= 995 && left[1] < 900, "{policy}: {left:?}");
        assert_eq!(left[2] == 1000, policy.starts_with("volatile"), "{policy}: {left:?}");
    }
}

#[test]
fn the_few_keys_with_a_deadline_are_found_in_every_database() {
    for policy in &POLICIES[..4] {
        let mut bare = with_policy(policy);
        each(&mut bare, 0..5000, "SET {t}lasting# v");
        each(&mut bare, 0..3, "HSETEX fields# EX 100 FIELDS 1 f v");
        each(&mut bare, 0..5, "SET {t}rare# v EX 1000");
        bare.db = 3;
        each(&mut bare, 0..5, "SET rare# v EX 1000");
        assert!(!free(&mut bare, 10_000), "{policy}");
        assert_eq!([bare.keyspace.len(0), bare.keyspace.len(3)], [5003, 0], "{policy}");
    }
}

#[test]
fn no_key_is_named_twice_and_one_that_has_changed_stays() {
    let (mut bare, mut evictor) = (with_policy("allkeys-random"), Evictor::default());
    each(&mut bare, 0..100, "SET k# v");
    let key = bare.keyspace.used_memory() / 100;
    let first = choose(&mut evictor, &bare, 60 * key, true);
    assert_eq!(choose(&mut evictor, &bare, 60 * key, false), Choice::default(), "enough is on its way");
    let second = choose(&mut evictor, &bare, 30 * key, false);
    bare.keyspace.evict(&first.victims).unwrap();
    let third = choose(&mut evictor, &bare, 20 * key, false);
    bare.keyspace.evict(&second.victims).unwrap();
    assert_eq!(bare.keyspace.len(0), 30);
    each(&mut bare, 0..100, "SET k# w XX");
    let before = bare.keyspace.checksum();
    bare.keyspace.evict(&third.victims).unwrap();
    assert!(!third.victims.is_empty() && bare.keyspace.checksum() == before);
    assert!(bare.keyspace.evict(&third.victims[1..]).is_err());
}

#[test]
fn counters_rise_decay_and_reach_the_other_replicas() {
    let [mut leader, mut follower] = [(); 2].map(|()| with_policy("allkeys-lfu"));
    for bare in [&mut leader, &mut follower] {
        bare.line("SET k 1");
        assert_eq!(bare.line("OBJECT FREQ k"), "(integer) 5");
        bare.line("INCR k");
        assert_eq!(bare.line("OBJECT FREQ k"), "(integer) 6");
    }
    each(&mut leader, 0..1000, "GET k");
    let frequency =
        |bare: &mut Bare, key| bare.line(&format!("OBJECT FREQ {key}"))[10..].parse::<u8>().unwrap();
    let hot = frequency(&mut leader, "k");
    assert!((14..=25).contains(&hot), "{hot}");
    let before = follower.keyspace.dump();
    follower.keyspace.learn_uses(&leader.keyspace.take_hints(), follower.now_ms).unwrap();
    assert!(frequency(&mut follower, "k") == hot && follower.keyspace.dump() == before);
    follower.now_ms += 3 * 60_000;
    assert_eq!(frequency(&mut follower, "k"), hot - 3);
    follower.line("RENAME k other");
    assert!(frequency(&mut follower, "other") >= hot - 3);
}
