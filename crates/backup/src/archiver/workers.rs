//! Threads for the blocking calls of a [`Store`]. They delay neither a runtime nor the end of the process.

use crate::store::Store;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use std::path::Path;
use std::sync::{Arc, mpsc};
use tokio::sync::oneshot;
use tracing::error;

type Job = Box<dyn FnOnce(Result<&Store>) + Send>;

/// A queue of jobs. Each caller waits for its job, which bounds the queue.
#[derive(Clone)]
pub(super) struct StoreWorkers(mpsc::Sender<Job>);

impl StoreWorkers {
    /// The threads end when the last clone is dropped.
    pub(super) fn start(location: &str, data_dir: &Path, threads: usize) -> StoreWorkers {
        let (sender, jobs) = mpsc::channel();
        let jobs = Arc::new(Mutex::new(jobs));
        for _ in 0..threads {
            let jobs = Arc::clone(&jobs);
            let location = location.to_owned();
            let data_dir = data_dir.to_owned();
            let thread = std::thread::Builder::new().name("kvorum-archive".to_owned());
            if let Err(error) = thread.spawn(move || work(&jobs, &location, &data_dir)) {
                error!(%error, "cannot start an archive thread");
            }
        }
        StoreWorkers(sender)
    }

    /// Runs `job`, unless the caller has left before its turn.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (done, outcome) = oneshot::channel();
        let _ = self.0.send(Box::new(move |store: Result<&Store>| {
            if !done.is_closed() {
                let _ = done.send(store.and_then(job));
            }
        }));
        outcome.await.context("the archive thread exited unexpectedly")?
    }
}

fn work(jobs: &Mutex<mpsc::Receiver<Job>>, location: &str, data_dir: &Path) {
    let mut opened = None;
    loop {
        let next = jobs.lock().recv();
        let Ok(job) = next else { return };
        match opened.take().map_or_else(|| Store::open_pinned(location, data_dir), Ok) {
            Ok(store) => job(Ok(&*opened.insert(store))),
            Err(error) => job(Err(error)),
        }
    }
}
