//! The queue before the writer: one first-in-first-out queue per group, served in turn by bytes.
//!
//! Appends count against a limit and wait for room ([`Queue::wait_for_room`]). All other requests are small and never
//! wait. A committed position is kept outside this order, where a newer one replaces it. It is written with the first
//! frame that leaves its group's queue empty.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use tokio::sync::Notify;

use super::{Done, GroupId, Position, Record, SyncMode, group::Group};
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
    /// Write these requests.
    Batch(Vec<Request>),
    /// No request waits. The deadline has passed, or [`Queue::nudge`] was called.
    Idle,
    /// No request waits, and the queue is closed.
    Closed,
}

/// A frame takes a committed position along after this part of the longest delay.
const COMMITTED_EARLY: u32 = 10;

/// The kinds of [`Next`].
enum Work {
    Write,
    LookAfter,
    Close,
}

pub(super) struct Queue {
    state: Mutex<State>,
    work: Condvar,
    room: Condvar,
    /// Wakes the writer in a simulation, where it is a task.
    wake: Notify,
    environment: Environment,
    limit_bytes: usize,
    committed_delay: Duration,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, Waiting>,
    /// Groups with requests, in the order of their turns.
    ring: VecDeque<GroupId>,
    /// Groups with a committed position to be written.
    lagging: Vec<GroupId>,
    lagging_since: Option<Duration>,
    /// Bytes of counted requests that wait, or that were taken and not yet released.
    bytes: usize,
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
    committed: Option<(Arc<Group>, Bytes)>,
}

impl Queue {
    pub(super) fn new(environment: Environment, limit_bytes: usize, committed_delay: Duration) -> Queue {
        let (state, work, room) = Default::default();
        Queue { state, work, room, wake: Notify::new(), environment, limit_bytes, committed_delay }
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
        let mut state = self.state.lock();
        while state.bytes >= self.limit_bytes && !state.closed {
            self.room.wait(&mut state);
        }
    }

    /// Whether there is room for an append.
    pub(super) fn has_room(&self) -> bool {
        let state = self.state.lock();
        state.bytes < self.limit_bytes || state.closed
    }

    /// Whether there is room for an append. If not, `wake` is called once there is.
    pub(super) fn when_room(&self, wake: Box<dyn FnOnce() + Send>) -> bool {
        let mut state = self.state.lock();
        let room = state.bytes < self.limit_bytes || state.closed;
        if !room {
            state.wakers.push(wake);
        }
        room
    }

    /// Queues a request, or returns it if the queue is closed. Does not wake the writer.
    pub(super) fn push(&self, request: Request) -> Result<(), Request> {
        let mut state = self.state.lock();
        let State { groups, ring, bytes, closed, .. } = &mut *state;
        if *closed {
            return Err(request);
        }
        if request.counted {
            *bytes += request.bytes;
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
    pub(super) fn set_committed(&self, group: &Arc<Group>, committed: Bytes) {
        let mut state = self.state.lock();
        let State { groups, lagging, lagging_since, closed, .. } = &mut *state;
        if *closed {
            return;
        }
        let waiting = groups.entry(group.id).or_default();
        if waiting.committed.replace((group.clone(), committed)).is_none() {
            lagging.push(group.id);
        }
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
        while let Err(until) = self.look(&state, deadline) {
            state.sleeps_until = until;
            match until {
                Duration::MAX => self.work.wait(&mut state),
                _ => _ = self.work.wait_for(&mut state, until.saturating_sub(self.environment.now())),
            }
        }
    }

    /// Like [`Queue::wait`], for a writer that is a task.
    pub(super) async fn wait_simulated(&self, deadline: Option<Duration>) {
        loop {
            let until = {
                let mut state = self.state.lock();
                let Err(until) = self.look(&state, deadline) else { return };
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

    /// The next task, if there is one.
    pub(super) fn next(&self, frame_bytes: usize, deadline: Option<Duration>) -> Option<Next> {
        let mut state = self.state.lock();
        let look = self.look(&state, deadline);
        state.sleeps_until = look.as_ref().err().copied().unwrap_or_default();
        Some(match look.ok()? {
            Work::Write => Next::Batch(self.take(&mut state, frame_bytes)),
            Work::Close => Next::Closed,
            Work::LookAfter => {
                state.nudged = false;
                Next::Idle
            }
        })
    }

    /// Takes all queued requests, if there are any, none of them needs a sync, and their bytes fit.
    pub(super) fn take_unsynced(&self, fits: impl FnOnce(usize) -> bool) -> Option<Vec<Request>> {
        let mut state = self.state.lock();
        let waiting = || state.ring.iter().filter_map(|id| state.groups.get(id)).flat_map(|w| &w.requests);
        if waiting().any(|request| request.sync == SyncMode::Before) {
            return None;
        }
        let bytes = waiting().map(|request| request.bytes).sum();
        (!state.ring.is_empty() && fits(bytes)).then(|| self.take(&mut state, usize::MAX))
    }

    /// The next batch. It takes committed positions along if they have waited for some time, or if there is nothing else to write: with each
    /// entry, they would cost a good part of its time.
    fn take(&self, state: &mut State, frame_bytes: usize) -> Vec<Request> {
        let now = self.environment.now();
        let mut batch = state.take(frame_bytes);
        let is_due = |since| now >= since + self.committed_delay / COMMITTED_EARLY;
        if batch.is_empty() || state.closed || state.lagging_since.is_some_and(is_due) {
            state.take_committed(&mut batch, now);
        }
        batch
    }

    /// The next task, or the time until which to wait for one.
    fn look(&self, state: &State, deadline: Option<Duration>) -> Result<Work, Duration> {
        let now = self.environment.now();
        let lagging_due = state.lagging_since.map(|since| since + self.committed_delay);
        if !state.ring.is_empty() || lagging_due.is_some_and(|due| due <= now || state.closed) {
            return Ok(Work::Write);
        }
        if state.closed {
            return Ok(Work::Close);
        }
        if state.nudged || deadline.is_some_and(|deadline| deadline <= now) {
            return Ok(Work::LookAfter);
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
        if bytes == 0 {
            return;
        }
        let mut state = self.state.lock();
        state.bytes -= bytes;
        let wakers =
            if state.bytes < self.limit_bytes { std::mem::take(&mut state.wakers) } else { Vec::new() };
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
        self.state.lock().bytes
    }
}

impl State {
    /// Deficit round robin: in each turn a group may take its credit of bytes. A larger request saves up credit over
    /// several turns. At least one request is taken if there is any.
    fn take(&mut self, frame_bytes: usize) -> Vec<Request> {
        let quantum = (frame_bytes / TURNS_PER_FRAME).max(1);
        let mut batch = Vec::new();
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
        batch
    }

    fn take_committed(&mut self, batch: &mut Vec<Request>, now: Duration) {
        let State { groups, lagging, lagging_since, .. } = self;
        lagging.retain(|id| {
            let Some(waiting) = groups.get_mut(id).filter(|waiting| waiting.requests.is_empty()) else {
                return true;
            };
            batch.extend(
                waiting.committed.take().map(|(group, committed)| Request::committed(group, committed)),
            );
            false
        });
        *lagging_since = (!lagging.is_empty()).then_some(now);
    }
}
