//! One client connection, served by one task that reads requests, runs commands and writes replies.
//!
//! Replies are sent in request order, and the commands that run do so in that order (`pipeline`).
//! - Consecutive keyspace commands form a batch. A read-only batch runs directly in this task if no earlier
//!   request is pending. Other batches are submitted to the replica, and several may be in flight.
//! - Session replies do not end a batch (`interleaved`), and a PUBLISH behind a write joins the batch.
//! - A batch that finds no leader has not run. It is deferred with everything behind it, and routed again
//!   until there is a leader or the hold times out. If a later batch has run meanwhile, it fails instead.
//! - A batch with an indefinite outcome gets `-UNKNOWN` and is never retried. No later write overtakes it.
//! - At the endpoint and on a former leader, keyspace commands form rounds instead (`rounds`), several of which may be in flight.
//! - CLIENT PAUSE also defers commands, until the pause ends.
//! - Many clients write a whole pipeline before they read, so reading continues while replies are unsent.
//!   Requests take less memory than their replies, so they are buffered and run as the client reads. They run
//!   ahead of it only if replies are small, or if they fill half of `client-query-buffer-limit`.
//! - While an outcome is pending, read-ahead is limited. Each turn handles a limited number of requests, so
//!   that a long pipeline does not starve other connections.
//! - Commands received before the client disconnects still run, unless they are held for a leader or paused.
//! - After a stall of the process, the connection ends at once, and nothing more runs ([`kvorum_endpoint::StallGuard`]).
//! - When the port closes, the connection ends between transactions, and after its last reply (`drain`).
//!
//! Command semantics, routing and the client's settings belong to the keyspace, the [`Role`] and the session.

pub mod accept;
mod batch;
pub mod drain;
mod pipeline;
mod reach;
mod request;
mod retries;
mod rounds;
mod takeover;
pub mod transport;

use self::accept::listener::{self};
use self::batch::interleaved::Interleaved;
use self::batch::{BatchOptions, Observer, Running, Work};
use self::drain::Closing;
use self::pipeline::{Deferred, Dispatched, Pipeline};
use self::request::hold::Hold;
use self::rounds::Uplink;
use self::transport::arrivals::Arrivals;
use self::transport::socket::Socket;
use self::transport::wire::{self, Wire};
use crate::acl::Login;
use crate::client::auth::login;
use crate::client::{Client, Unblock};
use crate::command::role::Role;
use crate::command::role::relay::ListenChange;
use crate::command::session::{Action, Session, Transfer};
use crate::command::{DeferredReply, Next, Prepared, Timing};
use crate::executor::CommandRuns;
use crate::limits::allowance::Charge;
use crate::limits::throttle::{self, ThrottlePermit};
use crate::limits::turns::ReceiveTurn;
use crate::port::backend::{Backend, Failure};
use crate::port::outcome::BatchOutcome;
use crate::port::state::PortState;
use crate::port::{OpenPort, PortContext};
use crate::route::{self, Decision, Destination};
use crate::stats::slowlog::SlowCommand;
use crate::stats::{Tally, clock, count_error};
use kvorum_cluster::{ExpectedRole, Mode, View};
use kvorum_keyspace::{Args, Command, Flags, Run, Sink};
use kvorum_replica::{Batch, ReplySink};
use kvorum_resp::{Protocol, RequestDecoder, RequestLimits, RespSink};
use smallvec::SmallVec;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tracing::{debug, warn};

/// Requests handled in one turn.
const TURN_REQUESTS: usize = 1024;
/// When replies of this size wait for the client, its requests wait, too, unless their replies are small.
const UNSENT_BYTES: usize = 1024 * 1024;
/// A reply up to this size takes hardly more memory than its request did.
const SMALL_REPLY_BYTES: usize = 64;
/// Assumed size of a reply before the first one is known. All replies of a batch are in memory at once, so batches are
/// small until replies prove to be small.
const FIRST_REPLY_BYTES: usize = UNSENT_BYTES / 16;
/// A buffer of replies may exceed the hard limit by this much, which a socket can take at once.
const SOCKET_BYTES: u64 = 4 << 20;
/// How often a publisher looks whether the other servers have taken its messages.
const PUBLISH_PAUSE: Duration = Duration::from_millis(1);

