//! The messages that a server has delivered: how far each source has come, and the most recent messages.
//!
//! A source is a server, one user of a proxy, or a shard. Its messages can arrive on several paths, each of them in
//! order, so one number per source is enough to drop duplicates. A proxy that has lost its server presents the
//! numbers that it has reached, its *cursor*, and gets the retained messages behind them.

use super::order::{self, Cursor};
use bytes::Bytes;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_replica::MessageId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The interval of `Journal::tick`, and of all other periodic work on messages.
pub const TICK: Duration = Duration::from_millis(250);

/// Messages are retained for 15 s, and a source is active for 60 s.
const RETAINED_TICKS: u64 = 60;
const ACTIVE_TICKS: u64 = 240;
const MAX_ACTIVE: usize = 8192;

/// The most that one buffer of messages may take.
pub(crate) const BUFFER_BYTES: u64 = 32 << 20;
/// Memory of a retained message beside its bytes.
const ENTRY_BYTES: u64 = 96;

/// The limit of one buffer of messages, which shrinks with the memory for clients.
pub fn buffer_limit(pool: &MemoryPool) -> u64 {
    BUFFER_BYTES.min(pool.limit(MemoryUse::Clients) / 8)
}

/// What an ID says about its message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Arrival {
    Next,
    /// Its sequence number has skipped others.
    Jump,
    Duplicate,
}

#[derive(Debug)]
pub(super) struct Journal {
    /// The ID for the next message of this server's own clients.
    next_id: MessageId,
    active: BTreeMap<u64, Source>,
    inactive: Cursor,
    retained: VecDeque<Retained>,
    memory: Reservation,
    limit: u64,
    ticks: u64,
    /// Counts the changes of `active`.
    version: u64,
}

#[derive(Debug)]
struct Source {
    last: u64,
    /// The highest number that cannot be replayed, and the tick at which it arrived.
    dropped: Option<(u64, u64)>,
    /// Messages may be missing before the next one.
    is_interrupted: bool,
    version: u64,
    tick: u64,
}

#[derive(Debug)]
struct Retained {
    id: MessageId,
    frame: Bytes,
    tick: u64,
}

impl Journal {
    pub(super) fn new(pool: &MemoryPool) -> Journal {
        Journal {
            next_id: MessageId { publisher: rand::random(), sequence: 0, is_ordered: true },
            active: BTreeMap::new(),
            inactive: Cursor::default(),
            retained: VecDeque::new(),
            memory: pool.reservation(MemoryUse::Clients),
            limit: buffer_limit(pool),
            ticks: 0,
            version: 0,
        }
    }

    /// The ID for a message that originates on this server.
    pub(super) fn next_id(&mut self) -> MessageId {
        let id = self.next_id;
        self.next_id.sequence += 1;
        id
    }

    /// Advances a source. Unless the message is a duplicate, [`retain`](Self::retain) must follow.
    pub(super) fn record(&mut self, id: MessageId) -> Arrival {
        let known = self.active.get(&id.publisher).map(|source| source.last);
        let last = known.or_else(|| self.inactive.highest(id.publisher));
        if last >= Some(id.sequence) {
            return Arrival::Duplicate;
        }
        if known.is_none()
            && self.active.len() >= MAX_ACTIVE
            && let Some((publisher, source)) = self.active.pop_first()
        {
            self.inactive.record(publisher, source.last);
        }
        self.version += 1;
        let new = Source { last: 0, dropped: None, is_interrupted: false, version: 0, tick: 0 };
        let source = self.active.entry(id.publisher).or_insert(new);
        if std::mem::take(&mut source.is_interrupted) {
            source.dropped = id.sequence.checked_sub(1).map(|before| (before, self.ticks));
        }
        source.last = id.sequence;
        source.version = self.version;
        source.tick = self.ticks;
        if last.is_some_and(|last| id.sequence - last > 1) { Arrival::Jump } else { Arrival::Next }
    }

    /// Keeps the frame of a message for replay, or records that there is none.
    pub(super) fn retain(&mut self, id: MessageId, frame: Option<Bytes>) {
        let Some(frame) = frame.filter(|frame| ENTRY_BYTES + frame.len() as u64 <= self.limit) else {
            return self.drop_up_to(id);
        };
        self.memory.set(self.memory.bytes() + ENTRY_BYTES + frame.len() as u64);
        self.retained.push_back(Retained { id, frame, tick: self.ticks });
        self.trim();
    }

    /// Records that the messages of a source cannot be replayed up to this one.
    pub(super) fn drop_up_to(&mut self, id: MessageId) {
        self.drop_arrival(id, self.ticks);
    }

    fn drop_arrival(&mut self, id: MessageId, tick: u64) {
        if let Some(source) = self.active.get_mut(&id.publisher) {
            source.dropped = source.dropped.max(Some((id.sequence, tick)));
        }
    }

    /// Records that messages of unknown sources are missing here.
    pub(super) fn interrupt(&mut self) {
        for source in self.active.values_mut() {
            source.is_interrupted = true;
        }
    }

