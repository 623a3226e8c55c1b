//! A group's side of the log: its state in memory, which callers change, and the handle that they use.
//!
//! Lock order: a group, then the queue. A change is made in memory and queued under one lock of its group, so the queue
//! keeps the order in which readers see the changes. The *tail* holds a group's last entries in memory. An entry's
//! *slot* says where the entry is on disk. Until the writer has stored the entry, the slot holds the stamp of its
//! append, so that the writer never mistakes a newer entry at that index for the one it wrote.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    io,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{
    Done, GroupId, GroupState, Position, Record, SyncMode, WalConfig, WalStats,
    frame::{self, Content},
    head::Head,
    queue::{Change, Freed, Queue, Request},
    reserve::Reserve,
    space::Space,
    writer::Writer,
};
use crate::{
    env::{
        clock::Environment,
        disk::{Disk, DiskFile, read_exact_at},
    },
    wal::SyncTimes,
};

/// Approximate memory of a record in the tail, without its payload.
const TAIL_RECORD_BYTES: usize = 96;
/// A group with a smaller share of the memory for tails keeps up to four shares to reach this.
const TAIL_BYTES_LEAST: usize = 1 << 20;
/// A group's tail may grow to this many shares for a follower that is behind.
const SHARES_FOR_FOLLOWERS: usize = 8;
/// Longest read from a segment, unless one record is longer.
const READ_BYTES: usize = 1 << 20;
/// Largest append: far larger than any entry, and far below the limit of a frame's length field.
const APPEND_BYTES_MAX: usize = 1 << 30;

/// Bytes of its last entries that each group keeps in memory.
#[derive(Clone, Copy)]
pub(super) struct TailShare {
    usual: usize,
    /// While a follower lacks them.
    lacked: usize,
}

impl TailShare {
    fn of(all: usize, groups: usize) -> TailShare {
        let even = all / groups.max(1);
        let lacked = SHARES_FOR_FOLLOWERS * even;
        TailShare { usual: even.max(all.min(TAIL_BYTES_LEAST).min(lacked / 2)), lacked }
    }
}

/// State shared by all handles and the writer.
pub(super) struct WalState {
    pub(super) environment: Environment,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) config: WalConfig,
    pub(super) head: Head,
    pub(super) queue: Queue,
    /// The log's segment files, for reads.
    pub(super) files: RwLock<BTreeMap<u64, Arc<dyn DiskFile>>>,
    pub(super) counters: Counters,
    pub(super) space: Space,
    /// For callers that write in place of the writer thread, which owns the writer.
    pub(super) writer: OnceLock<Weak<Mutex<Writer>>>,
    groups: Mutex<HashMap<GroupId, Arc<Group>>>,
    /// The length of `groups`, readable without its lock.
    group_count: AtomicUsize,
    failure: OnceLock<(io::ErrorKind, String)>,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) frames: AtomicU64,
    pub(super) bytes: AtomicU64,
    pub(super) entries: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) sync_us: AtomicU64,
    pub(super) sync_max_us: AtomicU64,
    pub(super) sync_last_us: AtomicU64,
    pub(super) sync_times: SyncTimes,
    /// The longest sync since `Wal::longest_sync` was called last.
    pub(super) sync_recent_us: AtomicU64,
    /// Number of the last frame written. `synced` is the number of the last frame known to be on disk.
    pub(super) written: AtomicU64,
    pub(super) synced: AtomicU64,
    pub(super) write_us: AtomicU64,
    pub(super) dropped_segments: AtomicU64,
    pub(super) copied_entries: AtomicU64,
}

impl WalState {
    pub(super) fn new(
        environment: Environment,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        config: WalConfig,
        head: Head,
        groups: HashMap<GroupId, Arc<Group>>,
        spares: Vec<u64>,
    ) -> WalState {
        let reserve = Reserve::new(disk.clone(), dir.clone(), &config, spares);
        WalState {
            queue: Queue::new(environment.clone(), config.queue_bytes, config.lazy_sync_interval),
            environment,
            disk,
            dir,
            config,
            head,
            files: RwLock::default(),
            counters: Counters::default(),
            space: Space::new(reserve),
            writer: OnceLock::new(),
            group_count: AtomicUsize::new(groups.len()),
            groups: Mutex::new(groups),
            failure: OnceLock::new(),
        }
    }