fn context<'a, R: Backend>(shared: &'a PortState<R>, replica: &'a Option<Arc<R>>) -> PortContext<'a> {
    shared.context(replica.as_deref().map(|replica| replica as &dyn Backend))
}

/// A connection and the requests that it works on.
pub struct Connection<R, S> {
    shared: Arc<PortState<R>>,
    /// The replica behind the port, as of this turn.
    replica: Option<Arc<R>>,
    client: Arc<Client>,
    wire: Wire<S>,
    /// Limits how many new or long idle connections run at the same time.
    permit: ThrottlePermit,
    session: Session,
    decoder: RequestDecoder,
    /// The decoder has no complete request left.
    wants_bytes: bool,
    /// The client has sent its last byte, or the connection reads no more.
    read_closed: bool,
    /// No further request is handled, for example after QUIT or a protocol error.
    finishing: bool,
    /// The port closes, and the connection looks for a moment to stop.
    closing: Option<Closing>,
    /// That moment has passed.
    draining: bool,
    /// Replies that are next in order for the client.
    out: BatchOutcome,
    /// Replies have moved from the pipeline to `out` since the client's messages were last taken.
    has_new_replies: bool,
    /// The size of the read that began a request or pipeline, until its first reply is written.
    first_read: Option<usize>,
    /// Bytes of requests that are not handled yet.
    unread: usize,
    arrivals: Arrivals,
    /// When the current request arrived, or when the client took the replies that the request had to wait for.
    arrived: Instant,
    /// When the client last took replies that its next request had to wait for.
    room_since: Option<Instant>,
    /// The server's view of the cluster, as of this turn.
    view: Option<Arc<View>>,
    pipeline: Pipeline,
    /// A CLIENT UNBLOCK that arrived before the command began to wait.
    early_unblock: Option<Unblock>,
    /// Set by the first command that travels over a link.
    uplink: Option<Uplink>,
    /// Why the deferred requests have to wait.
    held: Option<Hold>,
    /// Resolves when held commands should be routed again.
    retry: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    #[expect(clippy::vec_box, reason = "batches travel with boxed sinks: the boxes are what is kept")]
    spare: Vec<Box<BatchOutcome>>,
    tally: Tally,
    /// Recent size of a reply. Batches are made smaller when replies are large.
    reply_bytes: usize,
    last_command: &'static str,
    /// Commands on data and published messages of this turn.
    uses: u64,
    /// Counts the requests that are not answered yet.
    requests: Charge,
    /// Held from the arrival of a large request to its outcome, while memory for clients is scarce.
    receive_turn: Option<ReceiveTurn>,
    /// The client has published since it last waited for the other servers.
    publishes: bool,
}

/// Serves one client until it leaves, is disconnected, or the port closes. The caller holds its `Registration`.
/// Returns the socket if a command has asked to pass it on.
pub async fn serve<R: Backend, S: Socket>(
    shared: &Arc<PortState<R>>,
    stream: S,
    client: &Arc<Client>,
    role: Arc<dyn Role>,
) -> Option<Box<Handover<S>>> {
    let mut connection = Connection::new(shared, stream, client, role);
    let to = connection.serve().await?;
    let Connection { wire, decoder, session, .. } = connection;
    Some(Box::new(Handover {
        to,
        socket: wire.into_socket(),
        decoder,
        is_authenticated: session.authenticated,
    }))
}

/// The socket of a finished connection whose replies are written, with the requests that it has not handled.
pub struct Handover<S> {
    pub to: Transfer,
    pub socket: S,
    pub decoder: RequestDecoder,
    is_authenticated: bool,
}

impl<S: Socket> Handover<S> {
    /// Confirms the transfer with OK, and serves the socket on another port, whose `client` takes this login.
    pub fn resume<R: Backend>(
        self,
        shared: &Arc<PortState<R>>,
        client: &Arc<Client>,
        login: Login,
        role: Arc<dyn Role>,
    ) -> impl Future<Output = ()> + use<R, S> {
        let mut connection = Connection::new(shared, self.socket, client, role);
        connection.session.authenticated = self.is_authenticated;
        client.set_login(login);
        // The user may have changed while its login was copied.
        login::review(&shared.port.server.users, client);
        connection.decoder = self.decoder;
        connection.wants_bytes = false;
        connection.out.ok();
        async move {
            connection.serve().await;
        }
    }
}

