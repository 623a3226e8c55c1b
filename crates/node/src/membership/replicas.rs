//! Opens the replicas that the topology places on this server, and closes and deletes those that have left it or whose shard was removed.
//! The old replicas of a recovered shard are set aside instead.

use crate::data_dir::applying::Applying;
use crate::data_dir::running::{Running, RunningError};
use crate::health::budgets::Budgets;
use crate::leadership::follow::LeaderFollower;
use crate::leadership::transfer::LeaderTransfers;
use crate::local::LocalServer;
use crate::local::capacity::Capacity;
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::membership::creation::found;
use crate::meta::members;
use crate::meta::replacements::Replacements;
use crate::recovery::founder::{self, FoundingError};
use crate::recovery::{fenced, upload};
use crate::shard::Shard;
use crate::shard::clock::{LogClock, WallClocks};
use crate::shard::proposer::Proposer;
use crate::shard::registry::Shards;
use crate::shard::sessions::ReplyCaches;
use crate::shard::state::ShardState;
use futures::{StreamExt, stream};
use kvorum_cluster::{Configure, Durability, ReplicaId, ServerId, ShardRecovery, Stage, Topology};
use kvorum_raft::wal::Wal;
use kvorum_raft::{GroupId, Host, HostError, SyncMode};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;
use tokio::runtime::Handle;
use tracing::{error, info, warn};

/// Pause after a replica could not be opened.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// A server has one thread for two CPUs, and each load keeps a CPU busy. With more loads than CPUs, none of them is
/// idle while the last replicas load, and a small replica does not wait for large ones.
const LOADS_PER_THREAD: usize = 4;

/// The job that opens and closes the replicas on this server.
pub(crate) struct LocalReplicas {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) wal: Wal,
    pub(crate) host: Host,
    pub(crate) running: Arc<Running>,
    pub(crate) applying: Applying,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) clocks: Arc<WallClocks>,
    pub(crate) capacity: Arc<Capacity>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) transfers: Arc<LeaderTransfers>,
    pub(crate) replacements: Arc<Replacements>,
    pub(crate) follower: Arc<LeaderFollower>,
    /// Shared by all replicas. Otherwise a busy one could not evict the old replies of an idle one.
    pub(crate) reply_caches: Arc<ReplyCaches>,
    /// Groups whose replica on this server has left, and whose data here are deleted.
    pub(crate) forgotten: BTreeSet<u64>,
}

