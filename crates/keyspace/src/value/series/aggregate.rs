//! Buckets of time, and the functions that make one value of their samples.
//!
//! Rules store these values, so the order of the float operations is frozen.

use super::{Dialect, Sample};
use std::ops::Range;

/// 2^-64: no sum of values overflows after they are multiplied by it.
pub(super) const SUM_SCALE: f64 = 1.0 / (1u128 << 64) as f64;

/// Cuts time into buckets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    /// Above 0.
    pub(crate) duration: u64,
    /// A bucket begins at this time.
    pub(crate) align: u64,
}

impl Grid {
    /// The bucket of a timestamp. The first one is cut at 0.
    pub(crate) fn bucket(self, time: u64) -> Range<u64> {
        let offset = (time + (self.duration - self.align % self.duration)) % self.duration;
        time.saturating_sub(offset)..time + (self.duration - offset)
    }
}

/// A function of the samples of a bucket. The numbers are persisted and frozen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Aggregator {
    Avg = 0,
    Sum = 1,
    Min = 2,
    Max = 3,
    Range = 4,
    Count = 5,
    First = 6,
    Last = 7,
    StdP = 8,
    StdS = 9,
    VarP = 10,
    VarS = 11,
    /// The time-weighted average of the line through the samples.
    Twa = 12,
    CountNan = 13,
    CountAll = 14,
}

impl Aggregator {
    /// By their numbers.
    pub(crate) const ALL: [(&str, Aggregator); 15] = [
        ("avg", Aggregator::Avg),
        ("sum", Aggregator::Sum),
        ("min", Aggregator::Min),
        ("max", Aggregator::Max),
        ("range", Aggregator::Range),
        ("count", Aggregator::Count),
        ("first", Aggregator::First),
        ("last", Aggregator::Last),
        ("std.p", Aggregator::StdP),
        ("std.s", Aggregator::StdS),
        ("var.p", Aggregator::VarP),
        ("var.s", Aggregator::VarS),
        ("twa", Aggregator::Twa),
        ("countnan", Aggregator::CountNan),
        ("countall", Aggregator::CountAll),
    ];

    pub(crate) fn name(self) -> &'static str {
        Aggregator::ALL[self as usize].0
    }

    /// Whether every loss of samples that could affect a later result also changes the present one.
    pub(super) fn reveals_loss(self) -> bool {
        matches!(self, Aggregator::Sum | Aggregator::Count | Aggregator::CountAll)
    }

    pub(super) fn counts_nan(self) -> bool {
        matches!(self, Aggregator::CountNan | Aggregator::CountAll)
    }
}

/// The sums over some samples, which came in the order of time.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Summary {
    /// Samples that are not numbers. They are in no other field.
    pub(super) nans: u64,
    pub(super) count: u64,
    pub(super) first: Sample,
    pub(super) last: Sample,
    pub(super) min: f64,
    pub(super) max: f64,
    pub(super) sum: f64,
    /// The sum times [`SUM_SCALE`].
    pub(super) scaled_sum: f64,
    /// Sums of the distances from the first value, and of their squares. Squares of the values would lose a small variance of large ones.
    pub(super) distances: f64,
    pub(super) squares: f64,
    pub(super) area: f64,
}

/// The part of a bucket that was asked for, and the nearest numbers outside.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Edges {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) before: Option<Sample>,
    pub(super) after: Option<Sample>,
}

impl Summary {
    pub(super) fn of(samples: impl IntoIterator<Item = Sample>) -> Summary {
        let mut summary = Summary::default();
        for sample in samples {
            summary.add(sample);
        }
        summary
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0 && self.nans == 0
    }

    #[inline]
    pub(crate) fn add(&mut self, sample: Sample) {
        let value = sample.value;
        if value.is_nan() {
            self.nans = self.nans.saturating_add(1);
            return;
        }
        if self.count == 0 {
            (self.first, self.last, self.min, self.max) = (sample, sample, value, value);
        }
        // Not `f64::min`, whose choice between 0 and -0 depends on the platform.
        self.min = if value < self.min { value } else { self.min };
        self.max = if value > self.max { value } else { self.max };
        let distance = value - self.first.value;
        self.count = self.count.saturating_add(1);
        self.sum += value;
        self.scaled_sum += value * SUM_SCALE;
        self.distances += distance;
        self.squares += distance * distance;
        self.area += area(std::mem::replace(&mut self.last, sample), sample);
    }

