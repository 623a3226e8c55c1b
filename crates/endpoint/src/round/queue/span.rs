//! Parts that use several slots of database 0, while `cross-slot` is on.
//!
//! Such a part goes to the shard that owns all its slots, or else to the coordinator. Each round decides that anew.

use super::{Part, Queue, State, Target, Ticket};
use crate::Routes;
use crate::round::classify::{KEYLESS_SLOT, has_one_owner};
use crate::round::job::JobKind;
use crate::round::reply::{CLUSTER_DOWN, Reply};
use crate::script_routes::ScriptCall;
use kvorum_cluster::ShardId;
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Slot, slot_of};
use std::collections::BTreeSet;
use std::ops::Range;

/// What a part needs beyond one slot.
#[derive(Default)]
pub(super) struct Span {
    /// The slots of its keys, also of the watched ones. Ascending, and not empty.
    pub(super) slots: Vec<Slot>,
    /// The shards that answered WATCH.
    pub(super) watched_on: Vec<(Slot, ShardId)>,
    /// It goes to the coordinator even if one shard owns all `slots`.
    pub(super) needs_coordinator: bool,
    /// It also uses all other slots.
    pub(super) covers_all_keys: bool,
    /// It uses keys that it does not name.
    pub(super) finds_keys: bool,
}

impl Span {
    /// The span of a command, and of these watched keys.
    pub(super) fn of(command: &Command, args: Args<'_>, watched: impl Iterator<Item = Vec<u8>>) -> Box<Span> {
        let mut slots: Vec<Slot> = watched.map(|key| slot_of(&key)).collect();
        command.for_each_key(args, &mut |key| slots.push(slot_of(key)));
        slots.sort_unstable();
        slots.dedup();
        slots.shrink_to_fit();
        Box::new(Span { slots, ..Span::default() })
    }

    /// `None` if one of its slots has no owner.
    pub(super) fn target(&self, routes: &Routes) -> Option<Target> {
        let shard = routes.shard_of(self.slots[0])?;
        let mut is_coordinator = self.needs_coordinator || self.covers_all_keys && !has_one_owner(routes);
        for slot in &self.slots[1..] {
            is_coordinator |= routes.shard_of(*slot)? != shard;
        }
        let shard = if is_coordinator { routes.shard_of(KEYLESS_SLOT)? } else { shard };
        Some(Target { shard, is_coordinator })
    }

    pub(super) fn size_bytes(&self) -> usize {
        size_of::<Span>() + size_of_val(&self.slots[..]) + size_of_val(&self.watched_on[..])
    }
}

impl Part {
    /// Whether it is a transaction with a command over all keys.
    pub(super) fn covers_all_keys(&self) -> bool {
        self.needs_all_slots || self.span.as_ref().is_some_and(|span| span.covers_all_keys)
    }

    /// Its span, which a part of one slot gets here.
    pub(super) fn widen(&mut self, slot: Slot) -> &mut Span {
        let watched_on = self.watched_on.take().map(|shard| (slot, shard));
        self.span.get_or_insert_with(|| {
            Box::new(Span {
                slots: vec![slot],
                watched_on: watched_on.into_iter().collect(),
                ..Span::default()
            })
        })
    }
}

impl Queue {
    /// The slots that a part names. One may be repeated.
    pub(super) fn slots(&self, index: usize) -> impl Iterator<Item = Slot> {
        let several = self.parts[index].span.iter().flat_map(|span| &span.slots);
        self.commands.get(index).slot.into_iter().chain(several.copied())
    }

    /// The slot whose owner gets a part.
    pub(super) fn routing_slot(&self, index: usize) -> Option<Slot> {
        if self.goes_to_coordinator(index) { Some(KEYLESS_SLOT) } else { self.commands.get(index).slot }
    }

    fn goes_to_coordinator(&self, index: usize) -> bool {
        let target = || self.parts[index].span.as_ref()?.target(self.routes.as_deref()?);
        target().is_some_and(|target| target.is_coordinator)
    }

