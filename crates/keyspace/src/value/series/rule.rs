//! A compaction rule and its running aggregates.
//!
//! An appended sample updates the summary of the open bucket. A late or deleted one recomputes its bucket from the chunk index. Retention
//! folds samples into a summary before it removes them, so the oldest bucket that can change stays complete.
//!
//! Contract: a bucket before that one is never recomputed. Any state that a dump holds is harmless.

use super::aggregate::{Aggregator, Edges, Grid, Summary};
use super::index::End;
use super::samples::Samples;
use super::{Dialect, MAX_TIME, Sample};
use kvorum_value::allocation::{block, charge};
use kvorum_value::{DefragStep, Defragment, defragment_fields};
use std::ops::{ControlFlow, Range};

/// Writes one sample for each bucket to another series.
#[derive(Clone, Debug)]
pub(crate) struct Rule {
    pub(crate) destination: Vec<u8>,
    pub(crate) aggregator: Aggregator,
    pub(crate) grid: Grid,
    /// Earlier samples were there before the rule. They do not count until one of them changes.
    pub(crate) since: u64,
    /// It comes from the module's format, whose samples may begin anywhere in a bucket.
    pub(super) is_imported: bool,
    /// `None` until the first write at level 3. So long, the source keeps whole buckets.
    pub(super) running: Option<Box<Running>>,
}

/// What a rule knows beside the stored samples.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Running {
    /// Retention has removed no sample from this time on.
    pub(super) horizon: u64,
    /// The removed samples of the horizon's bucket.
    pub(super) expired: Summary,
    /// For `twa`: the last removed number before that bucket.
    pub(super) before: Option<Sample>,
    /// The bucket of the newest sample without that sample, which counters overwrite. `None` if it must be recomputed.
    pub(super) open: Option<Summary>,
    /// Earlier buckets may have lost samples unrecorded, so a change [checks](super::horizon) them against the destination.
    pub(super) unverified_until: u64,
}

impl Rule {
    /// A rule that counts all samples.
    pub(crate) fn new(destination: Vec<u8>, aggregator: Aggregator, grid: Grid) -> Rule {
        Rule { destination, aggregator, grid, since: 0, is_imported: false, running: None }
    }

    /// Allocated bytes of its own blocks. The aggregates count before they exist, so that an upgrade can predict the size.
    pub(super) fn allocated(&self) -> usize {
        const RUNNING_BYTES: usize = charge::<Running>(256);
        block(self.destination.len()) + RUNNING_BYTES
    }

    pub(super) fn state(&self) -> Running {
        self.running.as_deref().copied().unwrap_or_default()
    }

    pub(super) fn state_mut(&mut self) -> &mut Running {
        self.running.get_or_insert_default()
    }

    /// Whether retention may have removed samples at or after `time`.
    pub(crate) fn is_trimmed_beyond(&self, time: u64) -> bool {
        self.state().horizon > time
    }

    /// A timestamp in the open bucket. After deletions, that bucket may have only expired samples.
    pub(super) fn head(&self, samples: &Samples) -> Option<u64> {
        let expired = self.running.as_ref().filter(|state| !state.expired.is_empty());
        samples.newest().map(|newest| newest.time).max(expired.map(|state| state.horizon))
    }

    /// The times of the closed buckets that can be recomputed.
    pub(super) fn recomputable(&self, samples: &Samples) -> Range<u64> {
        let open = self.head(samples).map_or(0, |head| self.grid.bucket(head).start);
        self.grid.bucket(self.state().horizon).start..open
    }

    /// The open bucket and its summary; `None` if the rule has seen no sample in it.
    pub(super) fn open_summary(&self, samples: &Samples) -> Option<(Range<u64>, Summary)> {
        let bucket = self.grid.bucket(self.head(samples)?);
        let state = self.state();
        let summary = match state.open.zip(samples.newest()) {
            Some((open, newest)) => open.merged(Summary::of([newest])),
            None => self.recompute(samples, bucket.clone()),
        };
        (!summary.is_empty() && state.horizon < bucket.end).then_some((bucket, summary))
    }