impl<R: Backend, S: Socket> Connection<R, S> {
    fn new(
        shared: &Arc<PortState<R>>,
        stream: S,
        client: &Arc<Client>,
        role: Arc<dyn Role>,
    ) -> Connection<R, S> {
        let now = clock::now();
        if shared.port.defers_admission() {
            client.awaits_admission.set(true);
        }
        let mut connection = Connection {
            session: Session::new(Arc::clone(client), &shared.port, role),
            replica: shared.replica(),
            permit: ThrottlePermit::new(&shared.port.throttle),
            shared: Arc::clone(shared),
            client: Arc::clone(client),
            wire: Wire::new(stream, Arc::clone(client)),
            decoder: RequestDecoder::default(),
            wants_bytes: true,
            read_closed: false,
            finishing: false,
            closing: None,
            draining: false,
            out: BatchOutcome::default(),
            has_new_replies: false,
            first_read: None,
            unread: 0,
            arrivals: Arrivals::default(),
            arrived: now,
            room_since: None,
            view: None,
            pipeline: Pipeline::new(now),
            early_unblock: None,
            uplink: None,
            held: None,
            retry: None,
            spare: Vec::new(),
            tally: Tally::default(),
            reply_bytes: FIRST_REPLY_BYTES,
            last_command: "",
            uses: 0,
            requests: Charge::default(),
            receive_turn: None,
            publishes: false,
        };
        connection.record_first_role();
        connection.requests.against(&connection.shared.port.server.allowance);
        connection.client.outbox.limit(&connection.shared.port.server.allowance);
        connection
    }

    /// Serves the client. Returns what takes over its socket, if that stays open.
    async fn serve(&mut self) -> Option<Transfer> {
        let stalls = Arc::clone(&self.shared.port.server.stalls);
        let generation = self.client.belongs_to(stalls.generation());
        let outcome = stalls.while_current(generation, pin!(self.run())).await;
        self.tally.flush(&self.shared.port.stats);
        let Some(outcome) = outcome else {
            stalls.count_disconnection();
            return None;
        };
        let error = match outcome {
            Ok(transfer) => return transfer,
            Err(error) => error,
        };
        // Clients often disconnect without notice, so this is not worth a warning.
        debug!(client = %self.client.peer, %error, "connection lost");
        if error.kind() == io::ErrorKind::OutOfMemory && !self.pipeline.has_dispatched() {
            self.session.multi = None;
            self.record_turn();
            Box::pin(self.wire.discard_input()).await;
        }
        None
    }

    async fn run(&mut self) -> io::Result<Option<Transfer>> {
        let client = Arc::clone(&self.client);
        let mut notified = pin!(client.notified());
        loop {
            let mut turn_is_over = self.take_turn().await;
            // The command may have moved to a round, or may have been rejected.
            if let Some(how) = self.early_unblock.take() {
                self.unblock(how);
            }
            self.record_turn();
            self.record_idleness();
            // Replies that the client can take at once do not count, as in Redis, which writes replies before it measures them.
            if self.is_over_hard_limit() {
                // The written replies made room, so there may be more to do.
                turn_is_over |= poll_fn(|cx| Poll::Ready(self.poll_write(cx))).await;
            }
            if self.is_over_hard_limit() || client.is_flooded.is_on() {
                let stats = &self.shared.port.stats;
                let by_memory = self.out.is_cut() && self.reply_limit() == self.memory_limit();
                if by_memory { &stats.evicted_clients } else { &stats.output_limit_disconnections }
                    .fetch_add(1, Ordering::Relaxed);
                let limit = if by_memory { "maxmemory-clients" } else { "client-output-buffer-limit" };
                warn!(
                    client = %client.describe(clock::now()),
                    limit,
                    "disconnecting a client that exceeded the output buffer limit"
                );
                return Ok(None);
            }
            if client.is_killed() {
                return Ok(None);
            }
            if self.is_over() {
                if let Some(to) = self.session.transfer.take() {
                    let flushed =
                        self.wire.flush(&mut self.out, &self.shared.port.stats, wire::GOODBYE_TIMEOUT);
                    return Ok(flushed.await?.then_some(to));
                }
                if let Some(request) = self.session.debugging.due.take() {
                    Box::pin(self.debug(*request)).await?;
                }
                if let Some(pieces) = self.session.export_pieces.take() {
                    Box::pin(self.export(pieces)).await?;
                }
                // The connection takes no more messages, and CLIENT TRACKING tells those who redirect theirs to it.
                client.kill();
                if self.draining {
                    let closed = self.wire.close_without_reset(&mut self.out, &self.shared.port.stats);
                    return Box::pin(closed).await.map(|()| None);
                }
                return self.wire.close(&mut self.out, &self.shared.port.stats).await.map(|()| None);
            }
            if turn_is_over || self.wire.drops_replies() {
                // Other tasks run first. A closed socket never makes this one wait.
                tokio::task::yield_now().await;
            }
            poll_fn(|cx| {
                let mut news = false;
                if notified.as_mut().poll(cx).is_ready() {
                    notified.set(client.notified());
                    news = true;
                }
                match self.poll_progress(cx)? {
                    Poll::Pending if !news && !turn_is_over => Poll::Pending,
                    _ => Poll::Ready(io::Result::Ok(())),
                }
            })
            .await?;
            if let Some(how) = client.take_unblock() {
                self.unblock(how);
            }
            self.notice_closing();
        }
    }

