//! Checks that shards have really lost their majority, and chooses where their new groups begin.

use super::protocol::{Inspection, RecoveryCall};
use super::{RecoveryPlan, RecoveryRequest, ShardPlan, ShardRecoveries, ShardRequest, Survivor};
use crate::control::{ControlError, RecoveryRejection, Rejection};
use crate::local::config::DOWN_AFTER;
use crate::memory::budget::with_import_margin;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_cluster::{
    Configure, REPLICAS_PER_SERVER, RecoveryDecision, RecoverySource, Server, ServerId, Shard, SlotSet,
    Topology,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of the question whether a server runs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The new group skips this many terms, which the lost replicas may have reached unseen.
const TERM_GAP: u64 = 100_000;

impl ShardRecoveries {
    pub(super) async fn plan(&self, request: &RecoveryRequest) -> Result<RecoveryPlan, ControlError> {
        let topology = self.newest_topology().await?;
        let mut plan = RecoveryPlan {
            cluster_id: topology.cluster_id.clone(),
            level: topology.level,
            can_tear_transactions: topology.has_coordinator() && topology.shards.len() > 1,
            shards: Vec::new(),
            silent: BTreeSet::new(),
            emptied: BTreeSet::new(),
            finished_moves: BTreeSet::new(),
            aborted_moves: BTreeSet::new(),
        };
        self.probe_servers(&topology, &mut plan).await?;
        for server in &request.stopped {
            topology.server(*server).ok_or(Rejection::UnknownServer(*server))?;
            if plan.responds(*server) {
                return Err(RecoveryRejection::NotStopped(*server).into());
            }
        }
        for id in request.shards.keys() {
            let shard = topology.shard(*id).ok_or(Rejection::UnknownShard(*id))?;
            let planned = self.plan_shard(&topology, shard, request, &plan).await?;
            plan.shards.push(planned);
        }
        if request.commits {
            // Also those without a replica of the shard: see `fence.rs`.
            if let Some(server) = plan.silent.difference(&request.stopped).next() {
                return Err(RecoveryRejection::Unconfirmed(*server).into());
            }
            for shard in &plan.shards {
                self.check_upload(&shard.decision).await?;
            }
        }
        self.decide_migrations(&topology, &mut plan, request.commits).await?;
        Ok(plan)
    }

    async fn newest_topology(&self) -> Result<Arc<Topology>, ControlError> {
        self.views.check_served().map_err(Rejection::from)?;
        let newest = self.changes.change_when_led(Change::ReadVersion(rpc::ReadVersion {})).await;
        let newest = newest.map_err(|error| RecoveryRejection::NoMetaQuorum(error.to_string()))?;
        self.moves.topology_with(|topology| topology.version >= newest.version).await
    }

    /// Finds the servers that are silent or have lost their data.
    async fn probe_servers(
        &self,
        topology: &Topology,
        plan: &mut RecoveryPlan,
    ) -> Result<(), RecoveryRejection> {
        let me = self.local.identity().server_id;
        let others: Vec<&Server> = topology.servers.values().filter(|server| Some(server.id) != me).collect();
        let mut probes = Vec::new();
        for server in &others {
            let request = rpc::DescribeRequest::default();
            probes.push(self.peers.rpc().call(server.id, &server.peer_addr(), request, PROBE_TIMEOUT));
        }
        let answers = join_all(probes).await;
        for (server, answer) in others.into_iter().zip(answers) {
            match answer {
                Ok(found) if found.cluster_id == topology.cluster_id && found.server_id == server.id.0 => {}
                _ if server.up || self.peers.received_within(server.id, DOWN_AFTER) => {
                    return Err(RecoveryRejection::NotStopped(server.id));
                }
                Ok(found) if found.cluster_id.is_empty() => _ = plan.emptied.insert(server.id),
                _ => _ = plan.silent.insert(server.id),
            }
        }
        Ok(())
    }

    async fn plan_shard(
        &self,
        topology: &Topology,
        shard: &Shard,
        request: &RecoveryRequest,
        plan: &RecoveryPlan,
    ) -> Result<ShardPlan, ControlError> {
        let mut running = Vec::new();
        let mut unusable = BTreeMap::new();
        for replica in &shard.replicas {
            let server = replica.server;
            if !plan.responds(server) {
                continue;
            }
            let call = RecoveryCall::Inspect { shard: shard.id, replica: replica.id };
            match self.call::<Inspection>(server, call, Bytes::new()).await? {
                Inspection::Running(survivor) => running.push(*survivor),
                Inspection::Unusable(reason) => _ = unusable.insert(server, reason),
                Inspection::Loading => {
                    return Err(RecoveryRejection::Loading { shard: shard.id, server }.into());
                }
            }
        }
        if self.changes.serving.leader(shard.id).is_some() || can_elect(&running) {
            return Err(RecoveryRejection::HasQuorum(shard.id).into());
        }
        let announced = self.views.current().map_or(0, |view| view.leaders.term(shard.id));
        let earlier = topology.recoveries_of(shard.id).map(|recovery| recovery.decision.term);
        let term = running.iter().map(|it| it.term).chain(earlier).fold(announced, u64::max) + TERM_GAP;

        let survivor = running.into_iter().filter(|it| it.slots.is_some()).max_by_key(|it| it.last);
        let wanted = request.shards[&shard.id];
        let server = match (wanted.source, &survivor, wanted.server) {
            (RecoverySource::Replica, Some(survivor), _) => survivor.server,
            (RecoverySource::Replica, None, _) => {
                let reasons =
                    Vec::from_iter(unusable.iter().map(|(id, why)| format!(" (server {id}: {why})")));
                return Err(
                    RecoveryRejection::NoSurvivor { shard: shard.id, reasons: reasons.concat() }.into()
                );
            }
            (_, _, Some(server)) => server,
            (_, _, None) => self.place(topology, shard, request, plan)?,
        };
        let incoming = topology.moves.running_on(shard.id).filter(|it| it.transfer.target == shard.id);
        Ok(ShardPlan {
            decision: RecoveryDecision {
                shard: shard.id,
                old_group: shard.group,
                server,
                source: wanted.source,
                term,
                applied: survivor.as_ref().map_or(0, |survivor| survivor.applied),
            },
            configuration: Configure::of(topology, shard),
            incoming_slots: incoming.map_or(SlotSet::EMPTY, |it| it.transfer.slots.clone()),
            survivor,
            unusable,
        })
    }

    /// The server with the most free memory, among those that can hold the shard beside those planned before it.
    /// The shard's old servers come first, because an empty shard grows again.
    fn place(
        &self,
        topology: &Topology,
        shard: &Shard,
        request: &RecoveryRequest,
        plan: &RecoveryPlan,
    ) -> Result<ServerId, RecoveryRejection> {
        let usage = self.changes.placement.usage();
        let ShardRequest { source, memory_bytes, .. } = request.shards[&shard.id];
        let disk_bytes = match source {
            // The upload, and the first snapshot.
            RecoverySource::Upload { bytes, .. } => bytes.saturating_mul(2),
            RecoverySource::Replica | RecoverySource::Empty => 0,
        };
        let free_memory = |server: ServerId| {
            let mut sizes: BTreeMap<_, _> = topology
                .replicas_on(server)
                .map(|(other, _)| (other.id, usage.size(topology, other)))
                .collect();
            for (id, wanted) in request.shards.iter().filter(|(_, it)| it.source != RecoverySource::Replica) {
                let is_planned =
                    plan.shards.iter().any(|it| it.decision.shard == *id && it.decision.server == server);
                sizes.remove(id);
                if is_planned || wanted.server == Some(server) {
                    sizes.insert(*id, wanted.memory_bytes);
                }
            }
            let has_room =
                sizes.len() < usize::from(REPLICAS_PER_SERVER) && usage.free_disk(server)? >= disk_bytes;
            // A full server is above its limit by its last writes, and its backup has to fit again.
            let limit = with_import_margin(usage.limit(server));
            let free = sizes.into_values().fold(limit, u64::saturating_sub);
            (has_room && free >= memory_bytes).then_some(free)
        };
        let candidates =
            topology.servers.values().filter(|server| server.up && server.tenure.takes_replicas());
        let best = candidates
            .filter_map(|server| {
                Some((shard.replica_on(server.id).is_some(), free_memory(server.id)?, server.id))
            })
            .max();
        best.map(|(.., server)| server)
            .ok_or(RecoveryRejection::NoRoom { shard: shard.id, bytes: memory_bytes })
    }

    async fn check_upload(&self, decision: &RecoveryDecision) -> Result<(), ControlError> {
        let RecoveryDecision { shard, old_group, server, source, .. } = *decision;
        let RecoverySource::Upload { bytes, checksum } = source else { return Ok(()) };
        let call = RecoveryCall::Uploaded { old_group, checksum };
        match self.call::<Option<u64>>(server, call, Bytes::new()).await? == Some(bytes) {
            true => Ok(()),
            false => Err(RecoveryRejection::IncompleteUpload { shard, server }.into()),
        }
    }
}

impl RecoveryPlan {
    fn responds(&self, server: ServerId) -> bool {
        !self.silent.contains(&server) && !self.emptied.contains(&server)
    }
}

/// Whether the replicas are a majority of each voter set that the most advanced of them knows.
fn can_elect(running: &[Survivor]) -> bool {
    let ids: BTreeSet<u64> = running.iter().map(|it| it.replica.0).collect();
    let is_majority = |voters: &BTreeSet<u64>| 2 * voters.intersection(&ids).count() > voters.len();
    let best = running.iter().max_by_key(|it| it.last);
    best.is_some_and(|best| !best.voters.is_empty() && best.voters.iter().all(is_majority))
}
