//! A router's link and session with one shard, as a state machine without I/O.
//!
//! Invariants:
//! - Every sent write belongs to the session in `key`. The key is replaced only when none is left.
//! - A write is queued again only after [`Status::NotRun`](crate::wire::Status::NotRun) for its own tag.
//! - Batches are sent only in an open session, and a write times out only outside one. So the `Open` that
//!   fences it precedes every later batch.
//! - A batch that follows another is sent once. Only its caller knows when it may be sent again.

mod barriers;
mod deadlines;
mod dispatch;
mod heartbeat;
mod lanes;
mod recovery;
mod unfenced;
mod witnesses;

pub use heartbeat::is_router_silent;
pub use lanes::Retry;
pub(crate) use lanes::{Flight, Interest, Kind, RoundRole};

use crate::cache::{Mark, NearCache};
use crate::replies::Outcome;
use crate::routes::Routes;
use crate::stalls::StallGuard;
use crate::stats::{LinkStats, increment};
use crate::view::{LeaderView, ShardView};
use crate::wire::{FrameWriter, Request};
use barriers::Barriers;
use bytes::Bytes;
use heartbeat::Heartbeats;
use kvorum_cluster::{PartId, ServerId, SessionKey, ShardId, ShardPosition, SlotSet};
use lanes::Lanes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use unfenced::UnfencedWrites;
use witnesses::Witnesses;

/// A link that is in use gets a ping when nothing has arrived for this long, and always while commands are blocked.
pub const PING_INTERVAL: Duration = Duration::from_millis(250);
/// A link is silent after this many unanswered pings. Unlike a timeout, a count ignores a pause of this process.
const UNANSWERED_PINGS: u32 = 4;
/// How long a former leader gets to answer calls that cannot be repeated, such as FAILOVER.
const LINGER: Duration = Duration::from_millis(250);
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// With a known leader, a lower hold time would not even allow opening a session.
const MIN_HOLD: Duration = Duration::from_secs(1);

/// The state of one shard.
#[derive(Debug)]
pub(crate) struct ShardLink {
    shard: ShardId,
    stats: Arc<LinkStats>,
    stalls: Arc<StallGuard>,
    /// The last known leader. It is tried until a successor is known.
    leader: Option<LeaderView>,
    term: u64,
    has_leader: bool,
    connection: Connection,
    /// Set while the connection leads to a former leader.
    linger_until: Option<Instant>,
    session: Session,
    /// The open session, or the one that the next `Open` closes.
    key: Option<SessionKey>,
    lanes: Lanes,
    /// The lanes of the unsent batches, by ticket.
    queue: BTreeMap<u64, u32>,
    needs_dispatch: bool,
    sent_writes: usize,
    unfenced: UnfencedWrites,
    /// The source of tickets, batch numbers and connection IDs.
    counter: u64,
    /// The wait for a session.
    outage: Hold,
    /// The wait for the new owner of slots that this shard has released.
    migration: Hold,
    /// Not later than the next deadline of a batch.
    check_deadlines_at: Option<Instant>,
    /// The leader has reported that the current `Open` waits behind a script.
    leader_is_busy: bool,
    /// The last attempt was refused, so the next one waits for demand.
    is_dormant: bool,
    retry_at: Option<Instant>,
    backoff: Duration,
    ping_at: Option<Instant>,
    quiet_intervals: u32,
    heartbeats: Heartbeats,
    pub(crate) witnesses: Witnesses,
    /// See [`Transport::server`](crate::Transport::server).
    own_server: Option<ServerId>,
    cache: Option<Arc<NearCache>>,
    barriers: Barriers,
    subscription: Subscription,
    acknowledged: u64,
    has_missed_pushes: bool,
    /// The last position that a leader has reported.
    pub(crate) position: Option<ShardPosition>,
    /// The routes must be computed again, because [`ShardLink::claim`] has changed.
    pub(crate) has_new_claim: bool,
    pub(crate) out: FrameWriter,
    pub(crate) events: Vec<Event>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Connection {
    Down,
    Connecting(u64),
    Up(u64),
}

#[derive(Debug)]
enum Session {
    Closed,
    Opening,
    /// The next session exists, but verdicts on the previous one are still arriving.
    Recovering(SessionKey, SlotSet),
    Open(SlotSet),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hold {
    Inactive,
    Since(Instant),
    Expired,
}

/// What the router's task has to deliver, in order.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every event is an outcome")]
pub(crate) enum Event {
    Done(Flight, Outcome),
    Prepared(oneshot::Sender<PartId>, PartId),
    Push(Bytes),
    PushesLost,
    /// All writes that were acknowledged before this mark have been pushed.
    Settled(Mark),
    /// [`ShardLink::has_subscribed`] may have changed.
    Subscribed,
}

/// A router's request for pushes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscription {
    pub(crate) number: u64,
    pub(crate) request: Option<Bytes>,
}

/// The slots of an open session.
pub(crate) struct Claim<'a> {
    pub(crate) slots: &'a SlotSet,
    /// Other slots must no longer be routed to this shard, whatever the topology says.
    pub(crate) is_exclusive: bool,
}

