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