    fn group(&self, id: GroupId) -> Arc<Group> {
        let mut groups = self.groups.lock();
        let group = groups.entry(id).or_insert_with(|| Arc::new(Group::new(id, Inner::default()))).clone();
        self.group_count.store(groups.len(), Ordering::Relaxed);
        group
    }

    pub(super) fn tail_share(&self) -> TailShare {
        TailShare::of(self.config.tail_bytes, self.group_count.load(Ordering::Relaxed))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let of_group = |group: &Arc<Group>| {
            let inner = group.inner.lock();
            inner.tail_bytes + inner.slots.capacity() * size_of::<Slot>()
        };
        self.live_groups().iter().map(of_group).sum()
    }

    /// The groups that have any state, ordered by id.
    pub(super) fn live_groups(&self) -> Vec<Arc<Group>> {
        let mut groups: Vec<_> = self.groups.lock().values().cloned().collect();
        groups.retain(|group| !group.inner.lock().is_blank());
        groups.sort_by_key(|group| group.id);
        groups
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.get().map(|(_, text)| text.clone())
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Ends the log with an error. A later error does not replace the first one.
    pub(super) fn fail(&self, kind: io::ErrorKind, text: String) {
        let _first_error_stays = self.failure.set((kind, text));
    }

    /// Writes the queued requests on this thread if none needs a sync and the writer is free. Otherwise wakes the
    /// writer thread.
    fn write(&self, sync: SyncMode) {
        let here = || {
            let writer = self.writer.get()?.upgrade()?;
            let mut writer = writer.try_lock()?;
            writer.write_unsynced(self).then_some(())
        };
        if sync == SyncMode::Before || here().is_none() {
            self.queue.wake_writer();
        }
    }

    /// Closes the queue and fails these requests and all queued ones.
    pub(super) fn refuse(&self, batch: Vec<Request>) {
        let waiting = self.queue.abandon();
        for done in batch.into_iter().chain(waiting).filter_map(|request| request.done) {
            done(Err(self.ended()));
        }
    }

    /// The error of calls after the log has ended.
    pub(super) fn ended(&self) -> io::Error {
        match self.failure.get() {
            Some((kind, text)) => io::Error::new(*kind, format!("the WAL has failed: {text}")),
            None => io::Error::new(io::ErrorKind::BrokenPipe, "the WAL is closed"),
        }
    }

    pub(super) fn stats(&self) -> WalStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.counters;
        WalStats {
            frames: read(&counters.frames),
            bytes: read(&counters.bytes),
            entries: read(&counters.entries),
            syncs: read(&counters.syncs),
            sync_us: read(&counters.sync_us),
            sync_max_us: read(&counters.sync_max_us),
            sync_times: counters.sync_times.counts(),
            written_frame: read(&counters.written),
            synced_frame: read(&counters.synced),
            write_us: read(&counters.write_us),
            queued_bytes: self.queue.bytes() as u64,
            segments: self.files.read().len() as u64,
            reserve_bytes: self.space.reserve.held_bytes(),
            free_bytes: self.space.free_bytes(),
            disk_full: self.space.is_disk_full(),
            dropped_segments: read(&counters.dropped_segments),
            copied_entries: read(&counters.copied_entries),
        }
    }
}

/// A group's state in memory.
pub(super) struct Group {
    pub(super) id: GroupId,
    inner: Mutex<Inner>,
    /// Index of the first entry that a follower lacks; `u64::MAX` if no follower lacks any.
    lacking: AtomicU64,
}

/// Where an entry is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Slot {
    /// In the tail and in the queue, from the append with this stamp.
    Queued { stamp: u64 },
    /// In a segment.
    Stored(Stored),
}

/// The place of an entry's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Stored {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) size: u32,
}

/// Consecutive entries from `first` on with the same term and leader.
struct Run {
    first: u64,
    term: u64,
    leader: u64,
}

