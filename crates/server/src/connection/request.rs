//! Handles one request: asks the session what to do with it, and then queues, routes or answers it.

use super::*;
use crate::client::monitor;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Handles one request. The session already knows whether the client wants its reply.
    pub(super) async fn handle_request(&mut self, args: Args<'_>) {
        if let Some(until) = self.shared.port.pause.holds(None) {
            return self.hold_request(args, until).await;
        }
        let action = self.session.on_request(args, &self.shared.port);
        if let Action::Run(command) | Action::Serve { command, .. } = &action
            && let Some(until) = self.shared.port.pause.holds(Some(self.session.heaviest(command)))
        {
            self.last_command = command.name;
            return self.hold_request(args, until).await;
        }
        let action = match action {
            Action::Run(command) if command.flags.has(Flags::WATCHES) => {
                match self.session.watches.ask(self.client.db(), &args[1..]) {
                    Ok(()) => action,
                    Err(error) => Action::Refuse { command: Some(command), error },
                }
            }
            action => action,
        };
        match action {
            Action::Run(command) => {
                let options = self.options();
                self.last_command = command.name;
                if !self.shared.port.tracking.is_empty() {
                    self.shared.port.tracking.runs(&self.client, command, args);
                }
                // Monitors are told here and not in `run_command`, which runs again when a batch is routed again.
                if !self.shared.port.monitors.is_empty() && !self.is_refused(command, args, options) {
                    self.notify_monitors(command, args);
                }
                self.run_command(command, args, options).await;
            }
            Action::Serve { command, in_order } => {
                self.close_batch().await;
                if !self.deferred.is_empty() || in_order && !self.queue.is_empty() {
                    return self.defer_request(args);
                }
                self.last_command = command.name;
                self.client
                    .meters
                    .argument_bytes
                    .store(args.iter().map(|arg| arg.len()).sum(), Ordering::Relaxed);
                if let Some(transaction) = self.serve_command(command, args) {
                    let (command, args) = transaction.command();
                    if !self.shared.port.tracking.is_empty() {
                        self.shared.port.tracking.runs(&self.client, command, &args);
                    }
                    self.run_command(command, &args, self.options()).await;
                }
            }
            Action::Queue(command) => {
                self.close_batch().await;
                if !self.deferred.is_empty() {
                    return self.defer_request(args);
                }
                self.last_command = command.name;
                self.queue_command(command, args);
            }
            Action::Close => {
                self.close_batch().await;
                self.finishing = true;
            }
            Action::Refuse { command, error } => {
                self.close_batch().await;
                if !self.deferred.is_empty() {
                    return self.defer_request(args);
                }
                if let Some(command) = command {
                    self.tally.reject(command);
                }
                self.session.record_refusal(command);
                count_error(&self.shared.port.stats, error.text());
                let muted = self.session.is_muted();
                if !muted {
                    self.reply(|_, _, out| out.error(error.text()));
                }
            }
        }
    }

    /// Keeps a command for EXEC, unless it is known already that it cannot run here.
    pub(super) fn queue_command(&mut self, command: &'static Command, args: Args<'_>) {
        let waiting = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        let is_data = matches!(command.run, Run::Read(_) | Run::Write(_));
        let refusal = match (&self.replica, &self.view) {
            _ if waiting as u64 > self.request_limit() => Some(TOO_LARGE.to_owned()),
            (Some(replica), Some(view)) if is_data => {
                match route::decide(view, replica.id(), command, args, self.expected_role(self.options())) {
                    Decision::Refused(text) => Some(text),
                    _ => None,
                }
            }
            _ => None,
        };
        match &refusal {
            Some(text) => {
                self.tally.reject(command);
                self.session.record_refusal(Some(command));
                count_error(&self.shared.port.stats, text.as_bytes());
            }
            None => {
                self.session.queue(command, args);
                if !self.shared.port.monitors.is_empty() {
                    self.notify_monitors(command, args);
                }
            }
        }
        if !self.session.is_muted() {
            self.reply(|_, _, out| match refusal {
                Some(text) => out.error(text.as_bytes()),
                None => out.simple("QUEUED"),
            });
        }
    }

    /// How the client uses this replica, which decides about redirects.
    pub(super) fn expected_role(&self, options: BatchOptions) -> ExpectedRole {
        match (self.led, options.readonly) {
            (_, true) => ExpectedRole::Follower,
            (true, false) => ExpectedRole::Leader,
            (false, false) => ExpectedRole::Any,
        }
    }

    /// Whether a command would be answered with an error, as far as is known now.
    pub(super) fn is_refused(&self, command: &Command, args: Args<'_>, options: BatchOptions) -> bool {
        let (Some(replica), Some(view)) = (&self.replica, &self.view) else { return false };
        matches!(
            route::decide(view, replica.id(), command, args, self.expected_role(options)),
            Decision::Refused(_)
        )
    }

    /// Routes a keyspace command: adds it to the batch, holds it, or answers with an error.
    pub(super) async fn run_command(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        options: BatchOptions,
    ) {
        if !self.deferred.is_empty() {
            return self.defer_command(command, args, options);
        }
        let (Some(replica), Some(view)) = (&self.replica, &self.view) else {
            return self.reply(|_, _, out| {
                if !options.muted {
                    route::without_cluster(command, args, out);
                }
            });
        };
        let decision = route::decide(view, replica.id(), command, args, self.expected_role(options));
        if !matches!(decision, Decision::Refused(_)) {
            self.promotion.takes(command);
        }
        let kills = command.flags.has(Flags::KILLS_SCRIPT) || command.flags.has(Flags::KILLS_FUNCTION);
        let refusal = match decision {
            // The route may differ from an earlier attempt: a command that could not be forwarded may run here now, or the reverse.
            // The reply of a command that waits would come too late for a call between servers.
            Decision::Run(Executor::Forward) if command.flags.has(Flags::BLOCKING) => {
                Some(route::READ_ONLY.to_owned())
            }
            Decision::Run(executor) if command.flags.has(Flags::BLOCKING) || kills => {
                // Nothing behind it runs before its reply is there, so it goes alone. A kill that went through the log would find no script.
                self.close_batch().await;
                if !self.deferred.is_empty() || kills && !self.queue.is_empty() {
                    return self.defer_command(command, args, options);
                }
                self.add_to_batch(command, args, BatchOptions { executor, ..options }).await;
                return self.close_batch().await;
            }
            Decision::Run(executor) => {
                return self.add_to_batch(command, args, BatchOptions { executor, ..options }).await;
            }
            Decision::Hold => None,
            Decision::Refused(text) => Some(text),
        };
        self.close_batch().await;
        match refusal {
            Some(text) if self.deferred.is_empty() => {
                self.tally.reject(command);
                count_error(&self.shared.port.stats, text.as_bytes());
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
    ) -> Option<Box<Transaction>> {
        let since = clock::now();
        self.promotion.serves(command, place(&self.shared, &self.replica));
        self.publishes |= command.flags.has(Flags::PUBLISHES);
        let (next, failed) = self.reply(|session, place, out| {
            let mark = out.mark();
            out.reset_counts();
            let next = session.serve(command, args, place, out);
            let error = out.errors().next().map(|(_, text)| text.to_vec());
            if session.is_muted() {
                out.mute_since(mark);
            }
            (next, error)
        });
        let is_busy = matches!(&next, Next::Later(later) if later.is_busy);
        if !is_busy && !matches!(next, Next::Run(_)) {
            let elapsed = clock::since(since);
            self.tally.call(command, 1, elapsed);
            let settings = &self.shared.port.settings;
            if settings.latency_tracking.get() {
                self.tally.latency(command, 1, elapsed + since.saturating_duration_since(self.arrived));
            }
            if settings.slow_after().is_some_and(|after| elapsed >= after) {
                self.shared.port.record_slow(SlowCommand::new(command, args, elapsed), &self.client);
            }
        }
        if !self.shared.port.monitors.is_empty() {
            self.notify_monitors(command, args);
        }
        if let Some(error) = failed {
            self.tally.fail(command);
            count_error(&self.shared.port.stats, &error);
        }
        match next {
            Next::Continue => {}
            Next::Close => self.finishing = true,
            Next::Run(transaction) => return Some(transaction),
            Next::Later(later) => {
                let mut commands = Commands::default();
                if is_busy {
                    commands.push(command);
                }
                let slow = is_busy.then(|| SlowCommand::new(command, args, Duration::ZERO));
                self.queue_later(*later, commands, slow);
            }
        }
        None
    }

    /// The replies that come later, of the requests that are not answered yet.
    pub(super) fn later_replies(&self) -> impl Iterator<Item = &Later> {
        self.queue.iter().filter_map(|dispatched| match dispatched {
            Dispatched::Running(Running { work: Work::Later(later), .. }) => Some(later),
            _ => None,
        })
    }

    /// Whether no request may be handled before the last reply is there.
    pub(super) fn awaits_last(&self) -> bool {
        match self.queue.back() {
            Some(Dispatched::Running(Running { work: Work::Later(later), .. })) => later.is_last,
            // The command may wait for a key.
            Some(Dispatched::Running(Running { commands, .. })) => {
                commands.get(0).is_some_and(|command| command.flags.has(Flags::BLOCKING))
            }
            _ => false,
        }
    }

    pub(super) fn notify_monitors(&self, command: &'static Command, args: Args<'_>) {
        if let Some(line) = monitor::line(&self.client.peer, self.client.db(), command, args) {
            self.shared.port.notify_monitors(&line);
        }
    }

    /// Queues a reply that comes later.
    pub(super) fn queue_later(&mut self, later: Later, commands: Commands, slow: Option<SlowCommand>) {
        self.batches_in_flight += 1;
        self.queue.push_back(Dispatched::Running(Running {
            work: Work::Later(later),
            commands,
            options: self.options(),
            bytes: 0,
            arrived: self.arrived,
            since: clock::now(),
            slow,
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
            executor: Executor::Leads,
        }
    }

    /// Writes a reply behind everything dispatched so far.
    pub(super) fn reply<T>(
        &mut self,
        write: impl FnOnce(&mut Session, PortContext<'_>, &mut RespSink) -> T,
    ) -> T {
        let protocol = self.client.protocol();
        let write = |session: &mut Session, place: PortContext<'_>, out: &mut RespSink| {
            out.set_protocol(protocol);
            let mark = out.bytes().len();
            (write(session, place, out), out.bytes().len().saturating_sub(mark))
        };
        let (result, bytes) = if self.queue.is_empty() && self.deferred.is_empty() {
            write(&mut self.session, place(&self.shared, &self.replica), &mut self.out)
        } else if self.deferred.is_empty()
            && let Some(Dispatched::Done { out, ran: false }) = self.queue.back_mut()
            && out.bytes().len() < SHARED_SINK_BYTES
        {
            write(&mut self.session, place(&self.shared, &self.replica), out)
        } else {
            let mut out = self.sink(protocol);
            let written = write(&mut self.session, place(&self.shared, &self.replica), &mut out);
            if self.deferred.is_empty() {
                self.queue.push_back(Dispatched::Done { out, ran: false });
            } else {
                self.deferred.push_back(Deferred::Reply(out));
            }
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
