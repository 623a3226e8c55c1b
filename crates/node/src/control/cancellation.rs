//! Decides once whether an operation is started or cancelled: the first call wins. An operation that was cancelled
//! before it started gets a definite error.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// Clones share the decision.
#[derive(Clone, Default)]
pub(crate) struct Cancellation(Arc<AtomicU8>);

const OPEN: u8 = 0;
const STARTED: u8 = 1;
const CANCELLED: u8 = 2;

impl Cancellation {
    /// Starts the operation. Returns `false` when it was cancelled before.
    pub(crate) fn start(&self) -> bool {
        self.decide(STARTED)
    }

    /// Cancels the operation. Returns `false` when it was started before.
    pub(crate) fn cancel(&self) -> bool {
        self.decide(CANCELLED)
    }

    fn decide(&self, to: u8) -> bool {
        match self.0.compare_exchange(OPEN, to, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(decided) => decided == to,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_started_or_cancelled_and_never_both() {
        let cancelled = Cancellation::default();
        assert!(cancelled.cancel() && !cancelled.start() && cancelled.cancel());
        let started = Cancellation::default();
        assert!(started.start() && !started.cancel() && started.start());
    }
}
