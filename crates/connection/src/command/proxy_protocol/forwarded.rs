//! Records a command that a proxy has forwarded under its own name, as if its client were connected here.

use crate::client::Client;
use crate::command::DeferredReply;
use crate::port::Port;
use crate::stats::slowlog::SlowCommand;
use crate::stats::{Tally, clock};
use kvorum_keyspace::{Args, Command};
use kvorum_resp::RespSink;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A forwarded command that has started.
pub struct ForwardedCall {
    port: Arc<Port>,
    client: Arc<Client>,
    command: &'static Command,
    started: Instant,
    /// `None` if it runs until its reply is there. Otherwise waiting for other servers does not count.
    took: Option<Duration>,
    /// Its arguments, if it may be slow.
    slow: Option<SlowCommand>,
}

impl ForwardedCall {
    /// Returns `None` if a leader records the command. `later` is its reply, unless that is written already.
    pub(super) fn new(
        port: &Port,
        client: &Arc<Client>,
        (command, args): (&'static Command, Args<'_>),
        started: Instant,
        later: Option<&DeferredReply>,
    ) -> Option<ForwardedCall> {
        if later.is_some_and(|later| later.is_counted_by_leader) {
            return None;
        }
        let took = later.is_none_or(|later| !later.is_busy).then(|| clock::since(started));
        let may_be_slow =
            port.settings.slow_after().is_some_and(|after| took.is_none_or(|took| took >= after));
        let slow = may_be_slow.then(|| SlowCommand::new(command, args, Duration::ZERO));
        let port = Arc::clone(port.server.all_ports.endpoint()?.port());
        Some(ForwardedCall { port, client: Arc::clone(client), command, started, took, slow })
    }

    /// Records the call. Its error counts with the reply that carries it to the proxy.
    pub(super) fn finish(self, reply: &RespSink) {
        let took = self.took.unwrap_or_else(|| clock::since(self.started));
        let mut tally = Tally::default();
        tally.call(self.command, 1, took);
        if self.port.settings.latency_tracking.get() {
            tally.latency(self.command, 1, took);
        }
        if let Some((_, error)) = reply.errors().next() {
            tally.fail(self.command, error);
        }
        tally.flush(&self.port.stats);
        if let Some(mut slow) = self.slow {
            slow.took = took;
            self.port.record_slow(slow, &self.client);
        }
    }
}
