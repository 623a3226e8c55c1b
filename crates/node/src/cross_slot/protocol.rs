//! The requests between a coordinator and the leaders of other shards, and their handlers.

use super::CrossSlotService;
use crate::control::{ControlError, Indefinite, Rejection, Unavailable};
use crate::shard::Shard;
use crate::shard::epochs::{Trial, TryError};
use bytes::Bytes;
use kvorum_cluster::{
    Delivery, EpochId, EpochPart, Feature, FeatureLevel, LockFate, PartId, PartName, RoundPart, ShardId,
    SlotSet,
};
use kvorum_keyspace::Slot;
use kvorum_keyspace::cross_slot::{Answer, Call};
use kvorum_proto::admin as rpc;
use std::time::Duration;

/// How often a caller without a timeout checks that the leader is still there.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(50);
/// The highest value of `cross-slot-script-limit-ms`.
const LONGEST_CALL: Duration = Duration::from_secs(600);
/// A coordinator of version 0.4 takes answers of this size in one reply.
const OLD_ANSWER_BYTES: u64 = 16 << 20;

/// A request with this part, and nothing else.
pub(super) fn request(part: &EpochPart<'_>) -> rpc::EpochRequest {
    rpc::EpochRequest { part: encode(part), ..rpc::EpochRequest::default() }
}

pub(super) fn encode(part: &EpochPart<'_>) -> Bytes {
    let mut bytes = Vec::new();
    part.put(&mut bytes);
    bytes.into()
}

pub(super) fn encode_parts(parts: &[PartId]) -> Bytes {
    let mut bytes = Vec::new();
    for id in parts {
        id.put(&mut bytes);
    }
    bytes.into()
}

pub(super) fn decode_parts(mut bytes: &[u8]) -> Option<Vec<PartId>> {
    let mut parts = Vec::new();
    while !bytes.is_empty() {
        parts.push(PartId::take(&mut bytes)?);
    }
    Some(parts)
}

pub(super) fn encode_call(call: &Call) -> rpc::EpochCall {
    rpc::EpochCall {
        request: call.request,
        slot: call.slot.number().into(),
        more_slots: (call.last_slot.number() - call.slot.number()).into(),
        seed: call.seed,
        options: call.options.into(),
        packed: call.packed.clone(),
    }
}

fn decode_call(call: rpc::EpochCall) -> Option<Call> {
    let slot = |number: u32| Slot::new(number.try_into().ok()?);
    Some(Call {
        request: call.request,
        slot: slot(call.slot)?,
        last_slot: slot(call.slot.checked_add(call.more_slots)?)?,
        seed: call.seed,
        options: call.options.try_into().ok()?,
        packed: call.packed,
    })
}

fn encode_answer(Answer { has_changed, reply, rewritten }: Answer) -> rpc::EpochAnswer {
    rpc::EpochAnswer { has_changed, reply, rewritten: rewritten.unwrap_or_default() }
}

