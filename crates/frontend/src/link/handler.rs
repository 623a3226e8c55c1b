//! The task of one link: reads requests, starts their batches, and writes the responses as they become ready.

use super::barrier::Barriers;
use super::session::LinkSession;
use super::turns::Turns;
use super::validate::request_limit;
use super::{Link, batch};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use kvorum_cluster::{Feature, FeatureLevel, PartId, PartName, ShardPosition};
use kvorum_connection::limits::allowance::Charge;
use kvorum_connection::port::in_flight::Cancellation;
use kvorum_connection::stats::clock;
use kvorum_endpoint::wire::{
    BatchRequest, Frame, FrameReader, FrameWriter, LinkError, LinkSocket, PART_BYTES, Request, Response,
    Status, Tag,
};
use kvorum_endpoint::{LinkStream, Outcome, PING_INTERVAL, is_router_silent};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Sleep, sleep, timeout};
use tracing::{debug, warn};

/// Above this backlog of responses, the link takes no requests or pushes.
const BACKLOG_BYTES: usize = 2 << 20;
/// A link may use this much even when the memory for clients is exhausted.
const GUARANTEED_BYTES: usize = 1 << 20;
/// The approximate memory of a running batch, apart from its commands.
const BATCH_OVERHEAD_BYTES: usize = 4 << 10;
/// A link ends when it takes no bytes for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a link gets for its running batches when its port closes, and again for its last bytes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A session with blocked commands is closed after this many intervals without a byte from its router, which pings
/// once in each. Unlike a timeout, a count ignores a pause of this process.
const SILENT_INTERVALS: u32 = 8;

/// The size of a heartbeat, which is no use of a link.
const HEARTBEAT_BYTES: usize = b"$1\r\n\x0b\r\n".len();

const NO_MEMORY: &str =
    "OOM the request exceeds the leader's client-query-buffer-limit or its memory for clients";

type PreparedParts = mpsc::UnboundedReceiver<(Tag, PartId)>;

pub(super) async fn run(link: Arc<Link>, stream: LinkStream, prepared: PreparedParts) {
    let mut handler = Handler::new(Arc::clone(&link), stream, prepared);
    let ended = loop {
        // The handler looks at the state of its client and port in every turn.
        tokio::select! {
            biased;
            ended = poll_fn(|cx| handler.poll(cx)) => break ended,
            Some(()) = async { link.client.as_ref()?.notified().await; Some(()) } => {}
        }
    };
    handler.session = LinkSession::default();
    handler.running.clear();
    if let Err(error) = &ended {
        debug!(port = link.port().number, %error, "link ended");
        handler.out.fail(error);
    }
    if !matches!(ended, Err(LinkError::Io(_))) {
        let _ = timeout(CLOSE_TIMEOUT, handler.socket.flush(&mut handler.out)).await;
    }
}

struct Handler {
    link: Arc<Link>,
    socket: LinkSocket,
    out: FrameWriter,
    session: LinkSession,
    turns: Turns,
    barriers: Barriers,
    running: FuturesUnordered<BoxFuture<'static, Finished>>,
    running_bytes: usize,
    /// The number of running batches that arrived in parts.
    running_large: usize,
    prepared: PreparedParts,
    /// The last position that was sent; `None` until the router has shown that it needs them.
    position: Option<ShardPosition>,
    /// Whether a part has arrived. Other links never look for prepared ones.
    has_parts: bool,
    memory: Charge,
    /// Yields when the tracking feed has a push.
    pushes: Option<BoxStream<'static, ()>>,
    /// The router has subscribed to pushes that its user may not have.
    is_subscription_denied: bool,
    stall_timer: Option<Pin<Box<Sleep>>>,
    drain_timer: Option<Pin<Box<Sleep>>>,
    silence_timer: Option<Pin<Box<Sleep>>>,
    quiet_intervals: u32,
    /// Those of them in which the handler was ready to read a heartbeat.
    unheard_intervals: u32,
}

struct Finished {
    tag: Tag,
    session: u64,
    bytes: usize,
    is_large: bool,
    status: Status,
}

impl Drop for Handler {
    fn drop(&mut self) {
        self.link.in_flight.abandon_all();
    }
}

impl Handler {
    fn new(link: Arc<Link>, stream: LinkStream, prepared: PreparedParts) -> Handler {
        let allowance = Arc::clone(&link.port().server.allowance);
        let mut memory = Charge::default();
        memory.against(&allowance);
        Handler {
            link,
            socket: LinkSocket::new(stream, FrameReader::new(move || allowance.meter())),
            out: FrameWriter::default(),
            session: LinkSession::default(),
            turns: Turns::default(),
            barriers: Barriers::default(),
            running: FuturesUnordered::new(),
            running_bytes: 0,
            running_large: 0,
            prepared,
            position: None,
            has_parts: false,
            memory,
            pushes: None,
            is_subscription_denied: false,
            stall_timer: None,
            drain_timer: None,
            silence_timer: None,
            quiet_intervals: 0,
            unheard_intervals: 0,
        }
    }

