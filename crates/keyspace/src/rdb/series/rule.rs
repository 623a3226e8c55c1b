//! A compaction rule in the format of RedisTimeSeries, which stores only the running aggregates that the rule's aggregator needs.

use super::head::WITH_NAN;
use crate::rdb::module::ModuleWriter;
use crate::value::series::aggregate::Aggregator::{
    self, Avg, Count, CountAll, CountNan, First, Last, Max, Min, Range, StdP, StdS, Sum, Twa, VarP, VarS,
};
use crate::value::series::aggregate::Grid;
use crate::value::series::{MAX_TIME, OpenBucket, Rule, Sample, Series};
use kvorum_value::{ModuleSink, ModuleSource};

/// By the module's numbers, which start at 1.
const AGGREGATORS: [Aggregator; 15] =
    [Min, Max, Sum, Avg, Count, First, Last, Range, StdP, StdS, VarP, VarS, Twa, CountNan, CountAll];
/// The bucket start of a rule that has seen no sample.
const NO_BUCKET: u64 = u64::MAX;
/// The highest sample count that a double holds exactly.
const MAX_COUNT: u64 = 1 << 53;

/// A serialized compaction rule with its open bucket.
#[derive(Debug)]
pub struct SeriesRule {
    /// The key that the rule writes to.
    pub destination: Vec<u8>,
    pub(super) aggregator: Aggregator,
    pub(super) grid: Grid,
    pub(super) open: Option<OpenBucket>,
    /// Kvorum's own [state](Series::rule_state), which takes precedence. Empty if it is unknown.
    pub(super) state: Vec<u8>,
}

impl SeriesRule {
    /// A rule as TS.INFO lists it, without an open bucket. `None` for an unknown aggregator or invalid times.
    pub fn new(destination: &[u8], aggregator: &[u8], duration_ms: u64, align_ms: u64) -> Option<SeriesRule> {
        Some(SeriesRule {
            destination: destination.to_vec(),
            aggregator: AGGREGATORS
                .into_iter()
                .find(|it| it.name().as_bytes().eq_ignore_ascii_case(aggregator))?,
            grid: grid(duration_ms, align_ms)?,
            open: None,
            state: Vec::new(),
        })
    }

    pub(super) fn of(rule: &Rule, series: &Series) -> SeriesRule {
        SeriesRule {
            destination: rule.destination.clone(),
            aggregator: rule.aggregator,
            grid: rule.grid,
            open: series.open_bucket(rule),
            state: Vec::new(),
        }
    }

    /// Adds the rule to a series that has all its samples. `None` if its state is malformed.
    pub(super) fn resume_in(&self, series: &mut Series) -> Option<()> {
        let rule = Rule::new(self.destination.clone(), self.aggregator, self.grid);
        if !self.state.is_empty() {
            return series.restore_rule(rule, &self.state);
        }
        series.import_rule(rule, self.open);
        Some(())
    }

    /// Whether a module without NaN samples would misread the rule.
    pub(super) fn needs_nan(&self) -> bool {
        matches!(self.aggregator, CountNan | CountAll) || self.open.is_some_and(|open| open.count == 0)
    }

    /// The number of samples of a bucket that the aggregator uses.
    fn counted(&self, open: &OpenBucket) -> u64 {
        match self.aggregator {
            CountNan => open.nans,
            CountAll => open.count.saturating_add(open.nans),
            _ => open.count,
        }
    }

    pub(super) fn read(version: u16, fields: &mut dyn ModuleSource) -> Option<SeriesRule> {
        let destination = fields.text()?;
        let grid = grid(fields.unsigned()?, fields.unsigned()?)?;
        let aggregator = *AGGREGATORS.get(fields.unsigned()?.checked_sub(1)? as usize)?;
        let start = fields.unsigned().filter(|start| *start <= MAX_TIME || *start == NO_BUCKET)?;
        let has_samples = version < WITH_NAN || fields.unsigned()? != 0;
        let mut open = OpenBucket { start, count: has_samples.into(), ..OpenBucket::default() };
        read_aggregates(aggregator, fields, &mut open)?;
        Some(SeriesRule {
            destination,
            aggregator,
            grid,
            open: (start != NO_BUCKET).then_some(open),
            state: Vec::new(),
        })
    }

