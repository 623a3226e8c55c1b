//! Places a client's messages and invalidations among its replies.
//!
//! Contract:
//! - A message follows the replies of all dispatched commands, because it may invalidate a value that one of
//!   them returns. It passes only a command that is blocked, such as BLPOP or WAIT.
//! - The reply to a write leaves in one socket write with the invalidations that it caused for the same
//!   connection. Client libraries poll their socket once, and then answer from their cache.
//!
//! While later commands of a pipeline are pending, both rules apply, so the invalidation is sent twice.

use crate::connection::*;
use kvorum_replica::Publication;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Takes the client's messages. Must be called between taking replies and writing them.
    pub(in crate::connection) fn take_outbox(&mut self) {
        if self.session.checkpoint.is_some() {
            return;
        }
        let has_new_replies = std::mem::take(&mut self.has_new_replies);
        if self.client.outbox.len() == 0 && self.shared.port.tracking.is_empty() {
            return;
        }
        // Messages precede requests that were not handled yet: one of them may end the subscription.
        let mut handled = self.pipeline.handled_deferred();
        let is_settled = !self.pipeline.has_dispatched() && handled == 0;
        // They also precede a blocking command that waits for the next round.
        if self.uplink.is_some() && self.pipeline.defers_blocking_command() {
            handled = 0;
        }
        let is_blocked = match self.pipeline.round() {
            Some(_) => self.pipeline.has_blocked_round(),
            None => {
                self.pipeline.dispatched().len() == 1
                    && self.pipeline.waiting_commands().any(|later| later.is_last || handled == 0)
            }
        };
        let is_next = !self.pipeline.has_dispatched() && handled == 0 || is_blocked;

        let mut own_invalidations = Vec::new();
        if !self.shared.port.tracking.is_empty() {
            if is_settled {
                self.client.tracked.settled();
            }
            if is_next || has_new_replies {
                own_invalidations = self.client.tracked.take_own_invalidations();
            }
        }

        if is_next {
            if self.client.outbox.len() > 0 && (self.has_room() || !own_invalidations.is_empty()) {
                let messages = self.take_messages();
                self.out.append_raw(&messages);
            }
            return;
        }
        if !own_invalidations.is_empty() {
            self.out.append_raw(&own_invalidations);
        }
        // Behind a command that may block, messages could wait forever. They stay in the outbox until it does.
        if self.client.outbox.len() > 0 && self.has_room() && !self.pipeline.ends_with_barrier() {
            self.queue_messages(handled);
        }
    }

    /// Sends a message of a script or transaction that has run.
    pub(in crate::connection) fn publish(&mut self, publication: Publication) {
        self.publishes = true;
        self.session.role.publish(context(&self.shared, &self.replica), publication);
    }

    /// Whether the client should wait until earlier messages have left this process.
    pub(in crate::connection) fn publishing_lags(&self) -> bool {
        self.session.role.publishing_lags(context(&self.shared, &self.replica))
    }

    /// Puts the messages behind all dispatched requests and the first `handled` deferred entries.
    fn queue_messages(&mut self, handled: usize) {
        let messages = self.take_messages();
        // Messages say nothing about the sizes of replies.
        let reply_bytes = self.reply_bytes;
        let unhandled = self.pipeline.split_off_deferred(handled);
        self.reply(|_, _, out| out.append_raw(&messages));
        self.pipeline.restore_deferred(unhandled);
        self.reply_bytes = reply_bytes;
    }

    fn take_messages(&self) -> Vec<u8> {
        self.client.record_messages(clock::now());
        self.client.outbox.take()
    }
}