#[derive(Default)]
pub(super) struct Inner {
    purged: Option<Position>,
    vote: Option<Bytes>,
    /// Overwritten in place, because it changes with every entry.
    committed: Option<Vec<u8>>,
    /// Index of the first slot, if there is one.
    first: u64,
    /// One slot per entry, without holes.
    slots: VecDeque<Slot>,
    runs: VecDeque<Run>,
    /// The tail: the last entries, in memory.
    tail: VecDeque<Record>,
    tail_bytes: usize,
    stamp: u64,
    sync: SyncMode,
}

impl Group {
    pub(super) fn new(id: GroupId, inner: Inner) -> Group {
        Group { id, inner: Mutex::new(inner), lacking: AtomicU64::new(u64::MAX) }
    }

    pub(super) fn state(&self) -> GroupState {
        let inner = self.inner.lock();
        GroupState {
            purged: inner.purged,
            last: inner.last(),
            vote: inner.vote.clone(),
            committed: inner.committed.clone().map(Bytes::from),
        }
    }

    /// Records where the writer stored the entries of an append. Returns the bytes of those that still belong to the
    /// log.
    pub(super) fn store(&self, first: u64, stamp: u64, stored: &[Stored], tail_limit: TailShare) -> u64 {
        let mut inner = self.inner.lock();
        let mut needed = 0;
        for (index, &stored) in (first..).zip(stored) {
            if let Some(slot) = inner.slot_mut(index).filter(|slot| **slot == Slot::Queued { stamp }) {
                *slot = Slot::Stored(stored);
                needed += u64::from(stored.size);
            }
        }
        inner.shrink_tail(tail_limit, self.lacking.load(Ordering::Relaxed));
        needed
    }

    /// Records the new place of an entry that was written again. Returns `false` if the entry is no longer needed.
    pub(super) fn relocate(&self, index: u64, from: Stored, to: Stored) -> bool {
        let mut inner = self.inner.lock();
        match inner.slot_mut(index).filter(|slot| **slot == Slot::Stored(from)) {
            Some(slot) => {
                *slot = Slot::Stored(to);
                true
            }
            None => false,
        }
    }

    /// The entries stored in `segment`.
    pub(super) fn stored_in(&self, segment: u64) -> Vec<(u64, Stored)> {
        let inner = self.inner.lock();
        let slots = (inner.first..).zip(&inner.slots);
        let stored = slots.filter_map(|(index, slot)| match slot {
            Slot::Stored(stored) if stored.segment == segment => Some((index, *stored)),
            _ => None,
        });
        stored.collect()
    }

    /// The entry at `index`, if it is still stored at `place`.
    pub(super) fn record_at(
        &self,
        shared: &WalState,
        index: u64,
        place: Stored,
    ) -> io::Result<Option<Record>> {
        let found = {
            let inner = self.inner.lock();
            let found = inner.slot(index) == Some(Slot::Stored(place));
            if !found {
                return Ok(None);
            }
            inner.tail_record(index).cloned()
        };
        match found {
            Some(record) => Ok(Some(record)),
            None => shared.read_stored(self.id, index, &[place]).map(|mut records| records.pop()),
        }
    }
}

impl Inner {
    /// The state that recovery found.
    pub(super) fn recovered(
        purged: Option<Position>,
        vote: Option<Bytes>,
        committed: Option<Bytes>,
        entries: impl Iterator<Item = (Position, Stored)>,
    ) -> Inner {
        let mut inner = Inner { purged, vote, committed: committed.map(Vec::from), ..Inner::default() };
        for (at, stored) in entries {
            inner.extend_runs(at);
            inner.slots.push_back(Slot::Stored(stored));
        }
        inner
    }

    fn is_blank(&self) -> bool {
        self.slots.is_empty() && self.purged.is_none() && self.vote.is_none() && self.committed.is_none()
    }

    /// The index after the last entry; `None` if an append may begin at any index.
    fn next_index(&self) -> Option<u64> {
        match self.slots.len() {
            0 => self.purged.map(|purged| purged.index + 1),
            entries => Some(self.first + entries as u64),
        }
    }

    fn last(&self) -> Option<Position> {
        match (self.runs.back(), self.next_index()) {
            (Some(run), Some(next)) => Some(Position { index: next - 1, term: run.term, leader: run.leader }),
            _ => self.purged,
        }
    }

