//! The queue before the writer: one first-in-first-out queue per group, served in turn by bytes.
//!
//! Appends count against a limit and wait for room ([`Queue::wait_for_room`]). All other requests are small and never
//! wait. A committed position is kept outside this order, where a newer one replaces it. It is written with the first
//! frame that leaves its group's queue empty.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use tokio::sync::Notify;

use super::{Done, GroupId, Position, Record, SyncMode, frame::SMALL_RECORD_BYTES, group::Group};
use crate::env::clock::Environment;

/// Number of turns, of one group each, that a full frame has room for.
const TURNS_PER_FRAME: usize = 8;

/// A change to one group's log on its way to the disk.
pub(super) struct Request {
    pub(super) group: Arc<Group>,
    pub(super) change: Change,
    /// Upper limit for the size of its records.
    pub(super) bytes: usize,
    /// Whether it counts against the limit of the queue.
    pub(super) counted: bool,
    pub(super) sync: SyncMode,
    /// Space of the entries that this change removed.
    pub(super) freed: Vec<Freed>,
    pub(super) done: Option<Done>,
}

/// The change that a request writes.
pub(super) enum Change {
    Append { records: Vec<Record>, stamp: u64 },
    Vote(Bytes),
    Committed(Bytes),
    Truncate { keep: Option<u64> },
    Purge(Position),
    Forget,
}

/// Bytes of a segment that are no longer needed once a change is on disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Freed {
    pub(super) segment: u64,
    pub(super) bytes: u64,
}

/// The next task of the writer.
pub(super) enum Next {
    /// Write a batch of requests.
    Batch,
    /// No request waits. The deadline has passed, or [`Queue::nudge`] was called.
    Idle,
    /// No request waits, and the queue is closed.
    Closed,
}

/// A frame takes a committed position along after this part of the longest delay.
const COMMITTED_EARLY: u32 = 10;

pub(super) struct Queue {
    state: Mutex<State>,
    work: Condvar,
    room: Condvar,
    /// Wakes the writer in a simulation, where it is a task.
    wake: Notify,
    environment: Environment,
    /// Bytes of counted requests that wait, or that were taken and not yet released. A caller checks it under the lock
    /// before it waits for room, and a release from a full queue takes the lock afterwards, so no wake-up is lost.
    bytes: AtomicUsize,
    limit_bytes: usize,
    committed_delay: Duration,
    /// The delay after which a committed position joins a frame that is written anyway.
    committed_early: Duration,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, Waiting>,
    /// Groups with requests, in the order of their turns.
    ring: VecDeque<GroupId>,
    /// Groups with a committed position to be written.
    lagging: Vec<GroupId>,
    lagging_since: Option<Duration>,
    wakers: Vec<Box<dyn FnOnce() + Send>>,
    nudged: bool,
    /// Time at which the idle writer wakes by itself.
    sleeps_until: Duration,
    closed: bool,
}

#[derive(Default)]
struct Waiting {
    requests: VecDeque<Request>,
    credit_bytes: usize,
    committed: Option<(Arc<Group>, Vec<u8>)>,
}

impl Queue {
    pub(super) fn new(environment: Environment, limit_bytes: usize, committed_delay: Duration) -> Queue {
        let (state, work, room, bytes) = Default::default();
        Queue {
            state,
            work,
            room,
            wake: Notify::new(),
            environment,
            bytes,
            limit_bytes,
            committed_delay,
            committed_early: committed_delay / COMMITTED_EARLY,
        }
    }

    /// Wakes the writer, so that it looks for work.
    pub(super) fn wake_writer(&self) {
        if self.environment.is_simulated() {
            self.wake.notify_one();
        } else {
            self.work.notify_one();
        }
    }

    /// Blocks until there is room for an append, or until the queue is closed.
    pub(super) fn wait_for_room(&self) {
        if !self.is_full() {
            return;
        }
        let mut state = self.state.lock();
        while self.is_full() && !state.closed {
            self.room.wait(&mut state);
        }
    }

    /// Whether there is room for an append.
    pub(super) fn has_room(&self) -> bool {
        !self.is_full() || self.is_closed()
    }

    fn is_full(&self) -> bool {
        self.bytes() >= self.limit_bytes
    }

    /// Whether there is room for an append. If not, `wake` is called once there is.
    pub(super) fn when_room(&self, wake: Box<dyn FnOnce() + Send>) -> bool {
        let mut state = self.state.lock();
        let room = !self.is_full() || state.closed;
        if !room {
            state.wakers.push(wake);
        }
        room
    }