pub(super) fn decode_answer(rpc::EpochAnswer { has_changed, reply, rewritten }: rpc::EpochAnswer) -> Answer {
    Answer { has_changed, reply, rewritten: Some(rewritten).filter(|packed| !packed.is_empty()) }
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

    /// Like [`call_leader`](Self::call_leader), for as long as that leader is alive and keeps its term.
    pub(super) async fn call_living_leader(
        &self,
        shard: ShardId,
        request: rpc::EpochRequest,
    ) -> Result<rpc::EpochReply, ControlError> {
        let living_term = || {
            if let Some(own) = self.shards.get(shard).filter(Shard::serves) {
                return Some(own.status().term);
            }
            let view = self.views.current()?;
            let leader = view.leaders.leader(shard)?;
            let (_, replica) = view.topology.replica(leader.replica)?;
            self.peers.is_present(replica.server).then_some(leader.term)
        };
        let lost = async {
            let term = living_term();
            loop {
                tokio::time::sleep(LIVENESS_INTERVAL).await;
                if term.is_none() || living_term() != term {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            reply = self.call_leader(shard, request, LONGEST_CALL) => reply,
            () = lost => Err(Indefinite::TimedOut.into()),
        }
    }

    /// Answers another server.
    pub(crate) async fn answer(&self, request: rpc::EpochRequest) -> Result<rpc::EpochReply, ControlError> {
        self.local.check_cluster(&request.cluster_id)?;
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
    if request.part.is_empty() {
        return answer_for_rounds(shard, &request).await;
    }
    let part = request.part.clone();
    let mut rest = &part[..];
    let feature = rest.first().copied().and_then(EpochPart::feature_of);
    let level = request.terms.map_or(0, |terms| terms.level);
    // An entry of a lower level with such a part would stop the replicas.
    if feature.is_some_and(|feature| !shard.active_level().supports(feature))
        || level > shard.active_level().into()
    {
        return Err(Unavailable::NoShardLeader(shard.id()).into());
    }
    let is_question = request.is_question;
    match EpochPart::take(&mut rest).filter(|_| rest.is_empty()) {
        Some(EpochPart::Lock { epoch, extends, slots, .. }) => {
            reply_to(lock_and_try(shard, request, (epoch, extends, slots)).await)
        }
        Some(EpochPart::Stage(piece)) => {
            reply_to(shard.stage(part.clone(), &piece).await.map(|()| verdict(true)))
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

async fn answer_for_rounds(
    shard: &Shard,
    request: &rpc::EpochRequest,
) -> Result<rpc::EpochReply, ControlError> {
    if !shard.active_level().supports(Feature::PreparedRounds) {
        return Err(Unavailable::NoShardLeader(shard.id()).into());
    }
    if let Some(queue) = decode_parts(&request.run_parts).filter(|queue| !queue.is_empty()) {
        return Ok(verdict(shard.run_parts(&queue).await));
    }
    let name = PartName::take(&mut &request.fenced_part[..])
        .ok_or_else(|| Rejection::malformed("invalid part of a round"))?;
    // The entry also proves that this replica knows every decision before the fence.
    let logged = shard.log_round_steps([RoundPart::Fence(name)]).await.ok().and_then(Result::ok);
    let queue =
        logged.and_then(|_| shard.with_loaded(|machine| machine.rounds().queues().get(&name.shard).cloned()));
    let queue = queue.ok_or(Indefinite::ProposalLost)?.unwrap_or_default();
    Ok(rpc::EpochReply { decided_parts: encode_parts(&queue.parts), ..verdict(true) })
}

fn verdict(ok: bool) -> rpc::EpochReply {
    rpc::EpochReply { ok, ..rpc::EpochReply::default() }
}

fn reply_to(outcome: Result<rpc::EpochReply, TryError>) -> Result<rpc::EpochReply, ControlError> {
    match outcome {
        Ok(reply) => Ok(reply),
        Err(TryError::NotReady) => Ok(verdict(false)),
        Err(TryError::Foreign(slots)) => {
            Ok(rpc::EpochReply { foreign_slots: slots.to_string(), ..verdict(false) })
        }
        Err(TryError::Refused { lock, error }) => Ok(rpc::EpochReply {
            lock,
            refusal: String::from_utf8_lossy(error.text()).into(),
            ..verdict(true)
        }),
        Err(TryError::NotLogged) => Err(Indefinite::ProposalLost.into()),
    }
}

/// Answers a request whose part is the `Lock` with these fields.
async fn lock_and_try(
    shard: &Shard,
    request: rpc::EpochRequest,
    (epoch, extends, slots): (EpochId, u64, SlotSet),
) -> Result<rpc::EpochReply, TryError> {
    let is_locked = extends > 0 && slots.is_empty();
    let lock =
        if is_locked { extends } else { shard.lock_slots(request.part, (epoch, extends, slots)).await? };
    let locked_ms = if extends == 0 { shard.locked_ms((epoch, lock))? } else { 0 };
    let reply = rpc::EpochReply { lock, locked_ms, ..verdict(true) };
    let terms =
        request.terms.unwrap_or(rpc::EpochTerms { answer_bytes: OLD_ANSWER_BYTES, ..Default::default() });
    if request.calls.is_empty() && terms.announced_bytes == 0 {
        return Ok(reply);
    }
    let trial = Trial {
        lock: (epoch, lock),
        position: request.position,
        terms,
        may_rewrite: request.terms.is_some(),
        is_remote: !request.cluster_id.is_empty(),
    };
    let (round, growth_bytes) =
        shard.try_calls(&trial, request.calls.into_iter().map_while(decode_call).collect())?;
    let answers = round.list.into_iter().map(encode_answer).collect();
    Ok(rpc::EpochReply { answers, next_bytes: round.next_bytes as u64, growth_bytes, ..reply })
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
