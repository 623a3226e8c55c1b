//! Treats a long absence of the process like a crash, so that no abandoned request runs over newer writes.
//!
//! A connection gets the current [`ClientGeneration`] when it is accepted, and its batches inherit it.
//!
//! Invariant: no request of an older generation is proposed, forwarded, resent or published. A write that was
//! already sent stays in doubt until the next session fences it.

mod clock_readings;
#[cfg(test)]
mod tests;

use crate::wire::ShardClock;
use clock_readings::ClockReadings;
use kvorum_cluster::ShardId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

/// The value of [`StallGuard::awake_until_ms`] without a limit.
const UNLIMITED: u64 = u64::MAX;

/// A replaced leader drops the clients of its data port after this many eighths of the limit: 2.5 s by default.
const REPLACED_LEADER_EIGHTHS: u32 = 5;
/// A leader that loses its office this soon after a pause was replaced during it.
const REPLACEMENT_NOTICED: Duration = Duration::from_secs(5);

/// The number of stalls that the process has had.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientGeneration(u64);

/// Why a process has disconnected its clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StallCause {
    /// The process did not run, by its own clock.
    Pause,
    /// Its clock stopped with it, and a shard's clock has revealed that.
    Freeze,
    /// The server reaches neither a majority nor a leader.
    Partition,
}

impl StallCause {
    /// All causes.
    pub const ALL: [StallCause; 3] = [StallCause::Pause, StallCause::Freeze, StallCause::Partition];

    /// The word for logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            StallCause::Pause => "pause",
            StallCause::Freeze => "freeze",
            StallCause::Partition => "partition",
        }
    }
}

/// An event after which the process has disconnected clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stall {
    /// When it was noticed, by the guard's clock.
    pub at: Duration,
    /// What has happened.
    pub cause: StallCause,
    /// How long that had lasted.
    pub duration: Duration,
}

/// The generation of a process. It notices nothing until [`beat`](Self::beat) gives it a limit.
pub struct StallGuard {
    /// The monotonic clock of the process.
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    generation: AtomicU64,
    /// A later reading of the clock means that the process has been paused.
    awake_until_ms: AtomicU64,
    raised: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    limit: Option<Duration>,
    awake_at: Duration,
    ignores_freezes: bool,
    readings: ClockReadings,
    /// The last pause below the limit that a replaced leader does not tolerate.
    short_pause: Option<Stall>,
    last: Option<Stall>,
    /// The connections that were closed, by cause.
    disconnections: [u64; StallCause::ALL.len()],
}

impl Default for StallGuard {
    fn default() -> StallGuard {
        let origin = Instant::now();
        StallGuard::with_clock(move || origin.elapsed())
    }
}

impl fmt::Debug for StallGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StallGuard({:?})", self.generation)
    }
}

impl StallGuard {
    /// A guard with another monotonic clock than tokio's.
    pub fn with_clock(clock: impl Fn() -> Duration + Send + Sync + 'static) -> StallGuard {
        StallGuard {
            clock: Box::new(clock),
            generation: AtomicU64::new(0),
            awake_until_ms: AtomicU64::new(UNLIMITED),
            raised: Notify::new(),
            state: Mutex::default(),
        }
    }

    /// The reading of its clock.
    pub fn now(&self) -> Duration {
        (self.clock)()
    }

    /// Records that the process runs, and sets the longest absence that it tolerates from now on.
    pub fn beat(&self, limit: Option<Duration>) {
        let mut state = self.state.lock();
        self.record_awake(&mut state, limit);
    }

    /// For a process whose clients all run on its machine, and so are frozen with it.
    pub fn ignore_freezes(&self) {
        self.state.lock().ignores_freezes = true;
    }

    /// The current generation. The thread that beats may wake last, so every caller can be the one to notice a pause.
    #[inline]
    pub fn generation(&self) -> ClientGeneration {
        let until_ms = self.awake_until_ms.load(Ordering::Acquire);
        if until_ms != UNLIMITED && self.now() > Duration::from_millis(until_ms) {
            self.notice_pause();
        }
        ClientGeneration(self.generation.load(Ordering::Acquire))
    }

    /// Whether a request must not run any more. One that belongs to no generation always may.
    #[inline]
    pub fn is_outdated(&self, generation: Option<ClientGeneration>) -> bool {
        generation.is_some_and(|generation| generation != self.generation())
    }

    #[cold]
    fn notice_pause(&self) {
        let mut state = self.state.lock();
        let limit = state.limit;
        self.record_awake(&mut state, limit);
    }

