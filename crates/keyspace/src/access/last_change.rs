//! Tells since when a read has had the same reply. With that, reads on several shards prove that they have seen one moment.

use crate::{Args, Command, Flags, Keyspace};

/// A point in the history of one shard. Writes advance the sequence, and keys expire when the clock advances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChangePoint {
    /// The change sequence.
    pub sequence: u64,
    /// The log's clock.
    pub clock_ms: u64,
}

impl ChangePoint {
    /// The first point that has reached both.
    #[must_use]
    pub fn joined(self, other: ChangePoint) -> ChangePoint {
        ChangePoint {
            sequence: self.sequence.max(other.sequence),
            clock_ms: self.clock_ms.max(other.clock_ms),
        }
    }

    /// Whether a shard at this point has everything up to `other`.
    pub fn has_reached(self, other: ChangePoint) -> bool {
        self.joined(other) == self
    }
}

impl Keyspace {
    /// The point since which nothing that a read uses has been written or has expired. `clock_ms` is the log's clock.
    pub fn last_change(&self, clock_ms: u64, command: &Command, db: u16, args: Args<'_>) -> ChangePoint {
        let now = ChangePoint { sequence: self.sequence(), clock_ms };
        if db >= self.databases() || reads_more_than_its_keys(command, args) {
            return now;
        }
        let mut last = None;
        command.for_each_key(args, &mut |key| {
            last = Some(self.last_change_of_key(clock_ms, db, key).joined(last.unwrap_or_default()));
        });
        last.unwrap_or(now)
    }

    /// When a key or the first of its fields expires. That time may have passed.
    pub fn first_deadline_of(&self, db: u16, key: &[u8]) -> Option<u64> {
        let record = self.tables(db).get(key, self.locate(key))?;
        record.deadline_ms.into_iter().chain(record.content.next_deadline()).min()
    }

    fn last_change_of_key(&self, clock_ms: u64, db: u16, key: &[u8]) -> ChangePoint {
        let tables = self.tables(db);
        let at = self.locate(key);
        let Some(record) = tables.get(key, at) else {
            return ChangePoint { sequence: tables.slot_deleted(at.slot).max(tables.flushed()), clock_ms: 0 };
        };
        let has_passed = |deadline_ms: &u64| *deadline_ms <= clock_ms;
        // Only the first deadline of a hash's fields is known here, so the last expired one may be any later one.
        let field_expired_ms = record.content.next_deadline().filter(has_passed).map(|_| clock_ms);
        let expired_ms = record.deadline_ms.filter(has_passed).or(field_expired_ms);
        ChangePoint { sequence: record.sequence.max(tables.flushed()), clock_ms: expired_ms.unwrap_or(0) }
    }
}

/// Whether a reply can change while the sequences of the command's keys stay the same.
fn reads_more_than_its_keys(command: &Command, args: Args<'_>) -> bool {
    let reads_source_series = command.flags.has(Flags::MAY_READ_LATEST)
        && args.iter().any(|arg| arg.eq_ignore_ascii_case(b"latest"));
    command.flags.has(Flags::SORTS)
        || command.flags.has(Flags::RUNS_SCRIPT)
        || command.transaction
        || reads_source_series
        || command.flags.has(Flags::SHOWS_GROUPS)
}
