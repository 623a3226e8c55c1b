//! Recovers the open buckets of a running RedisTimeSeries, which shows only their current results.
//!
//! The stored samples give the running aggregates, unless the retention has removed some or the rule is younger than its bucket.
//! The result alone is then enough for every aggregator that keeps a single number.

use super::chunk;
use super::head::SeriesHead;
use super::rule::{SeriesRule, count_of};
use crate::value::series::aggregate::Aggregator;
use crate::value::series::{OpenBucket, Sample};
use kvorum_value::ModuleSource;

/// The relative difference that rounding explains.
const TOLERANCE: f64 = 1e-9;

impl SeriesHead {
    /// The timestamp and value of the newest sample.
    pub fn newest(&self) -> (u64, f64) {
        (self.newest.time, self.newest.value)
    }

    /// Sets the open buckets from the fields after the head, and from each destination's reply to `TS.GET … LATEST`.
    ///
    /// Returns the destinations whose buckets are only estimates; `None` if the chunks are malformed.
    pub fn recover_buckets(
        &mut self,
        chunks: &mut dyn ModuleSource,
        results: &[Option<(u64, f64)>],
    ) -> Option<Vec<Vec<u8>>> {
        let starts = self.rules.iter().map(|rule| rule.grid.bucket(self.newest.time).start);
        let mut buckets: Vec<_> = starts.map(|start| OpenBucket { start, ..OpenBucket::default() }).collect();
        let mut previous: Option<Sample> = None;
        let mut oldest = u64::MAX;
        for _ in 0..chunks.unsigned()? {
            chunk::read(chunks, self.packing.is_plain, &mut |sample| {
                if previous.is_some_and(|previous| previous.time >= sample.time) {
                    return None;
                }
                oldest = oldest.min(sample.time);
                for open in buckets.iter_mut().filter(|open| open.start <= sample.time) {
                    add(open, previous, sample);
                }
                if !sample.value.is_nan() {
                    previous = Some(sample);
                }
                Some(())
            })?;
        }
        let floor = self.newest.time.saturating_sub(self.retention_ms);
        let mut estimated = Vec::new();
        for ((rule, mut open), result) in self.rules.iter_mut().zip(buckets).zip(results) {
            let Some((_, result)) = result.filter(|(time, _)| *time == open.start) else { continue };
            // Constant samples give the right average with any count, so a matching result does not prove that none is missing.
            let may_be_trimmed = self.retention_ms > 0 && open.start < oldest.min(floor);
            if may_be_trimmed && rule.aggregator == Aggregator::Avg && oldest < self.newest.time {
                // The average so far weighs as if the removed samples had arrived at the rate of the stored ones.
                let rate = open.count.saturating_sub(1) as f64 / (self.newest.time - oldest) as f64;
                open.count =
                    count_of(open.count as f64 + rate * (oldest - open.start) as f64).unwrap_or(open.count);
            }
            let is_consistent = adjust(rule, &mut open, result)?;
            if !is_consistent || may_be_trimmed && has_hidden_state(rule.aggregator) {
                estimated.push(rule.destination.clone());
            }
            rule.open = Some(open);
        }
        Some(estimated)
    }
}

fn has_hidden_state(aggregator: Aggregator) -> bool {
    use Aggregator::{Avg, Range, StdP, StdS, Twa, VarP, VarS};
    matches!(aggregator, Avg | Range | StdP | StdS | VarP | VarS | Twa)
}

/// `previous` is the newest earlier sample that is a number.
fn add(open: &mut OpenBucket, previous: Option<Sample>, sample: Sample) {
    let Sample { time, value } = sample;
    if value.is_nan() {
        open.nans += 1;
        return;
    }
    if open.count == 0 {
        let area_from = if previous.is_some() { open.start } else { time };
        *open = OpenBucket { first: value, min: value, max: value, area_from, ..*open };
    }
    if let Some(previous) = previous {
        let width = (time - previous.time.max(open.start)) as f64;
        let slope = (value - previous.value) / (time - previous.time) as f64;
        open.area += (value - slope * width / 2.0) * width;
    }
    open.count += 1;
    open.sum += value;
    open.squares += value * value;
    open.min = if value < open.min { value } else { open.min };
    open.max = if value > open.max { value } else { open.max };
    open.last = sample;
}

/// Makes the aggregates agree with the module's result as far as possible. Returns false if it contradicts the samples.
fn adjust(rule: &SeriesRule, open: &mut OpenBucket, result: f64) -> Option<bool> {
    let is_close = |own: f64, other: f64| (own - other).abs() <= TOLERANCE * other.abs();
    open.count = open.count.max(1);
    let count = open.count as f64;
    let squares_for = |variance: f64, divisor: f64| variance * divisor + open.sum * open.sum / count;
    match rule.aggregator {
        Aggregator::Range => return Some(is_close(open.max - open.min, result)),
        Aggregator::VarP => return Some(is_close(open.squares, squares_for(result, count))),
        Aggregator::VarS => return Some(is_close(open.squares, squares_for(result, count - 1.0))),
        Aggregator::StdP => return Some(is_close(open.squares, squares_for(result * result, count))),
        Aggregator::StdS => return Some(is_close(open.squares, squares_for(result * result, count - 1.0))),
        Aggregator::Sum => open.sum = result,
        Aggregator::Min => open.min = result,
        Aggregator::Max => open.max = result,
        Aggregator::First => open.first = result,
        Aggregator::Last => open.last.value = result,
        Aggregator::CountNan => open.nans = count_of(result)?,
        Aggregator::Count | Aggregator::CountAll => {
            open.count = count_of(result)?;
            open.nans = 0;
        }
        Aggregator::Avg => {
            open.mean = result;
            if !is_close(open.sum / count, result) {
                open.sum = result * count;
                return Some(false);
            }
        }
        Aggregator::Twa => {
            let area = result * (open.last.time - open.area_from) as f64;
            return Some(is_close(std::mem::replace(&mut open.area, area), area));
        }
    }
    Some(true)
}
