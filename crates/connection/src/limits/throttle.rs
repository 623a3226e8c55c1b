//! Limits what a burst of requests does to other clients: newly accepted connections, and those that were silent for a
//! while, take their first turn a few at a time.
//!
//! If a thousand such connections became active at once, the next request of any other client would stand behind all of
//! them in the runtime's queue. So a [`ThrottlePermit`] waits at the port's [`Throttle`] until it is let through, in the order
//! of arrival. A connection that sent something a moment ago does not wait. Waiting costs neither a read nor a buffer,
//! because the bytes stay in the kernel.
//!
//! A connection keeps its place for one step of its task, not until its requests are answered. So no place is taken
//! while a connection waits for a disk, a peer or a leader. A long read [gives its place up](give_way), too.

use std::cell::Cell;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// Connections that are let through at a time.
const THROUGH: usize = 4;

/// A connection that was silent for this long has to wait like a newly accepted one.
const SILENCE: Duration = Duration::from_secs(1);

thread_local! {
    /// The place of the connection whose step runs on this thread.
    static PLACE: Cell<Option<OwnedSemaphorePermit>> = const { Cell::new(None) };
}

/// Runs one step of a connection, and frees its place.
pub(crate) fn step<T>(place: Option<OwnedSemaphorePermit>, run: impl FnOnce() -> T) -> T {
    if place.is_none() {
        return run();
    }
    PLACE.set(place);
    let result = run();
    give_way();
    result
}

/// Frees the place of the [`step`] that runs on this thread.
pub(crate) fn give_way() {
    PLACE.take();
}

/// The queue of a port for new and long idle connections.
#[derive(Clone, Debug)]
pub(crate) struct Throttle(Arc<Semaphore>);

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle(Arc::new(Semaphore::new(THROUGH)))
    }
}

/// One connection's place in the queue.
pub(crate) struct ThrottlePermit {
    throttle: PollSemaphore,
    /// When the connection last sent something.
    heard: Option<Instant>,
    through: Option<OwnedSemaphorePermit>,
}

impl ThrottlePermit {
    /// The place of a newly accepted connection.
    pub(crate) fn new(throttle: &Throttle) -> ThrottlePermit {
        ThrottlePermit { throttle: PollSemaphore::new(Arc::clone(&throttle.0)), heard: None, through: None }
    }

    /// Whether the connection has to be [let through](ThrottlePermit::poll_through) before the server reads from it.
    #[inline]
    pub(crate) fn must_wait(&self, now: Instant) -> bool {
        self.through.is_none() && self.heard.is_none_or(|heard| now.duration_since(heard) >= SILENCE)
    }

    /// Ready when the connection is let through. It keeps its place until [`ThrottlePermit::take_place`].
    pub(crate) fn poll_through(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.throttle.poll_acquire(cx).map(|permit| self.through = permit)
    }

    /// Notes that the connection sent something.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard = Some(now);
    }

    /// Takes the place out; the next connection may pass when it is dropped.
    pub(crate) fn take_place(&mut self) -> Option<OwnedSemaphorePermit> {
        self.through.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::task::Waker;

    #[test]
    fn a_few_pass_at_a_time_in_their_order_and_those_heard_of_late_pass_by() {
        let throttle = Throttle::default();
        let now = Instant::now();
        let mut cx = Context::from_waker(Waker::noop());
        let mut permits: Vec<ThrottlePermit> =
            (0..THROUGH + 2).map(|_| ThrottlePermit::new(&throttle)).collect();
        let passed: Vec<bool> =
            permits.iter_mut().map(|permit| permit.poll_through(&mut cx).is_ready()).collect();
        assert_eq!(passed.iter().filter(|passed| **passed).count(), THROUGH);
        assert!(passed[..THROUGH].iter().all(|passed| *passed));
        drop(permits[3].take_place());
        assert!(permits[THROUGH + 1].poll_through(&mut cx).is_pending());
        assert!(permits[THROUGH].poll_through(&mut cx).is_ready());

        let known = &mut permits[3];
        assert!(known.must_wait(now));
        known.heard(now);
        assert!(!known.must_wait(now + SILENCE / 2));
        assert!(known.must_wait(now + SILENCE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dropped_permit_admits_the_next_connection() {
        let throttle = Throttle::default();
        let mut permits: Vec<ThrottlePermit> =
            (0..THROUGH + 1).map(|_| ThrottlePermit::new(&throttle)).collect();
        for permit in &mut permits[..THROUGH] {
            poll_fn(|cx| permit.poll_through(cx)).await;
        }
        let mut last = permits.pop().unwrap();
        let waiting = tokio::spawn(async move { poll_fn(|cx| last.poll_through(cx)).await });
        drop(permits);
        tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    }
}
