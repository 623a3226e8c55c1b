//! The coordinator's record of one epoch: what is locked where, and which calls have changed something. It is a
//! synchronous state machine without I/O or timers.
//!
//! It asserts that a call runs only on a slot that is locked, and that effects go only to the lock they were tried under.

use super::protocol;
use kvorum_cluster::{Delivery, EpochId, EpochPart, ShardId, SlotSet, Topology};
use kvorum_keyspace::Slot;
use kvorum_keyspace::argv::put_varint;
use kvorum_keyspace::cross_slot::{Answer, Call};
use kvorum_proto::admin as rpc;
use std::collections::BTreeMap;
use std::sync::Arc;

/// After this many entries for one lock, it takes the whole shard. A script may need thousands of undeclared slots.
const GRANTS: u32 = 4;
/// After this many rounds on a shard, a replica on the coordinator's server is worth replaying the effects.
const REMOTE_ROUNDS: u32 = 4;
/// Bytes of an effect beside its command: the database and the seed.
const RECORD_BYTES: usize = 9;

pub(super) struct Ledger {
    epoch: EpochId,
    topology: Arc<Topology>,
    participants: BTreeMap<ShardId, Participant>,
    /// The slots that the first round locks, beside those of its calls.
    declared: Option<Vec<Slot>>,
    /// Whether that round also locks the coordinator's shard, at least without slots.
    locks_home: bool,
    effect_bytes: usize,
}

#[derive(Default)]
struct Participant {
    /// 0 until the shard has confirmed it.
    lock: u64,
    slots: SlotSet,
    grants: u32,
    rounds: u32,
    /// Where its calls run, and how many have run there.
    site: Site,
    position: u64,
    effects: Vec<rpc::EpochCall>,
}

/// The replica that tries the calls for a shard.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Site {
    #[default]
    Leader,
    ThisServer,
}

/// One shard's part of a round.
pub(super) struct Step {
    pub(super) shard: ShardId,
    pub(super) site: Site,
    /// The slots that it adds to the lock.
    slots: SlotSet,
    /// The number of earlier effects that a new site runs first.
    replayed: usize,
    /// Its calls, each with its position in the round.
    calls: Vec<(usize, rpc::EpochCall)>,
}

/// Why a round has no answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stop {
    /// A shard is not ready. If a call was for it: its request and slot.
    Unready(Option<(u32, Slot)>),
    /// The replies up to this request are too large for one round.
    TooLarge(u32),
    /// The thread that makes the calls has panicked.
    Panicked,
}

impl Step {
    pub(super) fn locks(&self) -> bool {
        !self.slots.is_empty()
    }

    pub(super) fn failure(&self) -> Stop {
        let first = self.calls.first().map(|(_, call)| call);
        Stop::Unready(first.and_then(|call| Some((call.request, Slot::new(call.slot.try_into().ok()?)?))))
    }
}

impl Ledger {
    pub(super) fn new(
        epoch: EpochId,
        topology: Arc<Topology>,
        declared: Vec<Slot>,
        locks_home: bool,
    ) -> Ledger {
        Ledger {
            epoch,
            topology,
            participants: BTreeMap::new(),
            declared: Some(declared),
            locks_home,
            effect_bytes: 0,
        }
    }

    /// Divides calls among the shards. `is_ready` says whether a slot may be locked, and `has_locked` whether this
    /// server has a replica of a shard that has applied exactly this lock.
    pub(super) fn plan(
        &mut self,
        calls: Vec<Call>,
        is_ready: impl Fn(Slot) -> bool,
        has_locked: impl Fn(ShardId, u64, &SlotSet) -> bool,
    ) -> Result<Vec<Step>, Stop> {
        let mut steps = BTreeMap::<ShardId, Step>::new();
        for (position, call) in calls.into_iter().enumerate() {
            let unready = Stop::Unready(Some((call.request, call.slot)));
            let step = self.step_for(&mut steps, call.slot).ok_or(unready)?;
            if step.slots.contains(call.slot) && !is_ready(call.slot) {
                return Err(unready);
            }
            step.calls.push((position, protocol::encode_call(call)));
        }
        if let Some(declared) = self.declared.take() {
            for slot in declared {
                self.step_for(&mut steps, slot);
            }
            if self.locks_home {
                steps.entry(self.epoch.shard).or_insert_with(|| new_step(self.epoch.shard));
            }
        }
        for step in steps.values_mut() {
            let participant = self.participants.entry(step.shard).or_default();
            if step.locks() && participant.grants >= GRANTS {
                let all = self.topology.shard(step.shard).map(|shard| &shard.slots);
                step.slots = all.map_or(SlotSet::EMPTY, |all| all.without(&participant.slots));
            }
            let is_near = || has_locked(step.shard, participant.lock, &participant.slots);
            if !step.locks() && participant.rounds >= REMOTE_ROUNDS && is_near() {
                step.site = Site::ThisServer;
            }
            if std::mem::replace(&mut participant.site, step.site) != step.site {
                participant.position = 0;
                step.replayed = participant.effects.len();
            }
        }
        Ok(steps.into_values().collect())
    }

