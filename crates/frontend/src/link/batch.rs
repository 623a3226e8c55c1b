//! Runs one batch of a link, from its validation to its status.

use super::origin::{Origin, usual_bytes};
use super::part::Prepare;
use super::turns::RunningTurn;
use super::validate::{Checked, Rejection, Validator};
use super::{Link, call, cross_slot, part};
use crate::executor::submission::{Coordinated, InLinkTask};
use kvorum_cluster::{Mandate, Mode};
use kvorum_connection::acl::User;
use kvorum_connection::client::auth::blocked::PermissionWatch;
use kvorum_connection::client::tracking::TrackingFeed;
use kvorum_connection::command;
use kvorum_connection::executor::{BatchCaller, BatchTimes, CommandRuns, execute};
use kvorum_connection::port::backend::{Failure, own};
use kvorum_connection::port::in_flight::Cancellation;
use kvorum_connection::port::outcome::BatchOutcome;
use kvorum_connection::stats::Tally;
use kvorum_endpoint::round::CROSS_SLOT;
use kvorum_endpoint::wire::{BatchRequest, Frame, PART_BYTES, Request, Status};
use kvorum_endpoint::{Outcome, Replies, Scope};
use kvorum_keyspace::command::{routed, transaction};
use kvorum_keyspace::{ArgVec, Command, DATABASES, Error, Keyspace, ScriptSlots, Sink, argv};
use kvorum_node::{Shard, ShardSession};
use kvorum_replica::{Batch, Served, Stage, Turn, Waiter};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const UNKNOWN_USER: Error = Error::new("NOPERM the user of this connection no longer exists");
/// The interval between attempts to end a wait, for example while a script keeps the shard busy.
const STOP_INTERVAL: Duration = Duration::from_millis(100);
/// How long a batch waits for the pinned databases or for `cross-slot`, and how often it looks.
pub(super) const ENABLING_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const ENABLING_INTERVAL: Duration = Duration::from_millis(10);

/// A batch and the link that it arrived on.
pub(super) struct Job<'a> {
    pub(super) link: &'a Link,
    pub(super) request: &'a BatchRequest<'a>,
    /// That of the request, if this leader accepts it.
    scope: &'a Scope,
    shard: &'a Shard,
    /// Weak, because the session closes when the handler drops it.
    pub(super) session: Weak<ShardSession>,
    turn: Option<&'a Turn>,
}

/// Runs the batch in a frame.
pub(super) async fn run(
    link: Arc<Link>,
    session: Weak<ShardSession>,
    frame: Frame,
    running: Option<RunningTurn>,
) -> Status {
    let Ok(Request::Batch(request)) = Request::decode(&frame) else {
        return Status::NotRun;
    };
    let mut scope = &request.scope;
    if !matches!(scope, Scope::Slot) && !Box::pin(cross_slot::is_enabled(&link)).await {
        if scope.is_cluster() {
            return Stop::Refused(CROSS_SLOT).into();
        }
        scope = &Scope::Slot;
    }
    let turn = running.as_ref().map(|running| &running.turn);
    if turn.is_some_and(|turn| turn.previous_stage() == Stage::Failed) {
        return Status::NotRun;
    }
    let job = Job { link: &link, request: &request, scope, shard: &link.shard, session, turn };
    if request.databases.iter().any(|db| (link.databases()..DATABASES).contains(db))
        && let Err(stop) = Box::pin(job.await_databases()).await
    {
        return stop.into();
    }
    let ended = if request.is_call { Box::pin(call::run(&job)).await } else { job.run().await };
    let mut status = ended.map_or_else(Status::from, Status::Done);
    if let Some(running) = running {
        running.end(&mut status);
    }
    status
}

/// Why a batch has no replies.
pub(super) enum Stop {
    NotRun,
    InDoubt,
    Cancelled,
    Refused(Error),
}

