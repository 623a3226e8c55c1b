//! The writer, which alone changes the log's files. It runs on a thread of its own, in a simulation as a task.
//!
//! A write that needs no sync only copies data to the kernel, which costs less than waking another thread. So an append
//! then writes on the thread of its caller, if the writer is free: [`Writer::write_unsynced`].
//!
//! In each turn the writer takes the queued requests of all groups, writes them as one frame, syncs if any of them asks
//! for it, tells the groups where their entries are, and runs the callbacks in order. Then it does housekeeping: it
//! drops segments that no group needs, and copies the few live entries out of the oldest segment. Any error ends the
//! thread and fails all queued requests. A full disk is not an error: a frame is written only into allocated blocks,
//! and without free ones the writer waits for room, with nothing half written.

use std::{
    cell::Cell,
    collections::{BTreeMap, VecDeque},
    io, mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    GroupId, Position, Record, SyncMode,
    buffer::FrameBuffer,
    frame::{self, FrameBuilder, SMALL_RECORD_BYTES, Salt},
    group::{Group, Stored, WalState},
    lazy::{LazySync, Synced},
    queue::{Change, Next, Request},
    segments::Segments,
};
use crate::env::disk::{DiskFile, disk_full};

/// This many sealed segments are left alone, however few of their entries are live, unless the disk is full.
const SEALED_SEGMENTS_UNTOUCHED: usize = 4;
/// The oldest segment is emptied by copying if at most one part in this many is live.
const LIVE_PARTS_MAX: u64 = 8;
/// Bytes copied per turn, at least one entry.
const COPY_BYTES: usize = 256 << 10;
/// A lazy sync begins when this much is not synced, also if no request asks for one. The next segment is opened only when
/// this one is synced, and all writes wait for that.
const LAZY_BYTES: u64 = 4 << 20;
/// A small frame that is synced brings this many zeros along. A sync of blocks that were never written also has to change the file's metadata,
/// which the next frames then need not.
const ZEROS_AHEAD: u64 = 128 << 10;
/// Interval between checks of the free space on the disk.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two attempts to get room for a frame.
const ROOM_PAUSE: Duration = Duration::from_millis(100);
/// A write that takes longer probably had to wait for the disk. For some time afterwards only the writer thread writes.
const SLOW_WRITE: Duration = Duration::from_millis(5);
/// How long that is after a single slow write, which may also have lost its processor. It doubles while slow writes follow each other.
const SLOW_PAUSE: Duration = Duration::from_millis(20);
const SLOW_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A sync that takes longer is logged as a warning, because writes, votes and new leaders wait for it.
const SLOW_SYNC: Duration = Duration::from_secs(1);

pub(super) struct Writer {
    shared: Arc<WalState>,
    segments: Segments,
    /// Number of the last frame written.
    sequence: u64,
    /// Number of the last frame known to be on disk.
    synced: u64,
    /// Number of the last frame that a later one declares to be on disk.
    declared: u64,
    last_write: Duration,
    /// The oldest segment of the log, as recorded in the log.
    oldest: u64,
    /// State of each group without its entries, to be repeated in the first frame of the next segment.
    hard: BTreeMap<GroupId, Hard>,
    /// Time of the oldest write that waits for a lazy sync.
    lazy_since: Option<Duration>,
    /// The part of the active segment that a sync covers, also one that still runs.
    covered: u64,
    lazy: LazySync,
    /// Live entries of the oldest segment that are still to be copied.
    copies: VecDeque<(Arc<Group>, u64, Stored)>,
    /// The oldest segment has to be checked again: its live entries may be worth copying.
    look_at_oldest: bool,
    /// Time of the last check of the free space on the disk.
    looked_at_space: Duration,
    /// The requests of the next frame. Empty between steps, unless they wait for room on the disk, or, in a simulation,
    /// for the disk's delay.
    batch: Vec<Request>,
    /// Where the entries of the last batch were stored, in order.
    placed: Vec<Stored>,
    /// The deadline of the writer thread's latest wait.
    wakes_by: Duration,
    /// The checksum salt of the active segment.
    salt: Salt,
    /// The disk's delay for the last batch. It stands for the time of a sync, which is zero in a simulation.
    simulated_delay: Duration,
    /// An error while making room for a batch. The next write fails with it.
    broken: Option<io::Error>,
    /// Until this time only the writer thread writes, because a recent write was slow.
    slow_until: Duration,
    slow_pause: Duration,
    /// The active segment has zeros from its last frame up to here.
    blank_until: u64,
    buf: FrameBuffer,
}

