//! Replays each shard up to the entry of a flush, so that no write before it is lost.

use super::error::{ArchiveError, Fault};
use super::flushes::{Flush, FlushScope};
use super::plan::{ReplayPlan, TOLERANCE_MS, Tail};
use super::shard::ShardReplay;
use super::{FlushId, History, Mark};
use crate::schedule::now_ms;
use crate::store::concurrent::gather;
use anyhow::Result;
use kvorum_cluster::{Entry, Part};
use std::time::Duration;

/// Equal flushes of different shards within this time count as one command. It allows for a failover.
const SAME_FLUSH_MS: u64 = 10_000;

/// The clocks of two shards may differ by this much.
const SHARD_SKEW_MS: u64 = 100;

const POLL: Duration = Duration::from_millis(250);

/// Where the shards stop for one flush command.
pub(super) struct FlushCut {
    /// When the command reached its last shard.
    pub(super) at_ms: u64,
    command: Vec<Flush>,
    /// The flushes of later commands.
    later: Vec<Flush>,
    /// The first mark after the command. It proves that all earlier writes are archived.
    pub(super) next: Option<Mark>,
}

/// The plan for the state before a flush, if a base precedes it.
pub(super) fn plan<'a>(histories: &[History<'a>], id: FlushId) -> Result<Option<ReplayPlan<'a>>, Fault> {
    for history in histories.iter().rev() {
        while let Some((before_ms, cut)) = FlushCut::find(history, id)? {
            // Shards upload independently, so a flush is listed before all its shards are archived.
            if cut.next.is_none() && now_ms().abs_diff(cut.at_ms) < TOLERANCE_MS {
                std::thread::sleep(POLL);
                continue;
            }
            let mut plan = ReplayPlan::find(std::slice::from_ref(history), before_ms)?;
            if let Some(plan) = &mut plan {
                plan.tail = Tail::BeforeFlush(Box::new(cut));
            }
            return Ok(plan);
        }
    }
    Ok(None)
}

impl FlushCut {
    /// Also returns the time of the last mark or base before the command.
    fn find(history: &History<'_>, id: FlushId) -> Result<Option<(u64, FlushCut)>> {
        let Some(&base_ms) = history.bases()?.first() else { return Ok(None) };
        // Marks are listed first, so that the flushes before each of them are complete.
        let (marks, _) = history.marks(base_ms + 1..=u64::MAX)?;
        let (commands, mut errors) = flush_commands(history)?;
        let mut commands =
            commands.into_iter().skip_while(|command| command.iter().all(|flush| flush.id() != id));
        let Some(command) = commands.next() else { return Ok(None) };
        // Without its record, a shard would be replayed past its flush.
        if let Some(error) = errors.pop() {
            anyhow::bail!("{error}; use --at with a time before the flush");
        }
        let before_ms = match history.last_mark_where(&marks, |mark| precedes(mark, &command))? {
            Some(mark) => mark.at_ms,
            None if precedes(&history.base(base_ms)?.mark, &command) => base_ms,
            None => return Ok(None),
        };
        let following = marks.iter().filter(|at_ms| **at_ms > before_ms);
        let next = following
            .filter_map(|at_ms| history.mark(*at_ms).ok())
            .find(|mark| !command.iter().any(|flush| mark.precedes(flush.group, flush.index)));
        let at_ms = command.last().map_or(id.at_ms, |flush| flush.at_ms);
        Ok(Some((before_ms, FlushCut { at_ms, command, later: commands.flatten().collect(), next })))
    }

    /// Continues a shard's replay up to the command, or up to its time if the command did not reach this shard.
    pub(super) fn approach(
        &self,
        group: u64,
        replay: &mut ShardReplay<'_>,
        stops: &dyn Fn(Entry<'_>) -> bool,
    ) -> Result<(), ArchiveError> {
        let own = self.command.iter().find(|flush| flush.group == group);
        if let Some(flush) = own {
            replay.apply_through(flush.index.saturating_sub(1), stops)?;
            if flush.scope != FlushScope::Unknown {
                return Ok(());
            }
        }
        let marked = self.next.as_ref().and_then(|mark| mark.position_of(group)).filter(|_| own.is_none());
        let end = marked.map_or_else(|| replay.last_archived(), |position| Ok(position.index))?;
        let later = self.later.iter().filter(|flush| flush.group == group);
        let end = later.map(|flush| flush.index.saturating_sub(1)).fold(end, u64::min);
        let offset = replay.machine.keyspace().clock_offset();
        let is_after =
            |entry: Entry<'_>, margin_ms| offset.to_wall(entry.header.clock_ms) > self.at_ms + margin_ms;
        match own {
            // Other clients' writes can lie between the chunks of a large command and the entry that runs it.
            Some(_) => replay.apply_through(end, &|entry| {
                stops(entry) || runs_chunks(entry) || is_after(entry, SAME_FLUSH_MS)
            }),
            None => replay.apply_through(end, &|entry| stops(entry) || is_after(entry, SHARD_SKEW_MS)),
        }
    }
}

fn runs_chunks(entry: Entry<'_>) -> bool {
    entry.parts().any(|part| matches!(part, Ok(Part::Assembled { .. } | Part::Guard { chunked: 1.., .. })))
}

/// Whether a mark lies before a command on all its shards.
pub(super) fn precedes(mark: &Mark, command: &[Flush]) -> bool {
    command.iter().all(|flush| mark.precedes(flush.group, flush.index))
}

/// The flush commands of a history, and the errors of the records that are unusable.
pub(super) fn flush_commands(history: &History<'_>) -> Result<(Vec<Vec<Flush>>, Vec<ArchiveError>)> {
    let segments = gather(&history.groups()?, |&group| {
        Ok(history.segments_with_flushes(group)?.into_iter().map(move |span| (group, span)))
    })?;
    let mut flushes = Vec::new();
    let mut errors = Vec::new();
    for outcome in gather(&segments, |&(group, span)| Ok([history.flushes(group, span)]))? {
        match outcome {
            Ok(found) => flushes.extend(found),
            Err(ArchiveError::Store(error)) => return Err(error),
            Err(error) => errors.push(error),
        }
    }
    Ok((commands(flushes), errors))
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
