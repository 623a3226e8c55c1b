//! Fills batches, and chooses the parts of the next round if they keep their order only per slot: with [`Order::Slot`],
//! and below level 5.
//!
//! - O1: a part never passes an earlier one with which it shares a slot.
//! - O2: a signal is sent only if every earlier part without a reply is in its own batch.
//! - O3: no part is sent while an earlier one is in flight from a previous round, or waits for a job.
//! - O4: a script that may cross slots, or a request that finds its keys, is a signal, and only parts of its own batch follow it.
//! - O5: only repeatable reads follow a split read on its slots, until it is validated.
//! - O6: any other script may use all slots of its shard, so it keeps its order with the parts that can reach them.

use super::repeat::SlotBits;
use super::{LARGE_BYTES, Part, Queue, State, Target, Ticket};
use crate::round::classify::KEYLESS_SLOT;
use crate::round::reply::{NOT_SERVED, Reply};
use crate::round::split::Merge;
use crate::round::{Order, classify};
use crate::{MAX_BATCH_BYTES, Scope, ShardBatch};
use kvorum_cluster::SlotSet;
use kvorum_keyspace::Slot;
use kvorum_keyspace::command::{routed, transaction};
use std::sync::Arc;

/// While this many bytes of replies wait for earlier ones, only those earlier commands are sent.
const MAX_WAITING_REPLY_BYTES: usize = 1 << 20;

/// A batch that is being filled.
pub(super) struct Draft {
    pub(super) target: Target,
    pub(super) batch: ShardBatch,
    parts: Vec<usize>,
    /// The slots of its parts that have several, unless it is for the coordinator.
    slots: Vec<Slot>,
    pub(super) is_closed: bool,
}

/// Where the parts without a reply are, up to some point of the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unanswered {
    None,
    InBatchOf(Target),
    Scattered,
}

impl Unanswered {
    fn are_in_batch_of(self, target: Target) -> bool {
        self == Unanswered::None || self == Unanswered::InBatchOf(target)
    }
}

/// What else orders a round, up to some point of a queue with cross-slot requests.
#[derive(Default)]
struct CrossSlotOrder {
    /// The slots in the batches for their owners, and in that for the coordinator.
    direct: SlotBits,
    coordinated: SlotBits,
    coordinator: Option<Target>,
    /// The slots of the reads that may be repeated.
    unvalidated: SlotBits,
    has_unvalidated: bool,
    /// The batch that has a cross-slot script.
    script_in: Option<Target>,
    /// Whether a batch for an owner has a script.
    has_script: bool,
}

impl Queue {
    /// Calls `send` with each batch of the next round. The first waiting part is sent, or gets a reply.
    pub(in crate::round) fn plan(&mut self, send: &mut impl FnMut(Ticket, ShardBatch)) {
        if let Some(shard) = self.sole_shard.take() {
            let mut batch =
                std::mem::replace(&mut self.commands, ShardBatch::new(self.options.batch.clone()));
            for part in &mut self.parts {
                part.state = State::Sent;
                batch.options.checks_scripts |= part.checks_script;
            }
            return send(Ticket { target: Target::owner(shard), parts: None, bytes: 0 }, batch);
        }
        let drafts = self.draft_batches();
        for (ticket, batch) in self.seal(drafts) {
            send(ticket, batch);
        }
    }

    pub(super) fn seal(&mut self, drafts: Vec<Draft>) -> Vec<(Ticket, ShardBatch)> {
        let mut batches = Vec::with_capacity(drafts.len());
        for Draft { target, mut batch, parts, mut slots, .. } in drafts {
            if !slots.is_empty() && batch.options.slots.is_none() {
                slots.sort_unstable();
                batch.options.slots = Some(Box::new(slots.into_iter().collect()));
            }
            let bytes = batch.size_bytes();
            self.request_bytes += bytes;
            batches.push((Ticket { target, parts: Some(parts), bytes }, batch));
        }
        batches
    }

