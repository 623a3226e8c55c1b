//! The batches that a job has in flight, so that its connection can tell whether they are held.

use futures::FutureExt;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::{Arc, Weak};

pub(in crate::round) struct Flights<P>(Mutex<Vec<Weak<Mutex<P>>>>);

impl<P: Future + Unpin> Flights<P> {
    pub(super) fn new() -> Flights<P> {
        Flights(Mutex::new(Vec::new()))
    }

    /// Lists a batch until the returned future is dropped.
    pub(super) fn track(&self, pending: P) -> impl Future<Output = P::Output> + use<P> {
        let pending = Arc::new(Mutex::new(pending));
        let mut flights = self.0.lock();
        flights.retain(|flight| flight.strong_count() > 0);
        flights.push(Arc::downgrade(&pending));
        poll_fn(move |cx| pending.lock().poll_unpin(cx))
    }

    /// Whether all batches pass the check.
    pub(in crate::round) fn all(&self, check: impl Fn(&P) -> bool) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).all(|pending| check(&pending.lock()))
    }
}
