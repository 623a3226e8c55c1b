//! The unanswered batches of a link, and whether their clients still wait for them.

use kvorum_cluster::SESSION_LANES;
use kvorum_endpoint::wire::{LinkError, Tag};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// Batches of the previous session may still be running.
const MAX_BATCHES: usize = 2 * SESSION_LANES as usize;

/// How far a client has given a batch up. Each level includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Cancellation {
    StopBlocking,
    Abandon,
    /// It is the part of a round that will never be decided.
    Discard,
}

/// By lane and session.
#[derive(Default)]
pub struct InFlight(Arc<Mutex<BTreeMap<(u32, u64), Entry>>>);

/// Tells whether the client of one batch has given it up.
#[derive(Clone, Debug)]
pub struct Abandonment {
    entries: Arc<Mutex<BTreeMap<(u32, u64), Entry>>>,
    key: (u32, u64),
}

impl Abandonment {
    pub(crate) fn has_happened(&self) -> bool {
        self.entries
            .lock()
            .get(&self.key)
            .is_some_and(|entry| entry.cancellation >= Some(Cancellation::Abandon))
    }
}

#[derive(Debug)]
struct Entry {
    number: u64,
    cancellation: Option<Cancellation>,
    waker: Option<Waker>,
}

impl InFlight {
    pub fn insert(&self, tag: Tag, session: u64) -> Result<(), LinkError> {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_BATCHES || entries.contains_key(&(tag.lane, session)) {
            return Err(LinkError::Invalid("lane: it is in use"));
        }
        entries.insert((tag.lane, session), Entry { number: tag.number, cancellation: None, waker: None });
        Ok(())
    }

    pub fn remove(&self, tag: Tag, session: u64) {
        self.0.lock().remove(&(tag.lane, session));
    }

    pub fn cancel(&self, tag: Tag, cancellation: Cancellation) {
        let mut entries = self.0.lock();
        let mut on_lane = entries.range_mut((tag.lane, 0)..=(tag.lane, u64::MAX)).map(|(_, entry)| entry);
        if let Some(entry) = on_lane.find(|entry| entry.number == tag.number) {
            entry.cancellation = entry.cancellation.max(Some(cancellation));
            if let Some(waker) = entry.waker.take() {
                waker.wake();
            }
        }
    }

    pub fn abandonment(&self, tag: Tag, session: u64) -> Abandonment {
        Abandonment { entries: Arc::clone(&self.0), key: (tag.lane, session) }
    }

    pub fn abandon_all(&self) {
        let entries = std::mem::take(&mut *self.0.lock());
        for waker in entries.into_values().filter_map(|entry| entry.waker) {
            waker.wake();
        }
    }

    /// Resolves when the batch is cancelled at this level, or the link has ended.
    pub async fn cancelled(&self, tag: Tag, session: u64, level: Cancellation) {
        poll_fn(|cx| {
            let mut entries = self.0.lock();
            match entries.get_mut(&(tag.lane, session)) {
                Some(entry) if entry.cancellation < Some(level) => entry.waker = Some(cx.waker().clone()),
                // The end of a link says nothing about the decision on its parts.
                None if level == Cancellation::Discard => {}
                _ => return Poll::Ready(()),
            }
            Poll::Pending
        })
        .await;
    }
}