/// A group's state without its entries, as of the last frame written.
#[derive(Default)]
struct Hard {
    purged: Option<Position>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
}

impl Writer {
    /// Continues a recovered log, which is completely on disk, or begins a new one.
    pub(super) fn new(shared: Arc<WalState>, segments: Segments, sequence: u64) -> io::Result<Writer> {
        let hard = shared.live_groups().into_iter().map(|group| (group.id, Hard::of(&group))).collect();
        let oldest = segments.files.keys().next().copied().unwrap_or(1);
        let lazy = LazySync::start(shared.clone())?;
        let last_write = shared.environment.now();
        let salt = shared.head.salt(segments.active().map_or(0, |(id, _)| id));
        let mut writer = Writer {
            shared,
            covered: segments.offset,
            segments,
            sequence,
            synced: sequence,
            declared: 0,
            last_write,
            oldest,
            hard,
            lazy_since: None,
            lazy,
            copies: VecDeque::new(),
            look_at_oldest: true,
            looked_at_space: last_write,
            batch: Vec::new(),
            placed: Vec::new(),
            wakes_by: Duration::MAX,
            salt,
            simulated_delay: Duration::ZERO,
            broken: None,
            slow_until: Duration::ZERO,
            slow_pause: SLOW_PAUSE,
            blank_until: 0,
            buf: FrameBuffer::default(),
        };
        if writer.segments.active().is_none() && !writer.segments.open_next(&writer.shared.clone(), 0)? {
            return Err(disk_full("not enough disk space for the first WAL segment".to_owned()));
        }
        if writer.segments.offset == 0 {
            writer.write_first_frame()?;
            writer.sync()?;
        }
        writer.shared.head.set_newest(writer.position().0)?;
        writer.look_at_space();
        Ok(writer)
    }

    /// Takes the next step of the writer's work.
    fn step(&mut self) -> Step {
        // A caller that wrote in place of this thread may have failed.
        if self.shared.has_failed() {
            return Step::End;
        }
        let mut delay = Duration::ZERO;
        if self.batch.is_empty() {
            let deadline = self.deadline();
            match self.shared.queue.next(self.shared.config.batch_bytes, deadline, &mut self.batch) {
                Some(Next::Batch) => {
                    delay = self.shared.disk.delay();
                    self.simulated_delay = delay;
                }
                Some(next) => return self.act(next),
                None => {
                    self.wakes_by = deadline.unwrap_or(Duration::MAX);
                    return Step::Wait(deadline);
                }
            }
        }
        let pause = if self.lacks_room() { ROOM_PAUSE } else { delay };
        if pause.is_zero() { self.act(Next::Batch) } else { Step::Pause(pause) }
    }

    /// Writes the queued requests on the caller's thread, if that only copies them to the kernel. Returns `false` if it
    /// leaves them to the writer thread.
    pub(super) fn write_unsynced(&mut self, shared: &WalState) -> bool {
        let now = self.now();
        let is_slow = now < self.slow_until || !shared.disk.delay().is_zero();
        if !self.batch.is_empty() || self.broken.is_some() || is_slow {
            return false;
        }
        // The frame must fit, because opening the next segment waits for syncs.
        if !shared.queue.take_unsynced(now, |bytes| self.segments.fits(bytes), &mut self.batch) {
            return false;
        }
        if self.batch.is_empty() {
            // Another thread has written them.
            return true;
        }
        let _fails_with_us = PanicGuard { shared };
        match self.turn() {
            // Dropping freed segments and the next lazy sync are work for the writer thread.
            Ok(true) => shared.queue.nudge(),
            Ok(false) => {
                if let Some(due) = self.deadline().filter(|due| *due < self.wakes_by) {
                    shared.queue.nudge_by(due);
                }
            }
            Err(error) => self.fail(error),
        }
        true
    }