    /// Queues a request, or returns it if the queue is closed. Does not wake the writer.
    pub(super) fn push(&self, request: Request) -> Result<(), Request> {
        let mut state = self.state.lock();
        let State { groups, ring, closed, .. } = &mut *state;
        if *closed {
            return Err(request);
        }
        if request.counted {
            self.bytes.fetch_add(request.bytes, Ordering::Relaxed);
        }
        let id = request.group.id;
        let waiting = groups.entry(id).or_default();
        if waiting.requests.is_empty() {
            ring.push_back(id);
        }
        waiting.requests.push_back(request);
        Ok(())
    }

    /// Keeps a committed position until a frame takes it along.
    pub(super) fn set_committed(&self, group: &Arc<Group>, committed: &[u8]) {
        let mut state = self.state.lock();
        let State { groups, lagging, lagging_since, closed, .. } = &mut *state;
        if *closed {
            return;
        }
        let waiting = groups.entry(group.id).or_default();
        let (_, pending) = waiting.committed.get_or_insert_with(|| {
            lagging.push(group.id);
            (group.clone(), Vec::new())
        });
        committed.clone_into(pending);
        if lagging_since.is_none() {
            let now = self.environment.now();
            *lagging_since = Some(now);
            drop(state);
            self.nudge_by(now + self.committed_delay);
        }
    }

    /// Drops the committed position of a forgotten group, so that it is not written behind the end of the group.
    pub(super) fn forget_committed(&self, group: GroupId) {
        let mut state = self.state.lock();
        if let Some(waiting) = state.groups.get_mut(&group) {
            waiting.committed = None;
        }
        state.lagging.retain(|id| *id != group);
        if state.lagging.is_empty() {
            state.lagging_since = None;
        }
    }

    /// Waits until [`Queue::next`] has a task, at most until `deadline` by the environment's clock.
    pub(super) fn wait(&self, deadline: Option<Duration>) {
        let mut state = self.state.lock();
        // A queued request needs no clock read.
        while state.ring.is_empty() {
            let now = self.environment.now();
            let Err(until) = self.look(&state, deadline, now) else { return };
            state.sleeps_until = until;
            match until {
                Duration::MAX => self.work.wait(&mut state),
                _ => _ = self.work.wait_for(&mut state, until.saturating_sub(now)),
            }
        }
    }

    /// Like [`Queue::wait`], for a writer that is a task.
    pub(super) async fn wait_simulated(&self, deadline: Option<Duration>) {
        loop {
            let until = {
                let mut state = self.state.lock();
                let Err(until) = self.look(&state, deadline, self.environment.now()) else { return };
                state.sleeps_until = until;
                until
            };
            if until == Duration::MAX {
                self.wake.notified().await;
            } else {
                let timeout = until.saturating_sub(self.environment.now());
                let _woken_or_due = tokio::time::timeout(timeout, self.wake.notified()).await;
            }
        }
    }

    /// The next task, if there is one. The requests of [`Next::Batch`] are moved into the empty `batch`.
    pub(super) fn next(
        &self,
        frame_bytes: usize,
        deadline: Option<Duration>,
        batch: &mut Vec<Request>,
    ) -> Option<Next> {
        let mut state = self.state.lock();
        let now = self.environment.now();
        let look = self.look(&state, deadline, now);
        state.sleeps_until = look.as_ref().err().copied().unwrap_or_default();
        let next = look.ok()?;
        match next {
            Next::Batch => {
                state.take(frame_bytes, batch);
                if batch.is_empty() || self.is_committed_due(&state, now) {
                    state.take_committed(batch, now);
                }
            }
            Next::Idle => state.nudged = false,
            Next::Closed => {}
        }
        Some(next)
    }

    /// Moves all queued requests into the empty `batch`. Returns `false` and takes nothing if one of them needs a sync, or
    /// if their bytes do not fit.
    pub(super) fn take_unsynced(
        &self,
        now: Duration,
        fits: impl FnOnce(usize) -> bool,
        batch: &mut Vec<Request>,
    ) -> bool {
        let mut state = self.state.lock();
        if state.ring.is_empty() {
            return true;
        }
        let mut bytes = 0;
        for waiting in state.ring.iter().filter_map(|id| state.groups.get(id)) {
            for request in &waiting.requests {
                if request.sync == SyncMode::Before {
                    return false;
                }
                bytes += request.bytes;
            }
        }
        let with_committed = self.is_committed_due(&state, now);
        if with_committed {
            bytes += state.committed_bytes();
        }
        if !fits(bytes) {
            return false;
        }
        state.take(usize::MAX, batch);
        if with_committed {
            state.take_committed(batch, now);
        }
        true
    }

