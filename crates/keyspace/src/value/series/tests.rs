//! The work of rules and queries, counted in decoded chunks, and rules that continue from an imported state.

use super::aggregate::{Aggregator, Grid};
use super::compaction::Compaction;
use super::query::{Query, View};
use super::{Builder, Dialect, MAX_TIME, Rule, Sample, Series, level_2};
use crate::{FEATURE_LEVEL, Keyspace, NullSink, Run, Settings, command::series::TOO_LARGE, lookup};
use std::cell::Cell;

thread_local! {
    pub(super) static DECODED_CHUNKS: Cell<usize> = const { Cell::new(0) };
}

fn work(job: impl FnOnce()) -> usize {
    DECODED_CHUNKS.set(0);
    job();
    DECODED_CHUNKS.get()
}

fn rule(aggregator: Aggregator, duration: u64) -> Rule {
    Rule::new(Vec::new(), aggregator, Grid { duration, align: 0 })
}

/// A source with three samples in a chunk.
fn source(rule: Rule) -> Series {
    let mut series = Series::default();
    series.packing.chunk_bytes = 48;
    series.packing.is_plain = true;
    series.resume_rule(rule, None);
    series
}

/// Returns the samples for the destination.
fn add(series: &mut Series, time: u64, value: f64) -> Vec<Sample> {
    let mut compaction = Compaction::default();
    compaction.put(series, Sample { time, value });
    std::iter::from_fn(|| compaction.pop(series)).flat_map(|update| update.samples).collect()
}

fn reloaded(series: &Series) -> Series {
    let mut builder = Builder::default();
    series.visit(&mut |text| builder.push(text).unwrap());
    builder.finish().unwrap()
}

#[test]
fn late_samples_latest_and_timestamp_filters_decode_a_few_chunks_of_any_bucket() {
    for len in [300, 3_000, 30_000] {
        let mut written = source(rule(Aggregator::Sum, 2 * len));
        for n in 0..2 * len {
            add(&mut written, 2 * n, 1.0);
        }
        for series in &mut [reloaded(&written), written] {
            let latest = |series: &Series| series.rules[0].latest(&series.samples).unwrap().value;
            let sum = len as f64;
            assert_eq!(work(|| assert_eq!(latest(series), sum)), 0);
            assert!(work(|| assert_eq!(add(series, len + 1, 1.0)[0].value, sum + 1.0)) < 20);
            assert!(work(|| assert!(add(series, 3 * len + 1, 1.0).is_empty())) < 20);
            assert!(work(|| assert_eq!(latest(series), sum + 1.0)) < 20);
            let query = Query { times: Some(vec![2, 3 * len]), ..Query::new(0, MAX_TIME) };
            let view = View { series, floor: 0, latest: None, dialect: Dialect::Module };
            assert_eq!(work(|| assert_eq!(query.run(&view, &[], 9).times, [2, 3 * len])), 2);
            assert!(work(|| series.resume_rule(rule(Aggregator::Max, 5), None)) < 20);
        }
    }
}

#[test]
fn reads_decode_a_few_chunks_of_a_source_that_is_not_written_after_the_upgrade() {
    for (aggregator, retention_ms, expected) in
        [(Aggregator::Sum, 10, 3_000.0), (Aggregator::Twa, 2_000, 1.0)]
    {
        let rule = rule(aggregator, 10_000);
        let mut written = Series { retention_ms, rules: vec![rule.clone()], ..source(rule) };
        for time in 0..3_000 {
            level_2::Stale::default().put(&mut written, Sample { time, value: 1.0 });
        }
        for series in [reloaded(&written), written] {
            assert_eq!(series.samples.len(), 3_000);
            assert!(
                work(|| assert_eq!(series.rules[0].latest(&series.samples).unwrap().value, expected)) < 10
            );
            assert!(work(|| assert_eq!(series.len() as u64, retention_ms + 1)) <= 1);
        }
    }
}

#[test]
fn too_many_empty_buckets_are_refused_before_any_is_aggregated() {
    let mut keyspace = Keyspace::new(Settings { databases: 1, hash_seed: [0; 16] });
    keyspace.set_level(FEATURE_LEVEL);
    let mut run = |line: &str| {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        match lookup(args[0]).unwrap().run {
            Run::Read(read) => read(&keyspace.reader(0, 0, 0), &args, &mut NullSink),
            Run::Write(write) => write(&mut keyspace.writer(0, 0, 0), &args, &mut NullSink),
            _ => unreachable!(),
        }
    };
    for n in 0..600 {
        run(&format!("TS.ADD {} {} 1 CHUNK_SIZE 48 UNCOMPRESSED LABELS a b", n / 300, n * 100_000)).unwrap();
    }
    // In the last two, each series would fit by itself.
    for line in [
        "TS.RANGE 0 - + AGGREGATION sum 1 EMPTY",
        "TS.MREVRANGE - + AGGREGATION sum 3 EMPTY FILTER a=b",
        "TS.NRANGE 2 0 1 - + AGGREGATION sum sum 4 EMPTY",
    ] {
        assert!(work(|| assert_eq!(run(line), Err(TOO_LARGE))) < 10, "{line}");
    }
}

#[test]
fn a_weighted_average_skips_runs_of_nan() {
    const LEN: u64 = 3_000;
    let series = &mut source(rule(Aggregator::Twa, 1));
    add(series, 0, 0.0);
    for time in 1..LEN {
        assert!(work(|| drop(add(series, time, f64::NAN))) < 5);
    }
    assert_eq!(add(series, LEN, LEN as f64)[0].value, 0.5);
    for time in (1..LEN).step_by(100) {
        assert!(work(|| assert_eq!(add(series, time, f64::NAN)[0].value, 0.5)) < 40);
    }
}

#[test]
fn an_imported_rule_continues_with_the_samples_that_had_expired() {
    for (name, aggregator) in Aggregator::ALL {
        for retention_ms in [0, 30] {
            let mut original = source(rule(aggregator, 200));
            original.retention_ms = retention_ms;
            for n in 0..130 {
                add(&mut original, 3 * n, if n % 11 == 0 { f64::NAN } else { (n * n % 47) as f64 });
            }
            let mut imported = original.clone();
            imported.rules.clear();
            imported.resume_rule(rule(aggregator, 200), original.open_bucket(&original.rules[0]));
            for times in [[390, 401], [380, 401], [401, 380]] {
                let [expected, got] = [original.clone(), reloaded(&imported)].map(|mut series| {
                    add(&mut series, times[0], 5.0);
                    add(&mut series, times[1], 7.0)[0].value
                });
                assert!((expected - got).abs() < 1e-9, "{name} {times:?}: {got} for {expected}");
            }
        }
    }
}

#[test]
fn an_imported_rule_leaves_a_closed_bucket_alone_that_retention_has_cut() {
    let mut series = Series { retention_ms: 50, ..Series::default() };
    for time in [70, 110] {
        series.put(Sample { time, value: 1.0 });
    }
    series.resume_rule(rule(Aggregator::Sum, 100), None);
    assert!(add(&mut series, 80, 1.0).is_empty());
}
