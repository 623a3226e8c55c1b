//! The record of one epoch: what is locked where, which calls wait for which shard, and which have changed something.
//!
//! A round of calls takes one exchange of messages with its shards, or several if its calls or answers are large.

use super::effects::EffectLog;
use super::{Action, Message, Route, Step, Term};
use crate::cross_slot::protocol;
use kvorum_cluster::{EpochId, EpochPart, Feature, FeatureLevel, ShardId, SlotSet, Topology};
use kvorum_keyspace::cross_slot::{Account, Answer, Answers, CALL_BYTES, Call, Held};
use kvorum_keyspace::{Error, Slot};
use kvorum_proto::admin as rpc;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After this many entries for one lock, it takes the whole shard. A script may need thousands of undeclared slots.
const GRANTS: u32 = 4;
/// After this many rounds on a shard, a replica on the coordinator's server is worth replaying the effects.
const REMOTE_ROUNDS: u32 = 4;
/// A round with more calls for a shard saves little there, and its copies would take the coordinator's memory.
const NEAR_CALLS: usize = 64;
/// A message takes no further call beyond this size. A larger one is announced, so that its shard can reserve memory.
const MESSAGE_BYTES: usize = 1 << 20;
/// The shards of an exchange share this memory for their answers, unless one has reported a larger answer.
const ANSWER_BYTES: usize = 2 << 20;
/// A shard keeps its own time if its clock differs by more from the epoch's, so that a wrong clock cannot spread.
const MAX_SKEW: Duration = Duration::from_millis(100);
/// How long a slot is left alone after its owner in the topology has denied it.
const UNOWNED_TIME: Duration = Duration::from_millis(20);

pub(super) struct Ledger {
    pub(super) epoch: EpochId,
    pub(super) topology: Arc<Topology>,
    pub(super) is_long: bool,
    pub(super) participants: BTreeMap<ShardId, Participant>,
    pub(super) memory: Account,
    /// The wall time of the epoch; 0 below level 5. Until the first locks are known, it is a guess at their clocks.
    time_ms: u64,
    pub(super) exchanges: u64,
    /// The slots that the first round locks, beside those of its calls.
    declared: Vec<Slot>,
    /// Whether that round also locks the coordinator's shard, at least without slots.
    locks_home: bool,
    /// The answers of the current round by their positions, and their memory.
    answers: Vec<Option<Answer>>,
    held_answers: Held,
    /// The memory of the current exchange, and that of the calls which repeat effects.
    held_messages: Held,
    held_replays: Held,
    sent_at: Instant,
    awaited_replies: usize,
}

pub(super) struct Participant {
    /// 0 until the shard has confirmed it.
    pub(super) lock: u64,
    /// The time of the epoch there; 0 if the shard keeps its own.
    pub(super) time_ms: u64,
    pub(super) effects: EffectLog,
    pub(super) growth_bytes: u64,
    slots: SlotSet,
    /// The slots that the next message adds to the lock.
    wanted: SlotSet,
    grants: u32,
    rounds: u32,
    /// Whether its calls run on a follower of this server, and how many have run there or on the leader.
    is_near: bool,
    position: u64,
    /// Calls without an answer, each with its position in the round. Those without one repeat an earlier effect.
    pending: VecDeque<(Option<usize>, Call)>,
    /// The memory of the answer to the first of them, if the shard keeps that.
    next_answer_bytes: usize,
    has_room_for_message: bool,
    exchange: Option<Exchange>,
}

/// A message and its reply.
struct Exchange {
    calls: usize,
    reply: Option<rpc::EpochReply>,
}

/// Why a round lacks answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Obstacle {
    /// A shard is not ready. `call` is the request and the slot of the first call for it.
    Unready {
        call: Option<(u32, Slot)>,
        has_timed_out: bool,
    },
    /// A call is too large for a short epoch, or must not share one with earlier requests.
    Outgrown,
    Failed(Error),
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Obstacle {
        Obstacle::Failed(error)
    }
}

/// What an epoch is, before its first round.
pub(super) struct Opening {
    pub(super) epoch: EpochId,
    pub(super) topology: Arc<Topology>,
    pub(super) is_long: bool,
    pub(super) declared: Vec<Slot>,
    pub(super) locks_home: bool,
    pub(super) memory: Account,
}

impl Participant {
    fn needs_lock(&self) -> bool {
        self.lock == 0 || !self.wanted.is_empty()
    }

