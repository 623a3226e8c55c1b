//! The lazy sync, on a thread of its own. It may take tens of milliseconds after many writes, and the writer goes on
//! meanwhile.
//!
//! Only one sync runs at a time, and never beside a sync of the writer. Linux reports a failed writeback to only one
//! caller, so the other caller would take lost data for synced.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{Receiver, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::group::WalState;
use crate::env::{clock::Environment, disk::DiskFile};

/// A successful sync: the last frame that it covered, and its duration.
pub(super) struct Synced {
    pub(super) sequence: u64,
    pub(super) took: Duration,
}

struct Job {
    file: Arc<dyn DiskFile>,
    sequence: u64,
}

/// The sync thread and whether it is busy. In a simulation there is no thread, and a sync ends as soon as it begins.
pub(super) struct LazySync {
    jobs: Option<Sender<Job>>,
    results: Receiver<io::Result<Synced>>,
    thread: Option<JoinHandle<()>>,
    busy: bool,
    /// Sends the results in place of the thread, in a simulation.
    inline: Option<Sender<io::Result<Synced>>>,
}

impl Job {
    fn sync(self, environment: &Environment) -> io::Result<Synced> {
        let begun = environment.now();
        let Job { file, sequence } = self;
        // This drops the file with the job. A dropped segment is recycled only if no other handle of its file exists.
        file.sync_data().map(|()| Synced { sequence, took: environment.now().saturating_sub(begun) })
    }
}

impl LazySync {
    pub(super) fn start(shared: Arc<WalState>) -> io::Result<LazySync> {
        let (jobs, waiting) = channel::<Job>();
        let (finished, results) = channel();
        if shared.environment.is_simulated() {
            let inline = Some(finished);
            return Ok(LazySync { jobs: Some(jobs), results, thread: None, busy: false, inline });
        }
        let work = move || {
            for job in waiting {
                if finished.send(job.sync(&shared.environment)).is_err() {
                    return;
                }
                shared.queue.nudge();
            }
        };
        let thread = thread::Builder::new().name("kvorum-wal-sync".to_owned()).spawn(work)?;
        Ok(LazySync { jobs: Some(jobs), results, thread: Some(thread), busy: false, inline: None })
    }

    pub(super) fn is_busy(&self) -> bool {
        self.busy
    }

    /// Starts a sync of all frames up to `sequence`, the last of which is in `file`. The thread must not be busy.
    pub(super) fn begin(
        &mut self,
        shared: &WalState,
        file: Arc<dyn DiskFile>,
        sequence: u64,
    ) -> io::Result<()> {
        debug_assert!(!self.busy, "one sync at a time");
        if let Some(inline) = &self.inline {
            self.busy = true;
            inline.send(Job { file, sequence }.sync(&shared.environment)).map_err(|_| gone())?;
            // As the thread does: the writer must learn of a failed sync at once.
            shared.queue.nudge();
            return Ok(());
        }
        let jobs = self.jobs.as_ref().ok_or_else(gone)?;
        jobs.send(Job { file, sequence }).map_err(|_| gone())?;
        self.busy = true;
        Ok(())
    }

    /// The result of a sync that has ended, if there is one.
    pub(super) fn poll(&mut self) -> io::Result<Option<Synced>> {
        if !self.busy {
            return Ok(None);
        }
        match self.results.try_recv() {
            Ok(result) => {
                self.busy = false;
                result.map(Some)
            }
            Err(_) => Ok(None),
        }
    }

    /// Waits for the running sync, if there is one.
    pub(super) fn wait(&mut self) -> io::Result<Option<Synced>> {
        if !self.busy {
            return Ok(None);
        }
        self.busy = false;
        self.results.recv().map_err(|_| gone())?.map(Some)
    }
}

impl Drop for LazySync {
    fn drop(&mut self) {
        self.jobs = None;
        // The thread ends after its current sync. A panic in it has already shown as a missing result.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

fn gone() -> io::Error {
    io::Error::other("the background fsync thread has exited")
}
