//! The target of CLIENT TRACKING REDIRECT, which may be connected to another server.
//!
//! Contract: invalidations for a remote target wait in a bounded queue, which one task sends until they
//! arrive. After an overflow, the target is told to drop all keys.

use super::wire::{Kind, Record};
use super::{invalidation, push};
use crate::client::monitor::Outbox;
use crate::client::{Client, Flag};
use crate::limits::allowance::Allowance;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// Most bytes that wait for a remote target.
pub(super) const QUEUE_BYTES: usize = 256 << 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A connection that gets the messages of another one.
#[derive(Clone, Debug)]
pub(crate) struct Receiver {
    pub id: u64,
    pub(super) place: Place,
}

#[derive(Clone, Debug)]
pub(super) enum Place {
    Local(Weak<Client>),
    Remote(RemoteReceiver),
}

#[derive(Clone, Debug)]
pub(super) struct RemoteReceiver {
    queue: Arc<Queue>,
    /// The task ends with the last sender.
    wakeup: mpsc::Sender<()>,
}

#[derive(Debug, Default)]
struct Queue {
    records: Outbox,
    needs_flush: AtomicBool,
    is_broken: Flag,
}

impl Receiver {
    pub(crate) fn local(client: &Arc<Client>) -> Receiver {
        Receiver { id: client.id, place: Place::Local(Arc::downgrade(client)) }
    }

    pub(crate) fn is_remote(&self) -> bool {
        matches!(self.place, Place::Remote(_))
    }

    /// A client of another server. `deliver` sends it keys, or `None` for all, and returns whether they arrived.
    pub(crate) fn remote<F: Future<Output = bool> + Send>(
        id: u64,
        allowance: &Arc<Allowance>,
        deliver: impl Fn(Option<Vec<Bytes>>) -> F + Send + Sync + 'static,
    ) -> Receiver {
        let queue = Arc::new(Queue::default());
        queue.records.limit(allowance);
        let (wakeup, mut woken) = mpsc::channel(1);
        let place = Place::Remote(RemoteReceiver { queue: Arc::clone(&queue), wakeup });
        tokio::spawn(async move {
            while woken.recv().await.is_some() {
                for keys in queue.take() {
                    while !deliver(keys.clone()).await && !woken.is_closed() {
                        queue.is_broken.set(true);
                        tokio::time::sleep(RETRY_INTERVAL).await;
                    }
                    queue.is_broken.set(false);
                }
            }
        });
        Receiver { id, place }
    }
}

impl RemoteReceiver {
    /// Queues keys, or `None` for all. Returns `false` while the target is gone or unreachable.
    pub(super) fn send(&self, keys: Option<&[&[u8]]>) -> bool {
        if !keys.is_some_and(|keys| self.queue.push(keys)) {
            self.queue.needs_flush.store(true, Ordering::Release);
        }
        // If the channel is full, the task will wake up anyway.
        let _ = self.wakeup.try_send(());
        !self.queue.is_broken.is_on()
    }

    /// Queues as many keys as fit. They leave with the next [`send`](Self::send).
    pub(super) fn offer(&self, keys: &[&[u8]]) {
        for key in keys {
            if !self.queue.push(&[key]) {
                return;
            }
        }
    }
}

impl Queue {
    fn push(&self, keys: &[&[u8]]) -> bool {
        let mut records = Vec::new();
        for key in keys {
            Record { kind: Kind::Changed, db: None, client: 0, key }.encode(&mut records);
        }
        self.records.push(&records, QUEUE_BYTES)
    }

    /// The requests that are due. The keys precede a flush, because some libraries ignore that.
    fn take(&self) -> Vec<Option<Vec<Bytes>>> {
        let needs_flush = self.needs_flush.swap(false, Ordering::AcqRel);
        let records = Bytes::from(self.records.take());
        let keys: Vec<_> = Record::decode_all(&records).map(|record| records.slice_ref(record.key)).collect();
        let mut requests = Vec::new();
        requests.extend((!keys.is_empty()).then_some(Some(keys)));
        requests.extend(needs_flush.then_some(None));
        requests
    }
}

/// Delivers the invalidations that a client of another server has redirected to `receiver`. Each key gets its own
/// message: see `adaptations::NAMED_INVALIDATIONS`.
pub(crate) fn deliver_redirected(receiver: &Client, keys: Option<&[Bytes]>) {
    let deliver = |keys: Option<&[&[u8]]>| {
        if let Some(message) = invalidation(receiver, keys, true) {
            push(receiver, &message);
        }
    };
    let Some(keys) = keys else { return deliver(None) };
    for key in keys {
        deliver(Some(&[key.as_ref()]));
    }
}
