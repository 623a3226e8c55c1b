//! The requests between a coordinator and the leaders of other shards, and their handlers.

use super::CrossSlotService;
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::shard::Shard;
use crate::shard::epochs::TryError;
use bytes::Bytes;
use kvorum_cluster::{Delivery, EpochPart, Feature, FeatureLevel, LockFate, ShardId};
use kvorum_keyspace::Slot;
use kvorum_keyspace::cross_slot::{Answer, Call};
use kvorum_proto::admin as rpc;
use std::time::Duration;

/// A request with this part, and nothing else.
pub(super) fn request(part: &EpochPart<'_>) -> rpc::EpochRequest {
    rpc::EpochRequest { part: encode(part), ..rpc::EpochRequest::default() }
}

pub(super) fn encode(part: &EpochPart<'_>) -> Bytes {
    let mut bytes = Vec::new();
    part.put(&mut bytes);
    bytes.into()
}

pub(super) fn encode_call(Call { request, slot, seed, options, packed }: Call) -> rpc::EpochCall {
    rpc::EpochCall {
        request,
        slot: slot.number().into(),
        seed,
        options: options.into(),
        packed: packed.into(),
    }
}

fn decode_call(call: rpc::EpochCall) -> Option<Call> {
    Some(Call {
        request: call.request,
        slot: Slot::new(call.slot.try_into().ok()?)?,
        seed: call.seed,
        options: call.options.try_into().ok()?,
        packed: call.packed.into(),
    })
}

impl CrossSlotService {
    /// Calls the leader of a shard, which may be on this server.
    pub(super) async fn call_leader(
        &self,
        shard: ShardId,
        request: rpc::EpochRequest,
        timeout: Duration,
    ) -> Result<rpc::EpochReply, ControlError> {
        if let Some(own) = self.shards.get(shard).filter(Shard::serves) {
            let answered = tokio::time::timeout(timeout, answer_on(&own, request)).await;
            return answered.unwrap_or(Err(Indefinite::TimedOut.into()));
        }
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let leader = view.topology.shard(shard).and_then(|shard| view.leader(shard));
        let server = leader.and_then(|leader| view.topology.server(leader.server));
        let server = server.ok_or(Unavailable::NoShardLeader(shard))?;
        let cluster_id = view.topology.cluster_id.clone();
        let request = rpc::EpochRequest { cluster_id, shard: shard.0.into(), ..request };
        self.peers.rpc().call(server.id, &server.peer_addr(), request, timeout).await
    }

    /// Answers another server.
    pub(crate) async fn answer(&self, request: rpc::EpochRequest) -> Result<rpc::EpochReply, ControlError> {
        if self.local.cluster_id().as_deref() != Some(&*request.cluster_id) {
            return Err(Rejection::WrongCluster.into());
        }
        let id = ShardId(request.shard.try_into().map_err(Rejection::malformed)?);
        let shard = self.shards.get(id).filter(Shard::serves).ok_or(Unavailable::NoShardLeader(id))?;
        answer_on(&shard, request).await
    }
}

/// Only the calls of a lock that needs no further slot may go to a replica that does not lead.
pub(super) async fn answer_on(
    shard: &Shard,
    request: rpc::EpochRequest,
) -> Result<rpc::EpochReply, ControlError> {
    // An entry of a lower level with such a part would stop the replicas.
    if !shard.active_level().supports(Feature::CrossSlot) {
        return Err(Unavailable::NoShardLeader(shard.id()).into());
    }
    let rpc::EpochRequest { part, calls, position, is_question, .. } = request;
    let mut rest = &part[..];
    let verdict = |ok| rpc::EpochReply { ok, ..rpc::EpochReply::default() };
    match EpochPart::take(&mut rest).filter(|_| rest.is_empty()) {
        Some(EpochPart::Lock { epoch, extends, slots }) => {
            let is_locked = extends > 0 && slots.is_empty();
            let lock = if is_locked {
                Ok(extends)
            } else {
                shard.lock_slots(part.clone(), (epoch, extends, slots)).await
            };
            let tried = lock.and_then(|lock| match calls.is_empty() {
                true => Ok((lock, Vec::new())),
                false => Ok((
                    lock,
                    shard.try_calls((epoch, lock), position, calls.into_iter().map_while(decode_call))?,
                )),
            });
            let encode =
                |Answer { has_changed, reply }| rpc::EpochAnswer { has_changed, reply: reply.into() };
            Ok(match tried {
                Ok((lock, answers)) => rpc::EpochReply {
                    lock,
                    answers: answers.into_iter().map(encode).collect(),
                    ..verdict(true)
                },
                Err(TryError::NotReady) => verdict(false),
                Err(TryError::Foreign(slots)) => {
                    rpc::EpochReply { foreign_slots: slots.to_string(), ..verdict(false) }
                }
            })
        }
        Some(EpochPart::Finish(abort)) if is_question => {
            Ok(verdict(fate_of(shard, &abort) == LockFate::Abort))
        }
        Some(EpochPart::Finish(delivery)) => {
            let is_ready = shard.finish_epoch(part.clone(), delivery.epoch).await;
            is_ready.map(verdict).ok_or(Indefinite::ProposalLost.into())
        }
        _ => Err(Rejection::malformed("invalid epoch part").into()),
    }
}

/// The order of the three looks matters: an epoch is in the outbox before it stops being undecided.
fn fate_of(coordinator: &Shard, abort: &Delivery<'_>) -> LockFate {
    let status = coordinator.status();
    // A replica that leads again may remember an epoch of its earlier term, which can no longer commit.
    let undecided = coordinator.epochs().undecided.lock().filter(|epoch| epoch.term == status.term);
    let fate = coordinator.with_loaded(|machine| {
        let own = (coordinator.group_id(), status.term);
        machine.epochs().fate(own, undecided, (abort.shard, abort.epoch, abort.lock))
    });
    fate.filter(|_| status.ready).unwrap_or(LockFate::Keep)
}