    fn is_active(&self) -> bool {
        self.needs_lock() || !self.pending.is_empty()
    }

    fn unready(&self, has_timed_out: bool) -> Obstacle {
        let first = self.pending.iter().find(|(position, _)| position.is_some());
        Obstacle::Unready { call: first.map(|(_, call)| (call.request, call.slot)), has_timed_out }
    }
}

impl Ledger {
    pub(super) fn new(opening: Opening, now: Instant) -> Ledger {
        let Opening { epoch, topology, is_long, declared, locks_home, memory } = opening;
        Ledger {
            epoch,
            topology,
            is_long,
            participants: BTreeMap::new(),
            time_ms: 0,
            exchanges: 0,
            declared,
            locks_home,
            answers: Vec::new(),
            held_answers: memory.empty(),
            held_messages: memory.empty(),
            held_replays: memory.empty(),
            memory,
            sent_at: now,
            awaited_replies: 0,
        }
    }

    /// Whether the participants know open locks, staged effects and the time of an epoch.
    pub(super) fn is_extended(&self) -> bool {
        self.topology.level.supports(Feature::LongRequests)
    }

    pub(super) fn effect_bytes(&self) -> usize {
        self.participants.values().map(|participant| participant.effects.bytes()).sum()
    }

    /// The size of the effects of the first `requests`.
    pub(super) fn effect_bytes_of(&self, requests: usize) -> usize {
        self.participants.values().map(|participant| participant.effects.records_of(requests).len()).sum()
    }

    /// Divides calls among the shards, and sends the first messages.
    pub(super) fn begin_round(
        &mut self,
        calls: Vec<Call>,
        term: &Term,
        step: &mut Step<'_>,
    ) -> Result<(), Obstacle> {
        if self.exchanges == 0 {
            self.open(term, step);
        }
        self.answers = vec![None; calls.len()];
        for (position, call) in calls.into_iter().enumerate() {
            let unready = |slot| Obstacle::Unready { call: Some((call.request, slot)), has_timed_out: false };
            let shard = self.topology.shard_of_slot(call.slot).ok_or(unready(call.slot))?.id;
            let is_locked =
                |slot: Slot| self.participants.get(&shard).is_some_and(|it| it.slots.contains(slot));
            let is_new = !call.slots().all(is_locked);
            if is_new
                && let Some(slot) =
                    call.slots().find(|slot| !is_locked(*slot) && !term.is_ready(&self.topology, *slot))
            {
                return Err(unready(slot));
            }
            let participant = self.participant(shard);
            if is_new {
                participant.wanted.insert(call.slot..=call.last_slot);
            }
            participant.pending.push_back((Some(position), call));
        }
        for (shard, participant) in self.participants.iter_mut().filter(|(_, it)| it.is_active()) {
            if participant.needs_lock() && participant.grants >= GRANTS {
                let all = self.topology.shard(*shard).map(|shard| &shard.slots);
                participant.wanted = all.map_or(SlotSet::EMPTY, |all| all.without(&participant.slots));
            }
            participant.rounds += 1;
            let is_worth_moving = participant.rounds > REMOTE_ROUNDS
                && participant.pending.len() <= NEAR_CALLS
                && participant.effects.bytes() <= MESSAGE_BYTES;
            let is_near = !participant.needs_lock()
                && (participant.is_near || is_worth_moving && !step.view.leads(*shard))
                && step.view.has_locked(*shard, (self.epoch, participant.lock), &participant.slots);
            if std::mem::replace(&mut participant.is_near, is_near) != is_near {
                let replays = participant.effects.calls();
                self.held_replays.grow(participant.effects.bytes() + replays.len() * CALL_BYTES)?;
                let own = std::mem::take(&mut participant.pending);
                participant.pending = replays.map(|call| (None, call)).chain(own).collect();
                participant.position = 0;
            }
        }
        self.send(term, step)
    }

    fn open(&mut self, term: &Term, step: &Step<'_>) {
        if self.is_extended() {
            // The shards will probably lock before this time, and will reach it before they unlock.
            self.time_ms = step.view.wall_ms() + term.fast_round.as_micros().div_ceil(1000) as u64;
        }
        for slot in std::mem::take(&mut self.declared) {
            if let Some(shard) = self.topology.shard_of_slot(slot).map(|shard| shard.id) {
                self.participant(shard).wanted.insert(slot..=slot);
            }
        }
        if self.locks_home {
            self.participant(self.epoch.shard);
        }
    }