    fn record_awake(&self, state: &mut State, limit: Option<Duration>) {
        let now = self.now();
        let absence = now.saturating_sub(state.awake_at);
        let was_paused = state.limit.is_some_and(|limit| absence > limit);
        #[cfg(feature = "bugs")]
        let was_paused = was_paused && !kvorum_bugs::has(kvorum_bugs::Bug::PauseUnnoticed);
        if was_paused {
            self.start_generation(state, StallCause::Pause, absence);
        } else if state.limit.is_some_and(|limit| absence > limit * REPLACED_LEADER_EIGHTHS / 8) {
            state.short_pause = Some(Stall { at: now, cause: StallCause::Pause, duration: absence });
        }
        state.awake_at = now;
        state.limit = limit;
        // Stored after the generation, so that whoever sees this time also sees that generation.
        let until_ms = limit.map_or(UNLIMITED, |limit| (now + limit).as_millis() as u64);
        self.awake_until_ms.store(until_ms, Ordering::Release);
    }

    /// Disconnects all clients, because the process has had this trouble for this long.
    pub fn raise(&self, cause: StallCause, duration: Duration) {
        self.start_generation(&mut self.state.lock(), cause, duration);
    }

    fn start_generation(&self, state: &mut State, cause: StallCause, duration: Duration) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        state.last = Some(Stall { at: self.now(), cause, duration });
        // Otherwise every shard would reveal the same freeze.
        state.readings = ClockReadings::default();
        self.raised.notify_waiters();
        warn!(
            cause = cause.name(),
            duration_ms = duration.as_millis(),
            "disconnecting all clients and discarding their requests (see stall-limit-ms)"
        );
    }

    /// Whether a leader that has just lost its office must disconnect a client of its data port, instead of forwarding
    /// its requests. Sentinel clients have short timeouts, so a pause below the limit is enough for that.
    pub fn drops_client_of_replaced_leader(&self) -> bool {
        self.notice_pause();
        let mut state = self.state.lock();
        let Some(pause) = state.short_pause.filter(|pause| state.awake_at <= pause.at + REPLACEMENT_NOTICED)
        else {
            return false;
        };
        if state.last.replace(pause) != Some(pause) {
            let duration_ms = pause.duration.as_millis();
            warn!(duration_ms, "disconnecting the clients of a leader that was replaced during a pause");
        }
        state.disconnections[pause.cause as usize] += 1;
        true
    }

    /// Remembers the clock of a shard with an open session.
    pub(crate) fn record_shard_clock(&self, shard: ShardId, clock: ShardClock) {
        let mut state = self.state.lock();
        state.readings.record(shard, clock, self.now());
    }

    /// Compares the clock of a shard with the earlier readings, before a new session carries anything. No other
    /// reading is compared, or a step of the wall clocks would disconnect everybody.
    pub(crate) fn check_shard_clock(&self, shard: ShardId, clock: ShardClock) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::FreezeUnnoticed) {
            return;
        }
        let mut state = self.state.lock();
        let now = self.now();
        if let Some(limit) = state.limit.filter(|_| !state.ignores_freezes)
            && let Some(missed) = state.readings.missed_time(shard, clock, now, limit)
        {
            self.start_generation(&mut state, StallCause::Freeze, missed);
        }
        state.readings.record(shard, clock, now);
    }

    /// Resolves when a generation is over.
    pub async fn outdated(&self, generation: ClientGeneration) {
        self.while_current(generation, pin!(std::future::pending::<()>())).await;
    }

    /// Polls `work` only while a generation lasts, and returns `None` after that. It must stay in one task.
    pub async fn while_current<F: Future>(
        &self,
        generation: ClientGeneration,
        mut work: Pin<&mut F>,
    ) -> Option<F::Output> {
        let mut raised = pin!(self.raised.notified());
        let mut is_registered = false;
        poll_fn(|cx| {
            // Each poll of it would take a lock that all connections share.
            if !std::mem::replace(&mut is_registered, true) {
                _ = raised.as_mut().poll(cx);
            }
            if self.generation() != generation {
                return Poll::Ready(None);
            }
            work.as_mut().poll(cx).map(Some)
        })
        .await
    }

    /// The last event after which the process has disconnected clients.
    pub fn last_stall(&self) -> Option<Stall> {
        self.state.lock().last
    }

    /// Counts a connection that was closed because its generation is over.
    pub fn count_disconnection(&self) {
        let mut state = self.state.lock();
        if let Some(stall) = state.last {
            state.disconnections[stall.cause as usize] += 1;
        }
    }

    /// The connections that were closed for this cause.
    pub fn disconnections(&self, cause: StallCause) -> u64 {
        self.state.lock().disconnections[cause as usize]
    }
}
