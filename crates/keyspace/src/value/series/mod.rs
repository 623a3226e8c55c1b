//! A time series: samples, labels, and the rules that downsample it.
//!
//! Samples beyond the retention are hidden at once, and removed chunk by chunk at later writes. The rules first fold them into their
//! running aggregates, so a late sample still gives the result for its whole bucket.

pub(crate) mod aggregate;
mod chunk;
pub(crate) mod compaction;
mod horizon;
mod index;
pub(crate) mod level_2;
mod open_bucket;
pub(crate) mod query;
mod rule;
mod samples;
pub(crate) mod settings;
#[cfg(test)]
mod tests;
mod texts;

use super::{Content, Data, Large};
use crate::{Feature, FeatureLevel};
pub(crate) use chunk::integer;
pub(crate) use horizon::SampleChange;
use kvorum_value::allocation::{block, charge};
use kvorum_value::defragment_fields;
pub(crate) use open_bucket::OpenBucket;
pub(crate) use rule::Rule;
pub(crate) use samples::Packing;
use samples::Samples;
use std::sync::Arc;
pub(crate) use texts::Builder;

/// The highest timestamp.
pub(crate) const MAX_TIME: u64 = i64::MAX as u64;
/// Most labels of a series.
pub(crate) const MAX_LABELS: usize = 128;
/// Most bytes of the name of a label, and of its value.
pub(crate) const MAX_LABEL_BYTES: usize = 4096;
/// Most rules of a series.
pub(crate) const MAX_RULES: usize = 32;

/// Nominal bytes of an empty series.
const SERIES_CHARGE: usize = 256;
/// Nominal bytes of a label with its element of the index, and of a rule, beside their texts.
const PART_CHARGE: usize = 64;

/// A value at a time in milliseconds.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Sample {
    pub(crate) time: u64,
    pub(crate) value: f64,
}

/// A time series.
#[derive(Clone, Debug)]
pub struct Series {
    pub(crate) samples: Samples,
    pub(crate) packing: Packing,
    /// 0 keeps all samples.
    pub(crate) retention_ms: u64,
    pub(crate) on_duplicate: Duplicate,
    /// A new sample is dropped if its time and its value differ by at most this from those of the newest.
    pub(crate) ignore: (u64, f64),
    labels: Labels,
    /// Their nominal and allocated bytes, so that a new sample need not look at them.
    label_bytes: usize,
    labels_allocated: usize,
    /// The labels before a change, until the database has updated its index.
    pub(crate) former_labels: Option<Labels>,
    /// A rule counts only while its destination names this series as its source.
    pub(crate) rules: Vec<Rule>,
    pub(crate) source: Option<Vec<u8>>,
}

/// Names and values, in the order in which they were given.
pub(crate) type Labels = Arc<[[Box<[u8]>; 2]]>;

/// The behaviour of time series at a feature level.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dialect {
    /// As released in 0.2, and frozen.
    Level2,
    /// As recorded from RedisTimeSeries.
    Module,
}

impl Dialect {
    pub(crate) fn at(level: u16) -> Dialect {
        if level.supports(Feature::Redis86) { Dialect::Module } else { Dialect::Level2 }
    }

    pub(crate) fn choose<T>(self, level_2: T, module: T) -> T {
        if self == Dialect::Level2 { level_2 } else { module }
    }
}

/// The policy for a sample whose timestamp is taken. The numbers are persisted and frozen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Duplicate {
    Block = 0,
    First = 1,
    Last = 2,
    Min = 3,
    Max = 4,
    Sum = 5,
}

impl Duplicate {
    /// By their numbers.
    pub(crate) const ALL: [(&str, Duplicate); 6] = [
        ("block", Duplicate::Block),
        ("first", Duplicate::First),
        ("last", Duplicate::Last),
        ("min", Duplicate::Min),
        ("max", Duplicate::Max),
        ("sum", Duplicate::Sum),
    ];

    /// The value that stays; `None` refuses the new one.
    pub(crate) fn merge(self, old: f64, new: f64) -> Option<f64> {
        match self {
            Duplicate::Block => None,
            Duplicate::First => Some(if old.is_nan() { new } else { old }),
            Duplicate::Last => Some(if new.is_nan() { old } else { new }),
            _ if old.is_nan() != new.is_nan() => None,
            Duplicate::Min => Some(if new < old { new } else { old }),
            Duplicate::Max => Some(if new > old { new } else { old }),
            Duplicate::Sum => Some(old + new),
        }
    }
}