    /// The summary of the samples of both. Its area has a meaning only if they do not overlap in time.
    pub(super) fn merged(self, later: Summary) -> Summary {
        let nans = self.nans.saturating_add(later.nans);
        if self.count == 0 || later.count == 0 {
            return Summary { nans, ..if later.count == 0 { self } else { later } };
        }
        if later.first.time < self.first.time {
            return later.merged(self);
        }
        let shift = later.first.value - self.first.value;
        Summary {
            nans,
            count: self.count.saturating_add(later.count),
            first: self.first,
            last: if later.last.time < self.last.time { self.last } else { later.last },
            min: if later.min < self.min { later.min } else { self.min },
            max: if later.max > self.max { later.max } else { self.max },
            sum: self.sum + later.sum,
            scaled_sum: self.scaled_sum + later.scaled_sum,
            distances: self.distances + (later.distances + shift * later.count as f64),
            squares: self.squares + later.squares_around(self.first.value),
            area: self.area + area(self.last, later.first) + later.area,
        }
    }

    /// The sum of the squared distances from a value.
    pub(super) fn squares_around(&self, value: f64) -> f64 {
        let shift = self.first.value - value;
        self.squares + shift * (2.0 * self.distances + shift * self.count as f64)
    }

    /// The average, even if the sum has overflowed.
    pub(super) fn mean(&self) -> f64 {
        let count = self.count as f64;
        if self.sum.is_finite() { self.sum / count } else { self.scaled_sum / count / SUM_SCALE }
    }

    /// Where the line begins in a bucket that starts at `from`, and the area below it up to the last number.
    pub(super) fn area_since(&self, before: Option<Sample>, from: u64) -> (u64, f64) {
        let start = before.map_or(self.first, |before| between(before, self.first, from));
        (start.time, area(start, self.first) + self.area)
    }

    pub(super) fn last(&self) -> Option<Sample> {
        (self.count > 0).then_some(self.last)
    }

    pub(crate) fn value(&self, aggregator: Aggregator, edges: &Edges, dialect: Dialect) -> f64 {
        let count = self.count as f64;
        let variance = |of: f64| match self.squares - self.distances * self.distances / count {
            ..=0.0 => 0.0,
            squares => squares / of,
        };
        match aggregator {
            Aggregator::Sum => self.sum,
            Aggregator::Count => count,
            Aggregator::CountNan => self.nans as f64,
            Aggregator::CountAll => self.count.saturating_add(self.nans) as f64,
            Aggregator::Last => self.last().or(edges.before).map_or(f64::NAN, |last| last.value),
            Aggregator::Twa => self.weighted(edges),
            _ if self.count == 0 => f64::NAN,
            #[cfg(feature = "bugs")]
            Aggregator::Avg if kvorum_bugs::has(kvorum_bugs::Bug::AggregationChanged) => {
                self.sum * count.recip()
            }
            Aggregator::Avg => dialect.choose(self.sum / count, self.mean()),
            Aggregator::Min => self.min,
            Aggregator::Max => self.max,
            Aggregator::Range => self.max - self.min,
            Aggregator::First => self.first.value,
            Aggregator::StdP => variance(count).sqrt(),
            Aggregator::StdS => variance(count - 1.0).sqrt(),
            Aggregator::VarP => variance(count),
            Aggregator::VarS => variance(count - 1.0),
        }
    }

    fn weighted(&self, &Edges { from, to, before, after }: &Edges) -> f64 {
        if self.count == 0 {
            let mean = |(a, b): (Sample, Sample)| (between(a, b, from).value + between(a, b, to).value) / 2.0;
            return before.zip(after).map_or(f64::NAN, mean);
        }
        let (start, until_last) = self.area_since(before, from);
        let end = after.map_or(self.last, |after| between(self.last, after, to));
        match end.time.abs_diff(start) {
            0 => self.last.value,
            time => (until_last + area(self.last, end)) / time as f64,
        }
    }
}

/// The point of the line from `a` to `b` at a time.
fn between(a: Sample, b: Sample, time: u64) -> Sample {
    Sample {
        time,
        value: a.value + (b.value - a.value) * time.abs_diff(a.time) as f64 / b.time.abs_diff(a.time) as f64,
    }
}

/// The area below that line.
fn area(a: Sample, b: Sample) -> f64 {
    (a.value + b.value) / 2.0 * b.time.abs_diff(a.time) as f64
}
