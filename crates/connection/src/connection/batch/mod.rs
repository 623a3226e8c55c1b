//! Collects keyspace commands into batches, passes them to the executor or to the leader, and takes their replies.

pub(super) mod blocking;
pub(super) mod caller;
pub(super) mod interleaved;

use super::*;
use crate::executor::submission::{DirectRead, Pipelined};
use crate::executor::{BatchTimes, account, audit_batch, execute, may_be_audited};
use caller::DataPortCaller;

/// Most commands in one batch. It bounds latency and memory; how long the shard's lock is held has a limit of its own.
pub(super) const BATCH_COMMANDS: usize = 256;
/// A batch takes commands until it is this large.
pub(super) const BATCH_BYTES: usize = 256 * 1024;
/// Most bytes that are reserved for a new batch of small commands.
const RESERVED_BYTES: usize = 32 * 1024;
/// Sinks kept for later batches.
pub(super) const SPARE_SINKS: usize = 4;

/// Settings that all commands of one batch share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BatchOptions {
    pub(super) db: u16,
    pub(super) readonly: bool,
    pub(super) muted: bool,
    pub(super) protocol: Protocol,
    /// CLIENT NO-TOUCH: reads do not count as a use of their keys.
    pub(super) no_touch: bool,
    /// Which replica runs it.
    pub(super) destination: Destination,
    /// The audit log has its commands, and must not get them again when they are routed again.
    pub(super) is_audited: bool,
}

/// A batch that still takes commands.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) options: BatchOptions,
    /// When the first command arrived.
    pub(super) arrived: Instant,
    pub(super) batch: Batch,
    pub(super) commands: CommandRuns,
    pub(super) between: Interleaved,
}

impl BatchOptions {
    /// An empty batch for commands with these settings.
    pub(super) fn batch(self) -> Batch {
        let mut batch = Batch::new();
        batch.leave_untouched(self.no_touch);
        batch
    }

    /// The settings with which these commands are routed again after an attempt to run them.
    fn after_attempt(self, commands: &CommandRuns) -> BatchOptions {
        BatchOptions { is_audited: self.is_audited || may_be_audited(commands), ..self }
    }

    /// Whether a command with the `other` settings fits into a batch with these. Only a forwarded batch needs one database.
    fn takes(self, other: BatchOptions) -> bool {
        BatchOptions { db: other.db, ..self } == other
            && (self.db == other.db || self.destination != Destination::Forward)
    }
}

impl Open {
    /// Whether the batch consists only of reads that this replica serves.
    fn is_local_read(&self) -> bool {
        let is_read = match self.options.destination {
            Destination::Leader => self.batch.writes() == 0,
            // The writes that a follower takes are scripts, which run until they write.
            Destination::Follower => true,
            Destination::Forward => false,
        };
        is_read && !self.batch.is_empty() && self.between.is_empty()
    }
}

/// A command of the session that [waits](Timing::Observing) for the earlier requests without holding up later ones.
pub(super) struct Observer {
    pub(super) command: &'static Command,
    pub(super) args: Vec<Vec<u8>>,
    pub(super) muted: bool,
}

impl Observer {
    pub(super) fn new(command: &'static Command, args: Args<'_>, muted: bool) -> Observer {
        Observer { command, args: args.iter().map(|arg| arg.to_vec()).collect(), muted }
    }
}

pub(super) struct Running {
    pub(super) work: Work,
    pub(super) commands: CommandRuns,
    pub(super) between: Interleaved,
    pub(super) options: BatchOptions,
    pub(super) bytes: usize,
    /// When the first request arrived.
    pub(super) arrived: Instant,
    /// When it was dispatched.
    pub(super) since: Instant,
    /// The entry for the slow log, if the command may belong there.
    pub(super) slow: Option<SlowCommand>,
    /// A copy of a blocking command that can continue at the next leader.
    pub(super) resumable: Option<Box<Batch>>,
}

