//! The requests of slot migration: typed calls, their handlers, and their encoding.
//!
//! All requests share the `Move` RPC and travel as JSON. That encoding is released, and must not change.

use super::{Moves, Progress, ReshardRequest};
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::shard::Shard;
use crate::shard::databases::DatabaseStatus;
use crate::shard::load::Load;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::{MoveState, ServerId, ShardId, SlotSet, Step};
use kvorum_keyspace::command::series::KeyPosition;
use kvorum_proto::admin as rpc;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a request to a shard's leader, in addition to its measurement window.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of a `MoveRequest`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MigrationRequest {
    /// To the target's leader, which returns a [`StepResponse`].
    Steps { shard: ShardId, steps: Vec<Step> },
    /// To a leader, which returns the keys, bytes and commands per second of each slot. `with_evictable` asks
    /// for a fourth number.
    Loads {
        shard: ShardId,
        slots: SlotSet,
        window: Duration,
        #[serde(default)]
        with_evictable: bool,
    },
    /// To the source's leader, which returns the [`Progress`] of its migrations by ID.
    Progress { shard: ShardId },
    /// To the leader of a shard without slots, which returns whether it has unresolved sessions.
    Sessions { shard: ShardId },
    /// To a leader, which returns the [`DatabaseStatus`] of each pinned database that it serves.
    Databases { shard: ShardId },
    /// To any server, which returns the [`ClientUse`](crate::ClientUse)s that it has seen.
    ClientUses,
    /// To a leader, which returns some [`CrossSlotRules`](super::CrossSlotRules) and where to continue.
    CrossSlotRules { shard: ShardId, from: KeyPosition },
    /// From an operator. Returns the answer of the first shard's leader to `CrossSlotRules`.
    FindRules { from: KeyPosition },
    /// From an operator. Returns a [`ConversionReport`](super::ConversionReport) without its rules.
    CheckConversion,
    /// From an operator. Turns standalone mode into cluster mode, and returns nothing.
    Convert,
    /// From an operator. Returns a [`ReshardPlan`](super::ReshardPlan).
    Reshard(ReshardRequest),
    /// From an operator. Returns a [`MovesStatus`](super::MovesStatus).
    Status { cancels: bool },
}

impl MigrationRequest {
    pub(crate) fn encode(&self, cluster_id: String, chunk: Bytes) -> rpc::MoveRequest {
        rpc::MoveRequest { cluster_id, json: to_json(self), piece: chunk }
    }
}

/// The target's response to [`MigrationRequest::Steps`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StepResponse {
    /// The state of the target's latest migration after the steps.
    #[serde(rename = "Ok")]
    Applied(Option<MoveState>),
    /// The target is out of memory or disk space. Holds its message for the operator.
    #[serde(rename = "Err")]
    Full(String),
}

impl Moves {
    /// Has the target's leader apply `steps`, which may stage `chunk`.
    pub(crate) async fn send_steps(
        self: &Arc<Self>,
        target: ShardId,
        steps: Vec<Step>,
        chunk: Bytes,
    ) -> Result<StepResponse, ControlError> {
        self.call_leader(target, MigrationRequest::Steps { shard: target, steps }, chunk).await
    }

    /// Returns the load of each of the slots, in order. Commands are counted for `window`.
    pub(super) async fn fetch_loads(
        self: &Arc<Self>,
        shard: ShardId,
        slots: SlotSet,
        window: Duration,
    ) -> Result<Vec<Load>, ControlError> {
        let request = MigrationRequest::Loads { shard, slots, window, with_evictable: true };
        let rows: Vec<Vec<u64>> = self.call_leader(shard, request, Bytes::new()).await?;
        let evicts = self.views.evicts();
        let decode = |row: Vec<u64>| {
            let [keys, bytes, commands, ..] = row[..] else {
                return Err(Indefinite::invalid_response("incomplete slot load").into());
            };
            let evictable = row.get(3).copied().unwrap_or(if evicts { bytes } else { 0 });
            Ok(Load { slots: 1, keys, bytes, commands, evictable })
        };
        rows.into_iter().map(decode).collect()
    }

    /// Returns the progress of the migrations from `source`, by ID.
    pub(super) async fn fetch_progress(
        self: &Arc<Self>,
        source: ShardId,
    ) -> Result<BTreeMap<u64, Progress>, ControlError> {
        self.call_leader(source, MigrationRequest::Progress { shard: source }, Bytes::new()).await
    }

    pub(super) async fn fetch_databases(
        self: &Arc<Self>,
        shard: ShardId,
    ) -> Result<Vec<DatabaseStatus>, ControlError> {
        self.call_leader(shard, MigrationRequest::Databases { shard }, Bytes::new()).await
    }

    /// Returns whether an endpoint may still ask `shard` about a batch.
    pub(crate) async fn has_unresolved_sessions(
        self: &Arc<Self>,
        shard: ShardId,
    ) -> Result<bool, ControlError> {
        self.call_leader(shard, MigrationRequest::Sessions { shard }, Bytes::new()).await
    }