    fn offset_of(&self, index: u64) -> Option<usize> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        (offset < self.slots.len()).then_some(offset)
    }

    fn slot(&self, index: u64) -> Option<Slot> {
        self.offset_of(index).map(|offset| self.slots[offset])
    }

    fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        let offset = self.offset_of(index)?;
        self.slots.get_mut(offset)
    }

    fn tail_record(&self, index: u64) -> Option<&Record> {
        let first = self.tail.front()?.index;
        self.tail.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    fn extend_runs(&mut self, at: Position) {
        if self.slots.is_empty() {
            self.first = at.index;
        }
        if self.runs.back().is_none_or(|run| (run.term, run.leader) != (at.term, at.leader)) {
            self.runs.push_back(Run { first: at.index, term: at.term, leader: at.leader });
        }
    }

    fn push(&mut self, record: Record, stamp: u64) {
        self.extend_runs(record.position());
        self.slots.push_back(Slot::Queued { stamp });
        self.tail_bytes += record.payload.len() + TAIL_RECORD_BYTES;
        self.tail.push_back(record);
    }

    /// Drops the entries from `index` on.
    fn truncate_from(&mut self, index: u64, freed: &mut Vec<Freed>) {
        while self.next_index().is_some_and(|next| next > index) {
            let Some(slot) = self.slots.pop_back() else { break };
            record_freed(slot, freed);
            if let Some(record) = self.tail.pop_back() {
                self.tail_bytes -= record.payload.len() + TAIL_RECORD_BYTES;
            }
        }
        let kept = self.slots.len();
        while self.runs.back().is_some_and(|run| kept == 0 || run.first >= self.first + kept as u64) {
            self.runs.pop_back();
        }
    }

    /// Drops the entries up to `to`. Returns `false` if they were purged before.
    fn purge_to(&mut self, to: Position, freed: &mut Vec<Freed>) -> bool {
        if self.purged.is_some_and(|purged| purged.index >= to.index) {
            return false;
        }
        while !self.slots.is_empty() && self.first <= to.index {
            let slot = self.slots.pop_front().expect("just seen to be there");
            record_freed(slot, freed);
            if self.tail.front().is_some_and(|record| record.index == self.first) {
                self.drop_tail_front();
            }
            self.first += 1;
        }
        if self.slots.capacity() > 4 * self.slots.len() {
            self.slots.shrink_to(2 * self.slots.len());
        }
        while self.runs.len() > 1 && self.runs[1].first <= self.first
            || self.slots.is_empty() && !self.runs.is_empty()
        {
            self.runs.pop_front();
        }
        self.purged = Some(to);
        true
    }

    fn drop_tail_front(&mut self) {
        if let Some(record) = self.tail.pop_front() {
            self.tail_bytes -= record.payload.len() + TAIL_RECORD_BYTES;
        }
    }

    /// Drops old records from memory while the tail is larger than the group's share. A record stays until it is on
    /// disk. It also stays while a proposer waits for it, because a read from disk lacks its `local`, and, within
    /// limits, while a follower lacks it.
    fn shrink_tail(&mut self, share: TailShare, lacking: u64) {
        while self.tail_bytes > share.usual
            && let Some(record) = self.tail.front()
            && let Some(Slot::Stored(_)) = self.slot(record.index)
            && record.local.as_ref().is_none_or(|local| Arc::strong_count(local) == 1)
            && (record.index < lacking || self.tail_bytes > share.lacked)
        {
            self.drop_tail_front();
        }
    }
}

fn record_freed(slot: Slot, freed: &mut Vec<Freed>) {
    let Slot::Stored(Stored { segment, size, .. }) = slot else { return };
    match freed.last_mut().filter(|freed| freed.segment == segment) {
        Some(freed) => freed.bytes += u64::from(size),
        None => freed.push(Freed { segment, bytes: size.into() }),
    }
}

/// A group's handle to the log. Clones share the group.
#[derive(Clone)]
pub struct GroupLog {
    shared: Arc<WalState>,
    group: Arc<Group>,
}

impl GroupLog {
    pub(super) fn new(shared: Arc<WalState>, group: GroupId) -> GroupLog {
        let group = shared.group(group);
        GroupLog { shared, group }
    }

    /// Id of the group.
    pub fn id(&self) -> GroupId {
        self.group.id
    }