impl ShardLink {
    pub(crate) fn new(
        view: &ShardView,
        subscription: Subscription,
        stats: Arc<LinkStats>,
        stalls: Arc<StallGuard>,
        own_server: Option<ServerId>,
        cache: Option<Arc<NearCache>>,
    ) -> ShardLink {
        let mut witnesses = Witnesses::default();
        witnesses.set_replicas(&view.replicas);
        ShardLink {
            witnesses,
            own_server,
            cache,
            barriers: Barriers::default(),
            shard: view.id,
            stats,
            stalls,
            leader: view.leader.clone(),
            term: view.term,
            has_leader: view.leader.is_some(),
            connection: Connection::Down,
            linger_until: None,
            session: Session::Closed,
            key: None,
            lanes: Lanes::default(),
            queue: BTreeMap::new(),
            needs_dispatch: false,
            sent_writes: 0,
            unfenced: UnfencedWrites::default(),
            counter: 0,
            outage: Hold::Inactive,
            migration: Hold::Inactive,
            check_deadlines_at: None,
            leader_is_busy: false,
            is_dormant: false,
            retry_at: None,
            backoff: MIN_BACKOFF,
            ping_at: None,
            quiet_intervals: 0,
            heartbeats: Heartbeats::default(),
            has_missed_pushes: subscription.request.is_some(),
            subscription,
            acknowledged: 0,
            position: None,
            has_new_claim: false,
            out: FrameWriter::default(),
            events: Vec::new(),
        }
    }

    /// The ID and target of the connection that should exist. Any other connection must be dropped.
    pub(crate) fn connection(&self) -> Option<(u64, &LeaderView)> {
        match self.connection {
            Connection::Down => None,
            Connection::Connecting(id) | Connection::Up(id) => Some((id, self.leader.as_ref()?)),
        }
    }