    fn participant(&mut self, shard: ShardId) -> &mut Participant {
        self.participants.entry(shard).or_insert_with(|| Participant {
            lock: 0,
            time_ms: self.time_ms,
            effects: EffectLog::new(&self.memory),
            growth_bytes: 0,
            slots: SlotSet::EMPTY,
            wanted: SlotSet::EMPTY,
            grants: 0,
            rounds: 0,
            is_near: false,
            position: 0,
            pending: VecDeque::new(),
            next_answer_bytes: 0,
            has_room_for_message: false,
            exchange: None,
        })
    }

    /// Sends a message to each shard that has something to do.
    fn send(&mut self, term: &Term, step: &mut Step<'_>) -> Result<(), Obstacle> {
        let is_open = self.is_long && self.is_extended();
        let active = self.participants.values().filter(|participant| participant.is_active()).count();
        let mut messages = Vec::with_capacity(active);
        let mut held_bytes = 0;
        for (&shard, participant) in self.participants.iter_mut().filter(|(_, it)| it.is_active()) {
            // Only a lock has a timeout in a long epoch, so that a timeout wastes no work.
            let has_calls = !(self.is_long && participant.needs_lock());
            let mut calls = Vec::new();
            let mut bytes = 0;
            for (_, call) in participant.pending.iter().filter(|_| has_calls) {
                if !calls.is_empty() && bytes + call.bytes() > MESSAGE_BYTES {
                    break;
                }
                bytes += call.bytes();
                calls.push(protocol::encode_call(call));
            }
            let mut terms = rpc::EpochTerms {
                level: self.topology.level.into(),
                time_ms: participant.time_ms,
                answer_bytes: (ANSWER_BYTES / active).max(participant.next_answer_bytes) as u64,
                may_decline: !self.is_long,
                announced_bytes: 0,
            };
            held_bytes += terms.answer_bytes as usize;
            if bytes > MESSAGE_BYTES && !participant.is_near && !step.view.leads(shard) {
                held_bytes += bytes;
                if !std::mem::take(&mut participant.has_room_for_message) {
                    terms.announced_bytes = bytes as u64;
                    participant.has_room_for_message = true;
                    calls.clear();
                }
            }
            participant.exchange = Some(Exchange { calls: calls.len(), reply: None });
            let route = if participant.is_near {
                Route::ThisServer
            } else if self.is_long && has_calls {
                Route::LivingLeader
            } else {
                Route::Leader(term.timeout_of(shard))
            };
            let slots = participant.wanted.clone();
            let lock = EpochPart::Lock { epoch: self.epoch, extends: participant.lock, slots, is_open };
            let position = participant.position;
            let request =
                rpc::EpochRequest { calls, position, terms: Some(terms), ..protocol::request(&lock) };
            messages.push(Action::Send(Message { shard, route, request }));
        }
        self.held_messages.resize(held_bytes)?;
        self.awaited_replies = messages.len();
        self.sent_at = step.now;
        self.exchanges += 1;
        step.actions.append(&mut messages);
        Ok(())
    }

    /// Takes a shard's reply. Returns whether the round has all its answers, or why it will not get them.
    pub(super) fn on_reply(
        &mut self,
        shard: ShardId,
        reply: Option<rpc::EpochReply>,
        term: &mut Term,
        step: &mut Step<'_>,
    ) -> Result<bool, Obstacle> {
        let exchange =
            self.participants.get_mut(&shard).and_then(|participant| participant.exchange.as_mut());
        exchange.expect("a message was sent to the shard").reply = reply;
        self.awaited_replies -= 1;
        if self.awaited_replies > 0 {
            return Ok(false);
        }
        self.held_messages.shrink_to(0);
        let new_locks = self.record_locks(term, step.now)?;
        self.agree_on_time(&new_locks, step.now - self.sent_at);
        self.record_answers()?;
        if self.participants.values().any(Participant::is_active) {
            return self.send(term, step).map(|()| false);
        }
        self.held_replays.shrink_to(0);
        Ok(true)
    }