impl From<Stop> for Status {
    fn from(stop: Stop) -> Status {
        match stop {
            Stop::NotRun => Status::NotRun,
            Stop::InDoubt => Status::InDoubt,
            Stop::Cancelled => Status::Done(Outcome::Cancelled),
            Stop::Refused(error) => {
                Status::Done(Outcome::Refused(String::from_utf8_lossy(error.text()).into()))
            }
        }
    }
}

impl<'a> Job<'a> {
    async fn run(&self) -> Result<Outcome, Stop> {
        // Permissions may change during a pause, so each attempt begins with the checks.
        loop {
            let mut origin = self.origin().await?;
            let Checked { mut batch, commands, rejections, first_multi_slot_write, features } =
                self.check(&origin)?;
            features.record(&origin.port.server.standalone_uses, || origin.client().label());
            let is_whole = batch.len() == self.request.databases.len();
            if self.request.part.is_some() && !(is_whole && kvorum_node::can_be_logged_whole(&batch)) {
                return Err(part::DECLINE);
            }
            if batch.is_empty() {
                self.await_previous(Stage::Read).await?;
                let mut outcome = self.reject(&origin, rejections);
                // A rejection does not depend on any key.
                self.report_last_change(&commands, &mut outcome);
                return Ok(outcome);
            }
            // A migration assigns each write to one slot.
            if let Some(index) = first_multi_slot_write.filter(|_| self.shard.is_sending_slots()) {
                return Ok(Outcome::NeedsCoordinator(index));
            }
            if self.request.checks_scripts && self.lacks_script(&batch) {
                return Ok(Outcome::MissingScript);
            }
            self.bind_to_session(&mut batch, &commands, &origin)?;
            origin.feed = self.tracking_feed(&origin);
            // Other batches wait with their sink, whose room no meter would count.
            let is_read = batch.writes() == 0 && !self.scope.is_cluster() && self.request.part.is_none();
            let mandate = self.take_turn(&mut batch, is_read).await?;
            let reply_bytes = if is_read { self.link.read_reply_bytes.load(Ordering::Relaxed) } else { 0 };
            let mut out = self.sink_for(&origin, reply_bytes.saturating_mul(batch.len()));
            if batch.writes() > 0 {
                out.abandonment =
                    Some(self.link.in_flight.abandonment(self.request.tag, self.request.session));
            }
            out.crosses_slots = !matches!(self.scope, Scope::Slot | Scope::Cluster { .. });
            if matches!(self.scope, Scope::Declared) {
                out.script_slots = ScriptSlots::Declared;
            }
            let ended = if let Some(options) = self.request.part {
                let user = origin.user_name();
                let submission = Prepare { link: self.link, request: self.request, options, user, out };
                Box::pin(execute(&origin, &mut batch, &commands, BatchTimes::now(), submission)).await
            } else if let Scope::Cluster { watched_on } = self.scope {
                out.reads_other_shards();
                let submission =
                    Coordinated { shard: self.shard, watched_on, is_tracking: self.request.tracking, out };
                Box::pin(execute(&origin, &mut batch, &commands, BatchTimes::now(), submission)).await
            } else {
                let submission = InLinkTask {
                    shard: self.shard,
                    large_replies: &self.link.large_replies,
                    allowance: &origin.port.server.allowance,
                    cancelled: self.cancelled(Cancellation::StopBlocking),
                    out,
                };
                execute(&origin, &mut batch, &commands, BatchTimes::now(), submission).await
            };
            let until = match ended {
                Ok(mut out) => {
                    let Some(waiter) = out.take_waiter() else {
                        if is_read {
                            let mean = out.bytes().len() / out.replies().max(1);
                            self.link.read_reply_bytes.store(mean, Ordering::Relaxed);
                        }
                        let mut outcome = origin.take_replies(&mut out);
                        if self.scope.reports_quiet() {
                            self.report_quiet(&commands, &mut outcome);
                        }
                        self.report_last_change(&commands, &mut outcome);
                        self.report_provisos(&commands, mandate, &mut outcome);
                        return Ok(outcome);
                    };
                    return Box::pin(self.finish_blocked(&origin, &commands, waiter, out)).await;
                }
                Err(Failure::Paused { until, .. }) => until,
                Err(Failure::NotLeader(_) | Failure::NotRun) => return Err(Stop::NotRun),
                Err(Failure::CrossSlot(index)) => return Ok(Outcome::NeedsCoordinator(index)),
                Err(Failure::Unknown) => return Err(Stop::InDoubt),
                Err(Failure::Refused(text)) => return Err(Stop::Refused(Error::owned(text.into_owned()))),
            };
            Box::pin(self.pause(until)).await?;
        }
    }

