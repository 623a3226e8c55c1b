//! Takes the outcomes of the parts of a prepared round.

use super::{MIN_BATCH_COMMANDS, Queue, State, Ticket};
use crate::round::Output;
use crate::round::prepared::{EndedPart, Failure};
use crate::round::reply::{CLUSTER_DOWN, Reply, UNKNOWN};
use crate::{Outcome, RoundPacing, Scope};
use kvorum_keyspace::cross_slot::refusals;

impl Queue {
    /// A round has not run. Unless its commands now have another plan, one wave follows, so that the queue advances
    /// whatever the reason is.
    pub(in crate::round) fn take_failure(
        &mut self,
        failure: Failure<Ticket>,
        pacing: &RoundPacing,
        out: &mut impl Output,
    ) {
        self.owes_wave = true;
        match failure.refused {
            Some(EndedPart {
                ticket,
                batch,
                outcome: outcome @ (Outcome::MissingScript | Outcome::NeedsCoordinator(_)),
            }) => {
                self.settle(&ticket, batch, outcome, out);
                self.owes_wave = false;
            }
            Some(EndedPart { ticket, batch, outcome: Outcome::Refused(_) }) => {
                self.take_back(&ticket, false);
                self.shrink_parts(&ticket, batch.len());
            }
            Some(EndedPart { ticket, .. }) => {
                self.take_back(&ticket, false);
                pacing.record_failure();
            }
            None => pacing.record_failure(),
        }
        for ticket in &failure.discarded {
            self.take_back(ticket, failure.is_too_late);
        }
    }

    /// A shard does not take these commands in one part.
    fn shrink_parts(&mut self, ticket: &Ticket, len: usize) {
        if len <= MIN_BATCH_COMMANDS {
            for position in 0..len {
                self.parts[ticket.part(position)].needs_wave = true;
            }
        }
        self.limit_batches(len / 4);
    }

    /// The commands of a part that will never run wait again. With `is_too_late`, the other parts of their round already
    /// have an unknown outcome, so they fail instead.
    pub(super) fn take_back(&mut self, ticket: &Ticket, is_too_late: bool) {
        self.request_bytes -= ticket.bytes;
        for &index in ticket.parts.iter().flatten() {
            self.parts[index].state = State::Waiting;
            if is_too_late {
                self.complete(index, Reply::error(CLUSTER_DOWN));
            }
        }
    }

    /// Takes the outcome of a part that may have been decided. None of its commands is ever sent again.
    pub(in crate::round) fn settle_part(&mut self, part: EndedPart<Ticket>, out: &mut impl Output) {
        let EndedPart { ticket, batch, outcome } = part;
        let len = batch.len();
        let mut outcome = match outcome {
            Outcome::Replies(_) | Outcome::TooLarge => outcome,
            _ => Outcome::Unknown,
        };
        let mut answered = len;
        if let Outcome::Replies(replies) = &mut outcome {
            answered = replies.count;
            for (position, message) in replies.take_messages() {
                let request = self.parts[ticket.part(position.min(len - 1))].request;
                self.held_messages.entry(request).or_default().push(message);
            }
            if batch.options.scope == Scope::Declared {
                let is_stray = |offset: usize| {
                    replies.encoded[offset + 1..].starts_with(refusals::UNDECLARED_KEY.text())
                };
                for &(position, _) in
                    replies.errors.iter().filter(|(position, offset)| *position < len && is_stray(*offset))
                {
                    self.record_roaming(ticket.part(position));
                }
            }
        } else {
            self.fail_behind_unknown(None);
        }
        self.settle(&ticket, batch, outcome, out);
        for position in answered..len {
            self.complete(ticket.part(position), Reply::error(UNKNOWN));
        }
    }

    /// Publishes the held messages of the request that is answered next.
    #[inline]
    pub(super) fn publish_held(&mut self, out: &mut impl Output) {
        if !self.held_messages.is_empty() {
            for message in self.held_messages.remove(&self.answered).unwrap_or_default() {
                out.publish(message);
            }
        }
    }
}
