//! Replays each shard up to a flush, so that no write before it is lost.

use super::error::{ArchiveError, Fault};
use super::flushes::{Flush, FlushScope};
use super::plan::{ReplayPlan, TOLERANCE_MS, Tail};
use super::shard::ShardReplay;
use super::{FlushId, History, Mark};
use crate::schedule::now_ms;
use crate::store::concurrent::gather;
use anyhow::Result;
use kvorum_cluster::{Entry, Part};
use std::collections::BTreeSet;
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
            if flush.scope != FlushScope::Unknown {
                replay.undone = Some(*flush);
                return replay.apply_through(flush.index, stops);
            }
            replay.apply_through(flush.index.saturating_sub(1), stops)?;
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
    flushes.sort_unstable_by_key(|flush| (flush.scope, *flush));
    flushes.dedup();
    // Each flush starts as a command of its own. Neighbours are then joined, the closest in time first.
    let mut bounds = BTreeSet::from_iter(0..=flushes.len());
    let mut inner_bounds = Vec::from_iter(1..flushes.len());
    inner_bounds.sort_by_key(|&bound| flushes[bound].at_ms.abs_diff(flushes[bound - 1].at_ms));
    for bound in inner_bounds {
        if let (Some(&start), Some(&end)) =
            (bounds.range(..bound).next_back(), bounds.range(bound + 1..).next())
            && may_be_one_command(&flushes[start..end])
        {
            bounds.remove(&bound);
        }
    }
    let ranges = bounds.iter().zip(bounds.iter().skip(1));
    let mut commands = Vec::from_iter(ranges.map(|(&start, &end)| flushes[start..end].to_vec()));
    commands.sort_unstable();
    commands
}

fn may_be_one_command(flushes: &[Flush]) -> bool {
    let first = flushes[0];
    // Only one shard has such a database, so another shard's flush follows a migration.
    if matches!(first.scope, FlushScope::Database(1..)) {
        return false;
    }
    let mut groups = BTreeSet::new();
    flushes.iter().all(|flush| {
        flush.scope == first.scope && flush.at_ms - first.at_ms <= SAME_FLUSH_MS && groups.insert(flush.group)
    })
}