    pub(crate) fn claim(&self) -> Option<Claim<'_>> {
        let Session::Open(slots) = &self.session else { return None };
        Some(Claim { slots, is_exclusive: self.migration == Hold::Expired })
    }

    /// Whether batches wait for a slot that no known session owns.
    pub(crate) fn seeks_owner(&self) -> bool {
        matches!(self.migration, Hold::Since(_))
    }

    /// Whether a write has timed out, and may still run.
    pub(crate) fn has_unfenced_writes(&self) -> bool {
        !self.unfenced.is_empty()
    }

    /// Whether a batch for another shard could overtake such a write. That counts as demand for a session.
    pub(crate) fn must_fence_before(&mut self, batch: &crate::ShardBatch) -> bool {
        let must_fence = self.unfenced.precede(batch);
        self.is_dormant &= !must_fence;
        must_fence
    }

    pub(crate) fn on_view(&mut self, view: &ShardView, now: Instant) {
        self.has_leader = view.leader.is_some();
        self.witnesses.set_replicas(&view.replicas);
        if !self.has_leader || view.leader == self.leader && view.term == self.term {
            return;
        }
        if view.leader != self.leader {
            self.leader.clone_from(&view.leader);
            self.linger_until.get_or_insert(now + LINGER);
            self.leave_former_leader(now);
        }
        self.term = view.term;
        self.needs_dispatch |= self.retry_at.take().is_some();
        self.backoff = MIN_BACKOFF;
        if self.outage == Hold::Expired {
            self.outage = Hold::Inactive;
        }
    }

    fn leave_former_leader(&mut self, now: Instant) {
        let is_single_call = |flight: &Flight| matches!(flight.kind, Kind::Call { retry: Retry::Never, .. });
        if self.linger_until.is_some_and(|until| until <= now || self.lanes.sent(is_single_call).is_empty()) {
            self.on_disconnected(now);
            self.retry_at = None;
        }
    }

    pub(crate) fn on_new_routes(&mut self) {
        self.needs_dispatch = true;
    }

    pub(crate) fn on_connected(&mut self) {
        if let Connection::Connecting(id) = self.connection {
            self.connection = Connection::Up(id);
            self.quiet_intervals = 0;
            self.needs_dispatch = true;
        }
    }

    /// Any bytes prove that the leader's process is alive, however long its commands take.
    pub(crate) fn on_bytes(&mut self) {
        self.quiet_intervals = 0;
    }

    pub(crate) fn subscribe(&mut self, subscription: Subscription) {
        self.subscription = subscription;
        self.has_missed_pushes |= self.outage == Hold::Expired;
        if matches!(self.connection, Connection::Up(_)) {
            self.send_subscription();
        }
    }

    fn send_subscription(&mut self) {
        Request::Subscribe(self.subscription.number, self.subscription.request.as_deref())
            .encode(&mut self.out);
    }

    /// Whether a subscriber need not wait for this shard any longer.
    pub(crate) fn has_subscribed(&self, number: u64) -> bool {
        self.acknowledged >= number
            || self.subscription.request.is_none()
            || self.outage == Hold::Expired
            || self.is_dormant
    }

    /// Does everything that is due, and returns when to call it again if nothing else happens.
    pub(crate) fn advance(&mut self, routes: &Routes, now: Instant, hold: Duration) -> Option<Instant> {
        let hold = if self.has_leader { hold.max(MIN_HOLD) } else { hold };
        let is_in_use = !self.lanes.is_empty() || self.subscription.request.is_some();
        self.leave_former_leader(now);
        self.check_silence(is_in_use, now);
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.needs_dispatch = true;
        }
        if self.claim().is_some() || self.is_dormant && self.lanes.is_empty() {
            self.outage = Hold::Inactive;
        } else if self.outage.expires(now, hold) {
            self.give_up(&Outcome::Unavailable);
        }
        self.check_deadlines(now);
        self.release_reads(now);
        self.send_heartbeat(routes, now);
        self.send_barrier(routes, now);
        // An idle session is replaced too: that keeps the routes current, and releases the old one.
        if self.retry_at.is_none() && (is_in_use || !self.is_dormant) {
            self.reconnect();
        }
        if std::mem::take(&mut self.needs_dispatch) {
            self.dispatch_queue(routes, now, hold);
        }
        if self.seeks_owner() && self.migration.expires(now, hold) {
            self.has_new_claim = true;
        }
        if self.expects_bytes(is_in_use) {
            self.ping_at.get_or_insert(now + PING_INTERVAL);
        }
        let timers = [
            self.linger_until,
            self.retry_at,
            self.ping_at,
            self.heartbeats.next_at,
            self.check_deadlines_at,
            self.witnesses.deadline(),
            self.barriers.next_at,
        ];
        timers.into_iter().chain([self.outage.end(hold), self.migration.end(hold)]).flatten().min()
    }

    fn expects_bytes(&self, is_in_use: bool) -> bool {
        matches!(self.connection, Connection::Up(_))
            && (is_in_use || matches!(self.session, Session::Opening))
    }

    fn check_silence(&mut self, is_in_use: bool, now: Instant) {
        if self.ping_at.take_if(|at| *at <= now).is_none() || !self.expects_bytes(is_in_use) {
            return;
        }
        if self.quiet_intervals > UNANSWERED_PINGS {
            increment(&self.stats.silences);
            return self.on_disconnected(now);
        }
        // The leader drops the blocked commands of a link from which it hears nothing.
        if self.quiet_intervals > 0 || !self.lanes.sent(|flight| flight.batch.is_blocking()).is_empty() {
            Request::Ping.encode(&mut self.out);
        }
        self.quiet_intervals += 1;
        // A cancellation may have overtaken its large batch.
        for tag in self.lanes.sent(|flight| flight.interest != Interest::Waiting) {
            self.send_cancellation(tag.lane);
        }
    }

    fn back_off(&mut self, now: Instant) {
        if self.retry_at.is_none() {
            self.retry_at = Some(now + self.backoff);
            self.backoff = MAX_BACKOFF.min(2 * self.backoff);
        }
    }
}

impl Hold {
    /// Starts the hold if it is inactive. Returns `true` once, when it expires.
    fn expires(&mut self, now: Instant, hold: Duration) -> bool {
        if *self == Hold::Inactive {
            *self = Hold::Since(now);
        }
        let expires = self.end(hold).is_some_and(|end| end <= now);
        if expires {
            *self = Hold::Expired;
        }
        expires
    }

    fn end(self, hold: Duration) -> Option<Instant> {
        if let Hold::Since(start) = self { Some(start + hold) } else { None }
    }
}
