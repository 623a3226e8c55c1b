//! Limits what a burst of requests does to other clients: newly accepted connections, and those that were silent for a
//! while, take their first turn a few at a time.
//!
//! If a thousand such connections became active at once, the next request of any other client would stand behind all of
//! them in the runtime's queue. So a [`Newcomer`] waits at the port's [`Crowd`] until it is let through, in the order
//! of arrival. A connection that sent something a moment ago does not wait. Waiting costs neither a read nor a buffer,
//! because the bytes stay in the kernel.
//!
//! A connection keeps its place for one step of its task, not until its requests are answered. So no place is taken
//! while a connection waits for a disk, a peer or a leader.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// Connections that are let through at a time.
const THROUGH: usize = 4;

/// A connection that was silent for this long has to wait like a newly accepted one.
const SILENCE: Duration = Duration::from_secs(1);

/// The queue of a port for new and long idle connections.
#[derive(Clone, Debug)]
pub(crate) struct Crowd(Arc<Semaphore>);

impl Default for Crowd {
    fn default() -> Crowd {
        Crowd(Arc::new(Semaphore::new(THROUGH)))
    }
}

/// One connection's place in the queue.
pub(crate) struct Newcomer {
    crowd: PollSemaphore,
    /// When the connection last sent something.
    heard: Option<Instant>,
    through: Option<OwnedSemaphorePermit>,
}

impl Newcomer {
    /// The place of a newly accepted connection.
    pub(crate) fn new(crowd: &Crowd) -> Newcomer {
        Newcomer { crowd: PollSemaphore::new(Arc::clone(&crowd.0)), heard: None, through: None }
    }

    /// Whether the connection has to be [let through](Newcomer::poll_through) before the server reads from it.
    pub(crate) fn must_wait(&self, now: Instant) -> bool {
        self.through.is_none() && self.heard.is_none_or(|heard| now.duration_since(heard) >= SILENCE)
    }

    /// Ready when the connection is let through. It keeps its place until [`Newcomer::take_place`].
    pub(crate) fn poll_through(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.crowd.poll_acquire(cx).map(|permit| self.through = permit)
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
        let crowd = Crowd::default();
        let now = Instant::now();
        let mut cx = Context::from_waker(Waker::noop());
        let mut newcomers: Vec<Newcomer> = (0..THROUGH + 2).map(|_| Newcomer::new(&crowd)).collect();
        let passed: Vec<bool> =
            newcomers.iter_mut().map(|newcomer| newcomer.poll_through(&mut cx).is_ready()).collect();
        assert_eq!(passed.iter().filter(|passed| **passed).count(), THROUGH);
        assert!(passed[..THROUGH].iter().all(|passed| *passed));
        drop(newcomers[3].take_place());
        assert!(newcomers[THROUGH + 1].poll_through(&mut cx).is_pending());
        assert!(newcomers[THROUGH].poll_through(&mut cx).is_ready());

        let known = &mut newcomers[3];
        assert!(known.must_wait(now));
        known.heard(now);
        assert!(!known.must_wait(now + SILENCE / 2));
        assert!(known.must_wait(now + SILENCE));
    }

    #[tokio::test]
    async fn who_goes_makes_way() {
        let crowd = Crowd::default();
        let mut newcomers: Vec<Newcomer> = (0..THROUGH + 1).map(|_| Newcomer::new(&crowd)).collect();
        for newcomer in &mut newcomers[..THROUGH] {
            poll_fn(|cx| newcomer.poll_through(cx)).await;
        }
        let mut last = newcomers.pop().unwrap();
        let waiting = tokio::spawn(async move { poll_fn(|cx| last.poll_through(cx)).await });
        drop(newcomers);
        tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap().unwrap();
    }
}
