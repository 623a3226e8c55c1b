//! The batches that a job has in flight, so that its connection can tell whether they are held, and cancel them.

use futures::FutureExt;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock, Weak};

pub(in crate::round) struct Flights<P> {
    batches: Mutex<Vec<Weak<Mutex<P>>>>,
    cancellation: OnceLock<Cancellation>,
}

/// The reply of a blocking command whose wait has ended without data.
#[derive(Clone, Copy)]
pub(in crate::round) enum Cancellation {
    WithNull,
    WithError,
}

impl<P: Future + Unpin> Flights<P> {
    pub(super) fn new() -> Flights<P> {
        Flights { batches: Mutex::new(Vec::new()), cancellation: OnceLock::new() }
    }

    /// Lists a batch until the returned future is dropped.
    pub(super) fn track(&self, pending: P) -> impl Future<Output = P::Output> + use<P> {
        let pending = Arc::new(Mutex::new(pending));
        let mut flights = self.batches.lock();
        if flights.len() == flights.capacity() {
            flights.retain(|flight| flight.strong_count() > 0);
        }
        flights.push(Arc::downgrade(&pending));
        poll_fn(move |cx| pending.lock().poll_unpin(cx))
    }

    /// Ends the waits of the batches in flight, once. The job must cancel its later batches itself.
    pub(in crate::round) fn cancel(&self, cancellation: Cancellation, cancel: impl Fn(&P)) {
        if self.cancellation.set(cancellation).is_ok() {
            self.for_each(cancel);
        }
    }

    pub(in crate::round) fn for_each(&self, visit: impl Fn(&P)) {
        let batches = self.batches.lock();
        for pending in batches.iter().filter_map(Weak::upgrade) {
            visit(&pending.lock());
        }
    }

    pub(super) fn cancellation(&self) -> Option<Cancellation> {
        self.cancellation.get().copied()
    }

    /// Whether there are batches, and all of them pass the check.
    pub(in crate::round) fn all(&self, check: impl Fn(&P) -> bool) -> bool {
        let batches: Vec<_> = self.batches.lock().iter().filter_map(Weak::upgrade).collect();
        !batches.is_empty() && batches.iter().all(|pending| check(&pending.lock()))
    }
}
