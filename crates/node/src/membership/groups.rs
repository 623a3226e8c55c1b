//! On the leader of a shard: adapts the members of its Raft group to the topology, and tells the meta group when a
//! replica has joined or left.

use super::error::DriverError;
use crate::control::Rejection;
use crate::leadership::transfer::{LeaderTransfers, TransferReason};
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::membership::rejoin::report_lost_data;
use crate::meta::changes::MetaChanges;
use crate::meta::{STEP_TIMEOUT, TURN, members};
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{ShardId, Stage, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Member, MembershipError};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::info;

/// The job that changes the members of the groups that are led on this server.
pub(crate) struct GroupMembers {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) transfers: Arc<LeaderTransfers>,
}

impl GroupMembers {
    /// Adapts the members of the groups that are led on this server to the topology.
    pub(crate) async fn run(self) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut logged = BTreeMap::new();
        // Shards whose members need no change, with the topology version and the members for which that was found.
        let mut settled: BTreeMap<ShardId, (u64, Arc<BTreeMap<u64, Member>>)> = BTreeMap::new();
        loop {
            turn.tick().await;
            turn.reset_at(self.local.environment().next_turn(TURN));
            let Some(view) = self.views.current() else { continue };
            let mut led = self.shards.led();
            logged.retain(|id, _| led.iter().any(|shard| shard.id() == *id));
            let version = view.topology.version;
            led.retain(|shard| {
                let status = shard.status();
                !status.forgetful.is_empty()
                    || settled
                        .get(&shard.id())
                        .is_none_or(|(of, members)| *of != version || !Arc::ptr_eq(members, &status.members))
            });
            let outcomes = led.iter().map(async |shard| {
                let members = shard.status().members.clone();
                (members, self.drive_group(&view.topology, shard).await)
            });
            let outcomes = futures::future::join_all(outcomes).await;
            for (shard, (members, outcome)) in led.iter().map(Shard::id).zip(outcomes) {
                match outcome {
                    Ok(is_settled) => {
                        logged.remove(&shard);
                        if is_settled {
                            settled.insert(shard, (version, members));
                        }
                    }
                    // Log each reason once.
                    Err(reason) if logged.get(&shard) == Some(&reason) => {}
                    Err(reason) => {
                        info!(shard = shard.0, %reason, "shard membership change is pending");
                        logged.insert(shard, reason);
                    }
                }
            }
        }
    }

    /// Takes the next steps towards the members that the topology lists. Returns `true` when no step was left.
    async fn drive_group(&self, topology: &Topology, shard: &Shard) -> Result<bool, DriverError> {
        let Some(placed) = topology.shard(shard.id()) else { return Ok(false) };
        let me = shard.replica();
        for (replica, why) in &shard.status().forgetful {
            if let Some(forgetful) = placed.replicas.iter().find(|placed| placed.id.0 == *replica) {
                report_lost_data(self.peers.rpc(), topology, forgetful.server, why).await;
            }
        }
        let mut target = members(topology, placed);
        // A leader that has to leave stays a voter until another replica leads.
        let leaves =
            placed.replicas.iter().find(|replica| replica.id == me && replica.stage == Stage::Outgoing);
        if let Some(leaver) = leaves {
            let server = topology.server(leaver.server).ok_or(Rejection::UnknownServer(leaver.server))?;
            target.insert(me.0, Member { server: server.id.0, addr: server.peer_addr() });
        }
        if !target.contains_key(&me.0) || self.is_outdated(topology, placed, shard).await? {
            return Ok(false);
        }
        match shard.group().set_members(&target, STEP_TIMEOUT).await {
            Ok(()) => {}
            // Another leader, or the next turn, continues.
            Err(MembershipError::NotLeader { .. } | MembershipError::InProgress) => return Ok(false),
            Err(MembershipError::Lagging { replica, .. }) => {
                return Err(DriverError::CatchingUp(replica));
            }
            Err(error) => return Err(DriverError::ShardMembers(error)),
        }
        if leaves.is_some() {
            return self.hand_on(placed, shard).await.map(|()| false);
        }
        let from_server = self.local.identity().server_id.map_or(0, |id| id.0);
        let (cluster_id, id) = (topology.cluster_id.clone(), u32::from(placed.id.0));
        let mut is_settled = true;
        for replica in &placed.replicas {
            match replica.stage {
                Stage::Founder | Stage::Member => continue,
                Stage::Joining | Stage::Incoming => {
                    info!(shard = id, replica = replica.id.0, "replica has all data and votes");
                    let (cluster_id, replica) = (cluster_id.clone(), replica.id.0);
                    let request = rpc::JoinedRequest { cluster_id, from_server, shard: id, replica };
                    self.changes.ask_meta(topology, request).await?;
                }
                Stage::Outgoing => {
                    info!(shard = id, replica = replica.id.0, "replica is no longer a voter");
                    let left = rpc::ReplicaLeft { shard: id, replica: replica.id.0 };
                    let change = Some(rpc::change_request::Change::Left(left));
                    let request = rpc::ChangeRequest { cluster_id: cluster_id.clone(), from_server, change };
                    self.changes.ask_meta(topology, request).await?;
                }
            }
            is_settled = false;
        }
        Ok(is_settled)
    }

    /// Whether the topology is too old for changing the members of a group by it.
    async fn is_outdated(
        &self,
        topology: &Topology,
        placed: &kvorum_cluster::Shard,
        shard: &Shard,
    ) -> Result<bool, DriverError> {
        let known = shard.status().members.clone();
        let highest = known.keys().next_back().copied();
        // Replica ids only grow.
        if highest > Some(topology.last_replica().0) {
            return Ok(true);
        }
        let lists_removed = placed.members().any(|replica| {
            !known.contains_key(&replica.id.0) && (replica.stage.is_settled() || Some(replica.id.0) < highest)
        });
        // Only the meta group knows whether a removal was cancelled. A replica that the group has removed
        // meanwhile still has its log and its vote, so it can join again.
        if !lists_removed && placed.replicas.iter().all(|replica| replica.stage != Stage::Outgoing) {
            return Ok(false);
        }
        let newest =
            self.changes.change(rpc::change_request::Change::ReadVersion(rpc::ReadVersion {})).await?;
        Ok(newest.version > topology.version)
    }

    /// Transfers the leadership away from a replica that leaves its shard: to the preferred leader, if its server is present.
    async fn hand_on(&self, placed: &kvorum_cluster::Shard, shard: &Shard) -> Result<(), DriverError> {
        let mut transfer_targets = placed.members().filter(|replica| self.peers.is_present(replica.server));
        let transfer_target = transfer_targets.next().ok_or(DriverError::NoSuccessor)?.id;
        self.transfers.record_transfer(shard.id(), TransferReason::Leaves);
        shard.transfer_leader(transfer_target.0).await?;
        info!(
            shard = placed.id.0,
            transfer_target = transfer_target.0,
            "leadership transferred away from a leaving replica"
        );
        Ok(())
    }
}