    /// Runs one turn. The next new or long idle connection may start its turn as soon as this one ends or waits for something.
    async fn take_turn(&mut self) -> bool {
        let mut place = self.permit.take_place();
        if self.is_idle() {
            self.idle_turn();
            return false;
        }
        // On the heap, because the state of a turn is larger than all that an idle connection needs.
        let mut turn = Box::pin(self.turn());
        poll_fn(|cx| throttle::step(place.take(), || turn.as_mut().poll(cx))).await
    }

    /// Takes outcomes, reads from the socket and writes to it, as far as that is possible without waiting.
    fn poll_progress(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        let mut progress = self.poll_running(cx);
        if progress {
            // They are written at once, before the next turn, together with the messages that they caused.
            self.take_done();
            if self.is_transaction_decided() {
                return Ok(Poll::Ready(()));
            }
            self.take_outbox();
        }
        if let Some(retry) = &mut self.retry
            && retry.as_mut().poll(cx).is_ready()
        {
            self.retry = None;
            progress = true;
        }
        if self.poll_idle_timeout(cx) {
            // The client stays if more bytes have arrived by now.
            self.finishing |= !self.poll_read(cx)? && self.is_at_rest() && self.unsent() == 0;
            progress = true;
        }
        // Written replies matter only to requests that waited for room, and to a connection that ends with the last reply.
        let waits = self.has_unsent()
            && (!self.may_handle_request() || self.read_closed || self.client.outbox.len() > 0);
        let full = waits && !self.may_take_replies();
        if self.poll_write(cx) && waits {
            progress = true;
            if full {
                self.room_since = Some(clock::now());
            }
        }
        progress |= self.poll_read(cx)?;
        // After the read, so that a request that has arrived is answered.
        if self.is_dismissed() {
            self.finishing = true;
            progress = true;
        }
        if self.closing.is_some() {
            progress |= self.poll_closing(cx);
        }
        if self.draining {
            // A client may take no reply until it has sent its whole pipeline.
            _ = self.wire.poll_discard(cx);
        }
        Ok(if progress { Poll::Ready(()) } else { Poll::Pending })
    }