    /// Number of the last frame written to the log, for any group, and number of the last frame known to be on disk.
    pub fn frames(&self) -> (u64, u64) {
        let counters = &self.shared.counters;
        (counters.written.load(Ordering::Acquire), counters.synced.load(Ordering::Relaxed))
    }

    /// How long the last sync of the shared log took.
    pub(crate) fn last_sync_time(&self) -> Duration {
        Duration::from_micros(self.shared.counters.sync_last_us.load(Ordering::Relaxed))
    }

    /// Appends consecutive records. First drops the entries from the first record's index on. The first record must
    /// follow the log without a hole and lie behind the purge point; otherwise the call fails with `InvalidInput` and
    /// changes nothing. Readers see the records at once. `done` is called when they are as durable as
    /// [`GroupLog::set_sync`] asks.
    ///
    /// Waits while [`WalConfig::queue_bytes`] or more are on their way to the disk; [`GroupLog::when_room`] tells in
    /// advance. Does not check for room on the disk. A proposer does that with [`Wal::admit`](super::Wal::admit), and
    /// the receiver of a leader's entries with [`GroupLog::can_follow`]. If the disk has no room nevertheless, the
    /// write waits for it.
    pub fn append(&self, mut records: Vec<Record>, done: Done) {
        let bytes = records.iter().map(|record| frame::entry_bytes(&record.payload)).sum();
        if bytes > APPEND_BYTES_MAX {
            let text = format!("{bytes} bytes in one append, at most {APPEND_BYTES_MAX} are allowed");
            return done(Err(invalid(text)));
        }
        self.shared.queue.wait_for_room();
        let mut inner = self.group.inner.lock();
        let mut freed = Vec::new();
        if let Some(first) = records.first().map(|record| record.index) {
            if let Err(error) = check_append(&inner, first, &records) {
                drop(inner);
                return done(Err(error));
            }
            inner.truncate_from(first, &mut freed);
        }
        inner.stamp += 1;
        let stamp = inner.stamp;
        for record in &mut records {
            let local = record.local.take();
            inner.push(Record { local, payload: record.payload.clone(), ..*record }, stamp);
        }
        let request = self.request(&inner, Change::Append { records, stamp }, bytes, freed, Some(done));
        self.push(inner, Request { counted: true, ..request });
    }

    /// Saves the group's vote. `done` is called when the vote is on disk, in every [`SyncMode`].
    pub fn save_vote(&self, vote: Bytes, done: Done) {
        let mut inner = self.group.inner.lock();
        inner.vote = Some(vote.clone());
        let bytes = vote.len();
        let request = self.request(&inner, Change::Vote(vote), bytes, Vec::new(), Some(done));
        self.push(inner, Request { sync: SyncMode::Before, ..request });
    }

    /// Saves the committed position, without an acknowledgement. It is written later, behind the entries that are
    /// queued now.
    pub fn save_committed(&self, committed: &[u8]) {
        let mut inner = self.group.inner.lock();
        committed.clone_into(inner.committed.get_or_insert_default());
        self.shared.queue.set_committed(&self.group, committed);
    }

