//! Changes the samples of a source together with its rules, and collects the updates of their destinations.
//!
//! Contract: the work for one sample is bounded by a few chunks for each rule. Consecutive late samples recompute their bucket once.
//! The caller verifies the rules first: see [`Compaction::needs_verifying`].

use super::aggregate::Summary;
use super::rule::Running;
use super::{Sample, SampleChange, Series};
use std::collections::{BTreeSet, VecDeque};

/// Most chunks that one appended sample removes. A series of level 2 may hold a large bucket beyond its retention.
const TRIMMED_CHUNKS: usize = 64;

/// Consecutive buckets of one rule. Only the first and the last can have samples.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct BucketRun {
    /// The index of the rule.
    pub(crate) rule: usize,
    /// The starts of the two buckets.
    pub(crate) first: u64,
    pub(crate) last: u64,
}

impl BucketRun {
    pub(super) fn single(rule: usize, start: u64) -> BucketRun {
        BucketRun { rule, first: start, last: start }
    }

    pub(super) fn starts(self) -> impl Iterator<Item = u64> {
        [self.first].into_iter().chain((self.last > self.first).then_some(self.last))
    }
}

/// Replaces some buckets in a destination.
#[derive(Debug)]
pub(crate) struct BucketUpdate {
    pub(crate) run: BucketRun,
    pub(crate) samples: Vec<Sample>,
    /// Whether subscribers get a keyspace notification.
    pub(crate) is_announced: bool,
}

/// The changes of one command to one source that its destinations have not got yet.
#[derive(Default, Debug)]
pub(crate) struct Compaction {
    stale: BTreeSet<BucketRun>,
    ready: VecDeque<BucketUpdate>,
}

impl Compaction {
    pub(crate) fn is_empty(&self) -> bool {
        self.stale.is_empty() && self.ready.is_empty()
    }

    /// Whether some updates are computed, so that nothing is gained by deferring them.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether the rules must be [verified](Series::verified) before a sample is put at this time. Stale buckets have been already.
    pub(crate) fn needs_verifying(&self, source: &Series, time: u64) -> bool {
        source.rules.iter().enumerate().any(|(index, rule)| {
            let is_stale =
                |time: &u64| self.stale.contains(&BucketRun::single(index, rule.grid.bucket(*time).start));
            rule.is_unverified()
                || !source.unverified_times(rule, SampleChange::Put(time)).iter().all(is_stale)
        })
    }

    /// Takes the next update.
    pub(crate) fn pop(&mut self, source: &Series) -> Option<BucketUpdate> {
        self.ready.pop_front().or_else(|| Some(recompute(source, self.stale.pop_first()?)))
    }

    /// Adds a sample, or replaces the one of its timestamp.
    pub(crate) fn put(&mut self, source: &mut Series, sample: Sample) {
        match source.samples.newest() {
            Some(newest) if sample.time <= newest.time => {
                source.put(sample);
                for index in 0..source.rules.len() {
                    let rule = &mut source.rules[index];
                    if (rule.grid.bucket(newest.time).start..newest.time).contains(&sample.time) {
                        rule.state_mut().open = None;
                    }
                    self.changed(source, index, sample.time, sample.time);
                    self.mark(source, index, sample.time);
                }
            }
            previous => {
                self.resolve(source);
                source.put(sample);
                for index in 0..source.rules.len() {
                    self.appended(source, index, previous, sample);
                }
                self.resolve(source);
                source.trim_at_most(if source.rules.is_empty() { usize::MAX } else { TRIMMED_CHUNKS });
            }
        }
    }

    /// Removes the samples from `from` to `to`, and returns their number. The newest bucket that is left is open again.
    pub(crate) fn remove(&mut self, source: &mut Series, from: u64, to: u64) -> usize {
        let Some((first, last)) = source.visible_ends(from, to) else { return 0 };
        let removed = source.remove(from, to);
        for index in 0..source.rules.len() {
            let rule = &mut source.rules[index];
            let oldest = rule.recomputable(&source.samples).start;
            // Whoever clears a series does not expect its expired samples in later results.
            if source.samples.newest().is_none() && from <= oldest {
                *rule.state_mut() = Running { expired: Summary::default(), before: None, ..rule.state() };
            }
            let head = rule.head(&source.samples).unwrap_or(first);
            if rule.grid.bucket(head).start <= last {
                rule.state_mut().open = None;
            }
            let first = first.min(head);
            let run = BucketRun {
                rule: index,
                first: rule.grid.bucket(first).start.max(oldest),
                last: rule.grid.bucket(last).start,
            };
            if run.first <= run.last {
                self.stale.insert(run);
            }
            self.changed(source, index, first, last);
        }
        removed
    }

    fn appended(&mut self, source: &mut Series, index: usize, previous: Option<Sample>, sample: Sample) {
        let rule = &mut source.rules[index];
        let horizon = rule.state_mut().horizon;
        match previous {
            Some(previous) if previous.time >= horizon => {
                if let Some(result) = rule.advance(&source.samples, previous, sample.time) {
                    let run = BucketRun::single(index, result.time);
                    self.ready.push_back(BucketUpdate { run, samples: vec![result], is_announced: true });
                }
            }
            // An emptied series starts again at an earlier time.
            None if sample.time < rule.grid.bucket(horizon).start => {
                let unverified_until = rule.state().unverified_until.max(horizon);
                *rule.state_mut() = Running { unverified_until, ..Running::default() };
            }
            None if rule.state().expired.is_empty() => {}
            _ => self.mark(source, index, horizon),
        }
        if previous.is_some_and(|previous| previous.value.is_nan()) && !sample.value.is_nan() {
            self.changed(source, index, sample.time, sample.time);
        }
    }

    /// The effects of a change of the samples from `from` to `to`, beside that on their own buckets.
    fn changed(&mut self, source: &mut Series, index: usize, from: u64, to: u64) {
        let rule = &mut source.rules[index];
        if from < rule.since {
            rule.since = 0;
            rule.state_mut().open = None;
        }
        let neighbours =
            [rule.number_before(&source.samples, from), rule.number_from(&source.samples, to + 1)];
        for neighbour in neighbours.into_iter().flatten() {
            self.mark(source, index, neighbour.time);
        }
    }

    fn mark(&mut self, source: &Series, index: usize, time: u64) {
        let rule = &source.rules[index];
        if rule.recomputable(&source.samples).contains(&time) {
            self.stale.insert(BucketRun::single(index, rule.grid.bucket(time).start));
        }
    }

    /// Computes the stale buckets while their samples are still stored.
    fn resolve(&mut self, source: &Series) {
        while let Some(run) = self.stale.pop_first() {
            self.ready.push_back(recompute(source, run));
        }
    }
}

fn recompute(source: &Series, run: BucketRun) -> BucketUpdate {
    let rule = &source.rules[run.rule];
    let closed = rule.recomputable(&source.samples);
    let samples = run.starts().filter(|start| closed.contains(start)).filter_map(|start| {
        let bucket = rule.grid.bucket(start);
        rule.result(&source.samples, bucket.clone(), &rule.recompute(&source.samples, bucket))
    });
    BucketUpdate { run, samples: samples.collect(), is_announced: false }
}
