//! The requests of a recovery and their handlers. They share the `Recover` RPC and travel as JSON.

use super::{ShardRecoveries, upload};
use crate::control::{ControlError, Indefinite, Rejection};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kvorum_cluster::{
    Configure, MoveState, Phase, RecoveryDecision, RecoverySource, ReplicaId, ServerId, ShardId, SlotSet,
};
use kvorum_proto::admin as rpc;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Shorter than the timeout of the operator's request.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// What an operator asks for.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct RecoveryRequest {
    /// The shards to recover.
    pub shards: BTreeMap<ShardId, ShardRequest>,
    /// The servers that the operator knows to be stopped.
    pub stopped: BTreeSet<ServerId>,
    /// Otherwise the request is a dry run.
    pub commits: bool,
}

/// How to recover one shard.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ShardRequest {
    /// Its data.
    pub source: RecoverySource,
    /// The memory that an upload needs, in accounted bytes.
    pub memory_bytes: u64,
    /// The server that has the upload; `None` to have one chosen.
    pub server: Option<ServerId>,
}

impl From<RecoverySource> for ShardRequest {
    fn from(source: RecoverySource) -> ShardRequest {
        ShardRequest { source, memory_bytes: 0, server: None }
    }
}

/// What a recovery does, or would do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The ID of the cluster.
    pub cluster_id: String,
    /// Its feature level.
    pub level: u16,
    /// Whether the cluster has transactions that span shards.
    #[serde(default)]
    pub can_tear_transactions: bool,
    /// The shards, in order.
    pub shards: Vec<ShardPlan>,
    /// The servers that do not respond.
    pub silent: BTreeSet<ServerId>,
    /// The servers that run without their data, and wait to rejoin.
    pub emptied: BTreeSet<ServerId>,
    /// The slot migrations whose targets get the slots.
    pub finished_moves: BTreeSet<u64>,
    /// The slot migrations whose sources keep them.
    pub aborted_moves: BTreeSet<u64>,
}

/// The part of a [`RecoveryPlan`] for one shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShardPlan {
    /// Where it starts, and from which data.
    pub decision: RecoveryDecision,
    /// Its configuration, with the slots that it has after the recovery.
    pub configuration: Configure,
    /// The slots that a migration may still add before the recovery is committed.
    pub incoming_slots: SlotSet,
    /// The usable replica whose log reaches farthest.
    pub survivor: Option<Survivor>,
    /// Why the replicas on these running servers cannot be used.
    pub unusable: BTreeMap<ServerId, String>,
}

/// A running replica of a shard, as of its last applied entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Survivor {
    /// Its server.
    pub server: ServerId,
    /// Its keys.
    pub keys: u64,
    /// The log clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The slots that it owns; `None` if it has received no data yet.
    pub slots: Option<SlotSet>,
    pub(super) replica: ReplicaId,
    pub(super) term: u64,
    pub(super) applied: u64,
    /// Term and index of the last entry in its log.
    pub(super) last: (u64, u64),
    pub(super) voters: Vec<BTreeSet<u64>>,
    pub(super) last_move: Option<MoveState>,
}

impl Survivor {
    /// Its phase in a migration, with the attempt.
    pub(super) fn phase_in(&self, id: u64) -> Option<(&Phase, u64)> {
        self.last_move.as_ref().filter(|last| last.id == id).map(|last| (&last.phase, last.attempt))
    }
}

/// The state of a replica on a running server.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Inspection {
    Running(Box<Survivor>),
    Loading,
    Unusable(String),
}

/// Where a chunk of an upload belongs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct UploadChunk {
    /// The server that stores it.
    pub server: ServerId,
    /// The group that the data replaces.
    pub old_group: u64,
    /// The CRC-32C of the whole upload.
    pub checksum: u32,
    /// The number of bytes before the chunk.
    pub offset: u64,
}

/// The content of a `RecoverRequest`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecoveryCall {
    /// From an operator. Returns a [`RecoveryPlan`].
    Recover(RecoveryRequest),
    /// From an operator. Any server passes it on.
    Upload(UploadChunk),
    /// From an operator. Returns whether every server that is up knows the recoveries that the receiver knows.
    IsPropagated,
    /// Returns the number of recoveries in the topology.
    Count,
    /// Returns an [`Inspection`].
    Inspect { shard: ShardId, replica: ReplicaId },
    /// Returns the length of an upload, if it exists.
    Uploaded { old_group: u64, checksum: u32 },
}

