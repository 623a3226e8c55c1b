//! Shares read indexes between the reads of a follower.
//!
//! One task runs *rounds*: it gets a read index from the leader and waits until that is applied. A read uses
//! only a round that began after the read had arrived. A read that waits in vain starts the *fallback*,
//! during which rounds are repeated until one succeeds.

use crate::local::config::Timing;
use kvorum_raft::{CatchUpError, EAGER_COMMITS, Group};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between the requests of a round, for example during an election.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct ReadIndexRounds {
    state: Mutex<RoundState>,
    wanted: Notify,
    finished: Notify,
    /// The longest wait of a read, and the longest round.
    pub(super) timeout: Duration,
    /// The pause between rounds that only try to end the fallback.
    probe_pause: Duration,
}

#[derive(Default)]
struct RoundState {
    /// The number of the newest round.
    started: u64,
    last: Option<Round>,
    is_fallback: bool,
    /// A clock value that the next round asks the leader to log.
    needed_clock_ms: u64,
}

#[derive(Clone, Copy)]
struct Round {
    number: u64,
    began: Instant,
    /// The leader's clock; `None` if the round failed.
    clock_ms: Option<u64>,
}

impl ReadIndexRounds {
    pub(super) fn new(timing: &Timing) -> ReadIndexRounds {
        ReadIndexRounds {
            state: Mutex::default(),
            wanted: Notify::new(),
            finished: Notify::new(),
            timeout: Duration::from_millis(timing.election_max_ms),
            probe_pause: Duration::from_millis(timing.heartbeat_ms),
        }
    }

    /// Waits until this replica has everything that was committed at `arrived`. Returns the leader's clock
    /// after that moment, or `None` if no read index was reached in time.
    pub(super) async fn reach(&self, arrived: Instant) -> Option<u64> {
        // A clock may show the same time twice, so only a later one proves the order.
        let shared = self.state.lock().last.filter(|round| round.began > arrived);
        match shared {
            Some(round) => round.clock_ms,
            None => self.next(0).await,
        }
    }

    /// Like [`reach`](Self::reach), with a new round, which asks the leader to log `needed_clock_ms`.
    pub(super) async fn next(&self, needed_clock_ms: u64) -> Option<u64> {
        let too_early = {
            let mut state = self.state.lock();
            state.needed_clock_ms = state.needed_clock_ms.max(needed_clock_ms);
            state.started
        };
        self.wanted.notify_one();
        let waiting = async {
            loop {
                let finished = self.finished.notified();
                let last = self.state.lock().last;
                if let Some(round) = last.filter(|round| round.number > too_early) {
                    return round.clock_ms;
                }
                finished.await;
            }
        };
        let outcome = timeout(self.timeout, waiting).await;
        if outcome.is_err() {
            self.state.lock().is_fallback = true;
            self.wanted.notify_one();
        }
        outcome.ok().flatten()
    }

    /// Whether reads that may be stale should not wait for a read index.
    pub(super) fn is_fallback(&self) -> bool {
        self.state.lock().is_fallback
    }

    /// Tells the leader in the background that this follower serves reads, so that it announces commits at once.
    pub(super) fn keep_commits_eager(&self, now: Instant) {
        if self.state.lock().last.is_none_or(|round| now >= round.began + EAGER_COMMITS / 2) {
            self.wanted.notify_one();
        }
    }

    /// Runs rounds until the replica stops.
    pub(super) async fn run(self: Arc<Self>, group: Group) {
        let rounds = async {
            loop {
                tokio::select! {
                    biased;
                    () = self.wanted.notified() => {}
                    () = sleep(self.probe_pause), if self.is_fallback() => {}
                }
                self.run_round(&group).await;
            }
        };
        let mut status = group.status();
        tokio::select! {
            biased;
            _ = status.wait_for(|status| status.failed.is_some()) => {}
            () = rounds => {}
        }
    }

    async fn run_round(&self, group: &Group) {
        // This round also serves those who have asked since the task was woken.
        let _ = futures::FutureExt::now_or_never(self.wanted.notified());
        let began = Instant::now();
        let (number, needed_clock_ms) = {
            let mut state = self.state.lock();
            state.started += 1;
            (state.started, std::mem::take(&mut state.needed_clock_ms))
        };
        let catching_up = async {
            loop {
                match group.catch_up(needed_clock_ms).await {
                    Err(CatchUpError::NoLeader) => sleep(RETRY_PAUSE).await,
                    outcome => return outcome.ok(),
                }
            }
        };
        let clock_ms = timeout(self.timeout, catching_up).await.ok().flatten();
        let mut state = self.state.lock();
        state.last = Some(Round { number, began, clock_ms });
        state.is_fallback = clock_ms.is_none();
        self.finished.notify_waiters();
    }
}
