//! Writes the first state of a recovered shard's new group, on the server that the recovery names.
//!
//! Contract: the sources are only read, so an interrupted attempt can be repeated. One state is in memory at a time.

use super::{fenced, upload};
use crate::local::LocalServer;
use crate::memory::defrag::ReplayDefragmenter;
use crate::meta::members;
use crate::shard::state::Frozen;
use kvorum_cluster::{
    Configure, Phase, RecoverySource, RestoreError, Shard, ShardMachine, ShardRecovery, Topology, Unobserved,
};
use kvorum_raft::wal::WalError;
use kvorum_raft::{
    ApplyError, Beginning, Committed, Fatal, GroupId, Host, HostError, Image, Machine, OfflineGroups,
    Reached, blocking,
};
use parking_lot::Mutex;
use std::io;
use std::sync::{Arc, OnceLock};

/// Why the first state cannot be written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FoundingError {
    #[error("the old replica cannot be set aside; see the server's log")]
    NotSetAside,
    #[error("the surviving replica is missing or corrupt; recover the shard again with --from or --empty")]
    CorruptReplica,
    #[error("the uploaded data is corrupt: checksum mismatch")]
    CorruptUpload,
    #[error("the data belongs to another shard or cluster")]
    ForeignData,
    #[error(transparent)]
    Replay(#[from] ApplyError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Gives the group of `shard` its first state, with the founder as its only voter.
pub(crate) async fn found(
    local: &Arc<LocalServer>,
    host: &Host,
    topology: &Topology,
    shard: &Shard,
    recovery: &ShardRecovery,
) -> Result<(), FoundingError> {
    let group = GroupId(shard.group);
    host.forget(group).await?;
    let build = {
        let local = Arc::clone(local);
        let recovery = recovery.clone();
        let configuration = Configure::of(topology, shard);
        // With pinned databases, a migration passes the change sequence of a recovered shard on to its target.
        let counts = |it: &&ShardRecovery| it.decision.shard == shard.id || topology.has_pinned_databases();
        let earlier =
            topology.recoveries.iter().filter(counts).take_while(|it| **it != recovery).count() as u64;
        move || {
            let data = load(&local, &recovery)?;
            let first = data.recovered(configuration, recovery.decision.term, earlier);
            first.map(|first| first.snapshot()).ok_or(FoundingError::ForeignData)
        }
    };
    let first = blocking(local.environment(), build).await?;
    let me = recovery.founder.0;
    let beginning = Beginning {
        group,
        at: Reached { term: recovery.decision.term, index: first.applied().unwrap_or(0) },
        members: members(topology, shard),
        voters: [me].into(),
    };
    host.begin(me, beginning, Box::new(Frozen(first))).await?;
    kvorum_allocator::release();
    Ok(())
}

fn load(local: &LocalServer, recovery: &ShardRecovery) -> Result<ShardMachine, FoundingError> {
    match recovery.decision.source {
        RecoverySource::Replica => replay(local, recovery),
        RecoverySource::Upload { checksum, .. } => upload::load(local, recovery.decision.old_group, checksum),
        RecoverySource::Empty => Ok(ShardMachine::new()),
    }
}

/// Applies the whole log of the old replica: a lost leader may have acknowledged entries that were not known here
/// to be committed. Only the release of slots that the shard now keeps ends the log early.
fn replay(local: &LocalServer, recovery: &ShardRecovery) -> Result<ShardMachine, FoundingError> {
    let group = recovery.decision.old_group;
    let dir = fenced::dir_of(local, group);
    let disk = Arc::clone(&local.platform().disk);
    let groups = OfflineGroups::open(local.environment(), disk, dir.join("wal"), dir.join("snapshots"))?;
    let copy = groups.group(GroupId(group)).filter(|copy| copy.damage.is_none());
    let copy = copy.filter(|copy| copy.reached.index >= recovery.decision.applied);
    let copy = copy.ok_or(FoundingError::CorruptReplica)?;
    let mut end = copy.reached.index + 1;
    loop {
        let replay = Replay { aborted_move: recovery.aborted_move, ..Replay::default() };
        let replayed = copy.replay_before(&replay, end)?;
        if replayed.is_none_or(|replayed| replayed.reached.index + 1 != end) {
            return Err(FoundingError::CorruptReplica);
        }
        match replay.released_at.get() {
            Some(index) => end = *index,
            None => return Ok(replay.machine.into_inner()),
        }
    }
}

/// The state machine into which the old replica is read.
#[derive(Default)]
struct Replay {
    machine: Mutex<ShardMachine>,
    defragmenter: Mutex<ReplayDefragmenter>,
    aborted_move: Option<u64>,
    /// The entry that has released the slots of that migration.
    released_at: OnceLock<u64>,
}

impl Machine for Replay {
    fn apply(&self, Committed { index, term, data, .. }: Committed<'_>) -> Result<(), Fatal> {
        let mut machine = self.machine.lock();
        self.defragmenter.lock().before_entry(&mut machine, data);
        machine.apply(index, term, data, &mut Unobserved).map_err(|error| Fatal(error.to_string()))?;
        let aborted = machine.last_move().filter(|last| Some(last.id) == self.aborted_move);
        if aborted.is_some_and(|aborted| matches!(aborted.phase, Phase::Released { .. })) {
            self.released_at.get_or_init(|| index);
        }
        Ok(())
    }

    fn blank(&self, index: u64, term: u64) {
        self.machine.lock().advance(index, term).expect("a copy is read in order");
    }

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(Frozen(self.machine.lock().snapshot()))
    }

    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        *self.machine.lock() = ShardMachine::restore(content).map_err(|error| Fatal(error.to_string()))?;
        Ok(())
    }
}
