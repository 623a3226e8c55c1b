//! Reads a range of a series: its samples, or one row for each bucket.
//!
//! Contract: a query decodes only the chunks of its rows and of their neighbours. Backwards it gives the same values as forwards.

use super::aggregate::{Aggregator, Edges, Grid, Summary};
use super::{Dialect, MAX_TIME, Sample, Series};
use std::ops::Range;

/// The samples that a query sees.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) series: &'a Series,
    /// Earlier samples are hidden.
    pub(crate) floor: u64,
    /// A sample behind those of the series.
    pub(crate) latest: Option<Sample>,
    pub(crate) dialect: Dialect,
}

/// The samples that count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Counted {
    All,
    Numbers,
    Nans,
}

/// A range, and the filters of its samples.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) is_reverse: bool,
    /// Most rows; above 0.
    pub(crate) count: usize,
    /// The only timestamps, ascending.
    pub(crate) times: Option<Vec<u64>>,
    pub(crate) values: Option<std::ops::RangeInclusive<f64>>,
    pub(crate) buckets: Option<Buckets>,
}

/// The rows of a query that aggregates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Buckets {
    pub(crate) grid: Grid,
    /// The timestamp of a row lies this far before the end of its bucket.
    pub(crate) before_end: u64,
    /// Whether buckets without samples have rows, between the samples that pass the filters.
    pub(crate) with_empty: bool,
}

/// The result of a query. Each timestamp has the same number of values.
#[derive(Default, Debug)]
pub(crate) struct Rows {
    pub(crate) times: Vec<u64>,
    pub(crate) values: Vec<f64>,
}

impl Rows {
    pub(crate) fn row(&self, index: usize) -> &[f64] {
        let width = self.values.len() / self.times.len();
        &self.values[index * width..][..width]
    }

    fn of(samples: impl Iterator<Item = Sample>) -> Rows {
        let (times, values) = samples.map(|sample| (sample.time, sample.value)).unzip();
        Rows { times, values }
    }
}

impl View<'_> {
    fn range(&self, from: u64, to: u64, times: Option<&[u64]>) -> impl DoubleEndedIterator<Item = Sample> {
        let latest = self.latest.filter(|it| (from..=to).contains(&it.time));
        self.series.samples.range_near(from.max(self.floor), to, times).chain(latest)
    }
}

impl Query {
    pub(crate) fn new(from: u64, to: u64) -> Query {
        Query { from, to, is_reverse: false, count: usize::MAX, times: None, values: None, buckets: None }
    }

    /// About the number of samples and rows that the query handles.
    pub(crate) fn work(&self, series: &Series) -> usize {
        let most = self.times.as_ref().map_or(usize::MAX, |times| times.len() * super::chunk::SAMPLES);
        let samples = series.samples.work(self.from, self.to).min(most);
        let is_filtered = self.times.is_some() || self.values.is_some();
        match self.buckets {
            None if is_filtered => samples,
            None => samples.min(self.count.saturating_add(super::chunk::SAMPLES / 16)),
            Some(Buckets { grid, with_empty, .. }) => {
                let end = series.samples.newest().filter(|_| with_empty).map_or(0, |it| it.time.min(self.to));
                let rows = (end.saturating_sub(self.from) / grid.duration).min(self.count as u64) as usize;
                // The neighbours of the range may be far away.
                rows.saturating_add(if is_filtered { series.samples.len().min(most) } else { samples })
            }
        }
    }

    /// About the most rows of the result.
    pub(crate) fn max_rows(&self, series: &Series) -> usize {
        if self.count <= super::chunk::SAMPLES {
            return self.count;
        }
        let first = series.samples.first_time().unwrap_or(0).max(self.from);
        let last = series.samples.newest().map_or(0, |sample| sample.time).min(self.to);
        let steps = last.saturating_sub(first) / self.buckets.map_or(1, |buckets| buckets.grid.duration);
        self.work(series).min(self.count).min(steps as usize + 2)
    }

    /// The first rows, `most` at most. `aggregators` has one for each value of a bucket.
    pub(crate) fn run(&self, view: &View<'_>, aggregators: &[Aggregator], most: usize) -> Rows {
        let count = self.count.min(most);
        match self.buckets {
            Some(buckets) => self.aggregate(view, buckets, aggregators, count).unwrap_or_default(),
            None if self.is_reverse => {
                Rows::of(self.scan(view, self.from, self.to, Counted::All).rev().take(count))
            }
            None => Rows::of(self.scan(view, self.from, self.to, Counted::All).take(count)),
        }
    }

    /// The samples from `from` to `to` that pass the filters.
    fn scan(
        &self,
        view: &View<'_>,
        from: u64,
        to: u64,
        counted: Counted,
    ) -> impl DoubleEndedIterator<Item = Sample> {
        let times = self.times.as_deref().unwrap_or_default();
        let (from, to) =
            (times.first().map_or(from, |it| from.max(*it)), times.last().map_or(to, |it| to.min(*it)));
        view.range(from, to, self.times.as_deref()).filter(move |sample| {
            (counted == Counted::All || sample.value.is_nan() == (counted == Counted::Nans))
                && self.values.as_ref().is_none_or(|values| values.contains(&sample.value))
                && (times.is_empty() || times.binary_search(&sample.time).is_ok())
        })
    }

