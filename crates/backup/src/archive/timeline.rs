//! What `kvorum restore --list` shows of an archive: recoverable ranges, gaps and flushes.
//!
//! It lists names and reads a few marks, but no segment. So it finds missing segments, and not corrupt ones.

use super::error::ArchiveError;
use super::flushes::Flush;
use super::history::{History, folder};
use super::plan::TOLERANCE_MS;
use super::record::Mark;
use super::segment::Span;
use super::target::Timestamp;
use crate::store::Store;
use crate::store::concurrent::{self, BATCH_REQUESTS};
use anyhow::Result;
use std::collections::BTreeMap;
use std::fmt;

/// Equal flushes of different shards within this time count as one command. It allows for a failover.
const SAME_FLUSH_MS: u64 = 10_000;

/// The contents of a cluster's log archive. Its text is empty if there is none.
#[derive(Debug)]
pub struct Timeline {
    location: String,
    lines: Vec<Line>,
}

#[derive(Debug)]
enum Line {
    Range { from_ms: u64, to_ms: u64 },
    Gap(String),
    Flush { first: Flush, shards: usize, before_ms: u64 },
    Warning(String),
}

/// The segments of each Raft group.
type Segments = BTreeMap<u64, Vec<Span>>;

impl Timeline {
    /// Surveys the archive of a cluster. Unusable objects become gaps and warnings.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub fn read(store: &Store, cluster_id: &str) -> Result<Timeline> {
        let mut timeline = Timeline { location: store.location(&folder(cluster_id)), lines: Vec::new() };
        let mut flushes = Vec::new();
        for history in History::all(store, cluster_id)? {
            if matches!(timeline.lines.last(), Some(Line::Range { .. })) {
                timeline.lines.push(Line::Gap("archiving was restarted".to_owned()));
            }
            let bases: Vec<u64> =
                gather(&history.bases()?, |&at_ms| Ok((!history.is_deleted(at_ms)?).then_some(at_ms)))?;
            let Some(&first_ms) = bases.first() else {
                timeline
                    .lines
                    .push(Line::Gap(format!("the log from {} has no base backup", Timestamp(history.id_ms))));
                continue;
            };
            let (marks, _) = history.marks(first_ms + 1..=u64::MAX)?;
            timeline.add_history(&history, &bases, &marks)?;
            add_flushes(&history, first_ms, &marks, &mut flushes)?;
        }
        timeline.lines.append(&mut flushes);
        Ok(timeline)
    }

    fn add_history(&mut self, history: &History<'_>, bases: &[u64], marks: &[u64]) -> Result<()> {
        let segments = Segments::from_iter(gather(&history.groups()?, |&group| {
            Ok([(group, history.segments(group)?)])
        })?);
        for (n, &base_ms) in bases.iter().enumerate() {
            let start = marks.partition_point(|at_ms| *at_ms <= base_ms);
            let end = marks.partition_point(|at_ms| bases.get(n + 1).is_none_or(|next_ms| at_ms < next_ms));
            if let Err(error) = self.add_base(history, base_ms, &marks[start..end], &segments) {
                self.lines.push(Line::Gap(damage(error)?));
            }
        }
        match history.gap() {
            Ok(gap) => self.lines.extend(gap.map(|gap| Line::Gap(gap.reason))),
            Err(error) => self.lines.push(Line::Gap(damage(error)?)),
        }
        Ok(())
    }

    /// Adds a base and the marks that it reaches. Fails with the reason why it does not reach the others.
    fn add_base(
        &mut self,
        history: &History<'_>,
        base_ms: u64,
        marks: &[u64],
        segments: &Segments,
    ) -> Result<(), ArchiveError> {
        let base = history.base(base_ms)?;
        self.add_cut(history, base_ms);
        let Some(&last_ms) = marks.last() else { return Ok(()) };
        let check = |mark: &Mark| check_segments(history, &base.mark, mark, segments);
        let outcome = history.mark(last_ms).and_then(|mark| check(&mark));
        let end_ms = match outcome {
            Ok(()) => last_ms,
            Err(_) => {
                history.last_mark_where(marks, |mark| check(mark).is_ok())?.map_or(0, |mark| mark.at_ms)
            }
        };
        for &at_ms in marks.iter().take_while(|at_ms| **at_ms <= end_ms) {
            self.add_cut(history, at_ms);
        }
        outcome
    }

    /// Extends the current range to a recoverable time, or begins a new one.
    fn add_cut(&mut self, history: &History<'_>, at_ms: u64) {
        if let Some(Line::Range { to_ms, .. }) = self.lines.last_mut() {
            let has_one_log = || match (history.mark(*to_ms), history.mark(at_ms)) {
                (Ok(earlier), Ok(later)) => earlier.has_one_log_until(&later),
                _ => false,
            };
            if at_ms.saturating_sub(*to_ms) <= TOLERANCE_MS || has_one_log() {
                *to_ms = at_ms;
                return;
            }
            self.lines.push(Line::Gap("no marks; a shard or the archive was unavailable".to_owned()));
        }
        self.lines.push(Line::Range { from_ms: at_ms, to_ms: at_ms });
    }
}