    /// Whether the batch has to wait for room on the disk. Proposals that `Wal::admit` accepted do not have to.
    fn lacks_room(&mut self) -> bool {
        if self.broken.is_some() {
            // Another sync would succeed without the data that the failed one has lost.
            return false;
        }
        match self.make_room(self.batch.iter().map(|request| request.bytes).sum()) {
            Ok(room) => !room && !self.shared.queue.is_closed(),
            Err(error) => {
                self.broken = Some(error);
                false
            }
        }
    }

    fn act(&mut self, next: Next) -> Step {
        let outcome = match next {
            Next::Batch => self.turn().map(drop),
            Next::Idle => Ok(()),
            Next::Closed => {
                if let Err(error) = self.finish() {
                    self.fail(error);
                }
                return Step::End;
            }
        };
        match outcome.and_then(|()| self.housekeeping()) {
            Ok(()) => Step::On,
            Err(error) => {
                self.fail(error);
                Step::End
            }
        }
    }

    fn now(&self) -> Duration {
        self.shared.environment.now()
    }

    /// Time of the next work that does not depend on a request.
    fn deadline(&self) -> Option<Duration> {
        // A running sync nudges the queue when it ends.
        let lazy = self.lazy_due().filter(|_| !self.lazy.is_busy());
        let undeclared = self.undeclared_since().map(|since| since + self.shared.config.lazy_sync_interval);
        let due = lazy.or(undeclared);
        let space = (self.shared.config.reserve_bytes > 0).then(|| self.looked_at_space + SPACE_INTERVAL);
        if self.copies.is_empty() { due.into_iter().chain(space).min() } else { Some(self.now()) }
    }

    /// When the next lazy sync has to begin.
    fn lazy_due(&self) -> Option<Duration> {
        if self.segments.offset.saturating_sub(self.covered) >= LAZY_BYTES {
            return Some(self.last_write);
        }
        self.lazy_since.map(|since| since + self.shared.config.lazy_sync_interval)
    }

    /// Since when the last frame is on disk while no later frame says so. Until one does, damage to it would look like
    /// a torn write.
    fn undeclared_since(&self) -> Option<Duration> {
        (self.synced == self.sequence && self.declared < self.synced).then_some(self.last_write)
    }

    /// Writes a batch and acknowledges its requests. Returns whether any of them freed space.
    fn turn(&mut self) -> io::Result<bool> {
        let _writing = Writing::begin();
        // Moved out, so that a panic drops the callbacks instead of leaving their callers waiting.
        let mut batch = mem::take(&mut self.batch);
        let outcome = self.commit(&batch).map(|()| self.acknowledge(&mut batch));
        self.batch = batch;
        outcome
    }

    /// Tells the groups where the entries of a written batch are, runs its callbacks and empties it. Returns whether any
    /// request freed space.
    fn acknowledge(&mut self, batch: &mut Vec<Request>) -> bool {
        let tail_share = self.shared.tail_share();
        let mut placed = self.placed.as_slice();
        let mut counted = 0;
        let mut has_freed = false;
        for request in batch.iter() {
            if let Change::Append { records, stamp } = &request.change
                && let Some(first) = records.first()
            {
                let (stored, rest) = placed.split_at(records.len());
                placed = rest;
                let live = request.group.store(first.index, *stamp, stored, tail_share);
                self.segments.add_live(stored[0].segment, live);
            }
            for freed in &request.freed {
                self.segments.sub_live(freed.segment, freed.bytes);
                has_freed = true;
            }
            if request.counted {
                counted += request.bytes;
            }
        }
        self.shared.queue.release(counted);
        for done in batch.iter_mut().filter_map(|request| request.done.take()) {
            done(Ok(()));
        }
        batch.clear();
        has_freed
    }

