//! The part of a transaction that depends on the pipeline: queues commands, and lets EXEC go on without the outcome of WATCH where it can.

use crate::connection::transport::flow;
use crate::connection::*;
use kvorum_cluster::ShardId;
use kvorum_keyspace::command::transaction::{Part, has_replies, part};
use kvorum_keyspace::{Error, Slot};

/// The reply to a command that waits for EXEC behind more bytes than `client-query-buffer-limit` allows.
const TOO_LARGE: &str = "ERR the transaction is larger than client-query-buffer-limit";
/// The same when the server's memory sets the lower limit.
const TOO_LARGE_FOR_MEMORY: &str = "OOM the transaction is larger than an eighth of the server's memory";

/// A larger transaction fails when memory for clients is scarce, before connections have to be closed.
const LARGE_BYTES: usize = 1 << 20;

fn watches(command: &Command) -> bool {
    command.flags.has(Flags::WATCHES)
}

/// Whether the reply to a transaction has more elements than it announces. As in Redis, a queued SUBSCRIBE
/// confirms each of its channels.
pub(in crate::connection) fn has_extra_replies(args: Args<'_>) -> bool {
    let has_several = |reply| kvorum_resp::reply_ends(reply).nth(1).is_some();
    has_replies(args)
        && args[2..]
            .iter()
            .any(|packed| matches!(part(packed), Ok(Part::Encoded(reply)) if has_several(reply)))
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether `maxmemory` refuses a command now.
    pub(in crate::connection) fn lacks_memory_for(&self, command: &Command) -> bool {
        command.flags.has(Flags::DENYOOM) && self.replica.as_deref().is_some_and(Backend::is_full)
    }

    /// Keeps a command for EXEC, unless it is known already that it cannot run here.
    pub(in crate::connection) fn queue_command(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        lacks_memory: bool,
    ) {
        let waiting = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        let is_data = matches!(command.run, Run::Read(_) | Run::Write(_));
        if is_data && let Some(error) = self.rejected_in_transaction(command, args) {
            return self.refuse_request(Some(command), &error);
        }
        let is_select = crate::command::selects_database(command);
        if is_select
            && let Err(error) =
                self.session.check_queued_select(args[1], context(&self.shared, &self.replica))
        {
            self.session.reject_select(args, &self.shared.port);
            return self.refuse_request(Some(command), &error);
        }
        let refusal = match is_data.then(|| self.decide(command, args, self.options())).flatten() {
            _ if waiting as u64 > self.request_limit() => {
                let by_setting = self.request_limit() < self.shared.port.server.allowance.request_bytes();
                Error::new(if by_setting { TOO_LARGE } else { TOO_LARGE_FOR_MEMORY })
            }
            _ if waiting > LARGE_BYTES && self.shared.port.server.allowance.exceeds_quarters(3) => {
                Error::new(flow::CLIENTS_FULL)
            }
            Some(Decision::Refused(text)) => Error::owned(text),
            Some(Decision::Run(Destination::Leader)) if lacks_memory => Error::OVER_MAX_MEMORY,
            _ => {
                self.session.queue(command, args);
                if self.shared.port.is_monitored() {
                    self.notify_monitors(command, args);
                }
                if !self.session.is_muted() {
                    self.reply(|_, _, out| out.simple("QUEUED"));
                }
                return;
            }
        };
        if is_select {
            self.session.reject_select(args, &self.shared.port);
        }
        self.refuse_request(Some(command), &refusal);
    }

    /// Runs the transaction of an EXEC. `watched_on` has the shards that answered WATCH for each slot.
    pub(in crate::connection) async fn run_transaction(
        &mut self,
        mut prepared: Box<Prepared>,
        watched_on: &[(Slot, ShardId)],
    ) {
        if prepared.is_pending() && !Box::pin(prepared.await_replies(&mut self.out)).await {
            return;
        }
        // With CLIENT REPLY in the transaction, the outcome decides whether the client gets the reply.
        let muted =
            self.session.is_muted() && self.session.checkpoint.as_ref().is_none_or(|before| before.muted);
        let options = BatchOptions {
            protocol: prepared.protocol,
            muted,
            is_audited: prepared.is_audited,
            ..self.options()
        };
        self.route_transaction(&prepared.into_transaction(), options, watched_on).await;
    }

    /// Whether a command has to wait for the outcome of a WATCH, because it ends the watch.
    ///
    /// No key can change between a WATCH and an EXEC that directly follows it in one batch. Such a WATCH is taken out of the batch here.
    pub(in crate::connection) fn waits_for_watch(&mut self, command: &Command) -> bool {
        let is_in_vain = command.flags.has(Flags::RUNS_IN_MULTI) && self.session.multi.is_none();
        if !command.flags.has(Flags::ENDS_WATCHES) || is_in_vain || self.session.watches.is_empty() {
            return false;
        }
        let is_watching = |dispatched: &Dispatched| match dispatched {
            Dispatched::Running(running) => running.commands.runs().any(|(command, _)| watches(command)),
            Dispatched::Returned { .. } => true,
            _ => false,
        };
        if self.pipeline.dispatched().any(is_watching) {
            return true;
        }
        if self.pipeline.rounds().any(|round| round.has_started() && round.order.has_watch()) {
            return true;
        }
        if self.pipeline.last_round().is_some_and(|round| round.order.has_watch()) {
            return !self.withdraw_watches_from_round(command);
        }
        let takes_replies = self.batch_takes_replies();
        let Some(open) = self.pipeline.open_batch_mut() else { return false };
        let mut runs = open.commands.runs().skip_while(|(command, _)| !watches(command));
        let Some((watch, times)) = runs.next() else { return false };
        if runs.next().is_some() || !takes_replies {
            return true;
        }
        let (kept, all) = (open.batch.len() - times, open.batch.len());
        open.batch
            .commands_from(kept)
            .for_each(|(_, db, args)| self.session.watches.withdraw(db, &args[1..]));
        open.batch.truncate(kept);
        open.commands.truncate(kept);
        open.between.replace_commands(kept, all, if open.options.muted { b"" } else { b"+OK\r\n" });
        self.tally.call(watch, times as u64, Duration::ZERO);
        false
    }

    /// The same shortcut for the open round. Returns whether it applies. In cluster mode it does not, because
    /// the watched keys take part in the slot check.
    fn withdraw_watches_from_round(&mut self, command: &Command) -> bool {
        if self.is_in_cluster() || !self.batch_takes_replies() || !self.round_takes(command, self.options()) {
            return false;
        }
        let Some(round) = self.pipeline.open_round_mut() else { return false };
        let Some(times) = round.withdraw_watches(&mut self.session.watches) else { return false };
        if let Some(watch) = crate::command::lookup(b"watch") {
            self.tally.call(watch, times as u64, Duration::ZERO);
            self.shared.port.stats.report_watches(watch, times as u64);
        }
        true
    }
}
