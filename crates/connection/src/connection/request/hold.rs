//! Keeps requests that cannot run now, and routes them again later.

use crate::acl;
use crate::connection::*;
use crate::port::pause::WriteFilter;
use kvorum_keyspace::command::transaction;

/// A held connection looks for the leader at least this often.
pub(in crate::connection) const HOLD_INTERVAL: Duration = Duration::from_millis(25);

/// Longest wait of a request for the map of slots while a dead leader is replaced.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(250);

/// Why a connection holds requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::connection) enum Hold {
    /// The shard has no leader. The client has been held since then.
    Leaderless(Instant),
    /// The port's gate is closed (CLIENT PAUSE, DEBUG SLEEP).
    Pause,
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Waits a moment for the successors of leaders that have just died, unless other requests are pending. A client asks for the map of slots
    /// when it has lost a connection, and would be sent to the dead leader again.
    pub(in crate::connection) async fn await_successors(&mut self) {
        let is_alone = self.pipeline.is_empty();
        if let Some(replica) = self.replica.as_ref().filter(|_| is_alone) {
            let _ = tokio::time::timeout(SUCCESSOR_TIMEOUT, replica.dead_leaders_replaced()).await;
            self.refresh_view();
        }
    }

    /// Whether the deferred entries may be processed now.
    pub(in crate::connection) fn may_take_up_deferred(&self) -> bool {
        self.pipeline.can_resume() && self.retry.is_none() && self.may_take_replies()
    }

    /// Routes the deferred entries. Requires [`Self::may_take_up_deferred`].
    pub(in crate::connection) async fn take_up_deferred(&mut self) {
        // The user of a killed client may have been deleted since its commands were admitted.
        if self.client.is_killed() {
            return;
        }
        if !self.draining && self.has_timed_out() {
            // Checked before the batch is routed again, because a leader without a majority accepts a batch and returns it only later.
            self.give_up_hold();
        }
        self.held.take_if(|held| *held == Hold::Pause);
        let arrived = self.pipeline.deferred_since();
        self.arrived = self.room_since.map_or(arrived, |room| room.max(arrived));
        let mut rest = self.pipeline.take_deferred();
        while !self.pipeline.has_deferred()
            && let Some(next) = rest.pop_front()
        {
            match next {
                Deferred::Reply(out) if self.pipeline.is_empty() => self.take_replies(out),
                Deferred::Reply(out) => {
                    self.close_batch().await;
                    self.pipeline.push_reply(out);
                }
                Deferred::Observer(observer) => self.queue_observer(observer).await,
                Deferred::Request { args, muted } => {
                    let args: SmallVec<&[u8], 8> = args.iter().map(Vec::as_slice).collect();
                    self.session.resume(muted);
                    self.handle_request(&args).await;
                }
                Deferred::Batch { batch, between, options }
                    if !self.draining && self.is_paused(&batch).is_some() =>
                {
                    self.close_batch().await;
                    let until = self.is_paused(&batch);
                    self.defer_batch(batch, between, options);
                    if let Some(until) = until
                        && self.retry.is_none()
                    {
                        self.hold_for_pause(until);
                    }
                }
                Deferred::Batch { batch, between, options } => {
                    self.route_again(&batch, &between, options).await
                }
            }
        }
        // A round stays open for the next requests, which would otherwise have to wait for it.
        if !rest.is_empty() || self.pipeline.open_round().is_none() {
            self.close_batch().await;
        }
        self.pipeline.restore_deferred(rest);
        if self.retry.is_some() && (self.draining || self.has_timed_out()) {
            self.give_up_hold();
        }
        if self.retry.is_none() && self.pipeline.is_empty() {
            self.held = None;
        }
    }

    /// Puts a command of the session behind all pending requests.
    pub(in crate::connection) async fn queue_observer(&mut self, observer: Observer) {
        self.close_batch().await;
        self.pipeline.push_observer(observer);
    }

    /// Routes each command of a batch.
    async fn route_again(&mut self, batch: &Batch, between: &Interleaved, options: BatchOptions) {
        self.reply_again(between.after(0)).await;
        for (commands, (command, db, args)) in (1..).zip(batch.commands()) {
            let options = BatchOptions { db, ..options };
            if self.may_take_replies() {
                self.run_command(command, &args, options).await;
            } else {
                // The client must take some replies before more are produced.
                self.close_batch().await;
                self.defer_command(command, &args, options);
            }
            self.reply_again(between.after(commands)).await;
        }
    }

    /// Puts replies of the session behind the commands that were routed so far.
    async fn reply_again(&mut self, replies: &[u8]) {
        if replies.is_empty() {
            return;
        }
        self.may_answer(false).await;
        match self.pipeline.last_deferred_mut() {
            Some(Deferred::Batch { batch, between, .. }) => between.push(batch.len(), replies),
            _ => self.reply(|_, _, out| out.append_raw(replies)),
        }
    }

    /// The shard has a leader: a later hold begins anew.
    pub(in crate::connection) fn has_leader(&mut self) {
        self.held.take_if(|held| matches!(held, Hold::Leaderless(_)));
    }

    pub(in crate::connection) fn has_timed_out(&self) -> bool {
        let settings = &self.shared.port.settings;
        let mut timeout = settings.failover_hold();
        if self.is_cut_off() {
            // No leader can be elected on this side of the partition, and the other side may already serve the client.
            // So the client waits no longer than an election takes.
            timeout = timeout.min(Duration::from_millis(settings.start.election_timeout_max_ms));
        }
        matches!(self.held, Some(Hold::Leaderless(since)) if clock::since(since) >= timeout)
    }

    /// Whether this server reaches too few others for its shard to have a leader among them.
    fn is_cut_off(&self) -> bool {
        let (Some(view), Some(replica)) = (&self.view, &self.replica) else { return false };
        view.topology.replica(replica.id()).is_some_and(|(shard, _)| view.is_cut_off_from(shard))
    }

    /// The hold time is over: answers the held commands with an error.
    pub(in crate::connection) fn give_up_hold(&mut self) {
        self.retry = None;
        self.held = None;
        let mut rest = self.pipeline.take_deferred();
        while let Some(next) = rest.pop_front() {
            let out = match next {
                Deferred::Batch { batch, between, options } => self.refuse(&batch, &between, options),
                Deferred::Reply(out) => out,
                Deferred::Observer(observer) => {
                    self.pipeline.push_observer(observer);
                    continue;
                }
                // A request that is not batched yet stays deferred, and gets its own hold time.
                Deferred::Request { .. } => {
                    rest.push_front(next);
                    break;
                }
            };
            if self.pipeline.has_dispatched() {
                self.pipeline.push_reply(out);
            } else {
                self.take_replies(out);
            }
        }
        self.pipeline.restore_deferred(rest);
    }

    /// Holds the client until there may be a leader. Its wait counts from `since`, unless it is held already.
    pub(in crate::connection) fn hold(&mut self, since: Instant) {
        let Some(replica) = &self.replica else { return };
        if !matches!(self.held, Some(Hold::Leaderless(_))) {
            self.held = Some(Hold::Leaderless(since));
            self.shared.port.stats.holds.fetch_add(1, Ordering::Relaxed);
        }
        let change = replica.leadership_changes();
        self.retry = Some(Box::pin(async move {
            let _ = tokio::time::timeout(HOLD_INTERVAL, change).await;
        }));
    }

    /// Decides whether a batch that a paused leader has returned is routed again. A pause has no time limit, so
    /// the batch would otherwise delay a shutdown, and outlive the permissions of its user.
    pub(in crate::connection) fn review_paused(&mut self, batch: Batch) -> Failure {
        if self.draining {
            return Failure::NotRun;
        }
        let mut denial = None;
        let mut check = |db: u16, args: Args<'_>| {
            if let Some(top) = crate::command::lookup(args[0]).filter(|_| denial.is_none()) {
                denial =
                    self.session.permit_in(db, top, args, acl::Context::Request, &self.shared.port).err();
            }
        };
        for (command, db, args) in batch.commands() {
            if !command.transaction {
                check(db, &args);
                continue;
            }
            for packed in &args[2..] {
                if let Ok(transaction::Part::Data(_, db, args)) = transaction::part(packed) {
                    check(db, &args);
                }
            }
        }
        if let Some(error) = denial {
            return Failure::Refused(String::from_utf8_lossy(error.text()).into_owned().into());
        }
        // There is a leader, so a pause that outlasts the hold time must not end in CLUSTERDOWN.
        self.held = Some(Hold::Leaderless(clock::now()));
        Failure::NotLeader(batch)
    }

    /// Holds a request until the gate opens, and handles it again then.
    pub(in crate::connection) async fn hold_request(&mut self, args: Args<'_>, until: Instant) {
        self.close_batch().await;
        if self.draining && !self.pipeline.has_deferred() {
            // The port closes, so a held client gets an error.
            count_error(&self.shared.port.stats, route::CLUSTER_DOWN.as_bytes());
            return self.reply(|session, _, out| {
                if !session.is_muted() {
                    out.error(route::CLUSTER_DOWN.as_bytes());
                }
            });
        }
        let first = !self.pipeline.has_deferred();
        self.defer_request(args);
        if first {
            self.hold_for_pause(until);
        }
    }

    fn hold_for_pause(&mut self, until: Instant) {
        self.held = Some(Hold::Pause);
        self.retry = Some(Box::pin(self.shared.port.pause.changed(until)));
    }

    /// Until when the gate holds a command of this batch, if it does.
    fn is_paused(&self, batch: &Batch) -> Option<Instant> {
        self.shared.port.pause.holds_batch(batch, || self.write_filter())
    }

    /// Until when the gate holds this request, if it does.
    pub(in crate::connection) fn is_request_paused(
        &self,
        command: &Command,
        args: Args<'_>,
    ) -> Option<Instant> {
        self.shared.port.pause.holds_requests(|| self.session.may_write(command, args, &self.write_filter()))
    }

    fn write_filter(&self) -> WriteFilter {
        context(&self.shared, &self.replica).write_filter()
    }

    fn defer(&mut self, deferred: Deferred) {
        self.pipeline.defer(deferred, self.arrived);
    }

    pub(in crate::connection) fn defer_batch(
        &mut self,
        batch: Batch,
        between: Interleaved,
        options: BatchOptions,
    ) {
        self.defer(Deferred::Batch {
            batch,
            between,
            options: BatchOptions { destination: Destination::Leader, ..options },
        });
    }

    pub(in crate::connection) fn defer_command(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        options: BatchOptions,
    ) {
        let options = BatchOptions { destination: Destination::Leader, ..options };
        if let Some(Deferred::Batch { batch, options: same, .. }) = self.pipeline.last_deferred_mut()
            && *same == (BatchOptions { db: same.db, ..options })
        {
            return batch.push(command, options.db, args);
        }
        let mut batch = options.batch();
        batch.push(command, options.db, args);
        self.defer(Deferred::Batch { batch, between: Interleaved::default(), options });
    }

    pub(in crate::connection) fn defer_request(&mut self, args: Args<'_>) {
        let args = args.iter().map(|arg| arg.to_vec()).collect();
        self.defer(Deferred::Request { args, muted: self.session.is_muted() });
    }
}
