//! Spawns the background tasks of a server, and ends the server: on request, after a failure, or because its data
//! directory cannot be trusted.

use crate::control::Rejection;
use crate::data_dir::layout::META_GROUP;
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::error::Failure;
use crate::local::set_aside::{self, FormerPlace, Rejoin};
use kvorum_raft::wal::Wal;
use kvorum_raft::{GroupId, Host};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

/// The tasks of this server, and whether it stops.
pub(crate) struct Lifecycle {
    local: Arc<LocalServer>,
    wal: Wal,
    host: Host,
    running: Arc<Running>,
    /// The runtime for administration.
    runtime: Handle,
    /// Set while the server waits until its cluster takes it in again.
    rejoin: Mutex<Option<Rejoin>>,
    /// Why the server stops by itself; set once.
    ending: watch::Sender<Option<Failure>>,
    stopping: AtomicBool,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Lifecycle {
    pub(crate) fn new(
        local: Arc<LocalServer>,
        wal: Wal,
        host: Host,
        running: Arc<Running>,
        runtime: Handle,
        rejoin: Option<Rejoin>,
    ) -> Lifecycle {
        Lifecycle {
            local,
            wal,
            host,
            running,
            runtime,
            rejoin: Mutex::new(rejoin),
            ending: watch::Sender::new(None),
            stopping: AtomicBool::default(),
            tasks: Mutex::default(),
        }
    }

    /// Spawns a task that runs until the server stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _on_it = self.runtime.enter();
        let handle = self.local.environment().spawn(task);
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(handle);
    }

    /// Resolves when the server cannot continue. The process should then exit, and start again after
    /// [`Failure::StartAgain`]. Acknowledged writes are safe on a majority.
    pub(crate) async fn failure(&self) -> Failure {
        let mut ending = self.ending.subscribe();
        let ended = ending.wait_for(Option::is_some).await;
        ended.expect("the sender lives as long as `self`").clone().expect("that was waited for")
    }

    /// Stops the server by itself, unless it is stopping already. From now on, no vote and no acknowledgement leaves it.
    pub(crate) fn end(&self, failure: Failure) {
        let begins = self.ending.send_if_modified(|ending| {
            let first = ending.is_none();
            ending.get_or_insert(failure);
            first
        });
        if begins {
            let host = self.host.clone();
            let _on_it = self.runtime.enter();
            self.local.environment().spawn(async move { host.shutdown().await });
        }
    }

    /// Whether the server is stopping. A replica that stops then has not failed.
    pub(crate) fn is_ending(&self) -> bool {
        self.stopping.load(Ordering::SeqCst) || self.ending.borrow().is_some() || self.wal.failed()
    }

    /// Called when this server lost data it had acknowledged, or when the cluster has given it up. Records durably that
    /// the data directory cannot be trusted, stops all Raft groups, and ends the server. The next start sets the data
    /// aside.
    ///
    /// # Errors
    /// Why the server keeps its data directory.
    pub(crate) fn distrust(&self, why: &str) -> Result<(), Rejection> {
        let membership = self.local.membership().ok_or(Rejection::NoCluster)?;
        if !set_aside::has_others(self.local.platform(), &self.local.config().dir, &membership) {
            return Err(Rejection::LastServer);
        }
        // Several connections may report the same loss at once.
        let _alone = self.rejoin.lock();
        if self.is_ending() {
            return Ok(());
        }
        error!(
            why,
            server = membership.server_id,
            "acknowledged data is missing; restarting to rejoin with a new server ID"
        );
        let noted = kvorum_raft::block_in_place(|| {
            Rejoin::new(&membership, why.to_owned())
                .begin(&*self.local.platform().disk, &self.local.config().dir)
        });
        self.end(match noted {
            Ok(()) => Failure::StartAgain(why.to_owned()),
            Err(error) => Failure::Log(format!("{why}; cannot record the data loss: {error}")),
        });
        Ok(())
    }

    /// The server's former membership, while the server waits until its cluster takes it in again.
    pub(crate) fn former_place(&self) -> Option<FormerPlace> {
        self.rejoin.lock().as_ref().map(|rejoin| rejoin.was.clone())
    }

    /// Aborts the tasks, stops the groups and closes the log.
    pub(crate) async fn stop(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
        self.host.shutdown().await;
        // Wait until logs that are synced late are on disk, too. Only then may `running.json` say that the server stopped cleanly.
        let settled = self.host.settle(GroupId(META_GROUP)).await;
        self.wal.close();
        if let Err(error) = settled.and_then(|()| self.running.stopped().map_err(std::io::Error::other)) {
            warn!(%error, "unclean shutdown");
        }
        info!("stopped");
    }

    /// Records that the server stops on request. Returns `false` when that was requested before.
    pub(crate) fn begin_stop(&self) -> bool {
        !self.stopping.swap(true, Ordering::SeqCst)
    }

    /// Removes the data that were set aside, if the server waited until its cluster took it in again.
    pub(crate) fn finish_rejoin(&self) {
        if self.rejoin.lock().take().is_some() {
            set_aside::finish(&*self.local.platform().disk, &self.local.config().dir);
        }
    }

    /// The runtime for administration.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}
