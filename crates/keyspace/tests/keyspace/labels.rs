//! The label index: its results after slots have moved, and the work of queries.

use crate::support::{Bare, texts};
use kvorum_keyspace::{NullSink, Slot, command, lookup, slot_of};
use kvorum_testkit::random::Random;
use std::collections::BTreeSet;

fn found(bare: &mut Bare, line: &str) -> BTreeSet<String> {
    let reply = bare.run(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
    texts(&reply).iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect()
}

/// Creates series whose labels follow from their keys.
fn create(bare: &mut Bare, numbers: impl Iterator<Item = u32>) {
    for n in numbers {
        bare.line(&format!("TS.CREATE {n} LABELS id {n} last {} all yes", n % 10));
    }
}

fn assert_indexed(bare: &mut Bare) {
    let keys = found(bare, "KEYS *");
    assert_eq!(found(bare, "TS.QUERYINDEX all=yes"), keys);
    assert_eq!(found(bare, "TS.QUERYLABELS VALUES id"), keys);
    let digits = keys.iter().map(|key| key[key.len() - 1..].to_owned());
    assert_eq!(found(bare, "TS.QUERYLABELS VALUES last"), BTreeSet::from_iter(digits));
    let some = keys.into_iter().filter(|key| key.ends_with(['3', '7']));
    assert_eq!(found(bare, "TS.QUERYINDEX all=yes last=(3,7) id!="), BTreeSet::from_iter(some));
}

fn work(bare: &Bare, line: &str) -> usize {
    let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
    lookup(args[0]).unwrap().estimate(&args, || bare.keyspace.reader(0, bare.now_ms, bare.now_ms))
}

/// Keys in the first three pages of slots, enough for trees with several leaves.
fn dense_keys() -> impl Iterator<Item = u32> {
    (0u32..).filter(|n| slot_of(n.to_string().as_bytes()).number() < 768).take(600)
}

#[test]
fn the_index_follows_slot_migrations_in_both_directions() {
    let mut random = Random::new(1);
    let mut shards = [Bare::new(), Bare::new()];
    create(&mut shards[0], dense_keys());
    for round in 0..12 {
        let [source, target] = &mut shards;
        let first = random.below(512) as u16;
        let slots =
            (first..first + [700, 9, 100][round % 3]).step_by(1 + round % 5 / 4).filter_map(Slot::new);
        let slots = Vec::from_iter(slots.filter(|slot| target.keyspace.count_in_slot(0, *slot) == 0));
        let mut frozen = Bare { keyspace: source.keyspace.frozen(), ..Bare::new() };
        source.migrate(&slots, target);
        for bare in [source, target, &mut frozen] {
            assert_indexed(bare);
        }
        shards.swap(0, 1);
    }
    for bare in &mut shards {
        for key in found(bare, "KEYS *") {
            bare.line(&format!("DEL {key}"));
        }
        assert_eq!(work(bare, "TS.QUERYINDEX all=yes"), 0, "no element is left");
    }
}

#[test]
fn a_rollback_restores_the_index() {
    let bare = &mut Bare::new();
    create(bare, dense_keys());
    for flush in ["flushdb-slots 100-600 flushdb", "flushall", "swapdb 0 1"] {
        bare.keyspace.begin_trial(bare.now_ms);
        bare.line(&format!("DEL {}", dense_keys().next().unwrap()));
        let args = Vec::from_iter(flush.split(' ').map(str::as_bytes));
        bare.dispatch(&args, &mut NullSink).unwrap();
        assert!(bare.keyspace.len(0) < 400);
        create(bare, dense_keys().step_by(7).chain(0..50));
        assert_indexed(bare);
        bare.keyspace.take_back();
        assert_eq!(bare.keyspace.len(0), 600);
        assert_indexed(bare);
    }
}

#[test]
fn expired_series_neither_show_a_label_nor_hide_it() {
    let bare = &mut Bare::new();
    for n in 0..20 {
        bare.line(&format!("TS.CREATE {{a}}{n} LABELS shared 1 own{n} 1"));
        bare.line(&format!("PEXPIRE {{a}}{n} {}", if n == 7 { 1000 } else { 1 }));
    }
    bare.now_ms += 10;
    assert_eq!(Vec::from_iter(found(bare, "TS.QUERYLABELS LABELS")), ["own7", "shared"]);
}

/// The estimate counts the lookups and the candidates of the query itself.
#[test]
fn the_work_of_a_query_does_not_grow_with_other_series() {
    const QUERIES: [&str; 5] = [
        "TS.MGET FILTER id=7",
        "TS.MRANGE - + FILTER all=yes id=7",
        "TS.QUERYINDEX all=yes rare!=",
        "TS.QUERYLABELS LABELS",
        "TS.QUERYLABELS VALUES all",
    ];
    let bare = &mut Bare::new();
    let [few, many] = [0..500, 500..5000].map(|numbers| {
        create(bare, numbers);
        QUERIES.map(|query| work(bare, query))
    });
    assert_eq!(few, many);
    assert!(many.iter().all(|work| (1..command::work::SHORT).contains(work)), "{many:?}");
}
