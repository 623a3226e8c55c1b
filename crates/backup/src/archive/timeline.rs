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
use super::undo::{flush_commands, precedes};
use crate::store::Store;
use crate::store::concurrent::gather;
use anyhow::Result;
use std::collections::BTreeMap;
use std::fmt;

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
    Flush { first: Flush, shards: usize },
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
            add_flushes(&history, first_ms, &mut flushes)?;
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

/// Adds the flushes after a history's first base.
fn add_flushes(history: &History<'_>, base_ms: u64, lines: &mut Vec<Line>) -> Result<()> {
    let (commands, errors) = flush_commands(history)?;
    lines.extend(errors.iter().map(|error| Line::Warning(error.to_string())));
    let base = history.base(base_ms).ok();
    for command in commands.iter().filter(|command| base.iter().all(|base| precedes(&base.mark, command))) {
        lines.push(Line::Flush { first: command[0], shards: command.len() });
    }
    Ok(())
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
                Line::Flush { first, shards } => writeln!(
                    f,
                    "  {} at {} (shards: {shards}); before it: --at {}",
                    first.scope,
                    Timestamp(first.at_ms),
                    super::RecoveryTarget::BeforeFlush(first.id())
                )?,
                Line::Warning(reason) => writeln!(f, "  Flushes may be unlisted: {reason}")?,
            }
        }
        Ok(())
    }
}
