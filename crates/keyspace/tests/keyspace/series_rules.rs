//! Compaction rules under retention, across snapshots and the upgrade from level 2. `KVORUM_SEED` and `KVORUM_SEEDS` choose the runs.

use crate::series::{AGGREGATORS, END, Query, Samples, assert_rows, below, call, check};
use crate::support::{Bare, LEVEL, Reply, number};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;

pub(crate) fn upgrade(bare: &mut Bare) {
    bare.level = LEVEL;
    bare.keyspace.set_level(LEVEL);
}

/// Changes the model, which never forgets a sample, and returns the command that does the same.
fn random_write(all: &mut Samples, retention: i64, random: &mut Random) -> String {
    let newest = |all: &Samples| all.keys().next_back().map_or(0, |time| *time);
    let late = |newest: i64, random: &mut Random| newest - below(random, retention.min(newest) + 1);
    if random.chance(10) && newest(all) > 0 {
        let from = late(newest(all), random);
        let to = (from + below(random, 40)).min(newest(all) - 1);
        all.retain(|time, _| !(from..=to).contains(time));
        return format!("TS.DEL s {from} {to}");
    }
    let nan_percent = if random.chance(20) { 100 } else { 3 };
    let mut line = "TS.MADD".to_owned();
    for _ in 0..=random.below(25) {
        let time = if random.chance(15) { late(newest(all), random) } else { newest(all) + below(random, 5) };
        let value = if random.chance(nan_percent) { f64::NAN } else { below(random, 700) as f64 / 7.0 };
        if !value.is_nan() || !all.contains_key(&time) {
            all.insert(time, value);
        }
        line += &format!(" s {time} {value}");
    }
    line
}

#[test]
fn rules_count_expired_samples_and_a_reloaded_replica_has_the_same_bytes() {
    for seed in (number("KVORUM_SEED", 0)..).take(number("KVORUM_SEEDS", repetitions(12, 36)) as usize) {
        let random = &mut Random::new(seed);
        let is_upgraded = seed % 2 == 1;
        let retention = if seed % 3 == 0 { END } else { 1 + below(random, 150) };
        let duration = 1 + below(random, 400);
        let align = below(random, 99);
        let mut replicas = [(); 2].map(|()| Bare::at_level(if is_upgraded { 2 } else { LEVEL }));
        for bare in &mut replicas {
            check(bare, &format!("TS.CREATE s RETENTION {retention} CHUNK_SIZE 48 DUPLICATE_POLICY LAST"));
            for name in AGGREGATORS {
                check(
                    bare,
                    &format!(
                        "TS.CREATE {name}\nTS.CREATERULE s {name} AGGREGATION {name} {duration} {align}"
                    ),
                );
            }
        }
        let mut all = Samples::new();
        for round in 0..45 {
            let line = random_write(&mut all, retention, random);
            for bare in &mut replicas {
                check(bare, &line);
                if round == 15 {
                    upgrade(bare);
                }
            }
            if round % 4 == 0 {
                replicas[1].reload();
                assert!(replicas[0].keyspace.dump() == replicas[1].keyspace.dump(), "seed {seed}");
            }
            let floor = all.keys().next_back().map_or(0, |newest| (newest - retention).max(0));
            for name in AGGREGATORS.into_iter().skip(round % 3).step_by(3) {
                let rule = Query::of_rule(name, duration, align);
                // A late sample cannot correct the line through a bucket that has expired, and level 2 forgets that bucket's last sample.
                let from = match name {
                    "twa" if is_upgraded && floor > 0 => continue,
                    "twa" => rule.start(floor).max(0),
                    _ => 0,
                };
                let mut rows = rule.rows(&all);
                rows.retain(|(time, _)| *time >= from);
                let filter = if name == "countnan" { "FILTER_BY_VALUE 1 inf" } else { "" };
                let line = format!("TS.RANGE {name} {from} + LATEST {filter}");
                let [reply, other] = replicas.each_mut().map(|bare| call(bare, &line));
                assert_eq!(reply, other);
                assert_rows(&reply, &rows, &format!("seed {seed}, round {round}: {line}"));
            }
        }
    }
}

#[test]
fn writes_after_the_upgrade_fold_the_hidden_samples_in_steps() {
    let bare = &mut Bare::at_level(2);
    check(bare, "TS.CREATE s RETENTION 10 CHUNK_SIZE 48 UNCOMPRESSED\nTS.CREATE d");
    check(bare, "TS.CREATERULE s d AGGREGATION sum 2000");
    let mut sizes = Vec::new();
    for time in 0..2005 {
        if time == 1000 {
            upgrade(bare);
        }
        check(bare, &format!("TS.ADD s {time} 1"));
        sizes.push(bare.keyspace.used_memory_at(LEVEL));
    }
    assert!((sizes[999] / 2..sizes[999]).contains(&sizes[1000]));
    assert!(sizes[1010..].iter().all(|size| *size < 2 * sizes[15]));
    check(bare, "TS.ADD s 1999 5 ON_DUPLICATE SUM\nTS.RANGE d - + LATEST => 0 2005 2000 5");
}