    fn trim(&mut self) {
        while let Some(oldest) = self
            .retained
            .pop_front_if(|it| self.memory.bytes() > self.limit || it.tick + RETAINED_TICKS < self.ticks)
        {
            self.memory.set(self.memory.bytes() - ENTRY_BYTES - oldest.frame.len() as u64);
            self.drop_arrival(oldest.id, oldest.tick);
        }
    }

    pub(super) fn tick(&mut self, limit: u64) {
        self.ticks += 1;
        self.limit = limit;
        self.trim();
        self.retained.shrink_to(2 * self.retained.len());
        for (publisher, source) in self.active.extract_if(.., |_, it| it.tick + ACTIVE_TICKS < self.ticks) {
            self.inactive.record(publisher, source.last);
        }
    }

    /// The encoded IDs that sources have reached since `version`, which is then advanced.
    pub(super) fn progress(&self, version: &mut u64) -> Vec<u8> {
        let seen = std::mem::replace(version, self.version);
        let changed = self.active.iter().filter(|(_, source)| source.version > seen);
        changed.flat_map(|(publisher, source)| order::encode(*publisher, source.last)).collect()
    }

    /// Whether a feed of this age in ticks still needs a message. A former host that has restarted may not know a
    /// source, whose messages from before the feed are not wanted.
    fn is_due(&self, cursor: &Cursor, age: u64, publisher: u64, (sequence, tick): (u64, u64)) -> bool {
        cursor.highest(publisher).map_or(tick + age >= self.ticks, |highest| sequence > highest)
    }

    /// Whether all messages behind the cursor of a feed of this age are retained.
    pub(super) fn reaches_back_to(&self, cursor: &Cursor, age: u64) -> bool {
        let mut dropped =
            self.active.iter().filter_map(|(publisher, source)| Some((*publisher, source.dropped?)));
        !dropped.any(|(publisher, last)| self.is_due(cursor, age, publisher, last))
    }

    /// The frames of the retained messages behind the cursor of a feed of this age.
    pub(super) fn after<'a>(&'a self, cursor: &'a Cursor, age: u64) -> impl Iterator<Item = &'a Bytes> {
        let is_due =
            move |it: &&Retained| self.is_due(cursor, age, it.id.publisher, (it.id.sequence, it.tick));
        self.retained.iter().filter(is_due).map(|message| &message.frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::PoolLimits;

    fn id(publisher: u64, sequence: u64) -> MessageId {
        MessageId { publisher, sequence, is_ordered: true }
    }

    #[test]
    fn duplicates_and_jumps_are_recognized_also_after_a_silence() {
        let mut journal = Journal::new(&MemoryPool::default());
        let arrivals = [id(1, 5), id(2, 0), id(1, 5), id(1, 6), id(1, 8)].map(|id| journal.record(id));
        assert_eq!(
            arrivals,
            [Arrival::Next, Arrival::Next, Arrival::Duplicate, Arrival::Next, Arrival::Jump]
        );
        for _ in 0..=ACTIVE_TICKS {
            journal.tick(BUFFER_BYTES);
        }
        assert_eq!(journal.progress(&mut 0), b"");
        assert_eq!([id(1, 7), id(1, 9)].map(|id| journal.record(id)), [Arrival::Duplicate, Arrival::Next]);
    }

    #[test]
    fn retention_is_bounded_and_a_cursor_behind_it_is_detected() {
        let pool = MemoryPool::new(PoolLimits { shared: 8 * 350, ..PoolLimits::NONE });
        let mut journal = Journal::new(&pool);
        let mut cursors = vec![Cursor::default()];
        let mut version = 0;
        for sequence in 0..5 {
            journal.record(id(1, sequence));
            journal.retain(id(1, sequence), Some(format!("{sequence:4}").into()));
            cursors.push(Cursor::default());
            cursors[sequence as usize + 1].advance(&journal.progress(&mut version));
        }
        assert_eq!(pool.used(MemoryUse::Clients), 300);
        let reached: Vec<bool> = cursors.iter().map(|cursor| journal.reaches_back_to(cursor, 0)).collect();
        assert_eq!(reached, [false, false, true, true, true, true]);
        assert!(journal.after(&cursors[3], 0).eq(["   3", "   4"]));
        journal.tick(BUFFER_BYTES);
        assert!(!journal.reaches_back_to(&cursors[0], 1));
        assert!(journal.reaches_back_to(&cursors[0], 0), "they are older than the feed");
        assert_eq!([1, 0].map(|age| journal.after(&cursors[0], age).count()), [3, 0]);

        for _ in 0..=RETAINED_TICKS {
            journal.tick(BUFFER_BYTES);
        }
        assert_eq!(pool.used(MemoryUse::Clients), 0);
        assert!(!journal.reaches_back_to(&cursors[4], 0) && journal.reaches_back_to(&cursors[5], 0));
    }
}
