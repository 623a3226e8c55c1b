//! Writes the results of a source's rules to their destinations.

use super::rules::{counts, existing, remove_rule};
use super::write::change;
use super::{UNANNOUNCED, dialect_of};
use crate::command::work;
use crate::value::series::compaction::{BucketRun, BucketUpdate, Compaction};
use crate::value::series::{Dialect, Sample, SampleChange, Series, level_2};
use crate::{Reader, Writer};
use std::collections::BTreeSet;

/// The event of a destination that gets a bucket.
const ADDED: &str = "ts.add:dest";

/// Changes the samples of one series, and remembers what its destinations have to get.
pub(super) enum Downsampling {
    Level2(level_2::Stale),
    Running(Compaction),
}

impl Downsampling {
    pub(super) fn new(writer: &Writer<'_>) -> Downsampling {
        match dialect_of(writer.keyspace()) {
            Dialect::Level2 => Downsampling::Level2(level_2::Stale::default()),
            Dialect::Module => Downsampling::Running(Compaction::default()),
        }
    }

    pub(super) fn put(&mut self, source: &mut Series, sample: Sample) {
        match self {
            Downsampling::Level2(stale) => stale.put(source, sample),
            Downsampling::Running(compaction) => compaction.put(source, sample),
        }
    }

    /// Returns the number of removed samples. Without any, nothing changes.
    pub(super) fn remove(&mut self, source: &mut Series, from: u64, to: u64) -> usize {
        match self {
            Downsampling::Level2(stale) => stale.remove(source, from, to),
            Downsampling::Running(compaction) => compaction.remove(source, from, to),
        }
    }

    /// Whether a flush and [`verify_rules`] must precede a sample at this time.
    pub(super) fn needs_verifying(&self, source: &Series, time: u64) -> bool {
        matches!(self, Downsampling::Running(compaction) if compaction.needs_verifying(source, time))
    }

    /// Whether a command with further samples should flush now.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self, Downsampling::Running(compaction) if compaction.is_ready())
    }

    /// Updates the destinations, and forgets the rules whose destinations are gone.
    pub(super) fn flush(&mut self, writer: &mut Writer<'_>, key: &[u8]) {
        let mut gone = BTreeSet::new();
        while !self.is_empty() {
            let reader = writer.reader();
            let source = existing(&reader, key).expect("the command has changed it");
            let update = self.pop(&reader, source).expect("it is not empty");
            let rule = &source.rules[update.run.rule];
            let destination = rule.destination.clone();
            if counts(&reader, key, rule) {
                write(writer, &destination, &update);
            } else {
                gone.insert(destination);
            }
        }
        for destination in gone {
            let event = dialect_of(writer.keyspace()).choose("ts.deleterule:src", UNANNOUNCED);
            remove_rule(writer, key, event, &destination).expect("the command has changed it");
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Downsampling::Level2(stale) => stale.is_empty(),
            Downsampling::Running(compaction) => compaction.is_empty(),
        }
    }

    fn pop(&mut self, reader: &Reader<'_>, source: &Series) -> Option<BucketUpdate> {
        match self {
            Downsampling::Level2(stale) => {
                let run = stale.pop()?;
                let end = source.rules[run.rule].grid.bucket(run.last).end;
                let is_long = source.samples.work(run.first, end) > work::SHORT;
                Some(reader.context().run(is_long, || level_2::recompute(source, run)))
            }
            Downsampling::Running(compaction) => compaction.pop(source),
        }
    }
}

/// Keeps upgraded and imported rules from recomputing incomplete buckets. The destinations must be up to date.
pub(super) fn verify_rules(writer: &mut Writer<'_>, key: &[u8], planned: Option<SampleChange>) {
    let reader = writer.reader();
    if dialect_of(reader.keyspace()) == Dialect::Level2 {
        return;
    }
    let Ok(source) = existing(&reader, key) else { return };
    let changed = Vec::from_iter(source.rules.iter().enumerate().filter_map(|(index, rule)| {
        let destination = counts(&reader, key, rule).then(|| existing(&reader, &rule.destination));
        Some((index, source.verified(rule, destination.and_then(Result::ok), planned)?))
    }));
    if changed.is_empty() {
        return;
    }
    let edit = |source: &mut Series| {
        for (index, rule) in changed {
            source.rules[index] = rule;
        }
        true
    };
    writer.quietly(true, |writer| change(writer, key, UNANNOUNCED, &[], edit).expect("it is a series"));
}

/// The module announces closed buckets before the samples that closed them. `effects` is the number of effects before the command.
pub(super) fn order_events(writer: &mut Writer<'_>, effects: usize) {
    if dialect_of(writer.keyspace()) == Dialect::Module {
        writer.announce_first(ADDED, effects);
    }
}

fn write(writer: &mut Writer<'_>, key: &[u8], update: &BucketUpdate) {
    let BucketRun { first, last, .. } = update.run;
    let samples = &update.samples;
    let values = samples.iter().filter(|it| !it.value.is_nan()).map(|it| it.value.to_bits());
    let detail: Vec<u8> = [first, last].into_iter().chain(values).flat_map(u64::to_le_bytes).collect();
    let edit = |destination: &mut Series| {
        let floor = destination.floor();
        let mut has_changed = (last > first || samples.is_empty()) && destination.remove(first, last) > 0;
        for sample in samples.iter().filter(|sample| sample.time >= floor) {
            destination.trim();
            destination.put(*sample);
            has_changed = true;
        }
        has_changed
    };
    let event = if update.is_announced { ADDED } else { UNANNOUNCED };
    change(writer, key, event, &[&detail], edit).expect("the rule counts");
}
