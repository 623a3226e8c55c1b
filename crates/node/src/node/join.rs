//! Joins a cluster, after a start or when the cluster adopts this server, and starts the background jobs.

use super::Node;
use crate::admin::secure::secure_when_ready;
use crate::control::{ControlError, Indefinite, Rejection};
use crate::data_dir::identity::Membership;
use crate::data_dir::layout::META_GROUP;
use crate::leadership::balance::LeaderBalance;
use crate::leadership::follow::LeaderFollower;
use crate::leadership::full_disk::FullDiskTransfers;
use crate::local::error::StartError;
use crate::local::secured;
use crate::membership::creation::{Creation, found};
use crate::membership::groups::GroupMembers;
use crate::membership::log_watcher::LogWatcher;
use crate::membership::rejoin::Rejoins;
use crate::membership::replicas::LocalReplicas;
use crate::membership::servers::ServerSteps;
use crate::meta::group::{MetaDriver, MetaReplica};
use crate::meta::old_levels::LevelRaiser;
use crate::meta::upgrade::LevelRecorder;
use crate::shard::sessions::ReplyCaches;
use kvorum_cluster::ServerId;
use kvorum_raft::{GroupId, HostError, Member, SyncMode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Node {
    /// Joins the cluster that the server belonged to when it was started, if there was one.
    pub(super) async fn resume(&self, membership: Option<Membership>) -> Result<(), StartError> {
        let log = LogWatcher {
            local: Arc::clone(&self.0.local),
            lifecycle: Arc::clone(&self.0.lifecycle),
            wal: self.0.wal.clone(),
            running: Arc::clone(&self.0.running),
            announcements: Arc::clone(&self.0.announcements),
        };
        self.0.lifecycle.spawn(log.run());
        if let Some(membership) = membership {
            self.0.views.fence.mark_restarted();
            if let Some(topology) = self.0.local.topology_file().load() {
                self.0.views.learn_topology(Arc::new(topology));
            }
            match self.join(membership).await {
                // The server's replica of the meta group cannot be replaced alone, because its replica id is the server's number.
                Err(error @ HostError::Lost { .. })
                    if self.0.lifecycle.distrust(&error.to_string()).is_ok() => {}
                joined => joined?,
            }
        }
        Ok(())
    }

    /// Makes this new server a member of a cluster, durably. Does nothing when the server already has this membership.
    pub(crate) async fn adopt(&self, membership: Membership) -> Result<(), ControlError> {
        if let Some(was) =
            self.0.lifecycle.former_place().filter(|was| was.cluster_id != membership.cluster_id)
        {
            return Err(Rejection::AwaitingRejoin {
                server: "this server".to_owned(),
                cluster: was.cluster_id,
            }
            .into());
        }
        if self.config().restores && !membership.joined && self.0.local.cluster_id().is_none() {
            return Err(Rejection::AwaitingRestore { server: "this server".to_owned() }.into());
        }
        if self.config().peer_tls.as_ref().is_some_and(|tls| tls.is_required()) {
            secured::mark(self.config()).map_err(|error| {
                Indefinite::Storage(format!("cannot record the TLS requirement: {error}"))
            })?;
        }
        match self.0.local.record_membership(&membership).map_err(Indefinite::storage)? {
            Some(current) if current == membership => return Ok(()),
            Some(current) => {
                let server = "this server".to_owned();
                return Err(Rejection::AlreadyMember { server, cluster: current.cluster_id }.into());
            }
            None => {}
        }
        self.0.lifecycle.finish_rejoin();
        self.join(membership).await.map_err(|error| Indefinite::storage(error).into())
    }

    /// Joins the meta group and starts all background tasks that depend on the topology.
    async fn join(&self, membership: Membership) -> Result<(), HostError> {
        let me = ServerId(membership.server_id);
        self.0.host.identify(me.0, &membership.cluster_id);
        self.0.wal.group(GroupId(META_GROUP)).set_sync(SyncMode::Before);
        let machine = MetaReplica::new(Arc::clone(&self.0.views), self.0.local.topology_file());
        let group = self.0.host.open(GroupId(META_GROUP), me.0, Arc::clone(&machine) as _).await?;
        self.0.shards.set_meta_group(group.clone());
        let members: BTreeMap<u64, Member> = membership
            .meta_members
            .iter()
            .map(|member| (member.server, Member { server: member.server, addr: member.addr.clone() }))
            .collect();
        let (inner, lifecycle) = (&self.0, &self.0.lifecycle);
        if !membership.joined {
            let founder = members.keys().next() == Some(&me.0);
            lifecycle.spawn(found(group.clone(), members, founder));
            let creation = Creation { views: Arc::clone(&inner.views), peers: Arc::clone(&inner.peers) };
            lifecycle.spawn(creation.run(membership.clone()));
        }
        let meta = MetaDriver {
            local: Arc::clone(&inner.local),
            lifecycle: Arc::clone(&inner.lifecycle),
            views: Arc::clone(&inner.views),
            peers: Arc::clone(&inner.peers),
            addresses: Arc::clone(&inner.addresses),
        };
        lifecycle.spawn(meta.run(group.clone(), machine, membership));
        let servers = ServerSteps {
            moves: Arc::clone(&inner.moves),
            drained_since: parking_lot::Mutex::default(),
            placement: Arc::clone(&inner.placement),
            local: Arc::clone(&inner.local),
            views: Arc::clone(&inner.views),
            peers: Arc::clone(&inner.peers),
            serving: Arc::clone(&inner.serving),
            changes: Arc::clone(&inner.changes),
        };
        lifecycle.spawn(servers.run(group.clone(), me));
        let raiser =
            LevelRaiser { changes: Arc::clone(&inner.changes), readiness: Arc::clone(&inner.readiness) };
        lifecycle.spawn(raiser.run(group.clone()));
        let rejoins = Rejoins {
            placement: Arc::clone(&inner.placement),
            local: Arc::clone(&inner.local),
            views: Arc::clone(&inner.views),
            peers: Arc::clone(&inner.peers),
            serving: Arc::clone(&inner.serving),
            changes: Arc::clone(&inner.changes),
        };
        lifecycle.spawn(rejoins.run(group, me));
        self.start_replica_jobs(me);
        let balance = LeaderBalance {
            local: Arc::clone(&inner.local),
            views: Arc::clone(&inner.views),
            shards: Arc::clone(&inner.shards),
            resources: Arc::clone(&inner.resources),
            peers: Arc::clone(&inner.peers),
            transfers: Arc::clone(&inner.transfers),
            failovers: Arc::clone(&inner.failovers),
        };
        lifecycle.spawn(balance.run(me));
        let full_disk = FullDiskTransfers {
            shards: Arc::clone(&inner.shards),
            resources: Arc::clone(&inner.resources),
            transfers: Arc::clone(&inner.transfers),
        };
        lifecycle.spawn(full_disk.run());
        let levels = LevelRecorder { local: Arc::clone(&inner.local), views: Arc::clone(&inner.views) };
        lifecycle.spawn(levels.run());
        lifecycle.spawn(secure_when_ready(Arc::clone(&inner.local), Arc::clone(&inner.views)));
        lifecycle.spawn(Arc::clone(&inner.announcements).run(me));
        lifecycle.spawn(Arc::clone(&inner.failovers).run(me));
        lifecycle.spawn(Arc::clone(&inner.addresses).run(me));
        let foreign = Arc::clone(&inner.foreign);
        lifecycle.spawn(foreign.run(
            me,
            Arc::clone(&inner.views),
            Arc::clone(&inner.peers),
            inner.host.clone(),
        ));
        lifecycle.spawn(Arc::clone(&inner.moves).run());
        lifecycle.spawn(Arc::clone(&inner.cross_slot).run());
        Ok(())
    }

    /// Starts the jobs that open and replace replicas, and change the members of their groups.
    fn start_replica_jobs(&self, me: ServerId) {
        let (inner, lifecycle) = (&self.0, &self.0.lifecycle);
        let follower = Arc::new(LeaderFollower {
            local: Arc::clone(&inner.local),
            lifecycle: Arc::clone(&inner.lifecycle),
            views: Arc::clone(&inner.views),
            shards: Arc::clone(&inner.shards),
            replacements: Arc::clone(&inner.replacements),
        });
        let replicas = LocalReplicas {
            local: Arc::clone(&inner.local),
            lifecycle: Arc::clone(&inner.lifecycle),
            wal: inner.wal.clone(),
            host: inner.host.clone(),
            running: Arc::clone(&inner.running),
            applying: inner.applying.clone(),
            views: Arc::clone(&inner.views),
            shards: Arc::clone(&inner.shards),
            clocks: Arc::clone(&inner.clocks),
            capacity: Arc::clone(&inner.capacity),
            budgets: Arc::clone(&inner.budgets),
            transfers: Arc::clone(&inner.transfers),
            replacements: Arc::clone(&inner.replacements),
            follower,
            reply_caches: ReplyCaches::new(inner.local.memory_pool().clone()),
            forgotten: BTreeSet::default(),
        };
        lifecycle.spawn(replicas.run(me));
        let members = GroupMembers {
            local: Arc::clone(&inner.local),
            views: Arc::clone(&inner.views),
            shards: Arc::clone(&inner.shards),
            peers: Arc::clone(&inner.peers),
            changes: Arc::clone(&inner.changes),
            transfers: Arc::clone(&inner.transfers),
        };
        lifecycle.spawn(members.run());
        lifecycle.spawn(Arc::clone(&inner.replacements).run(me));
    }
}