/// Concatenates the results of concurrent requests, in the order of `items`.
fn gather<T: Sync, R: IntoIterator + Send>(
    items: &[T],
    request: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R::Item>> {
    let mut all = Vec::new();
    for outcome in items.chunks(BATCH_REQUESTS).flat_map(|batch| concurrent::map(batch, &request)) {
        all.extend(outcome?);
    }
    Ok(all)
}

/// The text of an unusable object's error. A failure of the store ends the listing instead.
fn damage(error: ArchiveError) -> Result<String> {
    match error {
        ArchiveError::Store(error) => Err(error),
        error => Ok(error.to_string()),
    }
}

/// Checks that all entries between two cuts are in some segment.
fn check_segments(
    history: &History<'_>,
    from: &Mark,
    to: &Mark,
    segments: &Segments,
) -> Result<(), ArchiveError> {
    for (shard, end) in to.positions() {
        let spans = segments.get(&shard.group).map(Vec::as_slice).unwrap_or_default();
        let mut next = from.position_of(shard.group).map_or(0, |position| position.index + 1);
        for span in spans {
            if span.contains(next) {
                next = span.last + 1;
            }
        }
        if next <= end.index {
            return Err(history.missing_segment(shard.group, next, spans, end.index));
        }
    }
    Ok(())
}

/// Adds the flushes after a history's first base, each with the last time before it on all shards.
fn add_flushes(history: &History<'_>, base_ms: u64, marks: &[u64], lines: &mut Vec<Line>) -> Result<()> {
    let segments = gather(&history.groups()?, |&group| {
        Ok(history.segments_with_flushes(group)?.into_iter().map(move |span| (group, span)))
    })?;
    let outcomes = gather(&segments, |&(group, span)| match history.flushes(group, span) {
        Ok(found) => Ok([Ok(found)]),
        Err(error) => Ok([Err(damage(error)?)]),
    })?;
    let mut flushes: Vec<Flush> = Vec::new();
    for outcome in outcomes {
        match outcome {
            Ok(found) => flushes.extend(found),
            Err(reason) => lines.push(Line::Warning(reason)),
        }
    }
    let base = history.base(base_ms).ok().map(|base| base.mark);
    lines.extend(gather(&commands(flushes), |command: &Vec<Flush>| {
        let precedes = |mark: &Mark| command.iter().all(|flush| mark.precedes(flush.group, flush.index));
        let before = history.last_mark_where(marks, precedes)?.or_else(|| base.clone().filter(precedes));
        let Some(before) = before else { return Ok(None) };
        let before_ms = last_time_before(history, &before, marks, command[0])?;
        Ok(Some(Line::Flush { first: command[0], shards: command.len(), before_ms }))
    })?);
    Ok(())
}

/// With one shard, a replay can go on from the preceding mark to the millisecond before a flush.
fn last_time_before(history: &History<'_>, before: &Mark, marks: &[u64], flush: Flush) -> Result<u64> {
    let next_ms = marks.iter().copied().find(|at_ms| *at_ms > before.at_ms);
    let next = next_ms.and_then(|at_ms| history.mark(at_ms).ok());
    let Some(next) = next.filter(|next| before.has_one_log_until(next)) else { return Ok(before.at_ms) };
    // If the shard's clock is ahead, a cut can contain the flush although it has an earlier time.
    let cuts = history.bases()?.into_iter().filter(|at_ms| *at_ms > before.at_ms).chain([next.at_ms]);
    Ok(cuts.fold(flush.at_ms, u64::min).saturating_sub(1).max(before.at_ms))
}

/// Groups the shards' flushes by the client command that probably caused them, the earliest first.
fn commands(mut flushes: Vec<Flush>) -> Vec<Vec<Flush>> {
    // Overlapping segments repeat flushes.
    flushes.sort_unstable();
    flushes.dedup();
    let mut commands: Vec<Vec<Flush>> = Vec::new();
    for flush in flushes {
        let mut recent =
            commands.iter_mut().rev().take_while(|command| flush.at_ms - command[0].at_ms <= SAME_FLUSH_MS);
        let last_equal = recent.find(|command| command[0].scope == flush.scope);
        match last_equal.filter(|command| command.iter().all(|other| other.group != flush.group)) {
            Some(command) => command.push(flush),
            None => commands.push(vec![flush]),
        }
    }
    commands
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.lines.is_empty() {
            writeln!(f, "Log archive {}", self.location)?;
        }
        for line in &self.lines {
            match line {
                Line::Range { from_ms, to_ms } => {
                    writeln!(f, "  Recoverable from {} to {}", Timestamp(*from_ms), Timestamp(*to_ms))?;
                }
                Line::Gap(reason) => writeln!(f, "  Gap: {reason}")?,
                Line::Flush { first, shards, before_ms } => writeln!(
                    f,
                    "  {} at {} (shards: {shards}); before it: --at {}",
                    first.scope,
                    Timestamp(first.at_ms),
                    Timestamp(*before_ms)
                )?,
                Line::Warning(reason) => writeln!(f, "  Flushes may be unlisted: {reason}")?,
            }
        }
        Ok(())
    }
}