    /// Writes a batch as one frame, and syncs it if any request needs that.
    fn commit(&mut self, batch: &[Request]) -> io::Result<()> {
        if let Some(error) = self.broken.take() {
            return Err(error);
        }
        if !self.make_room(batch.iter().map(|request| request.bytes).sum())? {
            return Err(disk_full("the log was closed while waiting for disk space".to_owned()));
        }
        let (segment, offset) = self.position();
        let mut builder = FrameBuilder::new(&mut self.buf, self.salt, offset);
        self.placed.clear();
        for request in batch {
            let group = request.group.id;
            match &request.change {
                Change::Append { records, .. } => {
                    for record in records {
                        self.placed.push(stored(segment, builder.entry(group, record)));
                    }
                }
                Change::Vote(vote) => {
                    builder.vote(group, vote);
                    self.hard.entry(group).or_default().vote = Some(vote.clone());
                }
                Change::Committed(committed) => {
                    builder.committed(group, committed);
                    self.hard.entry(group).or_default().committed = Some(committed.clone());
                }
                Change::Truncate { keep } => builder.truncate(group, *keep),
                Change::Purge(to) => {
                    builder.purge(group, *to);
                    self.hard.entry(group).or_default().purged = Some(*to);
                }
                Change::Forget => {
                    builder.forget(group);
                    self.hard.remove(&group);
                }
            }
        }
        let end = builder.finish(self.sequence + 1, self.synced);
        let sync = batch.iter().any(|request| request.sync == SyncMode::Before);
        let ahead = ZEROS_AHEAD.min(self.shared.config.segment_bytes / 16);
        if sync
            && end - offset <= ahead / 4
            && frame::blank_end(end) > self.blank_until
            && self.segments.fits(2 * ahead as usize)
        {
            self.blank(end + ahead);
        }
        self.write(end)?;
        self.shared.counters.entries.fetch_add(self.placed.len() as u64, Ordering::Relaxed);
        #[cfg(feature = "bugs")]
        let sync = sync && !kvorum_bugs::has(kvorum_bugs::Bug::AcknowledgeBeforeSync);
        if sync {
            self.sync()?;
        } else if batch.iter().any(|request| request.sync == SyncMode::Lazy) {
            self.lazy_since = self.lazy_since.or(Some(self.last_write));
        }
        Ok(())
    }

    /// The work between batches. Each call does a limited amount.
    fn housekeeping(&mut self) -> io::Result<()> {
        let now = self.now();
        if now >= self.looked_at_space + SPACE_INTERVAL {
            self.look_at_space();
        }
        let interval = self.shared.config.lazy_sync_interval;
        if let Some(synced) = self.lazy.poll().map_err(|error| self.shared.head.record_failed_sync(error))? {
            self.record_synced(&synced);
        }
        if !self.lazy.is_busy() && self.lazy_due().is_some_and(|due| now >= due) {
            let file = self.active_file()?.clone();
            self.lazy.begin(&self.shared, file, self.sequence)?;
            (self.lazy_since, self.covered) = (None, self.segments.offset);
        }
        if self.undeclared_since().is_some_and(|since| now >= since + interval) {
            self.write_mark()?;
        }
        if !self.copies.is_empty() {
            self.copy_some()?;
        }
        self.drop_unneeded()?;
        if self.look_at_oldest && self.copies.is_empty() {
            self.look_at_oldest = false;
            self.plan_copies();
        }
        Ok(())
    }