    /// Whether the coordinator is about to read keys that the client may cache.
    #[inline]
    pub(in crate::round) fn has_tracked_coordinated_read(&self) -> bool {
        let is_read = |index: usize| {
            let command = self.commands.get(index);
            let mut shows_keys = command.command.shows_keys();
            if command.command.transaction {
                transaction::for_each_command(&command.args(), &mut |command, _| {
                    shows_keys |= command.shows_keys();
                });
            }
            shows_keys
        };
        self.has_spans
            && self.options.batch.tracking
            && (self.head..self.parts.len()).any(|index| {
                matches!(self.parts[index].state, State::Waiting | State::NeedsJob(JobKind::Block))
                    && self.goes_to_coordinator(index)
                    && is_read(index)
            })
    }

    /// A leader has returned a batch, because the first of these commands needs more slots than it may use there.
    pub(super) fn redirect(&mut self, ticket: &Ticket, positions: Range<usize>, was_confined: bool) {
        let first = ticket.part(positions.start);
        let call = self.script_call(first);
        if ticket.target.is_coordinator || call.is_none() && self.parts[first].span.is_none() {
            return self.complete(first, Reply::unexpected());
        }
        self.has_spans = true;
        // A script may need only the other slots of its own shard.
        let needs_coordinator = call.is_none() || !was_confined;
        // Otherwise each similar command would return the rest of the batch once more.
        for index in positions.map(|position| ticket.part(position)) {
            let command = self.commands.get(index);
            let is_similar = self.script_call(index) == call
                && (call.is_some() || self.parts[index].span.is_some() && command.command.is_write());
            if let Some(slot) = command.slot.filter(|_| index == first || is_similar) {
                let part = &mut self.parts[index];
                part.roams = part.runs_script;
                part.needs_wave = true;
                part.widen(slot).needs_coordinator |= needs_coordinator;
            }
        }
        if let Some(call) = call {
            if needs_coordinator {
                self.script_routes.record_crossing(call);
            } else {
                self.script_routes.record_roaming(call);
            }
            if !self.keeps_order() {
                self.repeat_reads_behind(self.parts[first].request);
            }
        }
    }

    /// A script has failed in a prepared round, because it has left its declared slots.
    pub(super) fn record_roaming(&self, index: usize) {
        if let Some(call) = self.script_call(index) {
            self.script_routes.record_roaming(call);
        }
    }

    /// Notes the scripts of a settled batch that have not needed the coordinator.
    pub(super) fn record_stays(&self, ticket: &Ticket, len: usize) {
        let has_stayed = |index: &usize| {
            // A script that needs no wave is trusted already.
            self.parts[*index].needs_wave
                && !ticket.target.is_coordinator
                && matches!(&self.parts[*index].state, State::Done(reply) if !reply.is_error())
        };
        let stayed = (0..len).map(|position| ticket.part(position)).filter(has_stayed);
        stayed
            .filter_map(|index| self.script_call(index))
            .for_each(|call| self.script_routes.record_stay(call));
    }

    fn script_call(&self, index: usize) -> Option<ScriptCall> {
        let command = self.commands.get(index);
        let slot = command.slot.filter(|_| self.parts[index].runs_script)?;
        Some(ScriptCall::of(slot, command.command, &command.args(), self.has_prepared_rounds))
    }

    /// The coordinator could not run the first request of a batch within the hold time. A later one may not need
    /// the shard that is down, unless it uses all shards of the first.
    pub(super) fn fail_unavailable(&mut self, ticket: &Ticket, len: usize) {
        let owners = |queue: &Queue, index: usize| -> BTreeSet<Option<ShardId>> {
            queue.slots(index).map(|slot| queue.routes.as_ref()?.shard_of(slot)).collect()
        };
        let needed = owners(self, ticket.part(0));
        for index in (0..len).map(|position| ticket.part(position)) {
            if owners(self, index).is_superset(&needed) {
                self.complete(index, Reply::error(CLUSTER_DOWN));
            }
        }
    }
}