impl RecoveryCall {
    pub(crate) fn encode(&self, cluster_id: String, data: Bytes) -> rpc::RecoverRequest {
        rpc::RecoverRequest { cluster_id, json: to_json(self), data }
    }
}

impl ShardRecoveries {
    /// Answers a server or an operator.
    pub(crate) fn answer(
        &self,
        request: rpc::RecoverRequest,
    ) -> BoxFuture<'_, Result<rpc::RecoverReply, ControlError>> {
        Box::pin(async move {
            let topology = self.topology()?;
            if !request.cluster_id.is_empty() && request.cluster_id != topology.cluster_id {
                return Err(Rejection::WrongCluster.into());
            }
            let me = self.local.identity().server_id.ok_or(Rejection::NoCluster)?;
            let call: RecoveryCall = serde_json::from_slice(&request.json).map_err(Rejection::malformed)?;
            let json = match call {
                RecoveryCall::Recover(request) => to_json(&self.recover(request).await?),
                RecoveryCall::Upload(chunk) => {
                    if chunk.server == me {
                        let write = || upload::write(&self.local, chunk, &request.data);
                        kvorum_raft::block_in_place(write).map_err(Indefinite::storage)?;
                    } else if request.cluster_id.is_empty() {
                        self.call::<()>(chunk.server, call, request.data).await?;
                    } else {
                        return Err(Rejection::WrongServer.into());
                    }
                    to_json(&())
                }
                RecoveryCall::IsPropagated => to_json(&self.is_propagated().await?),
                RecoveryCall::Count => to_json(&topology.recoveries.len()),
                RecoveryCall::Inspect { shard, replica } => to_json(&self.inspect(me, shard, replica)),
                RecoveryCall::Uploaded { old_group, checksum } => {
                    to_json(&upload::len(&self.local, old_group, checksum).ok())
                }
            };
            Ok(rpc::RecoverReply { json })
        })
    }

    /// Calls a server, which may be this one.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        server: ServerId,
        call: RecoveryCall,
        data: Bytes,
    ) -> Result<T, ControlError> {
        let request = |cluster_id| call.encode(cluster_id, data);
        let reply =
            self.peers.call_or_answer(server, request, CALL_TIMEOUT, |request| self.answer(request)).await?;
        serde_json::from_slice(&reply.json).map_err(|error| Indefinite::invalid_response(error).into())
    }

    async fn is_propagated(&self) -> Result<bool, ControlError> {
        let topology = self.topology()?;
        let mut calls = Vec::new();
        for server in topology.servers.values().filter(|server| server.up) {
            calls.push(self.call::<usize>(server.id, RecoveryCall::Count, Bytes::new()));
        }
        let counts = join_all(calls).await;
        Ok(counts.into_iter().all(|count| count.is_ok_and(|count| count >= topology.recoveries.len())))
    }

    fn inspect(&self, server: ServerId, shard: ShardId, replica: ReplicaId) -> Inspection {
        let Some(open) = self.shards.get(shard).filter(|open| open.replica() == replica) else {
            let unopened = self.replacements.unopened().into_iter().find(|it| it.replica == replica);
            return unopened.map_or(Inspection::Loading, |unopened| Inspection::Unusable(unopened.why));
        };
        let status = open.status();
        if let Some(reason) = open.wrong().or_else(|| status.failed.clone()) {
            return Inspection::Unusable(reason);
        }
        let last = self.wal.group(open.group().id()).state().last;
        let voters = open.group().voter_sets();
        let survivor = open.with_loaded(|machine| Survivor {
            server,
            keys: (0..machine.keyspace().databases()).map(|db| machine.keyspace().len(db) as u64).sum(),
            clock_ms: machine.wall_ms(),
            slots: machine.configured().map(|configured| configured.slots.clone()),
            replica,
            term: status.term,
            applied: machine.applied().unwrap_or(0),
            last: last.map_or((0, 0), |last| (last.term, last.index)),
            voters,
            last_move: machine.last_move().cloned(),
        });
        survivor.map_or(Inspection::Loading, |survivor| Inspection::Running(Box::new(survivor)))
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and strings serialize to JSON").into()
}