    /// Handles all requests that may be handled now. Returns whether it stopped only because the turn was over.
    async fn turn(&mut self) -> bool {
        self.replica = self.shared.replica();
        if std::mem::take(&mut self.publishes) {
            while self.publishing_lags() {
                tokio::time::sleep(PUBLISH_PAUSE).await;
            }
        }
        self.limit_replies();
        self.refresh_view();
        self.advance();
        if self.may_take_up_deferred() {
            Box::pin(self.take_up_deferred()).await;
        }
        if self.pipeline.is_empty() {
            self.held = None;
        }
        // The requests borrow from the decoder's buffer while they are handled.
        let mut decoder = std::mem::take(&mut self.decoder);
        let mut requests = 0;
        loop {
            self.unread = decoder.pending_bytes();
            if requests >= TURN_REQUESTS || self.wants_bytes || !self.may_handle_request() {
                break;
            }
            if self.stops_between_requests() {
                break;
            }
            self.arrived = self.arrivals.of(self.unread).max(self.room_since).unwrap_or(self.arrived);
            if self.awaits_admission() && self.unread > 0 && !Box::pin(self.complete_admission()).await {
                break;
            }
            // Computed for each request, because the one before may have authenticated the client.
            let limits = RequestLimits {
                bulk_bytes: self.shared.port.settings.proto_max_bulk_len.get().0,
                unauthenticated: self.session.lacks_password(&self.shared.port),
            };
            match decoder.next(limits) {
                Ok(Some(args)) => {
                    requests += 1;
                    self.session.begin();
                    self.handle_request(&args).await;
                    if !self.session.penalty.is_zero() {
                        break;
                    }
                }
                Ok(None) => self.wants_bytes = true,
                Err(error) => {
                    self.close_batch().await;
                    self.finishing = true;
                    count_error(&self.shared.port.stats, error.text());
                    self.reply(|session, _, out| {
                        if session.wants_replies() {
                            out.error(error.text());
                        }
                    });
                }
            }
        }
        if !self.session.penalty.is_zero() {
            tokio::time::sleep(std::mem::take(&mut self.session.penalty)).await;
        }
        if self.pipeline.open_round().is_some() {
            self.start_round(false).await;
        } else {
            self.close_batch().await;
        }
        self.await_announcements().await;
        self.decoder = decoder;
        // Batches that completed at once may have made room for more.
        self.advance();
        if self.is_transaction_decided() {
            Box::pin(self.conclude_transaction()).await;
        }
        self.take_outbox();
        !self.wants_bytes && self.may_handle_request() || self.may_take_up_deferred()
    }

    /// Whether the next turn has no request to handle and nothing to wait for, as after the last reply.
    fn is_idle(&self) -> bool {
        self.is_at_rest()
            && !self.publishes
            && !self.client.has_unannounced.is_on()
            && self.session.checkpoint.is_none()
            && self.session.penalty.is_zero()
    }

    /// The steps of a [turn](Self::turn) that apply to an idle connection. They need no future.
    fn idle_turn(&mut self) {
        self.replica = self.shared.replica();
        self.limit_replies();
        self.refresh_view();
        self.held = None;
        self.unread = 0;
        self.take_outbox();
    }

    fn limit_replies(&mut self) {
        let most_bytes = self.wire.sent().saturating_add(self.reply_limit());
        self.out.limit(most_bytes, || self.shared.port.server.allowance.meter());
    }

    /// Waits until the other servers know the client's subscriptions.
    async fn await_announcements(&mut self) {
        if self.client.has_unannounced.is_on() {
            self.client.has_unannounced.set(false);
            Box::pin(self.shared.port.server.channels.announcements.flushed()).await;
            if let Some(relay) = self.session.role.relay() {
                _ = relay.listen(ListenChange::Confirm).await;
            }
        }
    }

    /// After a turn, frees an idle client's queue and starts its idle timer if it is being forwarded.
    fn record_idleness(&mut self) {
        let is_idle = self.is_at_rest();
        if is_idle {
            self.pipeline.release_memory();
        }
        self.reset_idle_timer(is_idle);
    }

    /// Whether no request of the client is pending.
    fn is_at_rest(&self) -> bool {
        self.wants_bytes && self.decoder.pending_bytes() == 0 && self.pipeline.is_empty()
    }

    /// Whether the next request may be handled.
    fn may_handle_request(&self) -> bool {
        !self.finishing
            && !self.out.is_cut()
            && self.session.checkpoint.is_none()
            && self.pipeline.accepts_requests()
            && self.may_submit_more_bytes()
            && self.may_take_replies()
    }

    /// Whether the next request may produce replies: there is room, replies are small, or too many requests wait.
    fn may_take_replies(&self) -> bool {
        self.reply_bytes <= SMALL_REPLY_BYTES || self.has_room() || self.unread >= self.unread_allowed()
    }

    /// Whether few enough replies wait for the client.
    fn has_room(&self) -> bool {
        self.unsent() < self.unsent_allowed()
    }

    /// With `client-output-buffer-limit`, replies may pile up to that limit, beyond which a client that does not read
    /// is disconnected. Without it, the requests of such a client wait.
    fn unsent_allowed(&self) -> usize {
        let limit = self.shared.port.settings.client_output_buffer_limit.normal();
        let most = limit.hard_bytes.max(limit.soft_bytes).saturating_add(1);
        usize::try_from(most).unwrap_or(usize::MAX).max(UNSENT_BYTES)
    }