pub(super) enum Work {
    Batch(Pin<Box<dyn Future<Output = Result<Box<BatchOutcome>, Failure>> + Send>>),
    Later(DeferredReply),
}

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(super) async fn add_to_batch(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        options: BatchOptions,
    ) {
        let limit = (UNSENT_BYTES / self.reply_bytes.max(1)).clamp(1, BATCH_COMMANDS);
        let bytes: usize = args.iter().map(|arg| arg.len()).sum();
        let full = self.pipeline.open_batch().is_some_and(|open| {
            !open.options.takes(options)
                || open.batch.len() >= limit
                || open.batch.size_bytes() + bytes > BATCH_BYTES
        });
        if full || self.pipeline.round().is_some() {
            self.close_batch().await;
            if self.pipeline.has_deferred() || self.pipeline.round().is_some() {
                return self.defer_command(command, args, options);
            }
        }
        let open = self.pipeline.open_batch_or_insert_with(|| {
            let mut batch = options.batch();
            let mut reserved = self.unread.min(RESERVED_BYTES);
            // Growing would copy large commands again. Spare capacity is not charged, so this needs free memory.
            if self.unread > reserved && self.shared.port.server.allowance.is_mostly_free() {
                reserved = self.unread.min(bytes.saturating_mul(limit)).clamp(reserved, BATCH_BYTES);
            }
            batch.reserve(reserved);
            Open {
                options,
                arrived: self.arrived,
                batch,
                commands: CommandRuns::default(),
                between: Interleaved::default(),
            }
        });
        open.batch.push(command, options.db, args);
        open.commands.push(command);
        if open.batch.size_bytes() > BATCH_BYTES {
            // Dispatched at once, so that the bytes in flight are known before the next request is handled.
            self.close_batch().await;
        }
    }

    /// Whether a batch is being filled whose replies will not be there at once, so that replies of the session can stand in it.
    pub(super) fn batch_takes_replies(&self) -> bool {
        if let Some(round) = self.pipeline.open_round() {
            return !round.order.is_full();
        }
        self.pipeline.open_batch().is_some_and(|open| {
            let is_submitted = match open.options.destination {
                Destination::Leader => open.batch.writes() > 0 || self.pipeline.has_dispatched(),
                Destination::Forward => true,
                Destination::Follower => false,
            };
            is_submitted && open.between.len() < BATCH_BYTES
        })
    }

    /// Dispatches the batch or round that is being filled, if there is one.
    pub(super) async fn close_batch(&mut self) {
        if self.pipeline.round().is_some() {
            self.start_round(true).await;
        }
        let Some(open) = self.pipeline.open_batch() else { return };
        // `arrived` already belongs to a later request.
        let arrived = std::mem::replace(&mut self.arrived, open.arrived);
        if open.is_local_read() && !self.pipeline.has_dispatched() {
            // Boxed, because it would enlarge the future of every request.
            Box::pin(self.read()).await;
        } else if poll_fn(|cx| Poll::Ready(self.dispatch(cx))).await {
            // Clients that waited for a key get their replies before the one that served them, as in Redis.
            tokio::task::yield_now().await;
        }
        self.arrived = arrived;
    }

    /// Submits, forwards, defers or rejects the open batch. Returns whether blocked clients were served meanwhile.
    fn dispatch(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(Open { options, arrived, mut batch, commands, between }) = self.pipeline.take_open_batch()
        else {
            return false;
        };
        if batch.is_empty() {
            self.reply(|_, _, out| between.merge(&[], out));
            return false;
        }
        if options.destination != Destination::Leader && self.pipeline.has_dispatched() {
            // Waits for its turn, because the leader could not tell in which order this server sent the batches.
            self.defer_batch(batch, between, options);
            return false;
        }
        if self.pipeline.has_lost_order() && batch.writes() > 0 {
            let out = self.refuse(&batch, &between, options);
            self.pipeline.push_reply(out);
            return false;
        }
        if self.pipeline.is_settled() {
            batch.comes_next();
        }
        let resumable = self.copy_if_resumable(&batch, &commands);
        let bytes = batch.size_bytes() + between.len();
        let out = self.sink(options.protocol);
        let Some(replica) = &self.replica else { return false };
        let since = clock::now();
        let mut work: Pin<Box<dyn Future<Output = _> + Send>> = if options.destination == Destination::Forward
        {
            // The leader does not learn who the client is.
            if !options.is_audited {
                audit_batch(|| Arc::clone(&self.client), &batch);
            }
            Box::pin(replica.forward(options.db, batch, out))
        } else {
            let shared = Arc::clone(&self.shared);
            let client = Arc::clone(&self.client);
            let replica = Arc::clone(replica);
            let addressing = self.session.addressing;
            let commands = commands.clone();
            Box::pin(async move {
                let caller = DataPortCaller::new(&shared, &client, addressing, options);
                let times = BatchTimes { arrived, started: since };
                execute(&caller, &mut batch, &commands, times, Pipelined { replica: &*replica, out }).await
            })
        };
        let served = replica.served_waiters();
        // The first poll decides the batch's place in the order.
        let first = work.as_mut().poll(cx);
        let has_served_waiters = replica.served_waiters() != served;
        let running = Running {
            work: Work::Batch(work),
            commands,
            between,
            options,
            bytes,
            arrived,
            since,
            slow: None,
            resumable,
        };
        let dispatched = match first {
            Poll::Pending => Dispatched::Running(running),
            Poll::Ready(outcome) => self.settle(running, outcome),
        };
        self.pipeline.push(dispatched);
        has_served_waiters
    }

    /// Runs the open batch of reads directly. No earlier request is pending, so the replies go right behind the others.
    async fn read(&mut self) {
        let Some(Open { options, arrived, mut batch, mut commands, .. }) = self.pipeline.take_open_batch()
        else {
            return;
        };
        let Some(replica) = &self.replica else { return };
        let since = clock::now();
        self.out.set_protocol(options.protocol);
        self.out.watch_for_slow(self.shared.port.settings.slow_after());
        self.out.take_at_most(Some(UNSENT_BYTES));
        self.out.belongs_to(self.client.id, || Arc::clone(&self.shared) as Arc<dyn OpenPort>);
        self.out.user = self.client.if_restricted(Arc::clone);
        self.out.reset_counts();
        let mark = self.out.mark();
        let caller = DataPortCaller::new(&self.shared, &self.client, self.session.addressing, options);
        let on_follower =
            (options.destination == Destination::Follower).then(|| self.arrivals.latest().unwrap_or(since));
        let submission = DirectRead { replica: &**replica, on_follower, out: &mut self.out };
        let times = BatchTimes { arrived, started: since };
        let has_run = {
            let mut read = pin!(execute(&caller, &mut batch, &commands, times, submission));
            let socket = self.wire.socket().descriptor();
            poll_fn(|cx| {
                let outcome = read.as_mut().poll(cx);
                if let Some(socket) = socket.as_ref().filter(|_| outcome.is_pending()) {
                    self.shared.port.long_reads.watch(&self.client, socket);
                }
                outcome.map(|outcome| outcome.is_ok())
            })
            .await
        };
        self.out.take_at_most(None);
        if !has_run {
            debug_assert_eq!(batch.len(), commands.len(), "a direct read leaves its batch intact");
            self.defer_batch(batch, Interleaved::default(), options.after_attempt(&commands));
            // Held since the read began, because asking the majority in vain took time already.
            return self.hold(since);
        }
        self.has_leader();
        let done = self.out.replies();
        if done < batch.len() {
            // The replies are large. The remaining commands run when the client has taken these replies.
            let mut rest = options.batch();
            for (command, db, args) in batch.commands_from(done) {
                rest.push(command, db, &args);
            }
            self.defer_batch(rest, Interleaved::default(), options.after_attempt(&commands));
            commands.truncate(done);
        }
        let mut out = std::mem::take(&mut self.out);
        self.finish_replies(&mut out, mark, &commands, options);
        self.out = out;
    }

    /// Polls pending outcomes from the oldest batch on, which is also the order in which batches enter the log.
    pub(super) fn poll_running(&mut self, cx: &mut Context<'_>) -> bool {
        let mut progress = self.pipeline.round().is_some() && self.poll_rounds(cx);
        for index in 0..self.pipeline.dispatched().len() {
            let Some(running) = self.pipeline.running_mut(index) else { continue };
            let outcome = match &mut running.work {
                Work::Batch(batch) => batch.as_mut().poll(cx),
                Work::Later(later) => {
                    let Poll::Ready(reply) = later.poll(cx) else { continue };
                    if let Some(mut slow) = running.slow.take() {
                        if later.is_busy {
                            slow.took = clock::since(running.since);
                        }
                        self.shared.port.record_slow(slow, &self.client);
                    }
                    let mut out = Box::new(BatchOutcome::new(running.options.protocol));
                    reply(&mut out);
                    Poll::Ready(Ok(out))
                }
            };
            if let Poll::Ready(outcome) = outcome {
                progress = true;
                let running = self.pipeline.start_settling(index);
                let next = self.settle(running, outcome);
                self.pipeline.finish_settling(index, next);
            }
        }
        progress
    }

    /// CLIENT UNBLOCK: ends the wait of the first command that it can reach.
    pub(super) fn unblock(&mut self, how: Unblock) {
        if let Some(round) = self.pipeline.round_mut().filter(|round| round.commands.is_blocking()) {
            round.commands.unblock(how == Unblock::Error);
        } else if let Some(later) = self.pipeline.first_unblockable_mut() {
            later.unblock(how == Unblock::Error);
        } else if self.is_about_to_block() {
            self.early_unblock = Some(how);
        }
    }

    /// Whether a blocking command is being replicated, or is held until there is a leader.
    pub(super) fn is_about_to_block(&self) -> bool {
        match self.pipeline.dispatched().next_back() {
            Some(Dispatched::Running(Running { work: Work::Batch(_), commands, .. })) => {
                commands.is_blocking()
            }
            _ => self.pipeline.defers_blocking_command(),
        }
    }

    /// Processes the outcome of a batch.
    pub(super) fn settle(
        &mut self,
        running: Running,
        outcome: Result<Box<BatchOutcome>, Failure>,
    ) -> Dispatched {
        let outcome = match outcome {
            Ok(mut out) => match out.take_waiter() {
                Some(waiter) => {
                    let running = Running { slow: out.take_slow().pop(), ..running };
                    return Dispatched::Running(self.wait(running, waiter));
                }
                None => match self.resume(&running, &out) {
                    Some(batch) => Err(Failure::NotLeader(batch)),
                    None => Ok(out),
                },
            },
            Err(Failure::Paused { batch, .. }) => Err(self.review_paused(batch)),
            failure => failure,
        };
        let waited = matches!(&running.work, Work::Later(later) if later.is_idle);
        let is_accounted = matches!(running.work, Work::Batch(_)) && outcome.is_ok();
        let Running { commands, between, options, arrived, since, .. } = running;
        let times = if waited { BatchTimes::now() } else { BatchTimes { arrived, started: since } };
        if options.destination == Destination::Forward {
            self.after_forwarding();
        }
        let (mut out, ran) = match outcome {
            Ok(out) => {
                self.pipeline.record_success(&commands);
                (out, true)
            }
            Err(Failure::NotLeader(batch) | Failure::Paused { batch, .. }) => {
                let options = options.after_attempt(&commands);
                return Dispatched::Returned { batch, between, options, arrived: times.arrived };
            }
            Err(Failure::Unknown) => {
                self.pipeline.record_unknown_outcome(options.destination);
                self.finishing |= self.pipeline.has_lost_order();
                let unknown = &self.shared.port.stats.unknown_outcomes;
                unknown.fetch_add(commands.len() as u64, Ordering::Relaxed);
                (self.errors(commands.len(), route::UNKNOWN, options), true)
            }
            // The same error as after the hold time.
            Err(Failure::NotRun | Failure::CrossSlot(_)) => {
                (self.rejections(&commands, route::CLUSTER_DOWN, options), false)
            }
            Err(Failure::Refused(text)) => (self.rejections(&commands, &text, options), false),
        };
        self.early_unblock.take_if(|_| commands.is_blocking());
        self.has_leader();
        if !is_accounted {
            let caller = DataPortCaller::new(&self.shared, &self.client, self.session.addressing, options);
            account(&caller, &commands, &mut out, times);
        } else if options.destination == Destination::Forward {
            self.client.meters.commands.fetch_add(commands.len() as u64, Ordering::Relaxed);
        }
        self.finish_replies(&mut out, 0, &commands, options);
        Dispatched::Done { out: self.merged(out, &between), ran }
    }

    /// The replies of a batch that the shard did not accept.
    fn rejections(
        &mut self,
        commands: &CommandRuns,
        reason: &str,
        options: BatchOptions,
    ) -> Box<BatchOutcome> {
        let mut out = self.sink(options.protocol);
        for (command, times) in commands.runs() {
            let error = kvorum_keyspace::command::transaction::rejected(command, reason.as_bytes());
            for _ in 0..times {
                out.error(&error);
            }
        }
        out
    }

    /// The replies of a batch with those of the session between them.
    fn merged(&mut self, replies: Box<BatchOutcome>, between: &Interleaved) -> Box<BatchOutcome> {
        if between.is_empty() || replies.is_cut() {
            return replies;
        }
        let mut out = self.sink(replies.protocol());
        between.merge(replies.bytes(), &mut out);
        self.recycle(replies);
        out
    }

    /// Applies the outcome of a batch to the connection. Its replies begin at `mark`.
    fn finish_replies(
        &mut self,
        out: &mut BatchOutcome,
        mark: usize,
        commands: &CommandRuns,
        options: BatchOptions,
    ) {
        let total = commands.len().max(1);
        debug_assert_eq!(out.replies(), total, "one reply for each command");
        out.take_watched().into_iter().for_each(|watched| self.session.watches.note(watched));
        self.publishes |= out.take_has_published();
        for publication in out.take_publications() {
            self.publish(publication);
        }
        for (_, error) in out.errors() {
            self.close_if_leader_is_needed(error);
        }
        let bytes = out.bytes().len() - mark;
        self.record_reply_bytes(bytes / total);
        let is_suppressed = !commands.is_empty() && self.session.record_outcome(&out.bytes()[mark..]);
        if options.muted || is_suppressed {
            out.mute_since(mark);
        }
    }

    /// Moves replies that are next in order to `out`.
    pub(super) fn take_done(&mut self) {
        while let Some(next) = self.pipeline.pop_ready() {
            match next {
                Dispatched::Done { out, .. } => self.take_replies(out),
                Dispatched::Observer(observer) => self.observe(observer),
                Dispatched::Overtaken { batch, between, options } => {
                    let out = self.refuse(&batch, &between, options);
                    self.take_replies(out);
                }
                _ => unreachable!("the entry is not ready"),
            }
        }
    }

    /// Moves replies that are next in order to `out`, and holds or fails the batches that found no leader.
    pub(super) fn advance(&mut self) {
        self.take_done();
        let needs_leader = self.pipeline.resolve_returned();
        self.take_done();
        if needs_leader {
            self.hold(clock::now());
        }
    }

    /// The same error for each of `commands` commands.
    pub(super) fn errors(&mut self, commands: usize, text: &str, options: BatchOptions) -> Box<BatchOutcome> {
        let mut out = self.sink(options.protocol);
        (0..commands).for_each(|_| out.error(text.as_bytes()));
        out
    }

    /// The replies to a batch that will not run, because it has found no leader.
    pub(super) fn refuse(
        &mut self,
        batch: &Batch,
        between: &Interleaved,
        options: BatchOptions,
    ) -> Box<BatchOutcome> {
        for (command, ..) in batch.commands() {
            self.early_unblock.take_if(|_| command.flags.has(Flags::BLOCKING));
            self.tally.reject(command);
            count_error(&self.shared.port.stats, route::CLUSTER_DOWN.as_bytes());
        }
        let errors = self.errors(if options.muted { 0 } else { batch.len() }, route::CLUSTER_DOWN, options);
        self.merged(errors, between)
    }

    /// Appends replies that are next in order.
    pub(super) fn take_replies(&mut self, mut out: Box<BatchOutcome>) {
        self.has_new_replies = true;
        self.out.append(&mut out);
        self.recycle(out);
    }

    /// Keeps a sink for later use.
    pub(super) fn recycle(&mut self, mut out: Box<BatchOutcome>) {
        if self.spare.len() < SPARE_SINKS {
            out.clear();
            self.spare.push(out);
        }
    }

    /// An empty sink.
    pub(super) fn sink(&mut self, protocol: Protocol) -> Box<BatchOutcome> {
        let mut out = self.spare.pop().unwrap_or_default();
        out.set_protocol(protocol);
        out.limit(self.reply_limit(), || self.shared.port.server.allowance.meter());
        out.watch_for_slow(self.shared.port.settings.slow_after());
        out.belongs_to(self.client.id, || Arc::clone(&self.shared) as Arc<dyn OpenPort>);
        out.user = self.client.if_restricted(Arc::clone);
        out
    }
}
