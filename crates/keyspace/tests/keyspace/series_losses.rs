//! Late writes to a source that lost samples before its import or the upgrade. `KVORUM_SEED` and `KVORUM_SEEDS` choose the runs.

use crate::dumps::reimport;
use crate::series::{AGGREGATORS, Query, Samples, below, call, check, items};
use crate::series_rules::upgrade;
use crate::support::{Bare, LEVEL, Reply, number};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;

const BUCKET_MS: i64 = 100;
const NEWEST: i64 = 1050;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Origin {
    Level2,
    Module,
    Kvorum,
}

fn stored(bare: &mut Bare, key: &str) -> Samples {
    let sample = |row: &Reply| match items(row) {
        [Reply::Int(time), value] => (*time, value.text().unwrap().parse().unwrap()),
        other => panic!("{other:?}"),
    };
    items(&call(bare, &format!("TS.RANGE {key} - +"))).iter().map(sample).collect()
}

/// A source `k` whose retention was lifted, and every sample that it ever had.
fn history(origin: Origin, aggregator: &str, retention: i64, random: &mut Random) -> (Bare, Samples) {
    let mut bare = Bare::at_level(if origin == Origin::Level2 { 2 } else { LEVEL });
    check(&mut bare, &format!("TS.CREATE k RETENTION {retention} CHUNK_SIZE 48 UNCOMPRESSED\nTS.CREATE d"));
    check(&mut bare, &format!("TS.CREATERULE k d AGGREGATION {aggregator} {BUCKET_MS}"));
    // Constant values hide a loss from most aggregators.
    let spread = if random.chance(50) { 1 } else { 50 };
    let mut all: Samples = (10..=NEWEST / 10).map(|n| (10 * n, (1 + below(random, spread)) as f64)).collect();
    for (time, value) in &all {
        check(&mut bare, &format!("TS.ADD k {time} {value}"));
    }
    if origin == Origin::Kvorum {
        reimport(&mut bare, "STATE");
    }
    check(&mut bare, "TS.ALTER k RETENTION 0");
    if random.chance(50) {
        all.insert(5, 1.0);
        check(&mut bare, "TS.ADD k 5 1");
    }
    match origin {
        Origin::Level2 => upgrade(&mut bare),
        Origin::Module => reimport(&mut bare, "RULES"),
        Origin::Kvorum => reimport(&mut bare, "STATE"),
    }
    (bare, all)
}

/// Changes the model, and returns the command that does the same. No sample has the timestamp of a lost one.
fn late_write(all: &mut Samples, present: &Samples, random: &mut Random) -> String {
    if random.chance(25) {
        let time = present.keys().nth(random.below(present.len() as u64 - 1) as usize).unwrap();
        all.remove(time);
        return format!("TS.DEL k {time} {time}");
    }
    let mut line = "TS.MADD".to_owned();
    for _ in 0..=random.below(3) {
        let time =
            std::iter::repeat_with(|| below(random, NEWEST)).find(|time| !all.contains_key(time)).unwrap();
        let value = below(random, 99) as f64;
        all.insert(time, value);
        line += &format!(" k {time} {value}");
    }
    line
}

#[test]
fn a_destination_sample_counts_all_samples_or_stays_unchanged() {
    for seed in (number("KVORUM_SEED", 0)..).take(number("KVORUM_SEEDS", repetitions(180, 900)) as usize) {
        let random = &mut Random::new(seed);
        let origin = [Origin::Level2, Origin::Module, Origin::Kvorum][seed as usize % 3];
        let aggregator = AGGREGATORS[seed as usize / 3 % AGGREGATORS.len()];
        let retention = if random.chance(25) { 0 } else { 160 + below(random, 600) };
        let (mut bare, mut all) = history(origin, aggregator, retention, random);
        let rule = Query::of_rule(aggregator, BUCKET_MS, 0);
        let floor = if retention == 0 { 0 } else { NEWEST - retention };
        let exact_from = match origin {
            _ if retention == 0 => 0,
            Origin::Kvorum => rule.start(floor),
            _ => rule.start(floor + 9) + BUCKET_MS,
        };
        // The line of a weighted average cannot pass through lost samples.
        let checked_from =
            if aggregator == "twa" && retention > 0 { rule.start(floor + 9) + 2 * BUCKET_MS } else { 0 };
        for round in 0..12 {
            let before = stored(&mut bare, "d");
            let line = late_write(&mut all, &stored(&mut bare, "k"), random);
            check(&mut bare, &line);
            if round % 5 == 0 {
                bare.reload();
            }
            let after = stored(&mut bare, "d");
            // Only the first bucket may take some samples of a command, before a later one reveals the loss.
            let checked = checked_from.max(floor.min(BUCKET_MS))..rule.start(NEWEST);
            for (start, values) in rule.rows(&all).into_iter().filter(|(start, _)| checked.contains(start)) {
                let got = after.get(&start);
                assert!(
                    got.is_some_and(|got| (got - values[0]).abs() < 1e-6)
                        || start < exact_from && got == before.get(&start),
                    "seed {seed}, {origin:?}, {aggregator}, bucket {start} after {line}: {got:?} for {values:?}"
                );
            }
        }
    }
}

#[test]
fn a_late_sample_leaves_the_expired_buckets_of_an_emptied_source_alone() {
    for (level, first) in [(2, 3500), (2, 5), (LEVEL, 3500), (LEVEL, 5)] {
        let bare = &mut Bare::at_level(level);
        check(bare, "TS.CREATE k RETENTION 100\nTS.CREATE d\nTS.CREATERULE k d AGGREGATION sum 1000");
        check(bare, "TS.MADD k 1100 2 k 1900 2 k 2500 1\nTS.DEL k - +\nTS.ALTER k RETENTION 0");
        if level == 2 {
            upgrade(bare)
        } else {
            reimport(bare, "RULES")
        }
        check(bare, &format!("TS.MADD k {first} 1 k 4000 1 k 1500 1 k 2400 8"));
        check(bare, "TS.RANGE d 1000 2000 => 1000 4 2000 8");
    }
}

#[test]
fn a_partial_bucket_after_an_expired_one_gets_no_destination_sample() {
    let bare = &mut Bare::new();
    check(bare, "TS.CREATE k RETENTION 100\nTS.CREATE d\nTS.CREATERULE k d AGGREGATION sum 1000");
    check(bare, "TS.MADD k 5 1 k 1100 2 k 1990 2 k 2010 1\nTS.ALTER k RETENTION 0\nTS.DEL d 1000 1000");
    reimport(bare, "RULES");
    check(bare, "TS.ADD k 1995 1\nTS.RANGE d - + => 0 1");
}
