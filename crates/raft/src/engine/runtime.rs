//! The runtime that openraft runs on: tokio, with the [`Environment`] of its replica and a clock that stands still.
//!
//! openraft keeps leases of its own: a follower refuses votes for a while after an append, and a leader refuses proposals when no
//! majority has answered for as long. It does not see this crate's heartbeats, so by a real clock an idle leader would have to be fed all
//! the time. Instead each replica has a clock that moves only when its [promise](crate::lease::follower) is over ([`Scope::end_leases`]).

use std::{
    any::type_name,
    future::{Future, Pending, Ready, pending, ready},
    ops::{Add, AddAssign, Sub, SubAssign},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::Either};
use openraft_rt::{AsyncRuntime, Instant};
use openraft_rt_tokio::{TokioMutex, TokioOneshot, TokioRuntime};

use super::{
    channel::{Queues, Watches},
    tasks,
};
use crate::env::clock::Environment;

/// A step of the clock: longer than any lease.
const STEP_SECONDS: u64 = 1 << 24;

/// A deadline that is nearer than this is over at once. openraft waits a microsecond after each finished write.
const NEAR: Duration = Duration::from_micros(100);

tokio::task_local! {
    static SCOPE: Arc<Scope>;
}

/// What openraft's tasks of one replica take their time and their random numbers from.
#[derive(Debug)]
pub(crate) struct Scope {
    environment: Environment,
    seconds: AtomicU64,
}

impl Scope {
    pub(crate) fn new(environment: Environment) -> Arc<Scope> {
        Arc::new(Scope { environment, seconds: AtomicU64::new(STEP_SECONDS) })
    }

    /// Runs `future`, and every task that openraft starts from it, in this scope.
    pub(super) fn run<F: Future>(self: &Arc<Self>, future: F) -> impl Future<Output = F::Output> + use<F> {
        SCOPE.scope(self.clone(), future)
    }

    /// Lets all leases that openraft knows run out.
    pub(crate) fn end_leases(&self) {
        self.seconds.fetch_add(STEP_SECONDS, Ordering::AcqRel);
    }

    /// The time that openraft sees.
    pub(crate) fn now(&self) -> Moment {
        Moment(Duration::from_secs(self.seconds.load(Ordering::Acquire)))
    }

    /// A random number of the running task's replica; 0 in other tasks.
    pub(super) fn draw() -> u64 {
        SCOPE.try_with(|scope| scope.environment.draw()).unwrap_or(0)
    }
}

/// A time on a replica's clock. Arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(Duration);

impl Instant for Moment {
    fn now() -> Moment {
        SCOPE.try_with(|scope| scope.now()).unwrap_or_default()
    }

    fn checked_add(&self, by: Duration) -> Option<Moment> {
        self.0.checked_add(by).map(Moment)
    }

    fn checked_sub(&self, by: Duration) -> Option<Moment> {
        self.0.checked_sub(by).map(Moment)
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;
    fn add(self, by: Duration) -> Moment {
        Moment(self.0.saturating_add(by))
    }
}

impl AddAssign<Duration> for Moment {
    fn add_assign(&mut self, by: Duration) {
        *self = *self + by;
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;
    fn sub(self, by: Duration) -> Moment {
        Moment(self.0.saturating_sub(by))
    }
}

impl Sub<Moment> for Moment {
    type Output = Duration;
    fn sub(self, earlier: Moment) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl SubAssign<Duration> for Moment {
    fn sub_assign(&mut self, by: Duration) {
        *self = *self - by;
    }
}

/// tokio within a [`Scope`]. Pauses and time-outs take real time.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = Either<tokio::time::Sleep, Either<Ready<()>, Pending<()>>>;
    type Instant = Moment;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    /// Only for the election timer, which is turned off. So a simulation repeats without a seed for it.
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = Queues;
    type Watch = Watches;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        match SCOPE.try_with(Arc::clone) {
            Ok(scope) => {
                scope.environment.spawn(tasks::schedule(type_name::<T>(), scope.run(future).boxed()))
            }
            Err(_) => tokio::spawn(future.boxed()),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Either::Left(tokio::time::sleep(duration))
    }

    fn sleep_until(deadline: Moment) -> Self::Sleep {
        Either::Right(if deadline - Moment::now() < NEAR {
            Either::Left(ready(()))
        } else {
            Either::Right(pending())
        })
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(deadline: Moment, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout(deadline - Moment::now(), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Runtime(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
