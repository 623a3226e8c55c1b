//! Replies that come later: a command that takes time is one function, which returns the future reply.

use super::{Answer, Next};
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_keyspace::Outcome;
use kvorum_resp::RespSink;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// The reply to a waiting command after CLIENT UNBLOCK with ERROR.
pub(crate) const UNBLOCKED: &[u8] = b"UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// Writes one reply.
pub type Reply = Box<dyn FnOnce(&mut RespSink) + Send>;

/// A reply that comes later. The connection runs later requests meanwhile; their replies wait for this one.
pub struct DeferredReply {
    pub reply: BoxFuture<'static, Reply>,
    /// The reply after CLIENT UNBLOCK; `None` when that command does not reach this one.
    pub on_unblock: Option<BoxFuture<'static, Reply>>,
    /// Takes the news of a CLIENT UNBLOCK, and whether the client wants an error. The reply then comes as before.
    pub unblock: Option<oneshot::Sender<bool>>,
    /// The wait is over as soon as the client has disconnected, because it has no effect.
    pub ends_with_client: bool,
    /// No request behind this one runs before the reply is there.
    pub is_last: bool,
    /// The command waits for a key: the time does not count in the statistics.
    pub is_idle: bool,
    /// The command runs until the reply is there. So the whole time counts in the statistics and in the slow log.
    pub is_busy: bool,
    /// The work goes on without the wait, and the reply is OK in any case. So a script need not wait.
    pub is_optional: bool,
    /// The reply to a message that a proxy has queued.
    pub is_publication: bool,
    /// The command changes the cluster once it is polled, and its reply says whether it has.
    pub changes_cluster: bool,
    /// The command starts only if the cluster's current users still allow it.
    pub confirms_author: bool,
    /// The command counts in the statistics of a leader's data port, and not in those of this port.
    pub is_counted_by_leader: bool,
    /// The reply comes from other servers. EXEC waits for it.
    pub is_remote: bool,
    /// EXEC waits for it, although it is local.
    pub delays_exec: bool,
}

impl DeferredReply {
    pub fn new(reply: impl Future<Output = Reply> + Send + 'static) -> DeferredReply {
        DeferredReply {
            reply: reply.boxed(),
            on_unblock: None,
            unblock: None,
            ends_with_client: false,
            is_last: false,
            is_idle: false,
            is_busy: false,
            is_optional: false,
            is_publication: false,
            changes_cluster: false,
            confirms_author: false,
            is_counted_by_leader: false,
            is_remote: false,
            delays_exec: false,
        }
    }

    /// The reply to a command that waits for a key. Nothing behind it runs before, and it ends with the client.
    pub(crate) fn of_waiter(
        reply: impl Future<Output = Reply> + Send + 'static,
        unblock: oneshot::Sender<bool>,
    ) -> DeferredReply {
        let unblock = Some(unblock);
        DeferredReply {
            unblock,
            ends_with_client: true,
            is_last: true,
            is_idle: true,
            ..DeferredReply::new(reply)
        }
    }

    /// A reply from other servers. The command starts when it is polled, and later ones wait for it.
    pub fn remote(reply: impl Future<Output = Reply> + Send + 'static) -> DeferredReply {
        DeferredReply { is_remote: true, ..DeferredReply::new(reply).before_next() }
    }

    /// The reply to a change of the cluster's settings or users. Nothing behind it runs before.
    pub fn of_change(reply: impl Future<Output = Reply> + Send + 'static) -> DeferredReply {
        DeferredReply {
            changes_cluster: true,
            confirms_author: true,
            ..DeferredReply::new(reply).before_next()
        }
    }

    /// Runs the command only if `confirmation` succeeds.
    pub fn after(self, confirmation: impl Future<Output = Outcome> + Send + 'static) -> DeferredReply {
        let work = self.reply;
        let confirmed = async move {
            match confirmation.await {
                Ok(()) => work.await,
                Err(error) => reply(move |out| kvorum_keyspace::Sink::error(out, error.text())),
            }
        };
        DeferredReply { reply: confirmed.boxed(), ..self }
    }

    /// The next request waits for this reply.
    pub fn before_next(self) -> DeferredReply {
        DeferredReply { is_last: true, ..self }
    }

    /// CLIENT UNBLOCK ends the wait, with this reply unless the client asks for an error.
    pub fn unblocked_with(self, reply: impl Future<Output = Reply> + Send + 'static) -> DeferredReply {
        DeferredReply { on_unblock: Some(reply.boxed()), ..self }
    }

    /// Whether CLIENT UNBLOCK can end the wait.
    pub fn can_be_unblocked(&self) -> bool {
        self.on_unblock.is_some() || self.unblock.is_some()
    }

    /// CLIENT UNBLOCK: ends the wait as if its time were over, or with an error.
    pub fn unblock(&mut self, with_error: bool) {
        if let Some(unblock) = self.unblock.take() {
            let _ = unblock.send(with_error);
        }
        let Some(reply) = self.on_unblock.take() else { return };
        self.reply = match with_error {
            true => {
                let error = |out: &mut RespSink| kvorum_keyspace::Sink::error(out, UNBLOCKED);
                std::future::ready(Box::new(error) as Reply).boxed()
            }
            false => reply,
        };
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Reply> {
        self.reply.poll_unpin(cx)
    }

    /// The answer of a command whose reply is this one.
    pub fn answer(self) -> Answer {
        Ok(Next::Later(Box::new(self)))
    }
}

/// A reply as a value, from the function that writes it.
pub fn reply(write: impl FnOnce(&mut RespSink) + Send + 'static) -> Reply {
    Box::new(write)
}
