//! Keeps the concurrent reads of a link from exhausting the memory for clients.
//!
//! Reads that wait for a quorum, lock or pause all finish before a reply is sent. While memory is scarce, a
//! large reply is therefore postponed if the link already has one, and the endpoint sends its batch again.

use kvorum_connection::limits::allowance::Allowance;
use kvorum_resp::BufferMeter;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The large replies of one link.
#[derive(Debug, Default)]
pub(crate) struct LargeReplies {
    /// The number of those that have not reached the link's queue yet.
    unqueued: AtomicUsize,
    has_queued: AtomicBool,
}

impl LargeReplies {
    pub(crate) fn set_queued(&self, has_queued: bool) {
        self.has_queued.store(has_queued, Relaxed);
    }

    /// Whether the link may produce another one.
    pub(super) fn has_room(&self, allowance: &Allowance) -> bool {
        let is_empty = !self.has_queued.load(Relaxed) && self.unqueued.load(Relaxed) == 0;
        is_empty || !allowance.exceeds_quarters(2)
    }

    /// A meter for the replies of a read-only batch, and the flag that it sets when it postpones them.
    pub(super) fn meter(
        self: &Arc<Self>,
        allowance: &Arc<Allowance>,
    ) -> (Box<dyn BufferMeter>, Arc<AtomicBool>) {
        let is_postponed = Arc::new(AtomicBool::new(false));
        let meter = ReadMeter {
            replies: Arc::clone(self),
            allowance: Arc::clone(allowance),
            admitted: None,
            is_postponed: Arc::clone(&is_postponed),
        };
        (Box::new(meter), is_postponed)
    }
}

#[derive(Debug)]
struct ReadMeter {
    replies: Arc<LargeReplies>,
    allowance: Arc<Allowance>,
    admitted: Option<Box<dyn BufferMeter>>,
    is_postponed: Arc<AtomicBool>,
}

impl BufferMeter for ReadMeter {
    fn raise(&mut self, bytes: usize) -> bool {
        if let Some(meter) = &mut self.admitted {
            return meter.raise(bytes);
        }
        if !self.replies.has_room(&self.allowance) {
            self.is_postponed.store(true, Relaxed);
            return false;
        }
        self.replies.unqueued.fetch_add(1, Relaxed);
        self.admitted.insert(self.allowance.meter()).raise(bytes)
    }

    fn release(&mut self) {
        if self.admitted.take().is_some() {
            self.replies.unqueued.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for ReadMeter {
    fn drop(&mut self) {
        self.release();
    }
}