    /// Whether the next frame includes the committed positions. Writing them with every entry would cost too much.
    fn is_committed_due(&self, state: &State, now: Duration) -> bool {
        state.closed || state.lagging_since.is_some_and(|since| now >= since + self.committed_early)
    }

    /// The next task, or the time until which to wait for one.
    fn look(&self, state: &State, deadline: Option<Duration>, now: Duration) -> Result<Next, Duration> {
        let lagging_due = state.lagging_since.map(|since| since + self.committed_delay);
        if !state.ring.is_empty() || lagging_due.is_some_and(|due| due <= now || state.closed) {
            return Ok(Next::Batch);
        }
        if state.closed {
            return Ok(Next::Closed);
        }
        if state.nudged || deadline.is_some_and(|deadline| deadline <= now) {
            return Ok(Next::Idle);
        }
        Err(deadline.into_iter().chain(lagging_due).min().unwrap_or(Duration::MAX))
    }

    /// Makes [`Queue::next`] return once, even without a request.
    pub(super) fn nudge(&self) {
        self.state.lock().nudged = true;
        self.wake_writer();
    }

    /// Nudges the writer if it would sleep beyond `due`.
    pub(super) fn nudge_by(&self, due: Duration) {
        if self.state.lock().sleeps_until > due {
            self.nudge();
        }
    }

    /// Releases the room of requests that were written.
    pub(super) fn release(&self, bytes: usize) {
        if self.bytes.fetch_sub(bytes, Ordering::Relaxed) < self.limit_bytes {
            return;
        }
        let mut state = self.state.lock();
        let wakers = if self.is_full() { Vec::new() } else { std::mem::take(&mut state.wakers) };
        drop(state);
        self.room.notify_all();
        wakers.into_iter().for_each(|wake| wake());
    }

    /// Accepts no more requests. The writer still gets the queued ones.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        self.wake_writer();
        self.room.notify_all();
        wakers.into_iter().for_each(|wake| wake());
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Closes the queue and takes all its requests, in order per group.
    pub(super) fn abandon(&self) -> Vec<Request> {
        self.close();
        let mut state = self.state.lock();
        state.lagging.clear();
        state.lagging_since = None;
        state.ring.clear();
        std::mem::take(&mut state.groups).into_values().flat_map(|waiting| waiting.requests).collect()
    }

    /// Bytes of counted requests that wait, or that were taken and not yet released.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl State {
    /// Deficit round robin: in each turn a group may take its credit of bytes. A larger request saves up credit over
    /// several turns. At least one request is taken if there is any.
    fn take(&mut self, frame_bytes: usize, batch: &mut Vec<Request>) {
        let quantum = (frame_bytes / TURNS_PER_FRAME).max(1);
        let mut total = 0;
        while let Some(id) = self.ring.pop_front() {
            let waiting = self.groups.entry(id).or_default();
            waiting.credit_bytes += quantum;
            let mut full = false;
            while let Some(request) = waiting.requests.front() {
                full = !batch.is_empty() && total + request.bytes > frame_bytes;
                if full || request.bytes > waiting.credit_bytes {
                    break;
                }
                waiting.credit_bytes -= request.bytes;
                total += request.bytes;
                batch.extend(waiting.requests.pop_front());
            }
            if waiting.requests.is_empty() {
                waiting.credit_bytes = 0;
            } else if full {
                self.ring.push_front(id);
                break;
            } else {
                self.ring.push_back(id);
            }
        }
    }

    /// Upper limit for the size of the records of all pending committed positions.
    fn committed_bytes(&self) -> usize {
        let pending = self.lagging.iter().filter_map(|id| self.groups.get(id)?.committed.as_ref());
        pending.map(|(_, committed)| committed.len() + SMALL_RECORD_BYTES).sum()
    }

    fn take_committed(&mut self, batch: &mut Vec<Request>, now: Duration) {
        let State { groups, lagging, lagging_since, .. } = self;
        lagging.retain(|id| {
            let Some(waiting) = groups.get_mut(id).filter(|waiting| waiting.requests.is_empty()) else {
                return true;
            };
            batch.extend(
                waiting
                    .committed
                    .take()
                    .map(|(group, committed)| Request::committed(group, committed.into())),
            );
            false
        });
        *lagging_since = (!lagging.is_empty()).then_some(now);
    }
}