    /// Returns the shards that have just taken their lock, each with its wall time then.
    fn record_locks(&mut self, term: &mut Term, now: Instant) -> Result<Vec<(ShardId, u64)>, Obstacle> {
        let mut new_locks = Vec::new();
        let mut obstacle = None;
        let mut has_locked = false;
        for (shard, participant) in &mut self.participants {
            let Some(exchange) = &participant.exchange else { continue };
            let Some(reply) = &exchange.reply else {
                obstacle = Some(participant.unready(true));
                continue;
            };
            if let Some(slots) = reply.foreign_slots.parse::<SlotSet>().ok().filter(|slots| !slots.is_empty())
            {
                term.unowned = Some((slots, now + UNOWNED_TIME));
            }
            if !reply.ok || reply.lock == 0 || ![0, reply.lock].contains(&participant.lock) {
                obstacle = Some(participant.unready(false));
                continue;
            }
            if !reply.refusal.is_empty() {
                obstacle.get_or_insert(Obstacle::Failed(Error::owned(reply.refusal.as_str())));
            }
            has_locked |= participant.needs_lock();
            if std::mem::replace(&mut participant.lock, reply.lock) == 0 {
                new_locks.push((*shard, reply.locked_ms));
            }
            if !participant.wanted.is_empty() {
                participant.slots =
                    participant.slots.with(&std::mem::replace(&mut participant.wanted, SlotSet::EMPTY));
                participant.grants += 1;
            }
        }
        obstacle.map_or(Ok(()), Err)?;
        if has_locked {
            term.record_round(now - self.sent_at);
        }
        Ok(new_locks)
    }

    /// Gives new locks the time of the epoch, which is not before any lock of the first exchange. The calls that
    /// have run at another time run again.
    fn agree_on_time(&mut self, new_locks: &[(ShardId, u64)], took: Duration) {
        if !self.is_extended() {
            return;
        }
        let skew_ms = (MAX_SKEW + took).as_millis() as u64;
        let clocks = new_locks.iter().map(|(_, locked_ms)| *locked_ms);
        let latest_ms = clocks.filter(|locked_ms| *locked_ms <= self.time_ms + skew_ms).max();
        if let Some(latest_ms) = latest_ms.filter(|_| self.exchanges == 1)
            && !(latest_ms..=latest_ms + skew_ms).contains(&self.time_ms)
        {
            self.time_ms = latest_ms;
        }
        for &(shard, locked_ms) in new_locks {
            let time_ms = if self.time_ms <= locked_ms + skew_ms { self.time_ms } else { 0 };
            let participant = self.participant(shard);
            if locked_ms.max(time_ms) != locked_ms.max(participant.time_ms) {
                participant.exchange = None;
                participant.has_room_for_message = false;
            }
            participant.time_ms = time_ms;
        }
    }

    fn record_answers(&mut self) -> Result<(), Obstacle> {
        let mut is_declined = false;
        for participant in self.participants.values_mut() {
            let Some(Exchange { calls, reply: Some(reply) }) = participant.exchange.take() else { continue };
            if calls == 0 {
                continue;
            }
            let is_stuck =
                reply.answers.is_empty() && reply.next_bytes as usize <= participant.next_answer_bytes;
            if reply.answers.len() > calls || is_stuck && self.is_long {
                return Err(participant.unready(false));
            }
            is_declined |= reply.answers.len() < calls && !self.is_long;
            participant.position += reply.answers.len() as u64;
            participant.next_answer_bytes = reply.next_bytes as usize;
            participant.growth_bytes = reply.growth_bytes;
            let answers: Vec<Answer> = reply.answers.into_iter().map(protocol::decode_answer).collect();
            self.held_answers.grow(answers.iter().map(Answer::bytes).sum())?;
            for answer in answers {
                let (position, call) =
                    participant.pending.pop_front().expect("the message had so many calls");
                let Some(position) = position else {
                    // The memory limit of another server may reject an effect.
                    if !answer.has_changed || answer.rewritten.is_some() {
                        return Err(participant.unready(false));
                    }
                    continue;
                };
                if answer.has_changed {
                    assert!(
                        participant.slots.contains(call.slot),
                        "a call has changed a slot that is not locked"
                    );
                    participant.effects.push(&call, answer.rewritten.as_ref().unwrap_or(&call.packed))?;
                }
                self.answers[position] = Some(answer);
            }
        }
        if is_declined { Err(Obstacle::Outgrown) } else { Ok(()) }
    }

    /// Ends the round. Returns the answers before the first one that is missing.
    pub(super) fn take_answers(&mut self) -> Answers {
        let list = std::mem::take(&mut self.answers).into_iter().map_while(|answer| answer).collect();
        Answers { list, held: self.held_answers.split(usize::MAX) }
    }

    /// Ends the round without any answer.
    pub(super) fn discard_answers(&mut self) {
        self.answers.clear();
        self.held_answers.shrink_to(0);
    }
}