    /// The sample that LATEST adds to the destination.
    pub(crate) fn latest(&self, samples: &Samples) -> Option<Sample> {
        let (bucket, summary) = self.open_summary(samples)?;
        (summary.count > 0 || self.aggregator.counts_nan()).then(|| self.finish(samples, bucket, &summary))
    }

    /// The sample of a closed bucket; `None` if it has nothing that the aggregator counts.
    pub(super) fn result(&self, samples: &Samples, bucket: Range<u64>, summary: &Summary) -> Option<Sample> {
        let has_samples = match self.aggregator {
            Aggregator::CountNan => summary.nans > 0,
            Aggregator::CountAll => !summary.is_empty(),
            _ => summary.count > 0,
        };
        has_samples.then(|| self.finish(samples, bucket, summary))
    }

    pub(super) fn finish(&self, samples: &Samples, bucket: Range<u64>, summary: &Summary) -> Sample {
        let edges = Edges {
            from: bucket.start,
            to: bucket.end.min(MAX_TIME),
            before: self.number_before(samples, bucket.start),
            after: self.number_from(samples, bucket.end),
        };
        Sample { time: bucket.start, value: summary.value(self.aggregator, &edges, Dialect::Module) }
    }

    /// Counts the sample that was the newest until one was appended at `time`. Returns the result of its bucket, if that is closed now.
    pub(super) fn advance(&mut self, samples: &Samples, previous: Sample, time: u64) -> Option<Sample> {
        let bucket = self.grid.bucket(previous.time);
        match &mut self.state_mut().open {
            Some(open) => open.add(previous),
            None => self.state_mut().open = Some(self.recompute(samples, bucket.start..previous.time + 1)),
        }
        if time < bucket.end {
            return None;
        }
        let summary = self.state_mut().open.replace(Summary::default())?;
        self.result(samples, bucket, &summary)
    }

    /// The summary of a bucket, or of its beginning, with its expired samples.
    pub(super) fn recompute(&self, samples: &Samples, times: Range<u64>) -> Summary {
        let Running { horizon, expired, .. } = self.state();
        let mut from = times.start.max(self.since);
        // The area below the expired samples cannot take a sample between them.
        if self.aggregator == Aggregator::Twa && expired.count > 0 {
            from = from.max(expired.last.time + 1);
        }
        let stored = samples.summary(from..times.end);
        if self.grid.bucket(horizon).start == times.start { expired.merged(stored) } else { stored }
    }

    /// Keeps what the rule needs of the samples before `time`, which retention is about to remove.
    pub(super) fn fold(&mut self, samples: &Samples, time: u64) {
        let Some(&state) = self.running.as_deref() else { return };
        let horizon = state.horizon.max(time);
        let start = self.grid.bucket(horizon).start;
        let expired = self.recompute(samples, start..time);
        let before = latest_of([state.before, self.number_before(samples, start.min(time))]);
        *self.state_mut() = Running { horizon, expired, before, ..state };
    }

    /// For `twa`, whose line passes over NaN: the last number before a time, even an expired one.
    pub(super) fn number_before(&self, samples: &Samples, time: u64) -> Option<Sample> {
        if self.aggregator != Aggregator::Twa {
            return None;
        }
        let state = self.state();
        let known = [state.before, state.expired.last(), samples.number(End::Last, self.since..time)];
        latest_of(known.map(|number| number.filter(|number| number.time < time)))
    }

    /// For `twa`: the first number from a time on.
    pub(super) fn number_from(&self, samples: &Samples, time: u64) -> Option<Sample> {
        (self.aggregator == Aggregator::Twa).then(|| samples.number(End::First, time..MAX_TIME + 1))?
    }
}

fn latest_of<const N: usize>(samples: [Option<Sample>; N]) -> Option<Sample> {
    samples.into_iter().flatten().max_by_key(|sample| sample.time)
}

defragment_fields!(Rule: destination, running);

impl Defragment for Running {
    fn defragment(&mut self, _: &mut DefragStep<'_>) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}
