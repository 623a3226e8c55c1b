//! Finds the closed buckets that lost samples before a rule was imported or upgraded from level 2.
//!
//! The only record of such a loss is the destination. The first write checks the oldest bucket against it, and each later one the
//! buckets that it would recompute. A check decodes a few chunks. Retention removes the oldest samples, so a loss moves the horizon.
//!
//! A loss without a trace cannot be detected, because a series that never had those samples stores the same data. An example is the
//! `avg` of a constant in the first bucket, after the retention was raised. After an upgrade, a loss is also missed if the retention
//! was raised and the preceding bucket was backfilled.

use super::aggregate::{Aggregator, Summary};
use super::rule::Running;
use super::{MAX_TIME, Rule, Sample, Series};

/// The value of [`Running::unverified_until`] before the first write.
pub(super) const UNVERIFIED: u64 = u64::MAX;
/// The relative error that the order of float operations explains.
const TOLERANCE: f64 = 1e-12;

/// A change of a source's samples that is about to happen.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SampleChange {
    Put(u64),
    /// The timestamps of the first and the last removed sample.
    Remove(u64, u64),
}

impl Series {
    /// A timestamp in each unverified bucket that the change would recompute.
    pub(super) fn unverified_times(&self, rule: &Rule, change: SampleChange) -> Vec<u64> {
        let unverified = rule.running.as_ref().map_or(0..0, |state| state.horizon..state.unverified_until);
        let Some(newest) = self.samples.newest().filter(|_| !unverified.is_empty()) else {
            return Vec::new();
        };
        let (from, to, reopened) = match change {
            SampleChange::Put(time) if time > newest.time && !newest.value.is_nan() => return Vec::new(),
            SampleChange::Put(time) => (time, time, None),
            SampleChange::Remove(from, to) => {
                (from, to, self.sample_before(from).filter(|_| to == newest.time))
            }
        };
        let others =
            [reopened, rule.number_before(&self.samples, from), rule.number_from(&self.samples, to + 1)];
        let times = [from, to].into_iter().chain(others.into_iter().flatten().map(|sample| sample.time));
        let mut times = Vec::from_iter(times.filter(|time| unverified.contains(time)));
        times.dedup_by_key(|time| rule.grid.bucket(*time).start);
        times
    }

    /// The rule with its horizon past the incomplete buckets that the change would recompute; `None` if it stays as it is.
    pub(crate) fn verified(
        &self,
        old: &Rule,
        destination: Option<&Series>,
        change: Option<SampleChange>,
    ) -> Option<Rule> {
        let mut rule = self.upgraded(old);
        if old.is_unverified() {
            let written = destination.and_then(|destination| destination.samples.newest());
            if let Some(destination) = destination {
                rule.advance_horizon(self.end_of_loss(&rule, destination, rule.state().horizon));
            }
            rule.state_mut().unverified_until = written.map_or(0, |sample| rule.grid.bucket(sample.time).end);
        }
        if let Some((destination, change)) = destination.zip(change) {
            for time in self.unverified_times(&rule, change) {
                rule.advance_horizon(self.end_of_loss(&rule, destination, time));
            }
        }
        (old.is_unverified() || rule.state().horizon > old.state().horizon).then_some(rule)
    }

    /// The rule with running aggregates. The next trim folds the samples that level 2 kept for it.
    pub(super) fn upgraded(&self, rule: &Rule) -> Rule {
        let mut rule = rule.clone();
        if rule.running.is_none() {
            let horizon = rule.grid.bucket(self.floor()).start;
            *rule.state_mut() = Running { horizon, unverified_until: UNVERIFIED, ..Running::default() };
        }
        rule
    }

    /// Checks the first bucket with samples from that of `time` on, and the destination's bucket before it. 0 if neither lost samples.
    fn end_of_loss(&self, rule: &Rule, destination: &Series, time: u64) -> u64 {
        let first = self.first_counted(rule, rule.grid.bucket(time).start);
        let bucket = first.map(|first| rule.grid.bucket(first));
        let closed = rule.recomputable(&self.samples);
        let previous = destination.sample_before(bucket.as_ref().map_or(MAX_TIME, |bucket| bucket.start));
        let emptied = previous.map(|sample| rule.grid.bucket(sample.time)).filter(|previous| {
            previous.start >= closed.start.max(destination.floor())
                && self.first_counted(rule, previous.start) == first
        });
        let emptied_end = emptied.as_ref().map_or(0, |emptied| emptied.end);
        let Some(bucket) = bucket.filter(|bucket| closed.contains(&bucket.start)) else { return emptied_end };
        let is_complete = match destination.samples.range(bucket.start, bucket.start).next() {
            Some(written) if emptied.is_some() => {
                rule.aggregator.reveals_loss() && self.reproduces(rule, written)
            }
            // Level 2 trims whole buckets, and the first result of a rule may omit samples that are older than the rule.
            Some(written) if rule.is_unverified() || rule.is_imported && previous.is_some() => {
                self.reproduces(rule, written)
            }
            None if rule.is_unverified() && rule.is_imported && bucket.start < self.floor() => false,
            _ => emptied.is_none(),
        };
        if is_complete { emptied_end } else { bucket.end }
    }

    /// A timestamp in the first bucket from `start` on that has stored or folded samples.
    fn first_counted(&self, rule: &Rule, start: u64) -> Option<u64> {
        let state = rule.state();
        let folded = (start <= state.horizon && !state.expired.is_empty()).then_some(state.horizon);
        folded.or_else(|| Some(self.samples.range(start, MAX_TIME).next()?.time))
    }

    fn sample_before(&self, time: u64) -> Option<Sample> {
        self.samples.range(0, time.checked_sub(1)?).next_back()
    }

    fn reproduces(&self, rule: &Rule, written: Sample) -> bool {
        let bucket = rule.grid.bucket(written.time);
        [rule.since, 0].into_iter().any(|since| {
            let rule = Rule { since, ..rule.clone() };
            let summary = rule.recompute(&self.samples, bucket.clone());
            let value = rule.finish(&self.samples, bucket.clone(), &summary).value;
            // Terms that cancel leave the rounding error of their own magnitude.
            let magnitude = summary.min.abs().max(summary.max.abs());
            let error = match rule.aggregator {
                Aggregator::Sum | Aggregator::Avg | Aggregator::Twa => TOLERANCE * magnitude,
                Aggregator::VarP | Aggregator::VarS => TOLERANCE * magnitude * magnitude,
                Aggregator::StdP | Aggregator::StdS => TOLERANCE.sqrt() * magnitude,
                _ => 0.0,
            };
            is_close(value, written.value) || (value - written.value).abs() <= error
        })
    }
}

impl Rule {
    /// Whether the rule has seen no write since its import or the upgrade.
    pub(super) fn is_unverified(&self) -> bool {
        self.running.as_ref().is_none_or(|state| state.unverified_until == UNVERIFIED)
    }

    fn advance_horizon(&mut self, horizon: u64) {
        let state = self.state_mut();
        if horizon > state.horizon {
            state.before = state.expired.last().or(state.before);
            state.expired = Summary::default();
            state.horizon = horizon.min(MAX_TIME);
        }
    }
}

/// Whether two results differ by no more than the order of float operations explains.
pub(super) fn is_close(a: f64, b: f64) -> bool {
    a == b || (a.is_nan() && b.is_nan()) || (a - b).abs() <= TOLERANCE * a.abs().min(b.abs())
}