    /// With EMPTY: the consecutive numbers of the buckets that have rows, whatever COUNT is. It builds none of them.
    pub(crate) fn filled_buckets(&self, view: &View<'_>) -> Option<Range<u64>> {
        let grid = self.buckets.filter(|buckets| buckets.with_empty)?.grid;
        let (from, to) = self.filled_span(view, grid)?;
        let number = |time: u64| (grid.bucket(time).end - 1) / grid.duration;
        Some(number(from)..number(to) + 1)
    }

    /// The part of the range that EMPTY fills.
    fn filled_span(&self, view: &View<'_>, grid: Grid) -> Option<(u64, u64)> {
        let (first, last) = match view.dialect {
            Dialect::Level2 => {
                (view.range(0, MAX_TIME, None).next()?, view.range(0, MAX_TIME, None).next_back()?)
            }
            Dialect::Module => {
                let scan = |from: u64, to: u64| self.scan(view, from, to, Counted::All);
                let first = scan(0, self.from).next_back().or_else(|| scan(self.from, self.to).next())?;
                let last = scan(self.to, MAX_TIME).next().or_else(|| scan(self.from, self.to).next_back())?;
                (first, last)
            }
        };
        let from = self.from.max(grid.bucket(first.time).start);
        let to = self.to.min(grid.bucket(last.time).end - 1);
        (from <= to).then_some((from, to))
    }

    /// The part of the range that has the rows; `None` if there are none.
    fn span(&self, view: &View<'_>, buckets: Buckets, counted: Counted, count: usize) -> Option<(u64, u64)> {
        let (grid, mut from, mut to) = (buckets.grid, self.from, self.to);
        if buckets.with_empty {
            (from, to) = self.filled_span(view, grid)?;
        }
        if self.is_reverse && buckets.with_empty {
            from = from.max(grid.bucket(to).end.saturating_sub(grid.duration.saturating_mul(count as u64)));
        } else if self.is_reverse && count <= view.series.samples.work(from, to) + 1 {
            let mut start = u64::MAX;
            let mut starts = self.scan(view, from, to, counted).rev().filter_map(|sample| {
                (sample.time < start).then(|| grid.bucket(sample.time).start).inspect(|new| start = *new)
            });
            from = from.max(starts.nth(count - 1).unwrap_or(0));
        }
        (from <= to).then_some((from, to))
    }

    fn aggregate(
        &self,
        view: &View<'_>,
        buckets: Buckets,
        aggregators: &[Aggregator],
        count: usize,
    ) -> Option<Rows> {
        let with_nan = aggregators.iter().any(|it| it.counts_nan());
        let counted = match with_nan {
            true if aggregators.iter().all(|it| *it == Aggregator::CountNan) => {
                view.dialect.choose(Counted::All, Counted::Nans)
            }
            true => Counted::All,
            false => Counted::Numbers,
        };
        let (mut from, to) = self.span(view, buckets, counted, count)?;
        let is_weighted = aggregators.contains(&Aggregator::Twa);
        let looks_back =
            is_weighted || (buckets.with_empty || with_nan) && aggregators.contains(&Aggregator::Last);
        let mut before = (looks_back && from > 0)
            .then(|| self.scan(view, 0, from - 1, Counted::Numbers).next_back())
            .flatten();
        let mut ahead = is_weighted.then(|| self.scan(view, from, MAX_TIME, Counted::Numbers).peekable());
        let (mut samples, mut rows) = (self.scan(view, from, to, counted).peekable(), Rows::default());
        while from <= to && rows.times.len() < count {
            let Some(time) = buckets.with_empty.then_some(from).or(samples.peek().map(|it| it.time)) else {
                break;
            };
            let (bucket, mut summary) = (buckets.grid.bucket(time), Summary::default());
            while let Some(sample) = samples.next_if(|it| it.time < bucket.end) {
                summary.add(sample);
            }
            let after = ahead.as_mut().and_then(|ahead| {
                while ahead.next_if(|it| it.time < bucket.end && it.time <= to).is_some() {}
                ahead.peek().copied()
            });
            let edges =
                Edges { from: bucket.start.max(self.from), to: bucket.end.min(self.to), before, after };
            rows.times.push(bucket.end.saturating_sub(buckets.before_end).min(MAX_TIME));
            rows.values.extend(
                aggregators.iter().map(|aggregator| summary.value(*aggregator, &edges, view.dialect)),
            );
            (before, from) = (summary.last().or(before), bucket.end);
        }
        if self.is_reverse {
            rows.times.reverse();
            rows.values.reverse();
            rows.values.chunks_mut(aggregators.len()).for_each(<[f64]>::reverse);
        }
        Some(rows)
    }
}