    /// Drops the entries after `index`, or all entries if it is `None`. The purge point stays.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let mut inner = self.group.inner.lock();
        let mut freed = Vec::new();
        inner.truncate_from(index.map_or(0, |index| index.saturating_add(1)), &mut freed);
        let request = self.request(&inner, Change::Truncate { keep: index }, 0, freed, Some(done));
        self.push(inner, request);
    }

    /// Drops the entries up to and including `to`. If `to` lies beyond the last entry, the log is empty afterwards and
    /// continues behind `to`. A purge point never moves back.
    pub fn purge_to(&self, to: Position, done: Done) {
        if to.index == u64::MAX {
            return done(Err(invalid("cannot purge up to the maximum index".to_owned())));
        }
        let mut inner = self.group.inner.lock();
        let mut freed = Vec::new();
        let change = match inner.purge_to(to, &mut freed) {
            true => Change::Purge(to),
            // An empty append is acknowledged after the purge that went this far.
            false => Change::Append { records: Vec::new(), stamp: 0 },
        };
        let request = self.request(&inner, change, 0, freed, Some(done));
        self.push(inner, request);
    }

    /// Changes nothing. `done` is called when all earlier changes of the group are as durable as [`GroupLog::set_sync`]
    /// asks.
    pub fn settle(&self, done: Done) {
        let inner = self.group.inner.lock();
        let nothing = Change::Append { records: Vec::new(), stamp: 0 };
        let request = self.request(&inner, nothing, 0, Vec::new(), Some(done));
        self.push(inner, request);
    }

    /// Drops all state of the group, without an acknowledgement. This is on disk as soon as a later synced change of
    /// any group is.
    pub fn forget(&self) {
        let mut inner = self.group.inner.lock();
        let mut freed = Vec::new();
        inner.truncate_from(0, &mut freed);
        *inner = Inner { stamp: inner.stamp, sync: inner.sync, ..Inner::default() };
        self.shared.queue.forget_committed(self.group.id);
        let request = self.request(&inner, Change::Forget, 0, freed, None);
        self.push(inner, request);
    }

    /// Returns the entries of `range` that exist, in order, from the tail or from the segments. Stops at `max_bytes` of
    /// payload, but returns at least one entry if there is one. Blocks on the disk for older entries.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Record>> {
        let mut records: Vec<Record> = Vec::new();
        let mut bytes = 0;
        let mut next = range.start;
        loop {
            if self.shared.failure.get().is_some() {
                return Err(self.shared.ended());
            }
            // Places of the entries to read from disk, up to the first one in the tail.
            let mut stored = Vec::new();
            {
                let inner = self.group.inner.lock();
                if records.is_empty() && !inner.slots.is_empty() {
                    next = next.max(inner.first);
                }
                let mut stored_bytes = 0;
                while next < range.end
                    && let Some(slot) = inner.slot(next)
                {
                    let any = !records.is_empty() || !stored.is_empty();
                    if let Some(record) = inner.tail_record(next) {
                        // Reads the entries on disk first, and the tail in the next round.
                        if !stored.is_empty() || any && bytes + record.payload.len() > max_bytes {
                            break;
                        }
                        bytes += record.payload.len();
                        records.push(record.clone());
                    } else if let Slot::Stored(place) = slot {
                        let size = stored_bytes + place.size as usize;
                        if any && bytes + size > max_bytes || !stored.is_empty() && size > READ_BYTES {
                            break;
                        }
                        stored_bytes = size;
                        stored.push(place);
                    }
                    next += 1;
                }
            }
            let Some(first) = next.checked_sub(stored.len() as u64).filter(|_| !stored.is_empty()) else {
                return Ok(records);
            };
            match self.shared.read_stored(self.group.id, first, &stored) {
                Ok(read) => {
                    bytes += read.iter().map(|record| record.payload.len()).sum::<usize>();
                    records.extend(read);
                    if bytes >= max_bytes || next >= range.end {
                        return Ok(records);
                    }
                }
                Err(error) => {
                    // The segment may have been dropped meanwhile. Then its entries were moved or purged.
                    let inner = self.group.inner.lock();
                    if (first..)
                        .zip(&stored)
                        .all(|(index, &place)| inner.slot(index) == Some(Slot::Stored(place)))
                    {
                        return Err(error);
                    }
                    next = first;
                    if inner.slot(first).is_none() && !records.is_empty() {
                        return Ok(records);
                    }
                }
            }
        }
    }

    /// The entry at `index`, if it is in memory. Does not allocate.
    pub fn recent(&self, index: u64) -> Option<Record> {
        self.group.inner.lock().tail_record(index).cloned()
    }

    /// Like [`GroupLog::read`], but only from memory. `None` when the first entry is only on disk.
    pub fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Option<Vec<Record>> {
        let inner = self.group.inner.lock();
        let mut bytes = 0;
        let mut records = vec![inner.tail_record(range.start)?.clone()];
        while let Some(record) = inner.tail_record(range.start + records.len() as u64) {
            bytes += records.last().map_or(0, |last| last.payload.len());
            if record.index >= range.end || bytes + record.payload.len() > max_bytes {
                break;
            }
            records.push(record.clone());
        }
        Some(records)
    }

    /// Position of the last entry, or of the last one purged if none follows it.
    pub fn last(&self) -> Option<Position> {
        self.group.inner.lock().last()
    }

    /// The indexes of the entries that the log has.
    pub fn range(&self) -> Range<u64> {
        let inner = self.group.inner.lock();
        inner.first..inner.first + inner.slots.len() as u64
    }

    /// Purge point, last entry, vote and committed position as saved last, whether or not they are on disk yet.
    pub fn state(&self) -> GroupState {
        self.group.state()
    }

    /// Position of the entry at `index`, if the entry exists or was the last one purged.
    pub fn position(&self, index: u64) -> Option<Position> {
        let inner = self.group.inner.lock();
        if let Some(purged) = inner.purged.filter(|purged| purged.index == index) {
            return Some(purged);
        }
        inner.offset_of(index)?;
        let run = inner.runs.iter().rev().find(|run| run.first <= index)?;
        Some(Position { index, term: run.term, leader: run.leader })
    }

    /// Sets the first entry that a follower lacks; `None` if no follower lacks any, or this replica has no followers.
    /// Entries from there on stay in memory, up to eight times the group's share of
    /// [`WalConfig::tail_bytes`](super::WalConfig::tail_bytes).
    pub fn set_lacking(&self, index: Option<u64>) {
        self.group.lacking.store(index.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Sets when later appends, truncations and purges are acknowledged. Not stored on disk: to be set after each
    /// start.
    pub fn set_sync(&self, sync: SyncMode) {
        self.group.inner.lock().sync = sync;
    }

    /// When appends are acknowledged.
    pub fn sync(&self) -> SyncMode {
        self.group.inner.lock().sync
    }

    /// Whether [`GroupLog::append`] would not have to wait.
    pub fn has_room(&self) -> bool {
        self.shared.queue.has_room()
    }

    /// Whether [`GroupLog::append`] would not have to wait. If it would, `wake` is called once there is room, from any
    /// thread; it must not block. Also returns `true` when the log has ended.
    pub fn when_room(&self, wake: Box<dyn FnOnce() + Send>) -> bool {
        self.shared.queue.when_room(wake)
    }

    /// Whether the disk is full, so that the data may not grow.
    pub fn is_disk_full(&self) -> bool {
        self.shared.space.is_disk_full()
    }

    /// Whether the disk has room for this many bytes of entries from a leader.
    pub fn can_follow(&self, bytes: u64) -> bool {
        self.shared.can_follow(bytes)
    }

    /// Bytes of the log from this group's oldest segment to the end, which a snapshot of the group could free. 0 if the
    /// group has no entries on disk.
    pub fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes_from(0)
    }

    /// Like [`pinned_bytes`](Self::pinned_bytes), if the entries before `index` were purged.
    pub(crate) fn pinned_bytes_from(&self, index: u64) -> u64 {
        let oldest = {
            let inner = self.group.inner.lock();
            let skipped = index.saturating_sub(inner.first).min(inner.slots.len() as u64) as usize;
            let stored = inner.slots.iter().skip(skipped).find_map(|slot| match slot {
                Slot::Stored(stored) => Some(stored.segment),
                Slot::Queued { .. } => None,
            });
            match stored {
                Some(segment) => segment,
                None => return 0,
            }
        };
        let segments = self.shared.files.read().range(oldest..).count() as u64;
        segments * self.shared.config.segment_bytes
    }

    /// Size of a segment of the log in bytes.
    pub fn segment_bytes(&self) -> u64 {
        self.shared.config.segment_bytes
    }

    /// First index of the longest end of the log that has at most this many entries and bytes.
    pub fn tail_begin(&self, entries: u64, bytes: u64) -> u64 {
        let inner = self.group.inner.lock();
        let next = inner.next_index().unwrap_or(0);
        let mut left = bytes;
        let fits = |index: &u64| {
            let size = match inner.slot(*index) {
                Some(Slot::Stored(stored)) => stored.size.into(),
                Some(Slot::Queued { .. }) => {
                    inner.tail_record(*index).map_or(0, |record| frame::entry_bytes(&record.payload) as u64)
                }
                None => return false,
            };
            let fits = size <= left;
            left = left.saturating_sub(size);
            fits
        };
        let first = next.saturating_sub(entries);
        (first..next).rev().take_while(fits).last().unwrap_or(next)
    }

    fn request(
        &self,
        inner: &Inner,
        change: Change,
        opaque_bytes: usize,
        freed: Vec<Freed>,
        done: Option<Done>,
    ) -> Request {
        let bytes = opaque_bytes + frame::SMALL_RECORD_BYTES;
        Request { group: self.group.clone(), change, bytes, counted: false, sync: inner.sync, freed, done }
    }

    /// Queues the request under the group's lock, which keeps the order. Writes or refuses it after the lock is
    /// released, because callbacks may call this log.
    fn push(&self, inner: parking_lot::MutexGuard<'_, Inner>, request: Request) {
        let sync = request.sync;
        let pushed = self.shared.queue.push(request);
        drop(inner);
        match pushed {
            Ok(()) => self.shared.write(sync),
            Err(Request { done: Some(done), .. }) => done(Err(self.shared.ended())),
            Err(_) => {}
        }
    }
}

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupLog").field("group", &self.group.id).field("state", &self.state()).finish()
    }
}

