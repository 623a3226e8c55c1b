//! The lock around the state of a replica.
//!
//! A long write holds it for seconds, while the tasks of its thread go on. A task that blocked on the lock would stop that thread again, with all
//! its other shards. So no method here blocks the runtime for longer than [`SHORT_WAIT`].

use kvorum_raft::block_in_place;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};
use std::time::Duration;
use tokio::sync::Notify;

/// Longer than most readers and writers hold the lock.
const SHORT_WAIT: Duration = Duration::from_micros(200);

/// A lock for many readers or one writer.
#[derive(Default)]
pub(crate) struct StateLock<T> {
    lock: RwLock<T>,
    /// Signalled when a writer has released the lock.
    released: Notify,
}

impl<T> StateLock<T> {
    /// `None` while a writer has the lock or waits for it.
    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        self.lock.try_read()
    }

    /// Waits until the current writer is done, if there is one. Any number of tasks can wait here.
    pub(crate) async fn unlocked(&self) {
        let released = self.released.notified();
        if self.lock.is_locked_exclusive() {
            released.await;
        }
    }

    /// A long wait takes a thread. So connections use [`unlocked`](Self::unlocked) instead.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.lock.try_read_for(SHORT_WAIT).unwrap_or_else(|| block_in_place(|| self.lock.read()))
    }

    /// Like [`read`](Self::read); `None` after the time-out.
    pub(crate) fn read_within(&self, timeout: Duration) -> Option<RwLockReadGuard<'_, T>> {
        block_in_place(|| self.lock.try_read_for(timeout))
    }

    /// `None` after [`SHORT_WAIT`].
    pub(crate) fn try_write(&self) -> Option<WriteGuard<'_, T>> {
        // Readers wait for a writer that only tries, too.
        let released = Signal(&self.released);
        Some(WriteGuard { guard: Some(self.lock.try_write_for(SHORT_WAIT)?), _released: released })
    }

    pub(crate) fn write(&self) -> WriteGuard<'_, T> {
        let guard =
            self.lock.try_write_for(SHORT_WAIT).unwrap_or_else(|| block_in_place(|| self.lock.write()));
        WriteGuard { guard: Some(guard), _released: Signal(&self.released) }
    }
}

/// The signal follows the release.
pub(crate) struct WriteGuard<'a, T> {
    guard: Option<RwLockWriteGuard<'a, T>>,
    _released: Signal<'a>,
}

impl<T> Drop for WriteGuard<'_, T> {
    /// Hands the lock to waiting threads, which a series of writes would otherwise starve.
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take() {
            RwLockWriteGuard::unlock_fair(guard);
        }
    }
}

struct Signal<'a>(&'a Notify);

impl Drop for Signal<'_> {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Deref for WriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.guard.as_ref().expect("held until the drop")
    }
}

impl<T> DerefMut for WriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.guard.as_mut().expect("held until the drop")
    }
}
