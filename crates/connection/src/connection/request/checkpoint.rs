//! Runs a transaction that changes its session, and then commits or rolls back those changes.
//!
//! Contract: such a transaction is alone in the pipeline. Until it is concluded, the connection handles no request
//! and delivers neither messages nor the reply. Any reply but an array, including `UNKNOWN`, causes a rollback.

use crate::client::pubsub::Kind;
use crate::command::restore_tracking;
use crate::command::role::relay::ListenChange;
use crate::connection::*;
use bytes::Bytes;
use kvorum_resp::client::Reply;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Precedes EXEC. All earlier requests must be answered.
    pub(in crate::connection) async fn set_checkpoint(&mut self) {
        if let Some(relay) = self.session.role.relay().filter(|_| self.client.is_subscriber()) {
            relay.flush_publications().await;
            _ = relay.listen(ListenChange::Flush).await;
        }
        self.out.append_raw(&self.client.outbox.take());
        self.session.set_checkpoint();
    }

    /// Whether [`conclude_transaction`](Self::conclude_transaction) is due.
    #[inline]
    pub(in crate::connection) fn is_transaction_decided(&self) -> bool {
        self.session.checkpoint.is_some() && self.pipeline.is_empty()
    }

    pub(in crate::connection) async fn conclude_transaction(&mut self) {
        let Some(mut checkpoint) = self.session.checkpoint.take() else { return };
        if checkpoint.has_run {
            self.session.commit(&mut checkpoint, &self.shared.port);
            if let Some(command) = checkpoint.save {
                self.start_save(command).await;
            }
        } else {
            self.finishing |= self.session.roll_back(&checkpoint, &self.shared.port).is_err();
            if let Some(uplink) = &mut self.uplink {
                uplink.is_stale = true;
            }
            if checkpoint.is_tracking_interrupted {
                let context = context(&self.shared, &self.replica);
                self.finishing |= restore_tracking(context, &self.client, checkpoint.tracking).await.is_err();
            }
        }
        if let Some(relay) = self.session.role.relay() {
            _ = relay.listen(ListenChange::Prune).await;
        }
        self.await_announcements().await;
        deliver_wanted(&self.client, &mut self.out);
    }

    /// Runs the BGSAVE or BGREWRITEAOF that a transaction has scheduled, and drops its reply.
    async fn start_save(&mut self, command: &'static Command) {
        let with_option = [command.name.as_bytes(), b"SCHEDULE"];
        let args = if command.check_arity(&with_option).is_ok() { &with_option } else { &with_option[..1] };
        let mut out = RespSink::default();
        let next = self.session.serve(command, args, context(&self.shared, &self.replica), &mut out);
        if let Next::Later(mut later) = next {
            poll_fn(|cx| later.poll(cx)).await(&mut out);
        }
    }
}

/// Empties the outbox. Its messages may be for subscriptions, or in a protocol, that the client no longer has.
fn deliver_wanted(client: &Client, out: &mut RespSink) {
    let messages = Bytes::from(client.outbox.take());
    let mut start = 0;
    for end in kvorum_resp::reply_ends(&messages) {
        let message = messages.slice(std::mem::replace(&mut start, end)..end);
        if message[0] == b'+' {
            if client.monitors.is_on() {
                out.append_raw(&message);
            }
        } else if is_wanted(client, message.slice("*3\r\n".len()..)) {
            out.append_raw(if client.protocol() == Protocol::Resp3 { b">" } else { b"*" });
            out.append_raw(&message[1..]);
        }
    }
}

fn is_wanted(client: &Client, mut elements: Bytes) -> bool {
    let kind = match Reply::decode_trusted(&mut elements).as_ref().map(Reply::bytes) {
        Some(b"message") => Kind::Channel,
        Some(b"pmessage") => Kind::Pattern,
        Some(b"smessage") => Kind::Sharded,
        _ => return client.protocol() == Protocol::Resp3,
    };
    Reply::decode_trusted(&mut elements).is_some_and(|name| client.is_subscribed(kind, name.bytes()))
}