    /// Waits until the batch may be handed to the shard. Returns the mandate if witnesses are to confirm its reads.
    async fn take_turn(&self, batch: &mut Batch, is_read: bool) -> Result<Option<Mandate>, Stop> {
        let mandate = if is_read && self.request.is_witnessed { self.shard.mandate() } else { None };
        if mandate.is_some() {
            batch.set_witnessed();
        }
        let Some(turn) = self.turn else { return Ok(mandate) };
        batch.set_turn(turn.clone());
        if !batch.is_due() {
            let least = match (is_read, &mandate) {
                // It asks the majority first, and waits then.
                (true, None) => Stage::Arrived,
                (false, _) if !self.shard.attempts_scripts(batch) => Stage::Queued,
                _ => Stage::Read,
            };
            self.await_previous(least).await?;
        }
        Ok(mandate)
    }

    async fn await_previous(&self, least: Stage) -> Result<(), Stop> {
        match self.turn {
            Some(turn) if turn.await_previous(least).await == Stage::Failed => Err(Stop::NotRun),
            _ => Ok(()),
        }
    }

    fn report_provisos(&self, commands: &CommandRuns, mandate: Option<Mandate>, outcome: &mut Outcome) {
        let Outcome::Replies(replies) = outcome else { return };
        if mandate.is_some() {
            replies.provisos.get_or_insert_default().mandate = mandate;
        }
        if self.request.reports_lifetimes {
            let lifetimes_ms = self.shard.lifetimes_ms(self.answered(commands, replies));
            replies.provisos.get_or_insert_default().lifetimes_ms = lifetimes_ms.unwrap_or_default();
        }
    }

    /// The commands that have replies, with their databases and arguments.
    fn answered(
        &self,
        commands: &CommandRuns,
        replies: &Replies,
    ) -> impl Iterator<Item = (&'static Command, u16, ArgVec<'a>)> {
        let mut packed = &self.request.packed[..];
        let rows = commands.runs().flat_map(|(command, times)| std::iter::repeat_n(command, times));
        let answered = rows.zip(&self.request.databases).take(replies.count);
        answered.map_while(move |(command, db)| Some((command, *db, argv::unpack(&mut packed).ok()?)))
    }

    fn report_quiet(&self, commands: &CommandRuns, outcome: &mut Outcome) {
        if let Outcome::Replies(replies) = outcome {
            let slots = cross_slot::read_slots(commands, &self.request.packed);
            replies.quiet_us = cross_slot::quiet_us(self.shard, slots.into_iter());
        }
    }

    fn report_last_change(&self, commands: &CommandRuns, outcome: &mut Outcome) {
        if let Outcome::Replies(replies) = outcome
            && self.request.reports_last_change
        {
            replies.last_change = self.shard.last_change(self.answered(commands, replies)).map(Box::new);
        }
    }