    /// The batch for a target, which is added if necessary.
    pub(super) fn draft_for<'d>(&self, target: Target, drafts: &'d mut Vec<Draft>) -> &'d mut Draft {
        match drafts.iter().position(|draft| draft.target == target) {
            Some(position) => &mut drafts[position],
            None => {
                let batch = ShardBatch::new(self.options.batch.clone());
                drafts.push_mut(Draft {
                    target,
                    batch,
                    parts: Vec::new(),
                    slots: Vec::new(),
                    is_closed: false,
                })
            }
        }
    }

    /// Whether so many replies wait for earlier ones that only those earlier commands may be sent.
    pub(super) fn has_many_waiting_replies(&self) -> bool {
        self.reply_bytes >= MAX_WAITING_REPLY_BYTES
    }

    fn draft_batches(&mut self) -> Vec<Draft> {
        let mut drafts: Vec<Draft> = Vec::new();
        let mut postponed = SlotBits::default();
        let mut postponed_in: Vec<Target> = Vec::new();
        let mut cross_slot = self.has_spans.then(Box::<CrossSlotOrder>::default);
        let mut so_far = Unanswered::None;
        // The parts of a split command are not ordered among themselves.
        let mut before_request = Unanswered::None;
        for index in self.head..self.parts.len() {
            let part = &self.parts[index];
            if self.requests[part.request].parts.start == index || index == self.head {
                before_request = so_far;
                if cross_slot.as_mut().is_some_and(|order| order.note_if_unvalidated(self, part.request)) {
                    so_far = Unanswered::Scattered;
                }
            }
            let is_strict = self.options.order == Order::Strict;
            match part.state {
                _ if is_strict && before_request == Unanswered::Scattered => break,
                State::Waiting => {}
                State::Unused => continue,
                State::Done(_) if part.request == self.answered => continue,
                State::Done(_) if !self.has_many_waiting_replies() => continue,
                State::Done(_) | State::Sent | State::Recalled { .. } | State::NeedsJob(_) => break,
            }
            let mut target = match self.destination(index) {
                Ok(target) => target,
                Err(reply) => {
                    self.complete(index, reply);
                    continue;
                }
            };
            let slot = self.commands.get(index).slot.unwrap_or(KEYLESS_SLOT);
            let mut must_wait = postponed.contains(slot)
                || part.runs_script
                    && postponed_in.iter().any(|other| other.is_coordinator || *other == target);
            if let Some(order) = &cross_slot {
                target = order.shortcut(self, index).unwrap_or(target);
                must_wait |= postponed.contains_any(self.slots(index))
                    || order.holds(self, index, target)
                    || part.may_use_any_slot() && !before_request.are_in_batch_of(target);
            }
            let is_signal = is_strict || self.options.order == Order::Signals && part.is_signal;
            must_wait |= drafts.iter().any(|draft| draft.target == target && draft.is_closed);
            if must_wait || is_signal && !before_request.are_in_batch_of(target) {
                if part.may_use_any_slot() || cross_slot.as_ref().is_some_and(|it| it.script_in.is_some()) {
                    break;
                }
                if part.runs_script {
                    break;
                }
                if !postponed_in.contains(&target) {
                    postponed_in.push(target);
                }
                postponed.add(self.slots(index).chain([slot]));
                so_far = Unanswered::Scattered;
                continue;
            }
            so_far = if so_far.are_in_batch_of(target) {
                Unanswered::InBatchOf(target)
            } else {
                Unanswered::Scattered
            };
            if let Some(order) = &mut cross_slot {
                order.note_sent(self, index, target);
            }
            let draft = self.draft_for(target, &mut drafts);
            self.add_to(draft, index);
        }
        drafts
    }

    /// The batch for a part, or its reply if it cannot run there.
    pub(super) fn destination(&self, index: usize) -> Result<Target, Reply> {
        let Part { watched_on, needs_all_slots, ref span, .. } = self.parts[index];
        let command = self.commands.get(index);
        let routes = self.routes.as_deref().ok_or_else(|| Reply::error(NOT_SERVED))?;
        let target = match span {
            Some(span) => span.target(routes),
            None => classify::owner(routes, command.slot).map(Target::owner),
        };
        let target = target.ok_or_else(|| Reply::error(NOT_SERVED))?;
        if needs_all_slots && !classify::has_one_owner(routes) {
            let error = classify::rejection(routes, command.command, command.db, routed::SPANS_SHARDS);
            return Err(Reply::error(transaction::refused(command.command, error.text())));
        }
        // Versions are sequences of one shard, and mean nothing on another.
        let has_moved = match span {
            Some(span) => span.watched_on.iter().any(|(slot, shard)| routes.shard_of(*slot) != Some(*shard)),
            None => watched_on.is_some_and(|watched_on| watched_on != target.shard),
        };
        if has_moved { Err(Reply::null_array(self.options.batch.protocol)) } else { Ok(target) }
    }

    pub(super) fn add_to(&mut self, draft: &mut Draft, index: usize) {
        if self.has_spans || self.parts[index].runs_script {
            self.widen_scope(draft, index);
        }
        let command = self.commands.get(index);
        let part = &mut self.parts[index];
        part.state = State::Sent;
        draft.parts.push(index);
        let slot = if draft.target.is_coordinator { Some(KEYLESS_SLOT) } else { command.slot };
        draft.batch.push_packed(command.command, command.db, command.packed, slot);
        draft.batch.options.checks_scripts |= part.checks_script;
        if part.covers_all_keys() && !draft.target.is_coordinator {
            draft.batch.options.slots = Some(Box::new(SlotSet::all()));
        }
        draft.is_closed = part.expects_noscript()
            || command.packed.len() > LARGE_BYTES
            || draft.batch.size_bytes() > MAX_BATCH_BYTES
            || draft.batch.len() >= self.batch_commands;
    }

    /// Gives a batch the scope that a part needs.
    fn widen_scope(&mut self, draft: &mut Draft, index: usize) {
        let part = &self.parts[index];
        let scope = &mut draft.batch.options.scope;
        if draft.target.is_coordinator {
            let mut watched_on = match std::mem::take(scope) {
                Scope::Cluster { watched_on } => Arc::unwrap_or_clone(watched_on),
                Scope::Slot | Scope::Shard { .. } | Scope::Declared => Vec::new(),
            };
            watched_on.extend(part.span.iter().flat_map(|span| &span.watched_on));
            watched_on.sort_unstable();
            watched_on.dedup();
            *scope = Scope::Cluster { watched_on: Arc::new(watched_on) };
        } else if let Merge::Validated(read) = &mut self.requests[part.request].merge {
            read.on_send();
            *scope = Scope::Shard { reports_quiet: true };
        } else if part.span.is_some() || part.runs_script {
            draft.slots.extend(part.span.iter().flat_map(|span| &span.slots));
            let is_confined =
                self.has_prepared_rounds && !part.roams && !matches!(scope, Scope::Shard { .. });
            *scope = if is_confined {
                Scope::Declared
            } else {
                Scope::Shard { reports_quiet: scope.reports_quiet() }
            };
        }
    }
}