impl Default for Series {
    fn default() -> Series {
        Series {
            samples: Samples::default(),
            packing: Packing { chunk_bytes: 4096, is_plain: false },
            retention_ms: 0,
            on_duplicate: Duplicate::Block,
            ignore: (0, 0.0),
            labels: Labels::default(),
            label_bytes: 0,
            labels_allocated: 0,
            former_labels: None,
            rules: Vec::new(),
            source: None,
        }
    }
}

impl From<Series> for Data {
    fn from(series: Series) -> Data {
        Data::Large(Large::Series(Box::new(series)))
    }
}

impl Series {
    /// The series that a value is, if it is one.
    #[inline]
    pub(crate) fn of(content: Content<'_>) -> Option<&Series> {
        if let Content::Large(Large::Series(series)) = content { Some(series) } else { None }
    }

    pub(crate) fn of_mut(data: &mut Data) -> Option<&mut Series> {
        if let Data::Large(Large::Series(series)) = data { Some(series) } else { None }
    }

    pub(crate) fn prefetch(&self) {
        super::prefetch(self);
        super::prefetch(&self.labels);
        super::prefetch(&self.rules);
        self.samples.prefetch();
    }

    /// Nominal bytes.
    pub(crate) fn size(&self) -> usize {
        let links = self.rules.iter().map(|rule| &rule.destination).chain(&self.source).map(Vec::len);
        SERIES_CHARGE
            + self.samples.size()
            + self.label_bytes
            + links.map(|len| len + PART_CHARGE).sum::<usize>()
    }

    pub(super) fn allocated(&self) -> usize {
        const SERIES_BYTES: usize = charge::<Series>(320);
        const RULE_BYTES: usize = charge::<Rule>(64);
        let source = self.source.as_ref().map_or(0, |key| block(key.len()));
        let rules =
            block(self.rules.len() * RULE_BYTES) + self.rules.iter().map(Rule::allocated).sum::<usize>();
        let index = if self.rules.is_empty() { 0 } else { self.samples.index_bytes() };
        SERIES_BYTES + self.samples.allocated() + self.labels_allocated + source + rules + index
    }

    /// Accounted bytes at a feature level.
    pub(crate) fn size_at(&self, level: u16) -> usize {
        if level.supports(Feature::AllocatedSizes) { self.allocated() } else { self.size() }
    }

    pub(crate) fn labels(&self) -> &Labels {
        &self.labels
    }

    /// Returns the labels before.
    pub(crate) fn set_labels(&mut self, labels: Labels) -> Labels {
        self.label_bytes = labels.iter().map(|[name, value]| name.len() + value.len() + PART_CHARGE).sum();
        self.labels_allocated = labels_allocated(&labels);
        std::mem::replace(&mut self.labels, labels)
    }

    pub(crate) fn label(&self, name: &[u8]) -> Option<&[u8]> {
        self.labels.iter().find(|[own, _]| **own == *name).map(|[_, value]| &**value)
    }

    /// The lowest timestamp within the retention.
    pub(crate) fn floor(&self) -> u64 {
        let newest = self.samples.newest().filter(|_| self.retention_ms > 0);
        newest.map_or(0, |newest| newest.time.saturating_sub(self.retention_ms))
    }

    /// Number of samples within the retention.
    pub(crate) fn len(&self) -> usize {
        let Some(hidden) = self.floor().checked_sub(1) else { return self.samples.len() };
        // Level 2 may have left a large bucket beyond the retention.
        if self.samples.work(0, hidden) > self.samples.work(hidden, MAX_TIME) {
            self.samples.count_from(hidden + 1, usize::MAX)
        } else {
            self.samples.len() - self.samples.count_until(hidden)
        }
    }

    /// Whether a rule has running aggregates, which level 2 cannot store.
    pub(crate) fn has_running_rules(&self) -> bool {
        self.rules.iter().any(|rule| rule.running.is_some())
    }

    /// Builds or drops the chunk index after a change of the rules.
    #[inline]
    pub(crate) fn update_index(&mut self) {
        self.samples.set_indexed(!self.rules.is_empty());
    }

    /// Summarises the chunks that the rules count, so that no later write has to.
    fn cache_summaries(&mut self) {
        self.update_index();
        if let Some(since) = self.rules.iter().map(|rule| rule.since).min() {
            self.samples.cache_summary(since..MAX_TIME);
        }
    }