    /// Waits until the shard has the pinned databases, because an endpoint may learn of them before the shard's log
    /// does. If it never gets them, validation rejects the batch.
    async fn await_databases(&self) -> Result<(), Stop> {
        let deadline = tokio::time::Instant::now() + ENABLING_TIMEOUT;
        loop {
            let databases = self.shard.with_keyspace(Keyspace::databases);
            self.link.databases.store(databases, Ordering::Relaxed);
            if databases > 1 || tokio::time::Instant::now() >= deadline {
                return Ok(());
            }
            if self.session.strong_count() == 0 {
                return Err(Stop::NotRun);
            }
            tokio::time::sleep(ENABLING_INTERVAL).await;
        }
    }

    pub(super) async fn origin(&self) -> Result<Origin<'a>, Stop> {
        let find = || Origin::new(self.link.port(), self.request, self.link.client.as_deref());
        if let Some(origin) = find() {
            return Ok(origin);
        }
        // The other server may have learned of a new user first.
        Box::pin(self.link.node.refresh_users()).await.map_err(|_| Stop::NotRun)?;
        find().ok_or(Stop::Refused(UNKNOWN_USER))
    }

    pub(super) fn sink(&self, origin: &Origin<'_>) -> Box<BatchOutcome> {
        self.sink_for(origin, 0)
    }

    /// A sink that need not grow for replies of `expected_bytes`.
    fn sink_for(&self, origin: &Origin<'_>, expected_bytes: usize) -> Box<BatchOutcome> {
        let author = self.link.feed.author(self.request.client);
        let bytes = usual_bytes(self.request.databases.len()).saturating_add(expected_bytes).min(PART_BYTES);
        Box::new(origin.sink(&self.link.open, author, bytes))
    }

    pub(super) async fn cancelled(&self, level: Cancellation) {
        self.link.in_flight.cancelled(self.request.tag, self.request.session, level).await;
    }

    /// Waits until CLIENT PAUSE should be checked again.
    pub(super) async fn pause(&self, until: Instant) -> Result<(), Stop> {
        // A proxy cannot tell that its client is held.
        let _counted = self.link.client.is_some().then(|| self.link.port().clients.count_proxied_waiter());
        tokio::select! {
            biased;
            () = self.cancelled(Cancellation::Abandon) => Err(Stop::Cancelled),
            () = self.link.port().pause.changed(until) => Ok(()),
        }
    }

    fn check(&self, origin: &Origin<'_>) -> Result<Checked, Stop> {
        let session = self.session.upgrade();
        // During a conversion, the router or this shard may be the first to change its mode.
        let slots = match session.as_deref() {
            Some(session) if session.mode() == Mode::Cluster && self.request.is_standalone => {
                return Err(Stop::NotRun);
            }
            Some(session) if session.mode() == Mode::Cluster => Some(session.slots()),
            _ if self.scope.is_cluster() => return Err(Stop::NotRun),
            _ => None,
        };
        Validator { origin, databases: self.link.databases(), slots, scope: self.scope }
            .check()
            .map_err(Stop::Refused)
    }

    fn reject(&self, origin: &Origin<'_>, rejections: Vec<(&'static Command, Rejection)>) -> Outcome {
        let mut out = self.sink(origin);
        let mut tally = Tally::default();
        for (command, Rejection { error, denied }) in rejections {
            if let Some(denied) = denied {
                let client = origin.client();
                client.record_command(command.name);
                origin.port.record_denial(denied, &client);
            }
            tally.reject(command);
            out.error(&transaction::refused(command, error.text()));
        }
        tally.flush(&origin.port.stats);
        origin.finish(&CommandRuns::default(), &mut out, BatchTimes::now())
    }

    fn lacks_script(&self, batch: &Batch) -> bool {
        batch.runs_lua()
            && self.shard.with_keyspace(|keyspace| {
                batch.commands().any(|(command, _, args)| routed::lacks_script(keyspace, command, &args))
            })
    }

    /// Tags the batch, so that the next leader can tell whether it has run.
    fn bind_to_session(
        &self,
        batch: &mut Batch,
        commands: &CommandRuns,
        origin: &Origin<'_>,
    ) -> Result<(), Stop> {
        let BatchRequest { tag, protocol, .. } = *self.request;
        batch.comes_next();
        if !commands.get(0).is_some_and(Command::kills_scripts) {
            let session =
                self.session.upgrade().filter(|session| !session.is_closed()).ok_or(Stop::NotRun)?;
            session.tag(batch, (tag.lane, tag.number), protocol, origin.user_name());
        }
        Ok(())
    }

    fn tracking_feed(&self, origin: &Origin<'_>) -> Option<&'a Arc<TrackingFeed>> {
        let feed = self.request.tracking.then_some(&self.link.feed)?;
        if origin.proxy.and(origin.restricted_user()).is_some_and(|user| !may_track(user)) {
            // The user has lost the permission, so its clients must not cache these replies.
            feed.report_loss();
            return None;
        }
        Some(feed)
    }

    async fn finish_blocked(
        &self,
        origin: &Origin<'_>,
        commands: &CommandRuns,
        waiter: Waiter,
        mut out: Box<BatchOutcome>,
    ) -> Result<Outcome, Stop> {
        let Some(served) = self.wait(origin, waiter).await? else {
            // The endpoint writes the reply. This one only makes the command count.
            out.null_array();
            origin.finish(commands, &mut out, BatchTimes::now());
            return Err(Stop::Cancelled);
        };
        (**out).append_draft(&served);
        Ok(origin.finish(commands, &mut out, BatchTimes::now()))
    }

    /// The reply of a blocked command; `None` if the log ended its wait first.
    async fn wait(&self, origin: &Origin<'_>, mut waiter: Waiter) -> Result<Option<Box<BatchOutcome>>, Stop> {
        let mut permission = PermissionWatch::new(&origin.port.server.users, origin.user_name(), &waiter);
        let _watched = Arc::clone(&self.link.waiters);
        // The endpoint's own timer expires first, unless the endpoint is gone.
        let timeout = waiter.timeout.unwrap_or(Duration::MAX);
        let revocation = tokio::select! {
            biased;
            Ok(revocation) = &mut permission.revoked => revocation,
            served = &mut waiter.served => return reply_of(served.ok()),
            () = self.cancelled(Cancellation::StopBlocking) => return self.stop(waiter).await,
            () = tokio::time::sleep(timeout) => return self.stop(waiter).await,
        };
        let ended = self.stop(waiter).await;
        if !revocation.is_read && !matches!(ended, Ok(None)) {
            return ended;
        }
        if let Some(denied) = revocation.denied {
            origin.port.record_denial(denied, &origin.client());
        }
        Err(Stop::Refused(revocation.error))
    }

    /// Ends a wait. Returns the reply if the command was served first.
    async fn stop(&self, Waiter { id, mut served, .. }: Waiter) -> Result<Option<Box<BatchOutcome>>, Stop> {
        let mut ended = None;
        // Closing the session ends the wait too.
        while ended.is_none() && self.session.strong_count() > 0 {
            if self.shard.stop_waiting(id).await {
                return Ok(None);
            }
            ended = tokio::time::timeout(STOP_INTERVAL, &mut served).await.ok();
        }
        reply_of(ended.and_then(Result::ok))
    }
}

fn reply_of(served: Option<Served>) -> Result<Option<Box<BatchOutcome>>, Stop> {
    match served {
        Some(Served::Reply(sink)) => Ok(Some(own(sink))),
        Some(Served::Not) => Err(Stop::NotRun),
        None => Err(Stop::InDoubt),
    }
}

/// Whether a proxy's user may learn which keys change.
pub(super) fn may_track(user: &User) -> bool {
    let row = command::lookup(b"client").and_then(|client| client.subcommand(b"tracking"));
    row.is_some_and(|row| user.check(row, 0, &[b"client", b"tracking", b"on"]).is_ok())
}
