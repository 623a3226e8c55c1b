//! Chooses the parts of the next round.
//!
//! - O1: a part never passes an earlier one of its slot.
//! - O2: a signal is sent only if every earlier part without a reply is in its own batch.
//! - O3: no part is sent while an earlier one is in flight from a previous round, or waits for a job.

use super::{LARGE_BYTES, Part, Queue, State, Ticket};
use crate::round::reply::{NOT_SERVED, Reply};
use crate::round::{Order, classify};
use crate::{MAX_BATCH_BYTES, ShardBatch};
use kvorum_cluster::{ShardId, SlotSet};
use kvorum_keyspace::command::{routed, transaction};
use kvorum_keyspace::{SLOTS, Slot};

/// While this many bytes of replies wait for earlier ones, only those earlier commands are sent.
const MAX_WAITING_REPLY_BYTES: usize = 1 << 20;

/// A batch that is being filled.
struct Draft {
    shard: ShardId,
    batch: ShardBatch,
    parts: Vec<usize>,
    is_closed: bool,
}

/// Where the parts without a reply are, up to some point of the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unanswered {
    None,
    InBatchOf(ShardId),
    Scattered,
}

impl Unanswered {
    fn are_in_batch_of(self, shard: ShardId) -> bool {
        self == Unanswered::None || self == Unanswered::InBatchOf(shard)
    }
}

impl Queue {
    /// Calls `send` with each batch of the next round. The first waiting part is sent, or gets a reply.
    /// Returns whether O2 postpones a signal of [`Order::Signals`], which then needs another round.
    pub(in crate::round) fn plan(&mut self, send: &mut impl FnMut(Ticket, ShardBatch)) -> bool {
        if let Some(shard) = self.sole_shard.take() {
            let mut batch =
                std::mem::replace(&mut self.commands, ShardBatch::new(self.options.batch.clone()));
            for part in &mut self.parts {
                part.state = State::Sent;
                batch.options.checks_scripts |= part.checks_script;
            }
            send(Ticket { shard, parts: None }, batch);
            return false;
        }
        let (drafts, postpones_signal) = self.draft_batches();
        for Draft { shard, batch, parts, .. } in drafts {
            self.request_bytes += batch.size_bytes();
            send(Ticket { shard, parts: Some(parts) }, batch);
        }
        postpones_signal
    }

    fn draft_batches(&mut self) -> (Vec<Draft>, bool) {
        let mut drafts: Vec<Draft> = Vec::new();
        let mut postpones_signal = false;
        let mut postponed_slots = [0u64; SLOTS as usize / 64];
        let mut so_far = Unanswered::None;
        // The parts of a split command are not ordered among themselves.
        let mut before_request = Unanswered::None;
        for index in self.head..self.parts.len() {
            let part = &self.parts[index];
            if self.requests[part.request].parts.start == index {
                before_request = so_far;
            }
            let is_strict = self.options.order == Order::Strict;
            match part.state {
                _ if is_strict && before_request == Unanswered::Scattered => break,
                State::Waiting => {}
                State::Done(_) if part.request == self.answered => continue,
                State::Done(_) if self.reply_bytes < MAX_WAITING_REPLY_BYTES => continue,
                State::Done(_) | State::Sent | State::NeedsJob(_) => break,
            }
            let shard = match self.destination(index) {
                Ok(shard) => shard,
                Err(reply) => {
                    self.complete(index, reply);
                    continue;
                }
            };
            let slot = self.commands.get(index).slot.map_or(0, Slot::index);
            let is_signal = is_strict || self.options.order == Order::Signals && part.is_signal;
            let position = drafts.iter().position(|draft| draft.shard == shard);
            let must_wait = postponed_slots[slot / 64] & 1 << (slot % 64) != 0
                || position.is_some_and(|position| drafts[position].is_closed);
            if must_wait || is_signal && !before_request.are_in_batch_of(shard) {
                postpones_signal |= !must_wait && !is_strict;
                postponed_slots[slot / 64] |= 1 << (slot % 64);
                so_far = Unanswered::Scattered;
                continue;
            }
            so_far = if so_far.are_in_batch_of(shard) {
                Unanswered::InBatchOf(shard)
            } else {
                Unanswered::Scattered
            };
            let position = position.unwrap_or_else(|| {
                let batch = ShardBatch::new(self.options.batch.clone());
                drafts.push(Draft { shard, batch, parts: Vec::new(), is_closed: false });
                drafts.len() - 1
            });
            self.add_to(&mut drafts[position], index);
        }
        (drafts, postpones_signal)
    }

    /// The shard for a part, or its reply if it cannot run there.
    fn destination(&self, index: usize) -> Result<ShardId, Reply> {
        let Part { watched_on, needs_all_slots, .. } = self.parts[index];
        let command = self.commands.get(index);
        let routes = self.routes.as_deref().ok_or_else(|| Reply::error(NOT_SERVED))?;
        let shard = classify::owner(routes, command.slot).ok_or_else(|| Reply::error(NOT_SERVED))?;
        if needs_all_slots && !classify::has_one_owner(routes) {
            return Err(Reply::error(transaction::refused(command.command, routed::SPANS_SHARDS.text())));
        }
        // Versions are sequences of one shard, and mean nothing on another.
        if watched_on.is_some_and(|watched_on| watched_on != shard) {
            return Err(Reply::null_array(self.options.batch.protocol));
        }
        Ok(shard)
    }

    fn add_to(&mut self, draft: &mut Draft, index: usize) {
        let command = self.commands.get(index);
        let part = &mut self.parts[index];
        part.state = State::Sent;
        draft.parts.push(index);
        draft.batch.push_packed(command.command, command.db, command.packed, command.slot);
        draft.batch.options.checks_scripts |= part.checks_script;
        if part.needs_all_slots {
            draft.batch.options.slots = Some(SlotSet::all());
        }
        // Its script exists nowhere, so it would fail the check of any batch that it shares.
        let expects_noscript = part.fetches > 0 && !part.checks_script;
        draft.is_closed = expects_noscript
            || command.packed.len() > LARGE_BYTES
            || draft.batch.size_bytes() > MAX_BATCH_BYTES
            || draft.batch.len() >= self.batch_commands;
    }
}