impl LocalReplicas {
    /// Opens a replica for every shard that the topology places on this server. An older replica is closed first.
    pub(crate) async fn run(mut self, me: ServerId) {
        let mut views = self.views.subscribe();
        loop {
            let view = views.borrow_and_update().clone();
            let mut failed = false;
            if let Some(view) = &view {
                for recovery in &view.topology.recoveries {
                    if let Err(error) = self.fence(&view.topology, recovery).await {
                        error!(shard = recovery.decision.shard.0, %error, "cannot set a fenced replica aside");
                        failed = true;
                    }
                }
            }
            if let Some(view) = &view {
                failed |= !self.settle_replicas(&view.topology, me).await;
            }
            if let Some(view) = &view
                && let Err(error) = self.forget_removed(&view.topology).await
            {
                error!(%error, "cannot delete the data of a removed shard");
                failed = true;
            }
            let again = async {
                if failed {
                    tokio::time::sleep(FAILURE_PAUSE).await;
                } else {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                changed = views.changed() => if changed.is_err() { return },
                () = self.replacements.log_trusted() => {}
                () = again => {}
            }
        }
    }

    /// Returns whether all replicas are as the topology wants them, or wait for their replacement.
    async fn settle_replicas(&mut self, topology: &Arc<Topology>, me: ServerId) -> bool {
        let mut is_settled = true;
        let mut unopened = Vec::new();
        for shard in &topology.shards {
            match self.prepare_replica(topology, shard, me).await {
                Ok(replica) => unopened.extend(replica.map(|replica| (shard, replica))),
                Err(error) => {
                    error!(shard = shard.id.0, %error, "cannot open a replica");
                    is_settled = false;
                }
            }
        }
        let opening: Vec<_> =
            unopened.into_iter().map(|(shard, replica)| self.try_open(topology, shard, replica)).collect();
        let mut opening =
            stream::iter(opening).buffer_unordered(LOADS_PER_THREAD * self.local.config().threads.max(1));
        while let Some(is_opened) = opening.next().await {
            is_settled &= is_opened;
        }
        is_settled
    }

    /// Returns false if it should be tried again.
    async fn try_open(&self, topology: &Arc<Topology>, shard: &kvorum_cluster::Shard, me: ReplicaId) -> bool {
        let opened = self.open_replica(topology, shard, me).await;
        self.shards.set_opening(shard.id, None);
        match opened {
            Ok(()) => true,
            Err(error @ HostError::Lost { .. }) => {
                self.replacements.request(shard.id, me, error.to_string());
                true
            }
            Err(error) => {
                error!(shard = shard.id.0, %error, "cannot open a replica");
                false
            }
        }
    }

    /// Clears the way for the replica of a shard, and returns its id if it has to be opened.
    async fn prepare_replica(
        &mut self,
        topology: &Arc<Topology>,
        shard: &kvorum_cluster::Shard,
        me: ServerId,
    ) -> Result<Option<ReplicaId>, SettleError> {
        let Some(named) = shard.replica_on(me) else {
            return self.vacate(topology, shard).await.map(|()| None);
        };
        if let Some(open) = self.shards.get(shard.id) {
            // Replica ids only grow, so a topology with a lower id is older.
            if open.replica() >= named.id {
                return Ok(None);
            }
            self.close_replica(open).await;
        }
        let recovery = topology.recoveries.iter().find(|recovery| recovery.founder == named.id);
        if let Some(recovery) = recovery {
            self.found_recovered(topology, shard, recovery).await?;
        }
        let tenant = self.running.tenant(shard.group);
        match &tenant {
            // The topology is old: it comes from the cache, or the meta group's log is being applied again after a start.
            Some(tenant) if tenant.replica > named.id => return Ok(None),
            // The replica has left, but this topology does not show it yet.
            Some(tenant) if tenant.replica == named.id && tenant.gone => return Ok(None),
            Some(tenant) if tenant.replica == named.id => {
                if let Some(doubt) = &tenant.doubt {
                    self.replacements.request(shard.id, named.id, doubt.clone());
                    return Ok(None);
                }
            }
            _ => {
                // A founder's log can be older than `running.json`, so it is kept. Any other log here belongs to another replica.
                if tenant.is_some() || named.stage != Stage::Founder {
                    // Record this first. Otherwise an old topology could open the old replica again, without its data.
                    self.running.vacate(shard.group)?;
                    self.host.forget(GroupId(shard.group)).await?;
                }
                let lazy = topology.durability == Durability::QuorumMemory;
                self.running.occupy(shard.group, named.id, lazy)?;
                self.forgotten.remove(&shard.group);
            }
        }
        Ok(Some(named.id))
    }

    /// Closes this server's replica of the group that a recovery has retired, and sets its data aside.
    async fn fence(&mut self, topology: &Topology, recovery: &ShardRecovery) -> Result<(), SettleError> {
        let shard = recovery.decision.shard;
        let group = recovery.decision.old_group;
        if self.forgotten.contains(&group) {
            return Ok(());
        }
        if let Some(open) = self.shards.get(shard).filter(|open| open.replica() < recovery.founder) {
            self.shards.remove(shard);
            if self.local.identity().server_id == Some(recovery.decision.server) {
                fenced::snapshot_if_corrupt(&self.wal, open.group()).await;
            }
            open.group().shutdown().await;
            open.unload().await;
        }
        if self.running.tenant(group).is_some_and(|tenant| !tenant.gone) {
            fenced::set_aside(&self.local, &self.host, topology, &recovery.decision).await?;
            self.replacements.withdraw(shard);
            let dir = fenced::dir_of(&self.local, group);
            warn!(shard = shard.0, data = %dir.display(), "replica fenced: its shard was recovered");
        }
        self.forget(group).await.map(drop)
    }

    /// Writes the first state of a recovered shard, unless that is done. `running.json` names the founder only
    /// afterwards.
    async fn found_recovered(
        &self,
        topology: &Topology,
        shard: &kvorum_cluster::Shard,
        recovery: &ShardRecovery,
    ) -> Result<(), SettleError> {
        let old_group = recovery.decision.old_group;
        if self.running.tenant(shard.group).is_none() {
            let founded = match self.forgotten.contains(&old_group) {
                true => founder::found(&self.local, &self.host, topology, shard, recovery).await,
                false => Err(FoundingError::NotSetAside),
            };
            if let Err(error) = founded {
                // Shows the cause in the status, and allows another recovery.
                self.replacements.request(shard.id, recovery.founder, format!("recovery failed: {error}"));
                return Err(error.into());
            }
            self.replacements.withdraw(shard.id);
            let lazy = topology.durability == Durability::QuorumMemory;
            self.running.occupy(shard.group, recovery.founder, lazy)?;
        }
        Ok(upload::remove(&self.local, old_group)?)
    }

    /// Closes a replica and deletes its data when it should not be on this server any more. Either its group has agreed
    /// that it has left, or it was replaced on another server while this one was away. Its id stays in `running.json`,
    /// so that no old topology opens it again.
    async fn vacate(
        &mut self,
        topology: &Topology,
        shard: &kvorum_cluster::Shard,
    ) -> Result<(), SettleError> {
        // A replica with a higher id comes from a newer topology.
        let is_known = |replica: ReplicaId| replica <= topology.last_replica();
        if let Some(open) = self.shards.get(shard.id).filter(|open| is_known(open.replica())) {
            self.close_replica(open).await;
        }
        let tenant = self.running.tenant(shard.group).filter(|tenant| is_known(tenant.replica));
        let Some(tenant) = tenant else { return Ok(()) };
        if self.forget(shard.group).await? {
            self.replacements.withdraw(shard.id);
            info!(shard = shard.id.0, replica = tenant.replica.0, "replica deleted: it has left its shard");
        }
        Ok(())
    }

    /// Closes the replicas of removed shards, and deletes their data. The topology does not name their groups any more, so they are taken from
    /// `running.json`. That also finds those that were removed while this server was down.
    async fn forget_removed(&mut self, topology: &Topology) -> Result<(), SettleError> {
        for open in self.shards.all().into_iter().filter(|open| topology.has_removed(open.id())) {
            // All replicas close, so the leadership is not transferred.
            self.shards.remove(open.id());
            open.group().shutdown().await;
            info!(shard = open.id().0, replica = open.replica().0, "replica closed: its shard was removed");
        }
        for (group, replica) in self.running.tenants() {
            // A higher group comes from a newer topology.
            let is_removed =
                group <= topology.last_group && topology.shards.iter().all(|shard| shard.group != group);
            if is_removed && !topology.is_retired(group) && self.forget(group).await? {
                info!(group, replica = replica.0, "replica deleted: its shard was removed");
            }
        }
        Ok(())
    }

    /// Deletes the log and the snapshots of a closed replica for good. Returns `false` if that was done since the server started.
    async fn forget(&mut self, group: u64) -> Result<bool, SettleError> {
        if self.forgotten.contains(&group) {
            return Ok(false);
        }
        // Record this first: a replica that is not known to have left would start again with an empty log.
        self.running.vacate(group)?;
        self.host.forget(GroupId(group)).await?;
        Ok(self.forgotten.insert(group))
    }

    /// Opens a replica. The log of its group on this server has to be empty or the replica's own.
    async fn open_replica(
        &self,
        topology: &Arc<Topology>,
        shard: &kvorum_cluster::Shard,
        me: ReplicaId,
    ) -> Result<(), HostError> {
        self.wal.group(GroupId(shard.group)).set_sync(match topology.durability {
            Durability::QuorumFsync => SyncMode::Before,
            Durability::QuorumMemory => SyncMode::Lazy,
            Durability::None => SyncMode::Never,
        });
        let replica = ShardState::new(
            (shard.id, me),
            LogClock::new(Arc::clone(&self.clocks)),
            Arc::clone(&self.views),
            self.applying.clone(),
            &self.local,
            &self.reply_caches,
        );
        if let Some(defragmenter) = self.local.defragmenter() {
            let runtime = self.local.platform().threads.of(GroupId(shard.group));
            replica.enable_defrag(defragmenter, runtime.cloned().unwrap_or_else(Handle::current));
        }
        self.shards.set_opening(shard.id, Some(Arc::clone(&replica.load_progress)));
        let group = self.host.open(GroupId(shard.group), me.0, Arc::clone(&replica) as _).await?;
        if self.local.config().snapshots.archive_bytes > 0 {
            // Until the archiver reports its progress.
            group.keep_log_from(0);
        }
        // Only replicas that the shard was created with may found its group. If a replica was added or removed since, the group exists.
        if !shard.changed && shard.replicas.iter().all(|replica| replica.stage == Stage::Founder) {
            let founder = shard.replicas.first().is_some_and(|first| first.id == me);
            self.lifecycle.spawn(found(group.clone(), members(topology, shard), founder));
        }
        let _there = self.local.platform().threads.of(group.id()).map(Handle::enter);
        let proposer = Arc::new(Proposer {
            unshared: AtomicU32::new(0),
            evictor: parking_lot::Mutex::default(),
            displacing_since: parking_lot::Mutex::default(),
            group: group.clone(),
            replica: Arc::clone(&replica),
            wal: self.wal.clone(),
            environment: self.local.environment().clone(),
            configuration: Configure { slots: shard.first_slots(), ..Configure::of(topology, shard) },
            views: Arc::clone(&self.views),
            settled: AtomicU64::new(0),
            capacity: Arc::clone(&self.capacity),
            chunk_bytes: self.local.config().chunk_bytes,
            read_mode: self.local.config().read_mode,
            timeout: self.local.config().write_timeout,
        });
        let handle = Shard::new(
            (shard.id, me),
            group,
            replica,
            proposer,
            self.local.environment().clone(),
            self.local.config(),
            Arc::clone(&self.local.displacement),
        );
        self.lifecycle.spawn(Arc::clone(&self.follower).run(handle.clone()));
        self.shards.insert(handle);
        self.budgets.divide_memory();
        info!(shard = shard.id.0, replica = me.0, group = shard.group, "replica opened");
        Ok(())
    }

    async fn close_replica(&self, shard: Shard) {
        self.shards.remove(shard.id());
        self.transfers.transfer_shard(&shard).await;
        shard.group().shutdown().await;
        // Ports and exports may keep their handles while a successor loads the same data.
        shard.unload().await;
        info!(
            shard = shard.id().0,
            replica = shard.replica().0,
            "replica closed: it is no longer assigned to this server"
        );
    }
}

/// Why a replica could not be opened.
#[derive(Debug, thiserror::Error)]
enum SettleError {
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Running(#[from] RunningError),
    #[error(transparent)]
    Founding(#[from] FoundingError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
