//! Repeats reads whose replies must not reach the client: a split read that may show part of a transaction, and
//! reads that have passed a script.
//!
//! A split read is validated when it is next in order. Until then, `plan` holds back the later commands on its slots
//! that cannot be repeated with it.

use super::{Queue, State, Ticket};
use crate::round::split::Merge;
use kvorum_keyspace::{Flags, SLOTS, Slot};
use tokio::time::Instant;

/// A set of slots with constant-time operations.
pub(super) struct SlotBits([u64; SLOTS as usize / 64]);

impl Default for SlotBits {
    fn default() -> SlotBits {
        SlotBits([0; _])
    }
}

impl SlotBits {
    #[inline]
    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.0[slot.index() / 64] & 1 << (slot.index() % 64) != 0
    }

    pub(super) fn contains_any(&self, mut slots: impl Iterator<Item = Slot>) -> bool {
        slots.any(|slot| self.contains(slot))
    }

    pub(super) fn add(&mut self, slots: impl IntoIterator<Item = Slot>) {
        for slot in slots {
            self.0[slot.index() / 64] |= 1 << (slot.index() % 64);
        }
    }
}

impl Queue {
    /// Whether a request is a read whose only effect is its reply.
    pub(super) fn is_repeatable(&self, request: usize) -> bool {
        let request = &self.requests[request];
        let command = request.command;
        let has_effects =
            command.transaction || command.flags.has(Flags::RUNS_SCRIPT) || command.flags.has(Flags::WATCHES);
        let is_rejected = self.commands.get(request.parts.start).slot.is_none();
        command.is_read() && !has_effects && !is_rejected
    }

    pub(super) fn request_slots(&self, request: usize) -> impl Iterator<Item = Slot> {
        self.requests[request].parts.clone().flat_map(|index| self.slots(index))
    }

    /// The parts of a batch whose replies are no longer wanted, and whether each is to be sent again.
    pub(super) fn recalled_parts(&self, ticket: &Ticket, len: usize) -> Vec<(usize, bool)> {
        let recalled = |index: usize| match self.parts[index].state {
            State::Recalled { is_needed } => Some((index, is_needed)),
            _ => None,
        };
        (0..len).filter_map(|position| recalled(ticket.part(position))).collect()
    }

    /// Discards the replies to the recalled parts of a settled batch, and checks those to split reads.
    pub(super) fn review(&mut self, ticket: &Ticket, len: usize, recalled: &[(usize, bool)], quiet_us: u64) {
        for &(index, is_needed) in recalled {
            self.reset(index, is_needed);
        }
        let now = Instant::now();
        for position in 0..len {
            let part = &self.parts[ticket.part(position)];
            if let (State::Done(_), Merge::Validated(read)) =
                (&part.state, &mut self.requests[part.request].merge)
            {
                read.on_reply(quiet_us, now);
            }
        }
    }

    /// Repeats the next request, whose parts all have replies, if it is an invalid split read. Returns whether it is.
    pub(super) fn repeat_if_disturbed(&mut self) -> bool {
        let is_disturbed = |queue: &Queue, request: usize| matches!(&queue.requests[request].merge, Merge::Validated(read) if read.is_disturbed());
        let parts = self.requests[self.answered].parts.clone();
        let has_failed =
            |index: usize| matches!(&self.parts[index].state, State::Done(reply) if reply.is_error());
        if !is_disturbed(self, self.answered) || parts.clone().any(has_failed) {
            return false;
        }
        // A later read must not show an older value than the repetition will.
        let mut repeated = SlotBits::default();
        for request in self.answered..self.requests.len() {
            if is_disturbed(self, request)
                || self.is_repeatable(request) && repeated.contains_any(self.request_slots(request))
            {
                repeated.add(self.request_slots(request));
                self.repeat(request);
            }
        }
        self.head = parts.start;
        true
    }

    /// Repeats the reads behind a trusted script that has turned out to need other slots. Reads ahead of a write that
    /// has been sent keep their replies, because they would see that write.
    pub(super) fn repeat_reads_behind(&mut self, script: usize) {
        for request in (script + 1..self.requests.len()).rev() {
            let was_sent = |index: usize| {
                matches!(self.parts[index].state, State::Sent | State::Done(_))
                    && self.commands.get(index).slot.is_some()
            };
            if self.is_repeatable(request) {
                self.repeat(request);
            } else if self.requests[request].parts.clone().any(was_sent) {
                return;
            }
        }
    }

    fn repeat(&mut self, request: usize) {
        let request = &mut self.requests[request];
        let parts = request.parts.clone();
        if let Merge::Validated(read) = &mut request.merge
            && !read.restart()
        {
            // Its last part is the whole command.
            request.merge = Merge::Same;
            for index in parts.clone() {
                self.reset(index, index == parts.end - 1);
            }
            return;
        }
        for index in parts {
            if matches!(self.parts[index].state, State::Sent | State::Done(_)) {
                self.reset(index, true);
            }
        }
    }

    /// Discards a part's reply, now or when it arrives.
    fn reset(&mut self, index: usize, is_needed: bool) {
        let state = &mut self.parts[index].state;
        if let State::Done(reply) = state {
            self.reply_bytes -= reply.encoded.len();
        }
        *state = match is_needed {
            _ if state.is_in_flight() => State::Recalled { is_needed },
            true => State::Waiting,
            false => State::Unused,
        };
    }
}