impl Request {
    pub(super) fn committed(group: Arc<Group>, committed: Bytes) -> Request {
        let bytes = committed.len() + frame::SMALL_RECORD_BYTES;
        Request {
            group,
            change: Change::Committed(committed),
            bytes,
            counted: false,
            sync: SyncMode::Never,
            freed: Vec::new(),
            done: None,
        }
    }
}

impl WalState {
    /// Reads records of consecutive indexes from the segments.
    fn read_stored(&self, group: GroupId, first: u64, places: &[Stored]) -> io::Result<Vec<Record>> {
        let mut records = Vec::with_capacity(places.len());
        let mut index = first;
        // Records that lie near each other in one segment are read together.
        let near = |a: &Stored, b: &Stored| {
            a.segment == b.segment && b.offset >= a.offset + a.size && b.offset - (a.offset + a.size) <= 4096
        };
        for places in places.chunk_by(near) {
            let (Some(from), Some(to)) = (places.first(), places.last()) else { continue };
            let file = self.files.read().get(&from.segment).cloned();
            let file =
                file.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the segment was dropped"))?;
            let span = (to.offset - from.offset + to.size) as usize;
            let read = || read_exact_at(&*file, span, from.offset.into());
            let buf = Bytes::from(crate::block_in_place(read)?);
            let salt = self.head.salt(from.segment);
            for place in places {
                let start = (place.offset - from.offset) as usize;
                let bytes = buf.slice(start..start + place.size as usize);
                let damaged = || self.damaged(*place);
                let (view, size) =
                    frame::decode_record(salt, place.offset.into(), &bytes).map_err(|_| damaged())?;
                let (Content::Entry { at, payload } | Content::Copy { at, payload }) = view.content else {
                    return Err(damaged());
                };
                if view.group != group || at.index != index || size != bytes.len() {
                    return Err(damaged());
                }
                let payload = bytes.slice_ref(payload);
                records.push(Record { index, term: at.term, leader: at.leader, payload, local: None });
                index += 1;
            }
        }
        Ok(records)
    }

    fn damaged(&self, place: Stored) -> io::Error {
        let file = self.dir.join(super::names::file_name(place.segment));
        let text = format!("{} is corrupt at offset {}", file.display(), place.offset);
        io::Error::new(io::ErrorKind::InvalidData, text)
    }
}

fn check_append(inner: &Inner, first: u64, records: &[Record]) -> io::Result<()> {
    if first.checked_add(records.len() as u64).is_none() {
        return Err(invalid(format!("an append at {first} overflows the last index")));
    }
    if let Some((index, _)) = (first..).zip(records).find(|(index, record)| record.index != *index) {
        return Err(invalid(format!("an append at {first} is not contiguous: expected record {index}")));
    }
    if inner.next_index().is_some_and(|next| first > next) {
        return Err(invalid(format!("an append at {first} leaves a hole after {:?}", inner.last())));
    }
    if !inner.slots.is_empty() && first < inner.first && inner.purged.is_none() {
        return Err(invalid(format!("an append at {first} precedes the first entry, {}", inner.first)));
    }
    match inner.purged {
        Some(purged) if first <= purged.index => {
            Err(invalid(format!("an append at {first} precedes the purge point {}", purged.index)))
        }
        _ => Ok(()),
    }
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, text)
}