    /// Calls the leader of a shard, which may be on this server.
    pub(super) async fn call_leader<T: DeserializeOwned>(
        self: &Arc<Self>,
        shard: ShardId,
        request: MigrationRequest,
        chunk: Bytes,
    ) -> Result<T, ControlError> {
        let view = self.view()?;
        let leader = view.topology.shard(shard).and_then(|shard| view.leader(shard));
        self.call_server(leader.ok_or(Unavailable::NoShardLeader(shard))?.server, request, chunk).await
    }

    /// Calls a server, which may be this one.
    pub(super) async fn call_server<T: DeserializeOwned>(
        self: &Arc<Self>,
        server: ServerId,
        request: MigrationRequest,
        chunk: Bytes,
    ) -> Result<T, ControlError> {
        let timeout = match request {
            MigrationRequest::Loads { window, .. } => REQUEST_TIMEOUT + window,
            _ => REQUEST_TIMEOUT,
        };
        let request = |cluster_id| request.encode(cluster_id, chunk);
        let reply =
            self.peers.call_or_answer(server, request, timeout, |request| self.answer(request)).await?;
        serde_json::from_slice(&reply.json).map_err(|error| Indefinite::invalid_response(error).into())
    }

    /// Answers a server or an operator.
    pub(crate) fn answer(
        self: &Arc<Self>,
        request: rpc::MoveRequest,
    ) -> BoxFuture<'_, Result<rpc::MoveReply, ControlError>> {
        Box::pin(async move {
            let led = |id: ShardId| {
                let is_own = self.local.cluster_id().as_deref() == Some(&*request.cluster_id);
                let shard = self.shards.get(id).filter(|shard| is_own && shard.serves());
                shard.ok_or(Unavailable::NoShardLeader(id))
            };
            let json = match serde_json::from_slice(&request.json).map_err(Rejection::malformed)? {
                MigrationRequest::Steps { shard, steps } => {
                    to_json(&self.receive(&led(shard)?, steps, request.piece).await?)
                }
                MigrationRequest::Loads { shard, slots, window, with_evictable } => {
                    let rows = measure_loads(&led(shard)?, &slots, window).await;
                    to_json(&Vec::from_iter(rows.iter().map(|row| &row[..3 + usize::from(with_evictable)])))
                }
                MigrationRequest::Progress { shard } => to_json(&self.progress_of(&led(shard)?)?),
                MigrationRequest::Sessions { shard } => {
                    let leader = led(shard)?;
                    leader.confirm_leadership().await.map_err(|_| Unavailable::NoShardLeader(shard))?;
                    to_json(&leader.has_unresolved_sessions())
                }
                MigrationRequest::Databases { shard } => to_json(&led(shard)?.databases()),
                MigrationRequest::ClientUses => to_json(&self.console.client_uses()),
                MigrationRequest::CrossSlotRules { shard, from } => {
                    to_json(&super::conversion::find_rules(&led(shard)?, from).await)
                }
                MigrationRequest::FindRules { from } => to_json(&self.fetch_rules(from).await?),
                MigrationRequest::CheckConversion => to_json(&self.check_conversion().await?),
                MigrationRequest::Convert => to_json(&self.convert().await?),
                MigrationRequest::Reshard(request) => to_json(&self.reshard(request).await?),
                MigrationRequest::Status { cancels } => to_json(&self.status(cancels).await?),
            };
            Ok(rpc::MoveReply { json })
        })
    }
}

async fn measure_loads(shard: &Shard, slots: &SlotSet, window: Duration) -> Vec<[u64; 4]> {
    let before = shard.loads(slots);
    if window.is_zero() {
        return before.iter().map(|load| [load.keys, load.bytes, 0, load.evictable]).collect();
    }
    tokio::time::sleep(window.min(REQUEST_TIMEOUT)).await;
    let row = |(before, now): (&Load, Load)| {
        let rate = now.commands.saturating_sub(before.commands) as f64 / window.as_secs_f64();
        [now.keys, now.bytes, rate.round() as u64, now.evictable]
    };
    before.iter().zip(shard.loads(slots)).map(row).collect()
}

pub(super) fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and strings serialize to JSON").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_encoding_is_frozen() {
        let shard = ShardId(2);
        let steps = MigrationRequest::Steps { shard, steps: Vec::new() };
        assert_eq!(to_json(&steps), r#"{"steps":{"shard":2,"steps":[]}}"#);
        assert_eq!(to_json(&MigrationRequest::Progress { shard }), r#"{"progress":{"shard":2}}"#);
        assert_eq!(to_json(&MigrationRequest::Status { cancels: true }), r#"{"status":{"cancels":true}}"#);
        assert_eq!(to_json(&StepResponse::Applied(None)), r#"{"Ok":null}"#);
        assert_eq!(to_json(&StepResponse::Full("full".to_owned())), r#"{"Err":"full"}"#);
    }
}
