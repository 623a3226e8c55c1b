//! Applies the archived entries of one shard to its state machine, one segment at a time.

use super::epochs::{self, EpochStep};
use super::error::ArchiveError;
use super::flushes::Flush;
use super::history::History;
use super::reader::SegmentReader;
use super::record::Mark;
use super::segment::{self, ArchivedEntry};
use kvorum_cluster::{Entry, Shard, ShardMachine, Unobserved};
use kvorum_node::ReplayDefragmenter;
use kvorum_raft::wal::Position;

/// A shard during a replay.
pub(super) struct ShardReplay<'a> {
    history: &'a History<'a>,
    shard: &'a Shard,
    pub(super) machine: ShardMachine,
    pub(super) segments: SegmentReader<'a>,
    pub(super) defragmenter: ReplayDefragmenter,
    /// The most that [`memory_bytes`] may be.
    pub(super) room_bytes: u64,
    last_applied: Option<Position>,
    /// Of this flush's entry, only the commands before the flush are applied.
    pub(super) undone: Option<Flush>,
    /// This entry and later ones are not applied.
    pub(super) stop: Option<u64>,
    /// If present, it collects the steps of epochs.
    pub(super) epoch_steps: Option<Vec<EpochStep>>,
}

impl<'a> ShardReplay<'a> {
    pub(super) fn new(history: &'a History<'a>, shard: &'a Shard, machine: ShardMachine) -> ShardReplay<'a> {
        let segments = SegmentReader::new(history, shard.group);
        let defragmenter = ReplayDefragmenter::default();
        ShardReplay {
            history,
            shard,
            machine,
            segments,
            defragmenter,
            room_bytes: u64::MAX,
            last_applied: None,
            undone: None,
            stop: None,
            epoch_steps: None,
        }
    }

    pub(super) fn next_index(&self) -> u64 {
        self.machine.applied().map_or(0, |applied| applied + 1)
    }

    /// Applies the entries up to a mark, and compares the result with it.
    pub(super) fn reach(&mut self, mark: &Mark) -> Result<(), ArchiveError> {
        if let Some((shard, position)) = mark.positions().find(|(shard, _)| shard.group == self.shard.group) {
            self.apply_through(position.index, &|_| false)?;
            let has_slots = self.machine.configured().is_some_and(|is| is.slots == shard.slots);
            if has_slots && self.machine.checksum() == position.checksum {
                return Ok(());
            }
        }
        let object = self.history.store.location(&self.history.mark_name(mark.at_ms));
        Err(ArchiveError::Diverged { object, shard: self.shard.id.0 })
    }

    pub(super) fn last_archived(&self) -> Result<u64, ArchiveError> {
        Ok(self.history.segments(self.shard.group)?.iter().map(|span| span.last).max().unwrap_or(0))
    }

    /// Applies the entries up to `end`, or those before the first one that `stops` accepts.
    pub(super) fn apply_through(
        &mut self,
        end: u64,
        stops: &dyn Fn(Entry<'_>) -> bool,
    ) -> Result<(), ArchiveError> {
        let end = self.stop.map_or(end, |stop| end.min(stop - 1));
        while self.next_index() <= end {
            let (span, content) = self.segments.read(self.next_index(), end)?;
            let name = self.history.segment_name(self.shard.group, span);
            let entries = segment::decode(span, &content);
            let entries = entries.ok_or_else(|| self.history.corrupt(&name, "malformed entries"))?;
            for entry in entries.iter().take_while(|entry| entry.position.index <= end) {
                if entry.position.index < self.next_index() {
                    self.check_overlap(&name, entry.position)?;
                } else if Entry::decode(entry.data).is_ok_and(stops) {
                    return Ok(());
                } else {
                    self.apply(&name, entry)?;
                }
            }
        }
        Ok(())
    }

    /// Logs that agree in one entry agree in all earlier ones, so one comparison covers an overlap.
    fn check_overlap(&self, name: &str, position: Position) -> Result<(), ArchiveError> {
        if self.last_applied.is_some_and(|last| last.index == position.index && last != position) {
            return Err(self.history.corrupt(name, "it contradicts the preceding segment"));
        }
        Ok(())
    }

    fn apply(&mut self, name: &str, entry: &ArchivedEntry<'_>) -> Result<(), ArchiveError> {
        let Position { index, term, .. } = entry.position;
        self.defragmenter.before_entry(&mut self.machine, entry.data);
        let before_flush = self.undone.filter(|flush| flush.index == index).and_then(|flush| {
            Some(Entry::decode(entry.data).ok()?.truncated(|part| flush.scope.is_flushed_by(part)))
        });
        let data = before_flush.as_deref().unwrap_or(entry.data);
        let locked = self.machine.epochs().lock().map(|lock| (lock.epoch, lock.id));
        let outcome = match data {
            [] => self.machine.advance(index, term),
            data => self.machine.apply(index, term, data, &mut Unobserved),
        };
        if let Some(steps) = &mut self.epoch_steps
            && let Ok(applied) = Entry::decode(data)
        {
            steps.extend(epochs::steps_in(applied, (self.shard.id, index), locked, &self.machine));
        }
        self.last_applied = Some(entry.position);
        outcome.map_err(|error| ArchiveError::Entry {
            object: self.history.store.location(name),
            index,
            error,
        })?;
        if memory_bytes(&self.machine) > self.room_bytes {
            return Err(ArchiveError::OverBudget { shard: self.shard.id.0 });
        }
        Ok(())
    }
}

/// The accounted size of a shard's keys, with those that a migration has staged.
pub(super) fn memory_bytes(machine: &ShardMachine) -> u64 {
    machine.keyspace().used_memory() + machine.staged_memory_bytes()
}
