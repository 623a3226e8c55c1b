//! Converts the state of a rule to and from the terms of RedisTimeSeries, which keeps one aggregate for the open bucket.

use super::aggregate::{Aggregator, SUM_SCALE, Summary};
use super::horizon::{UNVERIFIED, is_close};
use super::{MAX_TIME, Rule, Sample, Series};

/// The aggregates over all samples that a rule has seen in its open bucket. An import needs only those of the rule's aggregator.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct OpenBucket {
    pub(crate) start: u64,
    /// Samples that are numbers. Any count above 0 will do if the aggregator does not depend on it.
    pub(crate) count: u64,
    pub(crate) nans: u64,
    pub(crate) sum: f64,
    /// Counts only if the sum has overflowed.
    pub(crate) mean: f64,
    /// The sum of the squared values.
    pub(crate) squares: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
    pub(crate) first: f64,
    pub(crate) last: Sample,
    /// The area below the line through the samples, from `area_from` to the last number.
    pub(crate) area: f64,
    pub(crate) area_from: u64,
}

impl Series {
    /// The state of one of its rules; `None` if that has seen no sample in its open bucket.
    pub(crate) fn open_bucket(&self, rule: &Rule) -> Option<OpenBucket> {
        let (bucket, summary) = rule.open_summary(&self.samples)?;
        let before = rule.number_before(&self.samples, bucket.start).filter(|_| summary.count > 0);
        let (area_from, area) = summary.area_since(before, bucket.start);
        Some(OpenBucket {
            start: bucket.start,
            count: summary.count,
            nans: summary.nans,
            sum: summary.sum,
            mean: summary.mean(),
            squares: summary.squares_around(0.0),
            min: summary.min,
            max: summary.max,
            first: summary.first.value,
            last: summary.last,
            area,
            area_from,
        })
    }

    /// Resumes a rule that has written to its destination before, from samples that may have expired since.
    pub(crate) fn import_rule(&mut self, mut rule: Rule, state: Option<OpenBucket>) {
        rule.is_imported = true;
        rule.state_mut().unverified_until = UNVERIFIED;
        self.resume_rule(rule, state);
    }

    /// Adds a rule that continues from this state. Without one, it counts only later samples. The samples and the retention must be complete.
    pub(crate) fn resume_rule(&mut self, mut rule: Rule, state: Option<OpenBucket>) {
        self.samples.set_indexed(true);
        if let Some(newest) = self.samples.newest() {
            let start = rule.grid.bucket(newest.time).start;
            let oldest = rule.grid.bucket(self.floor());
            let first = self.samples.first_time().unwrap_or_default();
            // Retention may have removed a part of the oldest bucket.
            let is_cut = oldest.start < first.min(self.floor());
            // The destination will tell, unless the aggregator can hide a loss.
            let is_verifiable = rule.is_imported && rule.aggregator.reveals_loss();
            rule.state_mut().horizon =
                if is_cut && !is_verifiable { oldest.end.min(start) } else { oldest.start };
            match state.filter(|state| state.start == start) {
                Some(state) => self.adopt(&mut rule, &state, newest, is_cut && oldest.start == start),
                None => rule.since = newest.time + 1,
            }
        } else if let Some(state) = state {
            rule.state_mut().horizon = state.start;
            rule.state_mut().expired = state.without(&Summary::default(), rule.aggregator);
        }
        self.rules.push(rule);
        self.cache_summaries();
    }

    fn adopt(&self, rule: &mut Rule, state: &OpenBucket, newest: Sample, is_cut: bool) {
        let aggregator = rule.aggregator;
        if aggregator == Aggregator::Twa && state.count > 0 && state.area_from > state.start {
            rule.since = state.area_from.min(newest.time);
        }
        let from = state.start.max(rule.since);
        let mut earlier =
            Summary::of(self.samples.range(from, MAX_TIME).take_while(|it| it.time < newest.time));
        let stored = earlier.merged(Summary::of([newest]));
        let before = rule.number_before(&self.samples, state.start);
        // The rule is younger than the bucket, or has seen samples that have expired.
        if !state.agrees_with(&stored, before, aggregator) {
            earlier = state.without(&Summary::of([newest]), aggregator);
            if is_cut || self.has_lost_samples(state, &stored, aggregator) {
                rule.state_mut().horizon = self.samples.first_time().unwrap_or_default();
                rule.state_mut().expired = state.without(&stored, aggregator);
            }
        }
        rule.state_mut().open = Some(earlier);
    }