    pub(super) fn write(&self, version: u16, out: &mut ModuleWriter<'_>) {
        let index =
            AGGREGATORS.iter().position(|it| *it == self.aggregator).expect("all aggregators are listed");
        let start = self.open.map_or(NO_BUCKET, |open| open.start);
        let open = self.open.unwrap_or_default();
        let count = self.counted(&open);
        let is_empty = count == 0;
        out.text(&self.destination);
        out.unsigned(&[self.grid.duration, self.grid.align, index as u64 + 1, start]);
        if version >= WITH_NAN {
            out.unsigned(&[(!is_empty).into()]);
        }
        match self.aggregator {
            Min | Max | Range => {
                out.double(if is_empty || self.aggregator == Min { f64::MIN } else { open.max });
                out.double(if is_empty || self.aggregator == Max { f64::MAX } else { open.min });
            }
            Sum => out.double(open.sum),
            Last => out.double(open.last.value),
            Count | CountNan | CountAll => out.double(count as f64),
            Avg => {
                let has_overflowed = !open.sum.is_finite();
                out.double(if has_overflowed { open.mean } else { open.sum });
                out.double(count as f64);
                out.unsigned(&[has_overflowed.into()]);
            }
            First => {
                out.double(open.first);
                out.unsigned(&[is_empty.into()]);
            }
            StdP | StdS | VarP | VarS => {
                out.double(open.sum);
                out.double(open.squares);
                out.unsigned(&[count]);
            }
            Twa => {
                let end = self.open.map_or(0, |open| self.grid.bucket(open.start).end);
                let is_first_bucket = is_empty || open.area_from > open.start;
                out.double(open.area);
                out.unsigned(&[open.last.time]);
                out.double(open.last.value);
                out.unsigned(&[
                    open.start,
                    end,
                    open.area_from,
                    open.last.time,
                    is_first_bucket.into(),
                    count,
                    0,
                ]);
            }
        }
    }
}

fn grid(duration: u64, align: u64) -> Option<Grid> {
    ((1..=MAX_TIME).contains(&duration) && align <= MAX_TIME).then_some(Grid { duration, align })
}

/// A number of samples that the module keeps as a double.
pub(super) fn count_of(number: f64) -> Option<u64> {
    (0.0..=MAX_COUNT as f64).contains(&number).then_some(number as u64)
}

fn read_aggregates(
    aggregator: Aggregator,
    fields: &mut dyn ModuleSource,
    open: &mut OpenBucket,
) -> Option<()> {
    match aggregator {
        Min | Max | Range => {
            open.max = fields.double()?;
            open.min = fields.double()?;
        }
        Sum => open.sum = fields.double()?,
        Last => open.last = Sample { time: open.start, value: fields.double()? },
        Count | CountAll => open.count = count_of(fields.double()?)?,
        CountNan => {
            open.count = 0;
            open.nans = count_of(fields.double()?)?;
        }
        Avg => {
            let value = fields.double()?;
            open.count = count_of(fields.double()?)?;
            let has_overflowed = fields.unsigned()? != 0;
            open.sum = if has_overflowed { f64::INFINITY } else { value };
            open.mean = if has_overflowed { value } else { value / open.count.max(1) as f64 };
        }
        First => {
            open.first = fields.double()?;
            open.count = (fields.unsigned()? == 0).into();
        }
        StdP | StdS | VarP | VarS => {
            open.sum = fields.double()?;
            open.squares = fields.double()?;
            open.count = fields.at_most(MAX_COUNT)?;
        }
        Twa => {
            open.area = fields.double()?;
            open.last = Sample { time: fields.at_most(MAX_TIME)?, value: fields.double()? };
            let _bucket = fields.unsigned()?..fields.unsigned()?;
            open.area_from = fields.unsigned()?.min(open.last.time);
            let _area_to = fields.unsigned()?;
            let _is_first_bucket = fields.unsigned()?;
            open.count = fields.at_most(MAX_COUNT)?;
            let _is_reversed = fields.unsigned()?;
        }
    }
    Some(())
}
