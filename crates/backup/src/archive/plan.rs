//! Chooses the base and the mark for a time.

use super::epochs::Stops;
use super::error::{ArchiveError, Fault};
use super::history::History;
use super::record::{Base, Mark};

/// The most that a recovered state may be older than the requested time. Even an idle cluster stores its
/// marks more often, so a longer distance means that writes may be missing.
pub(super) const TOLERANCE_MS: u64 = 15_000;

/// What to replay.
pub(super) struct ReplayPlan<'a> {
    pub(super) history: History<'a>,
    pub(super) base: Base,
    /// The last cut at or before the requested time. It may be that of the base.
    pub(super) mark: Mark,
    pub(super) tail: Tail,
    /// Whether the tail ends before a shard's slots change.
    pub(super) keeps_slots: bool,
    /// Where the tail before a flush ends early, so that it tears no cross-slot transaction.
    pub(super) stops: Stops,
    /// The times of the marks after the base, up to `mark`.
    marks: Vec<u64>,
}

/// The entries to apply after the mark.
pub(super) enum Tail {
    None,
    /// Those of the only shard up to this time. The next mark verifies them.
    Until {
        at_ms: u64,
        next: Box<Mark>,
    },
    /// Those before a flush.
    BeforeFlush(Box<super::undo::FlushCut>),
    /// All that were archived.
    All,
}

impl<'a> ReplayPlan<'a> {
    /// The plan for the last consistent state at or before a time, if there is one.
    pub(super) fn find(histories: &[History<'a>], at_ms: u64) -> Result<Option<ReplayPlan<'a>>, Fault> {
        for history in histories.iter().rev() {
            let mut bases = history.bases()?;
            bases.retain(|base_ms| *base_ms <= at_ms);
            while let Some(base_ms) = bases.pop() {
                if bases.is_empty() || !history.is_deleted(base_ms)? {
                    return ReplayPlan::from_base(history, base_ms, at_ms).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn from_base(history: &History<'a>, base_ms: u64, at_ms: u64) -> Result<ReplayPlan<'a>, Fault> {
        let base = history.base(base_ms).map_err(|error| error.since(base_ms))?;
        let (marks, next_ms) = history.marks(base_ms + 1..=at_ms)?;
        let mark = match marks.split_last() {
            Some((&last_ms, earlier)) => history.mark(last_ms).map_err(|error| Fault {
                error,
                unaffected_ms: Some(earlier.last().copied().unwrap_or(base_ms)),
            })?,
            None => base.mark.clone(),
        };
        // No later mark refers to the newest ones, so only the cursor shows that they are missing.
        let written_ms = history.last_written_ms(&mark.topology.cluster_id)?;
        if let Some(written_ms) =
            written_ms.filter(|written_ms| (mark.at_ms + 1..=at_ms).contains(written_ms))
        {
            history.mark(written_ms).map_err(|error| Fault { error, unaffected_ms: Some(mark.at_ms) })?;
        }
        let tail = match next_ms.filter(|_| mark.at_ms < at_ms) {
            Some(next_ms) => Tail::between(history, &mark, at_ms, next_ms)
                .map_err(|error| Fault { error, unaffected_ms: Some(mark.at_ms) })?,
            None => Tail::None,
        };
        Ok(ReplayPlan {
            history: history.clone(),
            base,
            mark,
            tail,
            keeps_slots: false,
            stops: Stops::new(),
            marks,
        })
    }

    /// The time up to which the result is complete and consistent.
    pub(super) fn reached_ms(&self) -> u64 {
        match self.tail {
            Tail::Until { at_ms, .. } => at_ms,
            Tail::BeforeFlush(ref cut) => cut.at_ms,
            _ => self.mark.at_ms,
        }
    }

    /// The fault of a replay that could not continue with this entry.
    pub(super) fn fault_at(&self, group: u64, index: u64, error: ArchiveError) -> Fault {
        let base_ms = self.base.mark.at_ms;
        match error {
            ArchiveError::Store(error) => error.into(),
            // Any entry since the base may be the cause.
            ArchiveError::Diverged { .. } => Fault { error, unaffected_ms: Some(base_ms) },
            _ => match self.history.last_mark_where(&self.marks, |mark| mark.precedes(group, index)) {
                Ok(mark) => Fault { error, unaffected_ms: Some(mark.map_or(base_ms, |mark| mark.at_ms)) },
                Err(_) => Fault { error, unaffected_ms: None },
            },
        }
    }
}

impl Tail {
    /// The tail for a time between two stored marks. Fails if a closer mark was lost.
    fn between(history: &History<'_>, mark: &Mark, at_ms: u64, next_ms: u64) -> Result<Tail, ArchiveError> {
        let next = history.mark(next_ms)?;
        if mark.has_one_log_until(&next) {
            return Ok(Tail::Until { at_ms, next: Box::new(next) });
        }
        match next.previous_ms.filter(|previous_ms| (mark.at_ms + 1..=at_ms).contains(previous_ms)) {
            Some(lost_ms) => Err(ArchiveError::Missing(history.store.location(&history.mark_name(lost_ms)))),
            None => Ok(Tail::None),
        }
    }
}