    /// Drops the oldest segments if no group needs them.
    fn drop_unneeded(&mut self) -> io::Result<()> {
        let Some(needed) = self.segments.first_needed().filter(|&needed| needed > self.oldest) else {
            return Ok(());
        };
        if !self.make_room(SMALL_RECORD_BYTES)? {
            return Ok(());
        }
        let mut builder = FrameBuilder::new(&mut self.buf, self.salt, self.segments.offset);
        builder.oldest(needed);
        let end = builder.finish(self.sequence + 1, self.synced);
        self.write(end)?;
        // This sync also covers all changes that made the segments dispensable.
        self.sync()?;
        self.oldest = needed;
        let dropped = self.segments.drop_below(&self.shared, needed)?;
        self.shared.counters.dropped_segments.fetch_add(dropped, Ordering::Relaxed);
        self.look_at_oldest = true;
        self.look_at_space();
        Ok(())
    }

    /// Decides whether the live entries of the oldest segment are worth copying.
    fn plan_copies(&mut self) {
        let sealed = self.segments.files.len().saturating_sub(1);
        let untouched = if self.shared.space.is_disk_full() { 0 } else { SEALED_SEGMENTS_UNTOUCHED };
        let Some((&oldest, segment)) = self.segments.files.first_key_value() else { return };
        if sealed <= untouched || segment.live_bytes > segment.bytes / LIVE_PARTS_MAX {
            return;
        }
        for group in self.shared.live_groups() {
            let stored = group.stored_in(oldest);
            self.copies.extend(stored.into_iter().map(|(index, stored)| (group.clone(), index, stored)));
        }
    }