    /// Bytes of requests that may wait until the client takes replies. Above this, requests run anyway, because a
    /// client that is still sending may not read.
    fn unread_allowed(&self) -> usize {
        usize::try_from(self.request_limit() / 2).unwrap_or(usize::MAX)
    }

    /// The hard limit of `client-output-buffer-limit`; 0 for none.
    fn hard_limit(&self) -> u64 {
        self.shared.port.output_limit(&self.client).hard_bytes
    }

    /// The most that the replies of this client may take of the server's memory.
    fn memory_limit(&self) -> usize {
        usize::try_from(self.shared.port.server.allowance.reply_bytes(self.client.no_evict.is_on()))
            .unwrap_or(usize::MAX)
    }

    /// The size at which a buffer of replies stops growing.
    fn reply_limit(&self) -> usize {
        match self.hard_limit() {
            0 => self.memory_limit(),
            hard => self
                .memory_limit()
                .min(usize::try_from(hard.saturating_add(SOCKET_BYTES)).unwrap_or(usize::MAX)),
        }
    }

    /// Whether the waiting replies exceed the hard limit, or one of them did while it grew.
    fn is_over_hard_limit(&self) -> bool {
        let hard_bytes = self.hard_limit();
        self.out.is_cut() || hard_bytes > 0 && self.unsent() as u64 > hard_bytes
    }

    /// Bytes of replies that the client has not taken, including those that wait for earlier replies.
    fn unsent(&self) -> usize {
        self.wire.unsent(&self.out) + self.pipeline.reply_bytes()
    }

    /// Whether there is nothing left to do but to write finished replies. A client that closed only its sending half
    /// may read its replies as slowly as it likes, unless the port closes.
    fn is_over(&self) -> bool {
        let is_held = || match self.pipeline.round() {
            Some(round) => round.commands.is_held(),
            None => self.retry.is_some() && !self.pipeline.has_dispatched(),
        };
        if self.read_closed && !self.draining && is_held() {
            // The held commands were not proposed, and the client does not wait for them any more.
            return true;
        }
        if self.read_closed
            && let Some(Dispatched::Running(Running { work: Work::Later(later), .. })) =
                self.pipeline.dispatched().next()
            && later.ends_with_client
        {
            return true;
        }
        (self.finishing || self.read_closed && self.wants_bytes && (self.draining || !self.has_unsent()))
            && self.pipeline.is_empty()
    }

    /// Updates the statistics, and what CLIENT LIST shows of this connection.
    fn record_turn(&mut self) {
        let commands = self.tally.flush(&self.shared.port.stats);
        if self.uses > 0 {
            self.client.record_uses(std::mem::take(&mut self.uses));
        }
        let deferred = self.pipeline.deferred_bytes()
            + self.pipeline.round().map_or(0, |round| round.commands.reply_bytes());
        let waits = self.pipeline.has_blocked_round()
            || self.pipeline.waiting_commands().any(DeferredReply::can_be_unblocked);
        let is_blocked = waits
            || self.pipeline.waiting_commands().next().is_some()
            || matches!(self.held, Some(Hold::Pause));
        let meters = &self.client.meters;
        if commands > 0 {
            meters.commands.fetch_add(commands, Ordering::Relaxed);
        }
        meters.argument_bytes.store(deferred + self.pipeline.bytes_in_flight(), Ordering::Relaxed);
        let multi = self.session.multi.as_ref();
        meters.queued.store(multi.map_or(0, |multi| multi.commands.len() + 1), Ordering::Relaxed);
        meters
            .transaction_bytes
            .store(multi.map_or(0, |multi| multi.bytes) + self.session.watches.bytes(), Ordering::Relaxed);
        meters.watched.store(self.session.watches.len(), Ordering::Relaxed);
        meters
            .waits
            .store(waits || self.early_unblock.is_none() && self.is_about_to_block(), Ordering::Release);
        // Once CLIENT LIST shows a blocking command, CLIENT UNBLOCK reaches it.
        let command = std::mem::take(&mut self.last_command);
        if !command.is_empty() {
            self.client.record_command(command);
        }
        let is_hidden = |later: &DeferredReply| self.client.is_internal.is_on() || !waits && later.is_remote;
        meters.awaits_servers.set(is_blocked && self.pipeline.waiting_commands().any(is_hidden));
        meters.blocked.store(is_blocked, Ordering::Relaxed);
        self.charge_requests();
        self.record_buffers();
    }
}
