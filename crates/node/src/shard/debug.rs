//! Runs a debugged script as a trial on a private fork of the replica. The trial is never proposed.

use super::Shard;
use super::copy::CopyError;
use super::proposer::header;
use super::scripts::{Place, ReadSite, Scripts, Terms};
use super::state::longest_string_bytes;
use crate::memory::copies::{CopyKind, CopyLease};
use crate::memory::scratch::ReplicaScratch;
use kvorum_cluster::{Header, Refusal, ShardMachine};
use kvorum_keyspace::scratch::{Demand, Scope};
use kvorum_keyspace::{Args, CaptureGuard, Command, DebugConsole, Sink};
use std::rc::Rc;
use std::sync::Arc;

/// Debugging sessions of one server. Each takes a thread.
const SESSIONS: usize = 4;

/// Why a debugged script has no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DebugError {
    /// The replica has no current data.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// Other sessions exist.
    #[error("{SESSIONS} scripts are already being debugged on this server")]
    TooMany,
    /// The copy might not fit.
    #[error("not enough memory to debug a script on a copy of the data")]
    NoRoom,
    /// The slot has migrated.
    #[error("the shard does not own the script's keys")]
    NotOwner,
    /// The user has left, or the replica needs the memory of the copy.
    #[error("the debugging session was idle for too long, or the replica has replaced its data")]
    Ended,
}

/// The data of a debugging session. Run its script at once, because only that watches the copy's memory.
pub struct DebugCopy {
    fork: ShardMachine,
    /// They count the changes of the replica and of the fork.
    _metered: [CaptureGuard; 2],
    lease: Arc<CopyLease>,
    header: Header,
    scripts: Arc<Scripts>,
    scratch: Arc<ReplicaScratch>,
}

impl Shard {
    /// Copies the data for a debugging session, on a leader or a follower.
    ///
    /// # Errors
    /// See [`DebugError`].
    pub async fn copy_for_debugging(&self) -> Result<DebugCopy, DebugError> {
        self.confirm_data().await?;
        let header = header(&self.0.replica, &self.0.environment);
        let copy = |machine: &ShardMachine| {
            let lease = self.copies().lease(CopyKind::Debug);
            if self.copies().count_on_server(CopyKind::Debug) > SESSIONS {
                return Err(DebugError::TooMany);
            }
            if !self.copies().has_room_for(longest_string_bytes(machine)) {
                return Err(DebugError::NoRoom);
            }
            let fork = machine.fork();
            Ok(DebugCopy {
                _metered: [
                    machine.keyspace().meter_frozen(lease.clone()),
                    fork.keyspace().meter_trial(true, lease.clone()),
                ],
                fork,
                lease,
                header: Header { feature_level: machine.level(), ..header },
                scripts: Arc::clone(&self.0.replica.scripts),
                scratch: Arc::clone(&self.0.replica.scratch),
            })
        };
        self.with_loaded(copy).ok_or(CopyError::TooStale)?
    }
}

impl DebugCopy {
    /// Runs EVAL or EVAL_RO while `is_attended` returns true. Blocks the thread for the whole session.
    ///
    /// # Errors
    /// See [`DebugError`]. Then `out` holds no valid reply.
    pub fn run(
        mut self,
        (command, db, args): (&'static Command, u16, Args<'_>),
        console: Rc<dyn DebugConsole>,
        is_attended: impl Fn() -> bool + 'static,
        out: &mut dyn Sink,
    ) -> Result<(), DebugError> {
        let terms = Terms {
            limit: self.fork.keyspace().limits().supervised_time,
            site: ReadSite::Current,
            place: Place::Copy(Rc::new(is_attended), Arc::clone(&self.lease)),
        };
        let supervisor = self.scripts.supervise_with(command, terms, Some(console));
        let _scratch = Scope::enter(self.scratch.clone(), Demand::Optional);
        let mut trial = self.fork.trial(self.header, |work| work());
        trial.script((command, db, args), &supervisor, out).map_err(|refusal| match refusal {
            Refusal::NotOwner(_) => DebugError::NotOwner,
            _ => DebugError::Ended,
        })
    }
}

impl std::fmt::Debug for DebugCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.lease.fmt(f)
    }
}