#[test]
fn no_write_after_the_upgrade_drops_a_hidden_sample_before_it_is_folded() {
    for write in [
        "TS.ADD s 600 0",
        "TS.ADD s 595 0 ON_DUPLICATE SUM",
        "TS.INCRBY s 0 TIMESTAMP 599",
        "TS.ALTER s RETENTION 5",
        "TS.ALTER s RETENTION 0",
        "TS.DEL s 599 599\nTS.ADD s 599 1",
        "TS.DELETERULE s other",
        "TS.CREATE new\nTS.CREATERULE s new AGGREGATION max 7",
        "RENAME s t\nRENAME t s",
    ] {
        let bare = &mut Bare::at_level(2);
        check(bare, "TS.CREATE s RETENTION 10 CHUNK_SIZE 48 UNCOMPRESSED\nTS.CREATE d\nTS.CREATE other");
        check(bare, "TS.CREATERULE s d AGGREGATION sum 602\nTS.CREATERULE s other AGGREGATION max 70");
        for time in 0..600 {
            check(bare, &format!("TS.ADD s {time} 1"));
        }
        upgrade(bare);
        check(bare, &format!("{write}\nTS.GET d LATEST => 0 600"));
        bare.reload();
        check(bare, "TS.MADD s 602 0 s 601 1\nTS.GET d => 0 601");
        check(bare, "TS.ALTER s\nTS.DEL s 601 601\nTS.GET d => 0 600");
    }
}

#[test]
fn a_bucket_that_expired_at_level_2_is_not_recomputed() {
    for write in ["TS.ADD s 1890 1", "TS.ALTER s", "TS.DEL s 2600 2600"] {
        let bare = &mut Bare::at_level(2);
        check(bare, "TS.CREATE s RETENTION 100\nTS.CREATE d\nTS.CREATERULE s d AGGREGATION sum 1000");
        check(bare, "TS.MADD s 1100 2 s 1900 2 s 2500 1 s 2600 0\nTS.ALTER s RETENTION 0");
        upgrade(bare);
        check(bare, write);
        check(bare, "TS.MADD s 1891 1 s 3000 1 s 2400 1\nTS.RANGE d - + => 1000 4 2000 2");
    }
}

fn with_expired_samples() -> Bare {
    let mut bare = Bare::new();
    check(
        &mut bare,
        "TS.CREATE s RETENTION 100
         TS.CREATE d
         TS.CREATERULE s d AGGREGATION sum 1000
         TS.MADD s 10 64 s 1100 1 s 1500 2 s 1900 4",
    );
    bare
}

#[test]
fn a_longer_retention_neither_shows_expired_samples_nor_recomputes_without_them() {
    check(
        &mut with_expired_samples(),
        "TS.ALTER s RETENTION 0
         TS.MADD s 20 8 s 1200 16 s 2000 0
         TS.RANGE s - + => 20 8 1200 16 1900 4 2000 0
         TS.RANGE d - + => 0 64 1000 23
         TS.DEL s 0 1200 => 2
         TS.RANGE d - + => 0 64 1000 7",
    );
}

#[test]
fn expired_samples_stay_in_their_bucket_unless_the_series_is_cleared() {
    check(
        &mut with_expired_samples(),
        "TS.DEL s 1900 + => 1
         TS.RANGE s - + =>
         TS.GET d LATEST => 1000 3
         TS.MADD s 1700 8 s 2000 0
         TS.RANGE d - + => 0 64 1000 11",
    );
    check(
        &mut with_expired_samples(),
        "TS.DEL s - + => 1
         TS.RANGE s - + =>
         TS.MADD s 1100 1 s 1500 8 s 2000 0
         TS.RANGE d - + => 0 64 1000 9",
    );
}

#[test]
fn a_rule_continues_after_a_sample_from_the_far_future_is_deleted() {
    check(
        &mut with_expired_samples(),
        "TS.ADD s 999999999 1
         TS.DEL s 999999999 + => 1
         TS.MADD s 2000 5 s 3000 0
         TS.RANGE d - + => 0 64 1000 7 2000 5",
    );
}

#[test]
fn a_bucket_of_appended_samples_has_the_bits_of_a_range_query() {
    let bare = &mut Bare::new();
    check(bare, "TS.CREATE s CHUNK_SIZE 48\nTS.CREATE d\nTS.CREATERULE s d AGGREGATION sum 100");
    for time in 0..450 {
        check(bare, &format!("TS.ADD s {time} {}", f64::from(time).sqrt()));
    }
    assert_eq!(call(bare, "TS.RANGE d - + LATEST"), call(bare, "TS.RANGE s - + AGGREGATION sum 100"));
}

#[test]
fn a_corrected_destination_has_an_effect_for_caches() {
    let bare = &mut with_expired_samples();
    check(bare, "TS.ADD s 2000 0");
    bare.keyspace.keep_effects(true);
    assert_eq!(call(bare, "TS.ADD s 1999 1"), Reply::Int(1999));
    assert!(bare.keyspace.take_effects().iter().any(|effect| effect.key == b"d"));
}