    /// The lowest timestamp that a query or a rule may need.
    fn needed(&self) -> u64 {
        let rules = self.rules.iter().filter(|rule| rule.running.is_none());
        rules.map(|rule| rule.grid.bucket(self.floor()).start).fold(self.floor(), u64::min)
    }

    /// Removes the chunks that are not needed any more.
    pub(crate) fn trim(&mut self) {
        self.trim_at_most(usize::MAX);
    }

    fn trim_at_most(&mut self, chunks: usize) {
        if self.retention_ms > 0
            && let Some(time) = self.samples.trim_point(self.needed(), chunks)
        {
            self.fold(time);
            self.samples.trim(time);
        }
    }

    /// Removes all samples that are not needed any more, so that a lower floor does not show them again.
    pub(crate) fn trim_exactly(&mut self) {
        let needed = self.needed();
        if self.samples.first_time().is_some_and(|first| first < needed) {
            self.fold(needed);
            self.samples.remove(0, needed - 1, self.packing);
        }
    }

    fn fold(&mut self, time: u64) {
        for rule in &mut self.rules {
            rule.fold(&self.samples, time);
        }
    }

    /// Adds a sample, or replaces the one of its timestamp. The rules do not see it.
    pub(crate) fn put(&mut self, Sample { time, value }: Sample) {
        self.update_index();
        let chunks = self.samples.chunk_count();
        self.samples.put(Sample { time, value: canonical(value) }, self.packing);
        if self.samples.chunk_count() > chunks
            && let Some(start) =
                self.rules.iter().map(|rule| rule.grid.bucket(time).start.max(rule.since)).min()
        {
            self.samples.cache_summary(start..time);
        }
    }

    /// The first and the last timestamp from `from` to `to` that are within the retention.
    pub(crate) fn visible_ends(&self, from: u64, to: u64) -> Option<(u64, u64)> {
        let mut times = self.samples.range(from.max(self.floor()), to).map(|sample| sample.time);
        let first = times.next()?;
        Some((first, times.next_back().unwrap_or(first)))
    }

    /// Removes the samples from `from` to `to` that are within the retention, and returns their number. Without any, nothing changes.
    pub(crate) fn remove(&mut self, from: u64, to: u64) -> usize {
        let Some(first) = self.samples.range(from.max(self.floor()), to).next() else { return 0 };
        self.trim_exactly();
        self.samples.remove(first.time, to, self.packing)
    }
}

/// The value to store. The bits of a computed NaN depend on the CPU.
fn canonical(value: f64) -> f64 {
    const NAN: f64 = f64::from_bits(0x7ff8 << 48);
    if value.is_nan() { NAN } else { value }
}

/// Allocated bytes of labels, with their elements in the index.
fn labels_allocated(labels: &Labels) -> usize {
    const HEAD_BYTES: usize = 16;
    const PAIR_BYTES: usize = 32;
    const INDEXED_BYTES: usize = 22;
    if labels.is_empty() {
        return 0;
    }
    let texts: usize = labels.iter().flatten().map(|text| block(text.len())).sum();
    block(HEAD_BYTES + labels.len() * PAIR_BYTES) + texts + (labels.len() + 1) * INDEXED_BYTES
}

/// The labels with these names and values; `None` if one cannot be named in a filter, stands twice, or exceeds a limit.
pub(crate) fn labels(pairs: &[[&[u8]; 2]]) -> Option<Labels> {
    let is_valid = |(at, pair): (usize, &[&[u8]; 2])| {
        pair.iter().all(|text| (1..=MAX_LABEL_BYTES).contains(&text.len()))
            && !pair[1].iter().any(|byte| b"(),".contains(byte))
            && pairs[..at].iter().all(|other| other[0] != pair[0])
    };
    let are_valid = pairs.len() <= MAX_LABELS && pairs.iter().enumerate().all(is_valid);
    are_valid.then(|| pairs.iter().map(|pair| pair.map(Box::from)).collect())
}

/// Whether CHUNK_SIZE may have this value.
pub(crate) fn is_chunk_size(bytes: u64) -> bool {
    (48..=1 << 20).contains(&bytes) && bytes.is_multiple_of(8)
}

defragment_fields!(Series: samples, labels, rules, source);