    /// Takes one turn, and schedules the next one behind other tasks if there may be more to do.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        if self.link.client.as_ref().is_some_and(|client| client.is_killed()) {
            return Poll::Ready(Err(LinkError::Io(std::io::ErrorKind::ConnectionAborted.into())));
        }
        if self.pushes.is_some() && !self.may_track() {
            // Ending the link makes the proxy invalidate its clients' caches.
            return Poll::Ready(Ok(()));
        }
        self.collect(cx);
        let has_read = self.receive(cx)?;
        self.check_silence(cx)?;
        self.session.poll(cx, &self.link, &mut self.out);
        self.push(cx);
        if let Some((number, has_all)) = self.barriers.poll(cx, &self.link) {
            self.push_changes();
            Response::Settled(number, has_all && self.session.is_open() && self.pushes.is_some())
                .encode(&mut self.out);
        }
        if self.link.open.is_draining() {
            self.session.close(&mut self.out);
            if self.running.is_empty() || expires(&mut self.drain_timer, CLOSE_TIMEOUT, cx) {
                return Poll::Ready(Ok(()));
            }
        }
        let was_full = !self.has_room();
        let had_large = self.out.has_large();
        let is_flushed = self.send(cx)?;
        self.link.large_replies.set_queued(self.out.has_large());
        self.record_memory()?;
        // Other threads free memory too, so `receive` may have stopped although `was_full` is false.
        let may_resume = was_full && self.has_room() || had_large && !self.out.has_large();
        if has_read || is_flushed && !self.out.is_empty() || may_resume {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Keeps elements from being delivered to a host that is gone, and a frozen router from using its session when it
    /// wakes. A router that is only slow resubmits its commands.
    fn check_silence(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        let has_heartbeats = self.session.has_heartbeats();
        while (has_heartbeats || !self.running.is_empty())
            && expires(&mut self.silence_timer, PING_INTERVAL, cx)
        {
            self.silence_timer = None;
            self.quiet_intervals = self.quiet_intervals.saturating_add(1);
            // Heartbeats stay unread while the link is full.
            self.unheard_intervals += u32::from(has_heartbeats && self.has_room());
            if is_router_silent(self.unheard_intervals) {
                return Err(LinkError::Timeout);
            }
            let blocked = Arc::strong_count(&self.link.waiters) - 1;
            if self.quiet_intervals > SILENT_INTERVALS && blocked > 0 && self.session.is_open() {
                warn!(
                    port = self.link.port().number,
                    blocked, "a proxy or server is silent; dropping its blocked commands"
                );
                self.session.close(&mut self.out);
            }
        }
        Ok(())
    }

    fn backlog_bytes(&self) -> usize {
        self.out.backlog_bytes() + self.socket.unsent_bytes()
    }

    /// While memory is scarce, large replies are sent before further ones are produced.
    fn has_room(&self) -> bool {
        let is_scarce = self.out.has_large() && self.link.port().server.allowance.exceeds_quarters(1);
        !is_scarce && self.backlog_bytes() < BACKLOG_BYTES
    }

    fn may_track(&self) -> bool {
        let client = self.link.client.as_ref();
        client.and_then(|client| client.if_restricted(|user| batch::may_track(user))).unwrap_or(true)
    }

    /// Handles the buffered requests and those of one read. Returns whether it has read.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        let limit = request_limit(self.link.port());
        let mut has_read = false;
        while self.has_room() {
            if let Some(frame) = self.socket.reader.next(limit)? {
                self.on_frame(&frame, cx)?;
            } else if !has_read && let Poll::Ready(bytes) = self.socket.poll_read(cx)? {
                has_read = true;
                self.quiet_intervals = 0;
                self.unheard_intervals = 0;
                self.link.feed.set_level(self.link.shard.level());
                if let Some(client) = &self.link.client {
                    client.record_active(clock::now());
                    if bytes > HEARTBEAT_BYTES {
                        client.record_uses(1);
                    }
                    client.meters.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                    self.link.port().stats.input_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                }
            } else {
                break;
            }
        }
        // On a slow network, pings wait behind the parts of a large batch.
        if has_read && self.out.is_empty() && self.socket.reader.partial_bytes() > 0 {
            Response::Pong.encode(&mut self.out);
        }
        Ok(has_read)
    }

    fn on_frame(&mut self, frame: &Frame, cx: &mut Context<'_>) -> Result<(), LinkError> {
        let link = &self.link;
        match Request::decode(frame)? {
            Request::Batch(request) => {
                self.start(&request, frame)?;
                self.collect(cx);
            }
            Request::Open { previous, unanswered } => {
                self.session.open(link, previous, unanswered, &mut self.out)?;
                self.record_heartbeats();
            }
            Request::Forget(key) => link.shard.forget_session(key),
            Request::Cancel(tag) => link.in_flight.cancel(tag, Cancellation::StopBlocking),
            Request::Abandon(tag) => link.in_flight.cancel(tag, Cancellation::Abandon),
            Request::Decide(tag, parts) => {
                self.decide(tag, parts)?;
                self.collect(cx);
            }
            Request::Discard(tag) => link.in_flight.cancel(tag, Cancellation::Discard),
            Request::AskVote(number) => {
                let vote = link.shard.followed_ballot().map(|ballot| (link.shard.replica(), ballot));
                Response::Vote(number, vote).encode(&mut self.out);
            }
            Request::Barrier(number) => {
                // The user has been granted the permission, and the router subscribes again in its next session.
                if self.is_subscription_denied && self.may_track() {
                    self.session.close(&mut self.out);
                }
                self.barriers.begin(link, number);
            }
            Request::Ping => self.session.on_ping(link, &mut self.out),
            Request::Heartbeat => {
                self.session.on_heartbeat(link, &mut self.out);
                self.record_heartbeats();
                self.report_position();
            }
            Request::Subscribe(number, request) => {
                self.is_subscription_denied = request.is_some() && !self.may_track();
                self.subscribe(request.filter(|_| !self.is_subscription_denied))?;
                Response::Subscribed(number).encode(&mut self.out);
            }
        }
        Ok(())
    }

    fn start(&mut self, request: &BatchRequest<'_>, frame: &Frame) -> Result<(), LinkError> {
        let BatchRequest { tag, session, is_call, checks_scripts, .. } = *request;
        // The frame and its copy for the log. A large frame has its own meter.
        let bytes = BATCH_OVERHEAD_BYTES + frame.bytes.len() + frame.bytes.len().min(PART_BYTES);
        let total = self.running_bytes + bytes;
        let lacks_memory =
            frame.is_truncated || total > GUARANTEED_BYTES && !self.memory.set(total + self.backlog_bytes());
        // The batch waits at its endpoint while other large ones hold the memory.
        if lacks_memory
            && !frame.is_oversized
            && (self.running_large > 0 || self.socket.reader.partial_bytes() > 0)
        {
            Response::Reply(tag, Status::NotRun).encode(&mut self.out);
            return Ok(());
        }
        let admitted = if lacks_memory {
            Err(NO_MEMORY.to_owned())
        } else {
            self.session.reserve_lane(&self.link, request)
        };
        if let Err(error) = admitted {
            Response::Reply(tag, Status::Done(Outcome::Refused(error))).encode(&mut self.out);
            return Ok(());
        }
        self.link.in_flight.insert(tag, session)?;
        self.has_parts |= request.part.is_some();
        if request.reports_last_change {
            self.position.get_or_insert_default();
        }
        self.running_bytes = total;
        let is_large = frame.bytes.len() > PART_BYTES;
        self.running_large += usize::from(is_large);
        let has_chains =
            self.session.has_heartbeats() && self.link.shard.level().supports(Feature::ChainedBatches);
        let turn = self.turns.enter(request, has_chains);
        let job = batch::run(Arc::clone(&self.link), self.session.get(session), frame.clone(), turn);
        let finished = move |status| Finished { tag, session, bytes, is_large, status };
        // These may copy much or wait for the shard's lock.
        let needs_own_task = is_call || checks_scripts || is_large;
        self.running.push(if needs_own_task {
            tokio::spawn(job).map(move |status| finished(status.unwrap_or(Status::InDoubt))).boxed()
        } else {
            job.map(finished).boxed()
        });
        Ok(())
    }

    /// Only the parts of a round can tell that it was decided, so the best that this reports is an unknown outcome.
    fn decide(&mut self, tag: Tag, parts: Vec<PartName>) -> Result<(), LinkError> {
        /// No session has this ID, because the first entry of a log opens none.
        const NO_SESSION: u64 = 0;
        self.link.in_flight.insert(tag, NO_SESSION)?;
        let shard = self.link.shard.clone();
        let is_open = self.session.is_open();
        self.running.push(Box::pin(async move {
            let may_happen = is_open && shard.decide_round(parts).await;
            let status = if may_happen { Status::Done(Outcome::Unknown) } else { Status::NotRun };
            Finished { tag, session: NO_SESSION, bytes: 0, is_large: false, status }
        }));
        Ok(())
    }

    fn record_heartbeats(&self) {
        if let Some(client) = &self.link.client {
            client.lacks_heartbeats.set(!self.session.has_heartbeats());
        }
    }

    fn report_position(&mut self) {
        if let Some(reported) = &mut self.position {
            let position = self.link.shard.position();
            if std::mem::replace(reported, position) != position {
                Response::Position(position).encode(&mut self.out);
            }
        }
    }

    /// Queues the replies that are ready.
    fn collect(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(Finished { tag, session, bytes, is_large, status })) =
            self.running.poll_next_unpin(cx)
        {
            self.link.in_flight.remove(tag, session);
            self.running_bytes -= bytes;
            self.running_large -= usize::from(is_large);
            if matches!(status, Status::NotRun) && !self.link.shard.serves_for_sure() {
                self.session.close(&mut self.out);
            }
            self.push_changes();
            self.report_position();
            Response::Reply(tag, status).encode(&mut self.out);
            self.link.large_replies.set_queued(self.out.has_large());
        }
        while self.has_parts
            && let Poll::Ready(Some((tag, id))) = self.prepared.poll_recv(cx)
        {
            Response::Prepared(tag, id).encode(&mut self.out);
        }
    }

    fn subscribe(&mut self, request: Option<&[u8]>) -> Result<(), LinkError> {
        let tracking = &self.link.port().tracking;
        let feed = &self.link.feed;
        match request {
            Some(request) => {
                tracking.subscribe_feed(feed, request).map_err(|_| LinkError::Invalid("subscription"))?
            }
            None => tracking.remove_feed(feed),
        }
        self.pushes = request.map(|_| {
            let next = |feed: Arc<crate::link::TrackingFeed>| async {
                feed.ready().await;
                Some(((), feed))
            };
            stream::unfold(Arc::clone(feed), next).boxed()
        });
        Ok(())
    }

    fn push(&mut self, cx: &mut Context<'_>) {
        while self.has_room()
            && self.pushes.as_mut().is_some_and(|pushes| pushes.poll_next_unpin(cx).is_ready())
        {
            self.push_changes();
        }
    }

    fn push_changes(&mut self) {
        if let Some(payload) = self.link.feed.take() {
            Response::Push(payload.into()).encode(&mut self.out);
        }
    }

    /// Returns whether the socket has taken everything that was offered to it.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<bool, LinkError> {
        self.socket.refill(&mut self.out);
        let before = self.socket.unsent_bytes();
        let is_flushed = self.socket.poll_write(cx)?.is_ready();
        let written = (before - self.socket.unsent_bytes()) as u64;
        if let Some(client) = self.link.client.as_ref().filter(|_| written > 0) {
            client.meters.written_bytes.fetch_add(written, Ordering::Relaxed);
            self.link.port().stats.output_bytes.fetch_add(written, Ordering::Relaxed);
        }
        // Pings stay unread while the link is full.
        if written > 0 && !self.has_room() {
            self.quiet_intervals = 0;
        }
        if is_flushed || written > 0 {
            self.stall_timer = None;
        }
        if !is_flushed && expires(&mut self.stall_timer, STALL_TIMEOUT, cx) {
            return Err(LinkError::Timeout);
        }
        Ok(is_flushed)
    }

    /// A proxy's link also shows its buffers in CLIENT LIST, and can be evicted for them.
    fn record_memory(&mut self) -> Result<(), LinkError> {
        if let Some(client) = &self.link.client {
            let meters = &client.meters;
            meters.input_bytes.store(self.socket.reader.partial_bytes(), Ordering::Relaxed);
            meters.argument_bytes.store(self.running_bytes, Ordering::Relaxed);
            meters.output_bytes.store(self.out.size_bytes() + self.socket.unsent_bytes(), Ordering::Relaxed);
        }
        let backlog = self.backlog_bytes();
        let fits = self.memory.set(self.running_bytes + backlog);
        if fits || backlog <= 2 * BACKLOG_BYTES { Ok(()) } else { Err(LinkError::OutOfMemory) }
    }
}

/// Starts the timer unless it is running, and returns whether it has expired.
fn expires(timer: &mut Option<Pin<Box<Sleep>>>, duration: Duration, cx: &mut Context<'_>) -> bool {
    timer.get_or_insert_with(|| Box::pin(sleep(duration))).as_mut().poll(cx).is_ready()
}
