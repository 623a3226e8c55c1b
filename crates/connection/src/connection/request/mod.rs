//! Handles one request: asks the session what to do with it, and then queues, routes or answers it.

mod admission;
pub(super) mod checkpoint;
pub(super) mod hold;
pub(super) mod messages;
mod relay;
pub(super) mod transaction;

use super::*;
use crate::command::is_uncounted;
use crate::command::proxy_protocol::for_proxy::ignores_pause;
use crate::command::role::Admission;
use crate::executor::Announcement;
use crate::stats::notices::Notice;
use kvorum_endpoint::round::{CROSS_SLOT, crosses_slots};
use kvorum_keyspace::Error;
use kvorum_keyspace::command::message;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Handles one request. The session already knows whether the client wants its reply.
    pub(super) async fn handle_request(&mut self, args: Args<'_>) {
        if let Some(until) = self.shared.port.pause.holds(None)
            && !ignores_pause(args)
        {
            return self.hold_request(args, until).await;
        }
        let admission = self.admission(args);
        if admission != Admission::Now && !Box::pin(self.admit(admission, args)).await {
            return;
        }
        let action = self.session.on_request(args, &self.shared.port);
        if let Action::Run(command) | Action::Serve { command, .. } = &action
            && let Some(until) = self.is_request_paused(command, args)
            && !ignores_pause(args)
        {
            self.last_command = command.name;
            return self.hold_request(args, until).await;
        }
        let action = match action {
            Action::Run(command) if command.flags.has(Flags::WATCHES) => {
                let is_told = self.is_in_cluster()
                    && !self.session.is_muted()
                    && crosses_slots(command, self.client.db(), args, false)
                    && !self.session.reach.runs_across_slots(&self.shared.port, &self.client);
                match self.session.watches.ask(self.client.db(), &args[1..], is_told) {
                    Ok(()) => action,
                    Err(error) => Action::Refuse { command: Some(command), error },
                }
            }
            Action::Run(command)
                if command.flags.has(Flags::SEARCHES) && self.is_in_cluster() && self.client.db() == 0 =>
            {
                Action::Serve { command, timing: Timing::InOrder }
            }
            action => action,
        };
        match action {
            Action::Run(command) if self.wire.drops_replies() && command.only_replies(args) => {}
            Action::Run(command) => self.take_command(command, args).await,
            Action::Serve { command, timing } => match self.publishes_in_batch(command, args) {
                Some(row) => self.take_command(row, args).await,
                None => self.take_service(command, args, timing).await,
            },
            Action::Queue(command) => {
                // Earlier writes may free memory, so they decide first.
                let lacks_memory = self.lacks_memory_for(command);
                if self.may_answer(lacks_memory).await {
                    self.last_command = command.name;
                    self.queue_command(command, args, lacks_memory);
                } else {
                    self.defer_request(args);
                }
            }
            Action::Close => {
                self.close_batch().await;
                self.finishing = true;
            }
            Action::Refuse { command, error } => {
                match command.map(|command| command.name) {
                    Some("select") => self.session.reject_select(args, &self.shared.port),
                    // The slots of a restricted user are checked before its permissions.
                    Some("watch") if error == CROSS_SLOT && self.session.multi.is_none() => {
                        _ = self.session.watches.ask(self.client.db(), &args[1..], !self.session.is_muted());
                    }
                    _ => {}
                }
                // Such an EXEC ends the watch.
                let ends_watches = command.is_some_and(|command| command.flags.has(Flags::ENDS_WATCHES));
                let is_probe = error == CROSS_SLOT
                    && command.is_some_and(|command| self.session.sends_cluster_probe(command, args));
                match self.may_answer(ends_watches).await {
                    // Counting this expected error would advise the operator to avoid it.
                    true if is_probe && !self.session.is_muted() => {
                        self.reply(|_, _, out| out.error(error.text()));
                    }
                    true => self.refuse_request(command, &error),
                    false => self.defer_request(args),
                }
            }
        }
    }

    /// Handles a command on data.
    async fn take_command(&mut self, command: &'static Command, args: Args<'_>) {
        let options = self.options();
        self.last_command = command.name;
        // Not in `run_command`, which runs again when a batch is routed again.
        let is_shown = self.shared.port.is_monitored()
            && !matches!(self.decide(command, args, options), Some(Decision::Refused(_)));
        let monitors = is_shown.then(|| self.monitors_of(command)).flatten();
        Announcement { tracker: self.session.tracker(), monitors }
            .make(&self.shared.port, [(command, options.db, args)]);
        self.run_command(command, args, options).await;
    }

    /// Handles a command that the session answers.
    async fn take_service(&mut self, command: &'static Command, args: Args<'_>, timing: Timing) {
        if crate::command::names_leaders(command) {
            Box::pin(self.await_successors()).await;
        }
        let timing = self.service_timing(command, timing);
        if self.may_wait_in_round(command, timing) && self.observe_in_round(command, args) {
            return;
        }
        let waits =
            timing != Timing::AtOnce || self.waits_for_watch(command) || self.waits_for_round(command);
        if !self.may_answer(waits).await {
            if timing != Timing::Observing || self.pipeline.has_deferred() {
                return self.defer_request(args);
            }
            self.last_command = command.name;
            return self.queue_observer(Observer::new(command, args, self.session.is_muted())).await;
        }
        self.last_command = command.name;
        self.client.meters.argument_bytes.store(args.iter().map(|arg| arg.len()).sum(), Ordering::Relaxed);
        // The command may change which messages the client gets, or their form. A proxy uses PING to flush them.
        if timing == Timing::InOrder || self.client.is_internal.is_on() && self.pipeline.is_empty() {
            self.take_outbox();
        }
        if self.session.needs_checkpoint(command) {
            Box::pin(self.set_checkpoint()).await;
        }
        if self.must_prepare_service(command) && !Box::pin(self.prepare_service(command, args)).await {
            return;
        }
        if self.shared.port.has_outlasted(&self.client) {
            return self.refuse_request(Some(command), &Error::new(route::CLUSTER_DOWN));
        }
        let is_exec = command.flags.has(Flags::RUNS_TRANSACTION);
        let watched_on = if is_exec { self.session.watches.owners() } else { Vec::new() };
        if let Some(transaction) = self.serve_command(command, args) {
            self.run_transaction(transaction, &watched_on).await;
        }
    }

    /// Runs a command of the queue whose earlier requests are answered.
    pub(super) fn observe(&mut self, observer: Observer) {
        let later = self.start_observer(observer);
        debug_assert!(later.is_none(), "outside a round, an observer replies immediately");
    }

    /// Like [`observe`](Self::observe). Returns the reply if it comes later, as that of PUBLISH does in a proxy.
    pub(super) fn start_observer(
        &mut self,
        Observer { command, args, muted }: Observer,
    ) -> Option<DeferredReply> {
        let args: SmallVec<&[u8], 8> = args.iter().map(Vec::as_slice).collect();
        // Its reply comes before those of all requests that are pending.
        let pending = std::mem::replace(&mut self.pipeline, Pipeline::new(self.arrived));
        let was_muted = std::mem::replace(&mut self.session.muted, muted);
        self.serve_command(command, &args);
        self.session.muted = was_muted;
        let mut own = std::mem::replace(&mut self.pipeline, pending);
        match own.has_dispatched().then(|| own.start_settling(0))?.work {
            Work::Later(later) => Some(later),
            Work::Batch(_) => unreachable!("an observer submits no batch"),
        }
    }

    /// Whether the session may answer a request now; `waits` says that all earlier ones must be answered for that. Dispatches the open batch
    /// unless the reply can stand in it.
    pub(super) async fn may_answer(&mut self, waits: bool) -> bool {
        if waits || !self.batch_takes_replies() {
            self.close_batch().await;
        }
        if waits && !self.pipeline.has_deferred() {
            // A replica without followers may have run the batch already.
            self.take_done();
        }
        !self.pipeline.has_deferred() && (!waits || !self.pipeline.has_dispatched())
    }

    /// The row by which a PUBLISH joins the pending commands on data. Without such commands, the session sends the message.
    fn publishes_in_batch(&self, command: &Command, args: Args<'_>) -> Option<&'static Command> {
        let waits_to_publish = |dispatched: &Dispatched| matches!(dispatched, Dispatched::Observer(waiting) if waiting.command.flags.has(Flags::PUBLISHES));
        let is_behind_data = command.flags.has(Flags::PUBLISHES)
            && (self.batch_takes_replies() || self.pipeline.has_dispatched())
            && self.pipeline.waiting_commands().next().is_none()
            && !self.pipeline.dispatched().any(waits_to_publish);
        if !is_behind_data {
            return None;
        }
        let row = message::row(args[0])?;
        matches!(self.decide(row, args, self.options())?, Decision::Run(Destination::Leader)).then_some(row)
    }

    /// Lets the session send the message of a batch that has found another leader. Sent by that one, it could be overtaken by the next message,
    /// which leaves from here.
    async fn publish_in_turn(&mut self, args: Args<'_>, muted: bool) {
        if let Some(command) = crate::command::lookup(args[0]) {
            self.queue_observer(Observer::new(command, args, muted)).await;
        }
    }

    /// Answers a request with an error.
    pub(super) fn refuse_request(&mut self, command: Option<&'static Command>, error: &Error) {
        if let Some(command) = command {
            self.last_command = command.name;
            self.record_rejection(command, error.text());
        }
        let is_exec = command.is_some_and(|command| command.flags.has(Flags::RUNS_TRANSACTION));
        if is_exec && let Some(multi) = self.session.multi.take() {
            self.session.reject_queued_selects(&multi, &self.shared.port);
        }
        self.session.record_refusal(command, error);
        let aborted = (is_exec && !error.text().starts_with(b"EXECABORT")).then(|| {
            let why = String::from_utf8_lossy(error.text());
            Error::owned(format!(
                "EXECABORT Transaction discarded because of: {}",
                why.trim_start_matches("ERR ")
            ))
        });
        let error = aborted.as_ref().unwrap_or(error);
        count_error(&self.shared.port.stats, error.text());
        if !self.session.is_muted() {
            self.reply(|_, _, out| out.error(error.text()));
        }
    }

    /// Counts a command that did not run.
    pub(super) fn record_rejection(&mut self, command: &'static Command, error: &[u8]) {
        self.tally.reject(command);
        self.record_refusal(command, error);
        let stats = &self.shared.port.stats;
        let is_cross_slot = error.starts_with(b"CROSSSLOT ");
        if is_cross_slot {
            stats.record_cross_slot(command, || context(&self.shared, &self.replica).all_databases());
        }
        stats.report_rejection(command, is_cross_slot);
    }

    /// Counts and reports an error that only a request across slots gets. Some libraries hide errors.
    pub(super) fn record_refusal(&mut self, command: &Command, error: &[u8]) {
        if kvorum_keyspace::cross_slot::refusals::is_refusal(error) {
            self.shared.port.stats.cross_slot_refusals.fetch_add(1, Ordering::Relaxed);
            let detail = [b" command=", command.name.as_bytes(), b" error=", error].concat();
            self.session.report_with(Notice::RefusedAcrossSlots, &detail, &self.shared.port);
        }
    }

    /// Counts the error of a keyspace command that no executor has counted.
    pub(super) fn record_error(&mut self, text: &[u8]) {
        count_error(&self.shared.port.stats, text);
        self.close_if_leader_is_needed(text);
    }

    /// Routes a keyspace command: adds it to the batch, holds it, or answers with an error.
    pub(super) async fn run_command(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        options: BatchOptions,
    ) {
        self.uses += 1;
        if self.pipeline.has_deferred() {
            return self.defer_command(command, args, options);
        }
        let Some(decision) = self.decide(command, args, options) else {
            return self.reply(|_, _, out| {
                if !options.muted {
                    route::without_cluster(command, args, out);
                }
            });
        };
        if !matches!(decision, Decision::Refused(_)) {
            self.note_data_command(command);
        }
        // In the log, a kill would find no script, and a walk over all keys would hold up the shard.
        let avoids_log = command.kills_scripts() || command.flags.has(Flags::WALKS_KEYS);
        let refusal = match decision {
            Decision::Run(Destination::Forward) if command.flags.has(Flags::PUBLISHES) => {
                return self.publish_in_turn(args, options.muted).await;
            }
            Decision::Run(Destination::Forward) if self.uses_links(options) => {
                return self.add_to_round(command, args, options).await;
            }
            // The reply of a command that waits would come too late for a call between servers.
            Decision::Run(Destination::Forward) if command.flags.has(Flags::BLOCKING) => {
                Some(route::READ_ONLY.to_owned())
            }
            Decision::Run(destination) if command.flags.has(Flags::BLOCKING) || avoids_log => {
                // Nothing behind it runs before its reply is there, so it goes alone.
                self.close_batch().await;
                if self.pipeline.has_deferred() || avoids_log && self.pipeline.has_dispatched() {
                    return self.defer_command(command, args, options);
                }
                self.add_to_batch(command, args, BatchOptions { destination, ..options }).await;
                return self.close_batch().await;
            }
            Decision::Run(destination) => {
                if destination == Destination::Forward {
                    self.before_forwarding(command, args);
                }
                return self.add_to_batch(command, args, BatchOptions { destination, ..options }).await;
            }
            Decision::Hold => None,
            Decision::Refused(text) => Some(text),
        };
        self.close_batch().await;
        match refusal {
            Some(text) if !self.pipeline.has_deferred() => {
                self.tally.reject(command);
                self.record_error(text.as_bytes());
                if !options.muted {
                    self.reply(|_, _, out| out.error(text.as_bytes()));
                }
            }
            Some(_) => self.defer_command(command, args, options),
            None => {
                self.defer_command(command, args, options);
                self.hold(clock::now());
            }
        }
    }

    /// Runs a command that the session answers. Returns the transaction that is to run for it, if there is one.
    pub(super) fn serve_command(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
    ) -> Option<Box<Prepared>> {
        let since = clock::now();
        if let Some(uplink) = &mut self.uplink {
            uplink.is_stale |=
                !command.flags.has(Flags::PUBLISHES) && !command.flags.has(Flags::BEGINS_TRANSACTION);
        }
        self.note_server_command(command);
        self.publishes |= command.flags.has(Flags::PUBLISHES);
        self.uses += u64::from(command.flags.has(Flags::PUBLISHES));
        let (next, failed) = self.reply(|session, context, out| {
            let mark = out.mark();
            out.reset_counts();
            let next = session.serve(command, args, context, out);
            let error = out.errors().next().map(|(_, text)| text.to_vec());
            // The confirmation of a subscription is a message, not a reply.
            if session.is_muted() && (error.is_some() || !command.flags.has(Flags::SUBSCRIPTION)) {
                out.mute_since(mark);
            }
            (next, error)
        });
        let is_busy = matches!(&next, Next::Later(later) if later.is_busy);
        let is_uncounted = is_uncounted(command);
        let is_counted = is_uncounted || matches!(&next, Next::Later(later) if later.is_counted_by_leader);
        let mut slow = is_busy.then(|| SlowCommand::new(command, args, Duration::ZERO));
        if !is_busy && !is_counted && !matches!(next, Next::Run(_)) {
            let elapsed = clock::since(since);
            self.tally.call(command, 1, elapsed);
            let settings = &self.shared.port.settings;
            if settings.latency_tracking.get() {
                self.tally.latency(command, 1, elapsed + since.saturating_duration_since(self.arrived));
            }
            if settings.slow_after().is_some_and(|after| elapsed >= after) {
                let entry = SlowCommand::new(command, args, elapsed);
                match &next {
                    // It has not started yet, and SLOWLOG GET must not list itself.
                    Next::Later(later) if later.is_remote => slow = Some(entry),
                    _ => self.shared.port.record_slow(entry, &self.client),
                }
            }
        }
        if self.shared.port.is_monitored() {
            self.notify_monitors(command, args);
        }
        if let Some(error) = failed {
            if !is_uncounted {
                self.tally.fail(command, &error);
            }
            count_error(&self.shared.port.stats, &error);
        }
        match next {
            Next::Continue => {}
            Next::Close => self.finishing = true,
            Next::Run(transaction) => return Some(transaction),
            Next::Later(later) => {
                let commands = if is_busy { CommandRuns::of(command) } else { CommandRuns::default() };
                self.queue_later(*later, commands, slow);
            }
        }
        None
    }

    /// Shows a command that the session answers or queues.
    pub(super) fn notify_monitors(&self, command: &'static Command, args: Args<'_>) {
        Announcement { tracker: None, monitors: self.monitors_of(command) }
            .make(&self.shared.port, [(command, self.client.db(), args)]);
    }

    /// Queues a reply that comes later.
    pub(super) fn queue_later(
        &mut self,
        later: DeferredReply,
        commands: CommandRuns,
        slow: Option<SlowCommand>,
    ) {
        self.pipeline.push(Dispatched::Running(Running {
            work: Work::Later(later),
            commands,
            between: Interleaved::default(),
            options: self.options(),
            bytes: 0,
            arrived: self.arrived,
            since: clock::now(),
            slow,
            resumable: None,
        }));
    }

    /// The client's settings for a request that is handled now.
    pub(super) fn options(&self) -> BatchOptions {
        BatchOptions {
            db: self.client.db(),
            readonly: self.client.readonly.is_on(),
            muted: self.session.is_muted(),
            protocol: self.client.protocol(),
            no_touch: self.client.no_touch.is_on(),
            destination: Destination::Leader,
            is_audited: false,
        }
    }

    /// Writes a reply behind those to all earlier requests.
    pub(super) fn reply<T>(
        &mut self,
        write: impl FnOnce(&mut Session, PortContext<'_>, &mut RespSink) -> T,
    ) -> T {
        let protocol = self.client.protocol();
        let write = |session: &mut Session, context: PortContext<'_>, out: &mut RespSink| {
            out.set_protocol(protocol);
            let mark = out.bytes().len();
            (write(session, context, out), out.bytes().len().saturating_sub(mark))
        };
        let (result, bytes) = if self.pipeline.open_batch().is_some() || self.pipeline.round_takes_reply() {
            let mut out = self.sink(protocol);
            let written = write(&mut self.session, context(&self.shared, &self.replica), &mut out);
            if out.is_cut() {
                self.out.append(&mut out);
            } else if let Some(open) = self.pipeline.open_batch_mut() {
                open.between.push(open.batch.len(), out.bytes());
            } else if let Some(round) = self.pipeline.last_round_mut() {
                round.order.push_replies(out.bytes());
            }
            self.recycle(out);
            written
        } else if self.pipeline.is_empty() {
            write(&mut self.session, context(&self.shared, &self.replica), &mut self.out)
        } else if let Some(out) = self.pipeline.last_sink_mut() {
            write(&mut self.session, context(&self.shared, &self.replica), out)
        } else {
            let mut out = self.sink(protocol);
            let written = write(&mut self.session, context(&self.shared, &self.replica), &mut out);
            self.pipeline.push_reply(out);
            written
        };
        self.record_reply_bytes(bytes);
        result
    }

    /// Updates the recent size of a reply.
    pub(super) fn record_reply_bytes(&mut self, bytes: usize) {
        self.reply_bytes = bytes.max((3 * self.reply_bytes + bytes) / 4);
    }
}
