//! Keeps the batches of one endpoint connection in order on their leader.
//!
//! Contract: a batch is queued for the log only behind its predecessor, and reads only once that has run. This does not
//! promise that the predecessor runs at all. The log checks that for writes, and the endpoint for reads.

use kvorum_cluster::Predecessor;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// How far a batch has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// It has no place in the order yet.
    Arrived,
    /// It is in the proposer's queue or in the log.
    Queued,
    /// It has run without the log, so it runs again if its replies are lost.
    Read,
    /// It has run after it was queued.
    Written,
    /// Not all of its commands are known to have run.
    Failed,
}

/// What the successor of a batch knows about it.
#[derive(Debug)]
pub struct Progress {
    /// The ID of its session.
    pub session: u64,
    /// Its name in that session.
    pub name: Predecessor,
    /// The number of commands that the endpoint has sent.
    pub commands: usize,
    stage: Mutex<Stage>,
    changed: Notify,
}

impl Progress {
    /// That of a batch which has just arrived.
    pub fn new(session: u64, name: Predecessor, commands: usize) -> Arc<Progress> {
        Arc::new(Progress {
            session,
            name,
            commands,
            stage: Mutex::new(Stage::Arrived),
            changed: Notify::new(),
        })
    }

    /// The current stage.
    pub fn stage(&self) -> Stage {
        *self.stage.lock()
    }

    /// Sets the stage, and wakes the successor.
    pub fn set(&self, stage: Stage) {
        *self.stage.lock() = stage;
        self.changed.notify_waiters();
    }
}

/// The place of a batch among those of its connection.
#[derive(Clone, Debug)]
pub struct Turn {
    /// Its own progress.
    pub own: Arc<Progress>,
    /// That of the batch which was unanswered when the endpoint sent this one.
    pub previous: Option<Arc<Progress>>,
}

impl Turn {
    /// The stage of the predecessor. Without one, everything before this batch has run.
    pub fn previous_stage(&self) -> Stage {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::PredecessorIgnored) {
            return Stage::Written;
        }
        self.previous.as_ref().map_or(Stage::Written, |previous| previous.stage())
    }

    /// Waits until the predecessor has at least this stage, and returns the one that it has.
    pub async fn await_previous(&self, least: Stage) -> Stage {
        while let Some(previous) = &self.previous {
            let changed = previous.changed.notified();
            if self.previous_stage() >= least {
                break;
            }
            changed.await;
        }
        self.previous_stage()
    }
}
