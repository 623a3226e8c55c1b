//! Time and randomness of a server's Raft groups, injected as one [`Environment`].
//!
//! In production, time is the time since boot, because leases must expire while the machine sleeps. In tests,
//! time is tokio's (which can be paused) and randomness comes from a seed, so that a run can be repeated.
//! There is no wall time here, because no decision of this crate depends on it.

use std::{
    fmt,
    future::{Future, poll_fn},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

/// A clock that never goes back.
pub trait Clock: Send + Sync + fmt::Debug + 'static {
    /// Time since a fixed point that the clock chooses.
    fn now(&self) -> Duration;
}

/// Time since the machine started, suspended time included.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootClock;

impl Clock for BootClock {
    fn now(&self) -> Duration {
        kvorum_platform::clock::since_boot()
    }
}

/// tokio's clock. When paused, it stands still, and jumps ahead whenever all tasks sleep.
#[derive(Clone, Copy, Debug)]
pub struct TokioClock {
    start: tokio::time::Instant,
}

impl TokioClock {
    /// A clock that shows zero now. Needs a tokio runtime.
    pub fn new() -> TokioClock {
        TokioClock { start: tokio::time::Instant::now() }
    }
}

impl Default for TokioClock {
    fn default() -> TokioClock {
        TokioClock::new()
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }
}

/// A clock that tests set by hand, milliseconds.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct Hand(pub(crate) AtomicU64);

#[cfg(test)]
impl Clock for Hand {
    fn now(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

/// The source of time and randomness for a server's groups. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Environment {
    simulated: Option<Arc<Simulated>>,
}

#[derive(Debug)]
struct Simulated {
    clock: Arc<dyn Clock>,
    /// State of [`Environment::draw`].
    drawn: AtomicU64,
    polls: Arc<AtomicU64>,
    /// Spawned tasks that may still run; `None` once the process was killed.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
}

impl Environment {
    /// [`BootClock`] and the operating system's entropy.
    pub fn real() -> Environment {
        Environment::default()
    }

    /// Time from `clock`, and all randomness derived from `seed`.
    pub fn simulated(clock: Arc<dyn Clock>, seed: u64) -> Environment {
        let simulated = Simulated {
            clock,
            drawn: AtomicU64::new(mix(seed, DRAW)),
            polls: Arc::default(),
            tasks: Mutex::new(Some(Vec::new())),
        };
        Environment { simulated: Some(Arc::new(simulated)) }
    }

    /// Whether time and randomness are injected. Then no code may start a thread or query the machine.
    pub fn is_simulated(&self) -> bool {
        self.simulated.is_some()
    }

    /// A random number, for example for an id, a seed or a jitter. In a simulation, the next number of the seed's sequence.
    pub fn draw(&self) -> u64 {
        match &self.simulated {
            None => rand::random(),
            Some(simulated) => mix(simulated.drawn.fetch_add(ADVANCE, Ordering::Relaxed), DRAW),
        }
    }

    /// Starts a task that ends with the process. In a simulation, [`Environment::kill`] ends it.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        // Boxed, so that tokio's task code is not compiled again for each future.
        let future: BoxFuture<'static, F::Output> = Box::pin(future);
        match &self.simulated {
            None => tokio::spawn(future),
            Some(simulated) => simulated.spawn(future),
        }
    }

    /// How often the tasks of a simulated process have been polled.
    pub fn task_polls(&self) -> Option<u64> {
        self.simulated.as_ref().map(|simulated| simulated.polls.load(Ordering::Relaxed))
    }

    /// Kills the simulated process: each of its tasks ends where it waits, and no new task starts. Does nothing to a real
    /// process.
    pub fn kill(&self) {
        if let Some(simulated) = &self.simulated {
            let tasks = simulated.tasks.lock().take();
            tasks.into_iter().flatten().for_each(|task| task.abort());
        }
    }

    /// The time that the clock shows.
    #[inline]
    pub fn now(&self) -> Duration {
        match &self.simulated {
            None => BootClock.now(),
            Some(simulated) => simulated.clock.now(),
        }
    }
}

impl Simulated {
    /// Starts a task and keeps its handle. Removes the handles of ended tasks whenever the list is full.
    fn spawn<T: Send + 'static>(&self, mut future: BoxFuture<'static, T>) -> JoinHandle<T> {
        let polls = Arc::clone(&self.polls);
        let task = tokio::spawn(poll_fn(move |cx| {
            polls.fetch_add(1, Ordering::Relaxed);
            future.as_mut().poll(cx)
        }));
        match &mut *self.tasks.lock() {
            Some(tasks) => {
                if tasks.len() == tasks.capacity() {
                    tasks.retain(|task| !task.is_finished());
                }
                tasks.push(task.abort_handle());
            }
            None => task.abort(),
        }
        task
    }
}

const ADVANCE: u64 = 0x6a09_e667_f3bc_c908;
const DRAW: u64 = 0xbb67_ae85_84ca_a73b;

/// SplitMix64's mixer.
fn mix(seed: u64, gamma: u64) -> u64 {
    let z = seed.wrapping_add(gamma);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_boot_clock_is_the_one_that_counts_during_sleep() {
        let before = kvorum_platform::clock::since_boot();
        let now = BootClock.now();
        assert!((before..=kvorum_platform::clock::since_boot()).contains(&now));
    }

    #[tokio::test(start_paused = true)]
    async fn a_simulation_has_its_own_time_and_repeats_its_random_numbers() {
        let environment = |seed| Environment::simulated(Arc::new(TokioClock::new()), seed);
        let draw = |environment: &Environment| [environment.draw(), environment.draw()];
        let first = environment(7);
        let drawn = draw(&first);
        assert!(drawn == draw(&environment(7)) && drawn != draw(&environment(8)) && drawn[0] != drawn[1]);
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(first.now(), Duration::from_secs(3600));
    }
}
