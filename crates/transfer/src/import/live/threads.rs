//! A group of threads that stop together, and the first failure among them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use crate::error::{Error, Result};

#[derive(Default)]
pub(super) struct Threads {
    is_stopping: AtomicBool,
    failure: Mutex<Option<Error>>,
    handles: Mutex<Vec<JoinHandle<()>>>,
}

impl Threads {
    pub(super) fn spawn(self: &Arc<Self>, work: impl FnOnce(&Arc<Threads>) -> Result<()> + Send + 'static) {
        let threads = Arc::clone(self);
        let handle = std::thread::spawn(move || {
            let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&threads)));
            if let Err(error) = outcome.unwrap_or_else(|_| Err(Error::Panicked))
                && !threads.is_stopping()
            {
                threads.failure.lock().get_or_insert(error);
            }
        });
        self.handles.lock().push(handle);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Relaxed)
    }

    pub(super) fn check(&self) -> Result<()> {
        self.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Waits until no thread writes any more.
    pub(super) fn stop(&self) -> Result<()> {
        self.is_stopping.store(true, Relaxed);
        let handles = std::mem::take(&mut *self.handles.lock());
        handles.into_iter().for_each(|handle| _ = handle.join());
        self.check()
    }
}

/// Runs `work` for all items at once, so that a server that hangs delays no other one.
pub(super) fn in_parallel<I: Sync, T: Send>(
    items: &[I],
    work: impl Fn(&I) -> Result<T> + Sync,
) -> Vec<Result<T>> {
    std::thread::scope(|scope| {
        let handles = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        handles.into_iter().map(|handle| handle.join().map_err(|_| Error::Panicked)?).collect()
    })
}