    /// Whether a state that differs from the stored samples counts removed ones, and does not merely omit those before the rule.
    fn has_lost_samples(&self, state: &OpenBucket, stored: &Summary, aggregator: Aggregator) -> bool {
        if self.samples.first_time().is_some_and(|first| first < state.start) {
            return false;
        }
        match aggregator {
            Aggregator::CountNan => state.nans > stored.nans,
            Aggregator::CountAll => state.count.saturating_add(state.nans) > stored.count + stored.nans,
            _ if state.count == 0 || stored.count == 0 => state.count > 0,
            Aggregator::Sum => {
                let mut sum = 0.0;
                !self.samples.range(0, MAX_TIME).rev().filter(|it| !it.value.is_nan()).any(|sample| {
                    sum += sample.value;
                    is_close(sum, state.sum)
                })
            }
            Aggregator::Min => state.min < stored.min,
            Aggregator::Max => state.max > stored.max,
            Aggregator::Range => state.min < stored.min || state.max > stored.max,
            Aggregator::First => true,
            Aggregator::Twa => state.area_from < stored.first.time,
            _ => state.count > stored.count,
        }
    }
}

impl OpenBucket {
    /// Whether these samples alone explain the state.
    fn agrees_with(&self, stored: &Summary, before: Option<Sample>, aggregator: Aggregator) -> bool {
        match aggregator {
            Aggregator::CountNan => self.nans == stored.nans,
            Aggregator::CountAll => self.count.saturating_add(self.nans) == stored.count + stored.nans,
            _ if self.count == 0 || stored.count == 0 => self.count == stored.count,
            Aggregator::Sum => self.sum == stored.sum,
            Aggregator::Min => self.min == stored.min,
            Aggregator::Max => self.max == stored.max,
            Aggregator::Range => self.min == stored.min && self.max == stored.max,
            Aggregator::First => self.first == stored.first.value,
            Aggregator::Last => true,
            Aggregator::Twa => {
                let (from, area) = stored.area_since(before, self.start);
                self.area_from == from && is_close(self.area, area)
            }
            Aggregator::Avg if self.sum.is_finite() => self.count == stored.count && self.sum == stored.sum,
            _ => self.count == stored.count,
        }
    }

    /// A summary that gives this state when `later` is merged into it, as far as the aggregator can tell.
    fn without(&self, later: &Summary, aggregator: Aggregator) -> Summary {
        use Aggregator::{CountAll, CountNan, First, Last, Max, Min, Range, Sum, Twa};
        let count = match aggregator {
            CountNan => return Summary { nans: self.nans.saturating_sub(later.nans), ..Summary::default() },
            CountAll => self.count.saturating_add(self.nans).saturating_sub(later.count + later.nans),
            Sum | Min | Max | Range | First | Last | Twa => self.count.min(1),
            _ => self.count.saturating_sub(later.count),
        };
        // With 0 as the first value, the distances from it are the values.
        let mut first =
            Sample { time: self.start, value: if aggregator == First { self.first } else { 0.0 } };
        let mut last = Sample { time: self.start, value: self.last.value };
        let mut area = self.area - later.area;
        if aggregator == Twa {
            first.time = self.area_from.min(MAX_TIME);
            last.time = self.last.time.min(MAX_TIME);
            if later.count > 0 {
                // The sample before `later` is unknown. One with the same value, 1 ms earlier, stands in for it.
                last = Sample { time: later.first.time.saturating_sub(1), ..later.first };
                area -= last.value;
            }
        }
        let scaled_sum = if self.sum.is_finite() {
            self.sum * SUM_SCALE
        } else {
            self.mean * SUM_SCALE * self.count as f64
        };
        let scaled_sum = scaled_sum - later.scaled_sum;
        let sum = if self.sum.is_finite() { self.sum - later.sum } else { self.sum };
        let squares = self.squares - later.squares_around(0.0);
        let OpenBucket { min, max, .. } = *self;
        match count {
            0 => Summary::default(),
            _ => Summary {
                nans: 0,
                count,
                first,
                last,
                min,
                max,
                sum,
                scaled_sum,
                distances: sum,
                squares,
                area,
            },
        }
    }
}