    /// Writes some live entries of the oldest segment again.
    fn copy_some(&mut self) -> io::Result<()> {
        let mut copies: Vec<(Arc<Group>, Stored, Record)> = Vec::new();
        let mut body_bytes = 0;
        while body_bytes < COPY_BYTES
            && let Some((group, index, place)) = self.copies.pop_front()
        {
            // All requests taken from the queue so far are written. So an entry that is live now is live at this place
            // of the log, and a later truncation or purge of it is written behind the copy.
            if let Some(record) = group.record_at(&self.shared, index, place)? {
                body_bytes += frame::entry_bytes(&record.payload);
                copies.push((group, place, record));
            }
        }
        if copies.is_empty() {
            return Ok(());
        }
        if !self.make_room(body_bytes)? {
            // The oldest segment is checked again when the next segment is opened.
            self.copies.clear();
            return Ok(());
        }
        let (segment, offset) = self.position();
        let mut builder = FrameBuilder::new(&mut self.buf, self.salt, offset);
        let places: Vec<_> =
            copies.iter().map(|(group, _, record)| stored(segment, builder.copy(group.id, record))).collect();
        let end = builder.finish(self.sequence + 1, self.synced);
        self.write(end)?;
        for ((group, from, record), to) in copies.iter().zip(places) {
            if group.relocate(record.index, *from, to) {
                self.segments.add_live(to.segment, to.size.into());
                self.segments.sub_live(from.segment, from.size.into());
            }
        }
        self.shared.counters.copied_entries.fetch_add(copies.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Opens the next segment if a frame with a body of `body_bytes` does not fit in the active one. Returns `false` if
    /// the disk has no room for a segment; then the log has not changed.
    fn make_room(&mut self, body_bytes: usize) -> io::Result<bool> {
        if self.segments.fits(body_bytes) {
            return Ok(true);
        }
        // Only the newest segment may hold frames that are not on disk.
        if self.synced < self.sequence {
            self.sync()?;
        }
        let first_frame = frame::frame_end(0, self.first_frame_bytes());
        let needed = frame::write_end(frame::frame_end(first_frame, body_bytes));
        if !self.segments.open_next(&self.shared, needed)? {
            return Ok(false);
        }
        self.write_first_frame()?;
        // Once the head names the segment, recovery notices if the segment or its first frame is missing.
        self.sync()?;
        self.shared.head.set_newest(self.position().0)?;
        self.look_at_oldest = true;
        self.look_at_space();
        Ok(true)
    }

    /// Repeats the state of all groups without their entries, so that older segments are needed only for entries.
    fn write_first_frame(&mut self) -> io::Result<()> {
        let (segment, offset) = self.position();
        self.salt = self.shared.head.salt(segment);
        let mut builder = FrameBuilder::new(&mut self.buf, self.salt, offset);
        builder.oldest(self.oldest);
        for (&group, Hard { purged, vote, committed }) in &self.hard {
            purged.iter().for_each(|to| builder.purge(group, *to));
            vote.iter().for_each(|vote| builder.vote(group, vote));
            committed.iter().for_each(|committed| builder.committed(group, committed));
        }
        let end = builder.finish(self.sequence + 1, self.synced);
        self.write(end)
    }

    fn first_frame_bytes(&self) -> usize {
        let opaque = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let group = |hard: &Hard| 3 * SMALL_RECORD_BYTES + opaque(&hard.vote) + opaque(&hard.committed);
        SMALL_RECORD_BYTES + self.hard.values().map(group).sum::<usize>()
    }

    /// Segment and offset of the next frame.
    fn position(&self) -> (u64, u64) {
        (self.segments.active().map_or(0, |(id, _)| id), self.segments.offset)
    }

    /// Adds zeros to the frame in the buffer, to the end of the block in which a frame at `offset` would have its header.
    fn blank(&mut self, offset: u64) {
        self.blank_until = frame::write_end(offset);
        self.buf.pad_to((self.blank_until - self.segments.offset) as usize);
    }

    /// Writes the frame in the buffer, which ends at `end`.
    fn write(&mut self, end: u64) -> io::Result<()> {
        let begun = self.now();
        if self.segments.offset == 0 || frame::blank_end(end) > self.blank_until {
            self.blank(end);
        }
        self.buf.write_to(self.active_file()?.as_ref(), self.segments.offset)?;
        self.buf.clear();
        let counters = &self.shared.counters;
        counters.frames.fetch_add(1, Ordering::Relaxed);
        counters.bytes.fetch_add(end - self.segments.offset, Ordering::Relaxed);
        let took = self.now().saturating_sub(begun);
        counters.write_us.fetch_add(micros(took), Ordering::Relaxed);
        if took >= SLOW_WRITE {
            let is_repeated = begun < self.slow_until + SLOW_PAUSE_MAX;
            self.slow_pause = if is_repeated { SLOW_PAUSE_MAX.min(2 * self.slow_pause) } else { SLOW_PAUSE };
            self.slow_until = begun + took + self.slow_pause;
        }
        self.sequence += 1;
        counters.written.store(self.sequence, Ordering::Release);
        self.declared = self.synced;
        self.last_write = begun;
        self.segments.offset = end;
        self.shared.space.active_bytes.store(self.segments.left_bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Syncs everything written so far.
    fn sync(&mut self) -> io::Result<()> {
        if let Some(synced) = self.lazy.wait().map_err(|error| self.shared.head.record_failed_sync(error))? {
            self.record_synced(&synced);
        }
        let begun = self.now();
        self.active_file()?.sync_data().map_err(|error| self.shared.head.record_failed_sync(error))?;
        let took = self.now().saturating_sub(begun);
        self.record_synced(&Synced { sequence: self.sequence, took });
        (self.lazy_since, self.covered) = (None, self.segments.offset);
        Ok(())
    }

    fn record_synced(&mut self, &Synced { sequence, took }: &Synced) {
        let us = micros(took);
        let counters = &self.shared.counters;
        counters.syncs.fetch_add(1, Ordering::Relaxed);
        counters.sync_us.fetch_add(us, Ordering::Relaxed);
        counters.sync_max_us.fetch_max(us, Ordering::Relaxed);
        counters.sync_recent_us.fetch_max(us, Ordering::Relaxed);
        counters.sync_last_us.store(micros(took + self.simulated_delay), Ordering::Relaxed);
        counters.sync_times.record(took);
        if took >= SLOW_SYNC {
            tracing::warn!(took_ms = took.as_millis(), "slow WAL fsync");
        }
        self.synced = self.synced.max(sequence);
        counters.synced.store(self.synced, Ordering::Relaxed);
    }

    fn active_file(&self) -> io::Result<&Arc<dyn DiskFile>> {
        let (_, segment) = self.segments.active().ok_or_else(|| io::Error::other("no segment is open"))?;
        Ok(&segment.file)
    }

    fn look_at_space(&mut self) {
        self.looked_at_space = self.now();
        self.shared.space.active_bytes.store(self.segments.left_bytes(), Ordering::Relaxed);
        self.shared.look_at_space();
        self.look_at_oldest |= self.shared.space.is_disk_full();
    }

    /// Ends the log cleanly: syncs everything, and adds an empty frame that says so.
    fn finish(&mut self) -> io::Result<()> {
        if self.synced < self.sequence {
            self.sync()?;
        }
        self.write_mark()?;
        self.sync()
    }

    /// An empty frame that declares everything before it to be on disk.
    fn write_mark(&mut self) -> io::Result<()> {
        if !self.make_room(0)? {
            // The next write declares it, or a later attempt to write this frame.
            self.last_write = self.now();
            return Ok(());
        }
        let end = FrameBuilder::new(&mut self.buf, self.salt, self.segments.offset)
            .finish(self.sequence + 1, self.synced);
        self.write(end)
    }

    /// Ends the log: this batch, all queued requests and all later calls fail.
    fn fail(&mut self, error: io::Error) {
        tracing::error!(%error, dir = %self.shared.dir.display(), "the WAL has failed");
        // A disk that fails may also lose what it had synced. The next start then sees that the log is shorter.
        if let Err(error) = self.shared.head.set_synced(self.synced) {
            tracing::error!(%error, "cannot record the synced position in the WAL head file");
        }
        self.shared.fail(error.kind(), error.to_string());
        self.shared.refuse(mem::take(&mut self.batch));
    }
}

/// How the writer continues after a step.
enum Step {
    /// With the next step.
    On,
    /// With the next step, once a request is queued or this time has come.
    Wait(Option<Duration>),
    /// With the next step, after this pause.
    Pause(Duration),
    /// Not at all.
    End,
}

/// Writes until the queue is closed and empty, or until an error.
pub(super) fn run(shared: &Arc<WalState>, writer: &Mutex<Writer>) {
    let _fails_with_us = PanicGuard { shared };
    loop {
        // The writer is not locked while this thread waits, so that callers can write in its place.
        let step = writer.lock().step();
        match step {
            Step::On => {}
            Step::Wait(deadline) => shared.queue.wait(deadline),
            Step::Pause(pause) => std::thread::sleep(pause),
            Step::End => return,
        }
    }
}

/// Like [`run`], as a task of a simulation.
pub(super) async fn run_simulated(shared: Arc<WalState>, writer: Arc<Mutex<Writer>>) {
    loop {
        let step = writer.lock().step();
        match step {
            Step::On => {}
            Step::Wait(deadline) => shared.queue.wait_simulated(deadline).await,
            Step::Pause(pause) => tokio::time::sleep(pause).await,
            Step::End => return,
        }
    }
}

thread_local! {
    static WRITING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is writing to a log, or is in a callback of one.
pub(super) fn is_writing() -> bool {
    WRITING.get()
}

/// Marks the thread as writing until it is dropped.
struct Writing;

impl Writing {
    fn begin() -> Writing {
        WRITING.set(true);
        Writing
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        WRITING.set(false);
    }
}

/// If the thread or a callback on it panics, fails all queued requests, so that no caller waits for ever.
struct PanicGuard<'a> {
    shared: &'a WalState,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.shared.fail(io::ErrorKind::Other, "the writer thread panicked".to_owned());
            self.shared.refuse(Vec::new());
        }
    }
}

impl Hard {
    fn of(group: &Group) -> Hard {
        let state = group.state();
        Hard { purged: state.purged, vote: state.vote, committed: state.committed }
    }
}

fn stored(segment: u64, (offset, size): (u64, usize)) -> Stored {
    let small = "segments are at most 4 GiB";
    Stored { segment, offset: u32::try_from(offset).expect(small), size: u32::try_from(size).expect(small) }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