impl CrossSlotOrder {
    /// Notes a request that a failed validation may repeat, and returns whether it is one.
    fn note_if_unvalidated(&mut self, queue: &Queue, request: usize) -> bool {
        let is_unvalidated = matches!(queue.requests[request].merge, Merge::Validated(_))
            || queue.is_repeatable(request) && self.unvalidated.contains_any(queue.request_slots(request));
        if is_unvalidated {
            self.unvalidated.add(queue.request_slots(request));
            self.has_unvalidated = true;
        }
        is_unvalidated
    }

    /// The coordinator's batch, if a cross-slot part would otherwise wait for it. Without this, each request whose
    /// slots happen to share a shard would end that batch.
    fn shortcut(&self, queue: &Queue, index: usize) -> Option<Target> {
        let part = &queue.parts[index];
        // The others need preparations that depend on their target.
        let may_join = part.span.is_some()
            && !part.runs_script
            && !part.covers_all_keys()
            && !queue.options.batch.tracking;
        self.coordinator.filter(|_| may_join && self.coordinated.contains_any(queue.slots(index)))
    }

    /// Whether O1, O4, O5 or O6 keeps a part out of this batch.
    fn holds(&self, queue: &Queue, index: usize, target: Target) -> bool {
        let part = &queue.parts[index];
        let elsewhere = if target.is_coordinator { &self.direct } else { &self.coordinated };
        let may_use_unvalidated = || {
            part.runs_script || part.covers_all_keys() || self.unvalidated.contains_any(queue.slots(index))
        };
        elsewhere.contains_any(queue.slots(index))
            || self.script_in.is_some_and(|batch| batch != target)
            || if target.is_coordinator {
                self.has_script
            } else {
                part.runs_script && self.coordinator.is_some()
            }
            || self.has_unvalidated && !queue.is_repeatable(part.request) && may_use_unvalidated()
    }

    fn note_sent(&mut self, queue: &Queue, index: usize, target: Target) {
        if target.is_coordinator {
            self.coordinator = Some(target);
            self.coordinated.add(queue.slots(index));
        } else {
            self.direct.add(queue.slots(index));
            self.has_script |= queue.parts[index].runs_script;
        }
        if queue.parts[index].may_use_any_slot() {
            self.script_in = Some(target);
        }
    }
}