    /// The step for the owner of a slot, which locks that if necessary.
    fn step_for<'s>(&self, steps: &'s mut BTreeMap<ShardId, Step>, slot: Slot) -> Option<&'s mut Step> {
        let shard = self.topology.shard_of_slot(slot)?.id;
        let step = steps.entry(shard).or_insert_with(|| new_step(shard));
        if !self.participants.get(&shard).is_some_and(|participant| participant.slots.contains(slot)) {
            step.slots.insert(slot..=slot);
        }
        Some(step)
    }

    pub(super) fn request(&self, step: &Step) -> rpc::EpochRequest {
        let participant = &self.participants[&step.shard];
        let lock =
            EpochPart::Lock { epoch: self.epoch, extends: participant.lock, slots: step.slots.clone() };
        let own = step.calls.iter().map(|(_, call)| call);
        let calls = participant.effects[..step.replayed].iter().chain(own).cloned().collect();
        rpc::EpochRequest { calls, position: participant.position, ..protocol::request(&lock) }
    }

    /// Takes a shard's reply, and adds its answers to those of the round.
    pub(super) fn record(
        &mut self,
        step: Step,
        reply: rpc::EpochReply,
        answers: &mut Vec<(usize, Answer)>,
    ) -> Result<(), Stop> {
        let participant = self.participants.get_mut(&step.shard).expect("a step has a participant");
        if !reply.ok || reply.lock == 0 || ![0, reply.lock].contains(&participant.lock) {
            return Err(step.failure());
        }
        participant.lock = reply.lock;
        participant.rounds += 1;
        participant.position += reply.answers.len() as u64;
        if step.locks() {
            participant.slots = participant.slots.with(&step.slots);
            participant.grants += 1;
        }
        let mut replies = reply.answers.into_iter();
        // The memory limit of another server may reject an effect.
        if replies.by_ref().take(step.replayed).filter(|answer| answer.has_changed).count() < step.replayed {
            return Err(step.failure());
        }
        for (position, call) in step.calls {
            let rpc::EpochAnswer { has_changed, reply } =
                replies.next().ok_or(Stop::TooLarge(call.request))?;
            answers.push((position, Answer { has_changed, reply: reply.into() }));
            if has_changed {
                debug_assert!(participant.slots.iter().any(|slot| u32::from(slot.number()) == call.slot));
                self.effect_bytes += RECORD_BYTES + call.packed.len();
                participant.effects.push(call);
            }
        }
        Ok(())
    }

    /// The size of all effects so far.
    pub(super) fn effect_bytes(&self) -> usize {
        self.effect_bytes
    }

    /// The size of the effects of each of the first `requests`.
    pub(super) fn effect_bytes_by_request(&self, requests: usize) -> Vec<usize> {
        let mut sizes = vec![0; requests];
        for call in self.participants.values().flat_map(|participant| &participant.effects) {
            if let Some(size) = sizes.get_mut(call.request as usize) {
                *size += RECORD_BYTES + call.packed.len();
            }
        }
        sizes
    }

    /// What ends each lock that may exist, with the effects of the first `requests`.
    pub(super) fn deliveries(&self, requests: usize) -> Vec<Delivery<'static>> {
        let deliver = |(shard, participant): (&ShardId, &Participant)| {
            let mut effects = Vec::new();
            for call in participant.effects.iter().filter(|call| (call.request as usize) < requests) {
                assert!(participant.lock > 0, "a call has run without a lock");
                put_varint(&mut effects, 0);
                effects.extend(call.seed.to_le_bytes());
                effects.extend_from_slice(&call.packed);
            }
            Delivery { shard: *shard, epoch: self.epoch, lock: participant.lock, effects: effects.into() }
        };
        self.participants.iter().map(deliver).collect()
    }
}

fn new_step(shard: ShardId) -> Step {
    Step { shard, site: Site::Leader, slots: SlotSet::EMPTY, replayed: 0, calls: Vec::new() }
}
