//! The task of one link: connects, reads, writes and keeps time for its state machine.

use super::state::{Shared, State};
use super::witnesses::WitnessConnections;
use crate::cache::Source;
use crate::link::{Event, ShardLink};
use crate::stalls::ClientGeneration;
use crate::stats::{LinkStats, increment};
use crate::transport::{ConnectError, PushListener};
use crate::view::{LeaderView, Views};
use crate::wire::{FrameReader, LinkError, LinkSocket, LinkStream, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::ShardId;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tracing::debug;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for telling the leader that the session is no longer needed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until the shard is removed or the router is dropped.
pub(super) async fn run(shared: Arc<Shared>, shard: ShardId, mut views: Views) {
    let mut task = Task {
        generation: shared.stalls.generation(),
        shared,
        shard,
        connection: None,
        io: Io::Down,
        witnesses: WitnessConnections::default(),
        timer: Box::pin(sleep(Duration::ZERO)),
        has_yielded: false,
        inputs: Vec::new(),
        events: Vec::new(),
    };
    let mut link = loop {
        tokio::select! {
            biased;
            link = poll_fn(|cx| task.poll(cx)) => break link,
            Ok(()) = views.changed() => {}
        }
    };
    link.close();
    task.events = link.events;
    let listener = task.shared.state.lock().listener.clone();
    task.deliver(listener.as_deref());
    if let Io::Up { socket, .. } = &mut task.io {
        let _ = timeout(CLOSE_TIMEOUT, socket.close(&mut link.out)).await;
    }
}

struct Task {
    shared: Arc<Shared>,
    shard: ShardId,
    /// That of the frames that the link has encoded.
    generation: ClientGeneration,
    /// The ID of the connection in `io`.
    connection: Option<u64>,
    io: Io,
    witnesses: WitnessConnections,
    timer: Pin<Box<Sleep>>,
    has_yielded: bool,
    inputs: Vec<Input>,
    events: Vec<Event>,
}

enum Io {
    Down,
    Connecting(BoxFuture<'static, Result<LinkStream, ConnectError>>),
    Up { socket: LinkSocket, _counted: Counted },
}

/// What has happened on the connection.
enum Input {
    Connected,
    Bytes,
    Response(Response),
    Failed(LinkError),
    Refused(String),
}

/// Counts a connected link in [`LinkStats::links`].
struct Counted(Arc<LinkStats>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.links.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Task {
    /// Takes one turn, and schedules the next one behind other tasks if there may be more to do.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ShardLink> {
        let generation = self.shared.stalls.generation();
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.fail(Input::Failed(LinkError::Stalled));
        }
        if let Err(error) = self.receive(cx) {
            self.fail(Input::Failed(error));
        }
        let mut has_more = self.witnesses.receive(cx) || !self.inputs.is_empty();
        let shared = Arc::clone(&self.shared);
        let mut state = shared.current();
        let deadline = self.advance(&mut state);
        if !state.serves(self.shard) {
            return Poll::Ready(state.links.remove(&self.shard).expect("a task has its entry").link);
        }
        let listener = state.listener.clone();
        let entry = state.links.get_mut(&self.shard).expect("a task has its entry");
        entry.waker.get_or_insert_with(|| cx.waker().clone());
        let link = &mut entry.link;
        has_more |= link.has_new_claim;
        std::mem::swap(&mut self.events, &mut link.events);
        let (wanted, leader) = link.connection().unzip();
        if wanted != self.connection {
            self.connection = wanted;
            self.io = leader.map_or(Io::Down, |leader| self.connect(leader.clone()));
            has_more = true;
        }
        // The first batch wakes this task. Yielding once lets other clients join the same write.
        self.has_yielded = !self.has_yielded && !link.out.is_empty();
        if let Io::Up { socket, .. } = &mut self.io
            && !self.has_yielded
        {
            socket.refill(&mut link.out);
            link.ask_witnesses();
        }
        has_more |= self.witnesses.follow(link, &shared.transport, self.shard);
        let has_queued = !link.out.is_empty();
        drop(state);

        self.deliver(listener.as_deref());
        if let Io::Up { socket, .. } = &mut self.io {
            match socket.poll_write(cx) {
                Poll::Ready(Ok(())) => has_more |= has_queued,
                Poll::Ready(Err(error)) => self.fail(Input::Failed(error.into())),
                Poll::Pending => {}
            }
        }
        has_more |= self.witnesses.send(cx);
        if let Some(deadline) = deadline {
            if deadline != self.timer.deadline() {
                self.timer.as_mut().reset(deadline);
            }
            has_more |= self.timer.as_mut().poll(cx).is_ready();
        }
        if has_more || !self.inputs.is_empty() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn connect(&self, leader: LeaderView) -> Io {
        let transport = Arc::clone(&self.shared.transport);
        let shard = self.shard;
        Io::Connecting(Box::pin(async move {
            timeout(CONNECT_TIMEOUT, transport.connect(shard, &leader)).await.map_err(std::io::Error::from)?
        }))
    }

    fn receive(&mut self, cx: &mut Context<'_>) -> Result<(), LinkError> {
        match &mut self.io {
            Io::Down => {}
            Io::Connecting(connecting) => match connecting.poll_unpin(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(stream)) => {
                    let transport = Arc::clone(&self.shared.transport);
                    let socket = LinkSocket::new(stream, FrameReader::new(move || transport.meter()));
                    increment(&self.shared.stats.links);
                    self.io = Io::Up { socket, _counted: Counted(Arc::clone(&self.shared.stats)) };
                    self.inputs.push(Input::Connected);
                }
                Poll::Ready(Err(ConnectError::Unreachable(error))) => return Err(error.into()),
                Poll::Ready(Err(ConnectError::Refused(error))) => self.fail(Input::Refused(error)),
            },
            Io::Up { socket, .. } => {
                if socket.poll_read(cx)?.is_ready() {
                    self.inputs.push(Input::Bytes);
                    // The leader applies each batch's reply limit, and the meter applies the memory budget.
                    while let Some(frame) = socket.reader.next(usize::MAX)? {
                        self.inputs.push(Input::Response(Response::decode(&frame)?));
                    }
                }
            }
        }
        Ok(())
    }

    fn fail(&mut self, input: Input) {
        self.io = Io::Down;
        self.inputs.push(input);
    }

    /// Passes the inputs and the time to the state machine, and returns its next deadline.
    fn advance(&mut self, state: &mut State) -> Option<Instant> {
        let now = Instant::now();
        let link = &mut state.links.get_mut(&self.shard)?.link;
        self.witnesses.inform(link, now);
        for input in self.inputs.drain(..) {
            if link.connection().map(|(id, _)| id) != self.connection {
                break;
            }
            if let Err(error) = apply(link, input, now) {
                debug!(shard = %self.shard, %error, "link failed");
                link.on_disconnected(now);
            }
        }
        if std::mem::take(&mut link.has_new_claim) {
            state.update_routes();
        }
        let link = &mut state.links.get_mut(&self.shard)?.link;
        let deadline = link.advance(state.routes.as_ref()?, now, self.shared.transport.hold_time());
        state.has_unfenced_writes |= link.has_unfenced_writes();
        if link.seeks_owner() {
            state.start_all(&self.shared);
        }
        deadline
    }

    fn deliver(&mut self, listener: Option<&dyn PushListener>) {
        let feed = self.shared.cache.get();
        let source = Source { router: self.shared.id, shard: self.shard };
        for event in self.events.drain(..) {
            match (&event, feed) {
                (Event::Push(payload), Some(feed)) => (feed.apply)(&feed.cache, payload),
                (Event::PushesLost, Some(feed)) => feed.cache.distrust(source),
                (Event::Settled(mark), Some(feed)) => feed.cache.trust(source, *mark),
                _ => {}
            }
            match (event, listener) {
                (Event::Done(flight, outcome), _) => {
                    let mark = flight.cache_mark;
                    let unwanted = flight.deliver(outcome, |batch, outcome| {
                        if let Some(feed) = feed {
                            feed.cache.observe(source, mark, batch, outcome);
                        }
                    });
                    if let Some(unwanted) = unwanted {
                        self.shared.discard(unwanted);
                    }
                }
                (Event::Prepared(prepared, id), _) => _ = prepared.send(id),
                (Event::Subscribed, _) => self.shared.subscribed.notify_waiters(),
                (Event::Push(payload), Some(listener)) => listener.push(&payload),
                (Event::PushesLost, Some(listener)) => listener.lost(),
                (Event::Settled(_), _) | (_, None) => {}
            }
        }
    }
}

fn apply(link: &mut ShardLink, input: Input, now: Instant) -> Result<(), LinkError> {
    match input {
        Input::Connected => link.on_connected(),
        Input::Bytes => link.on_bytes(),
        Input::Response(response) => link.on_response(response, now)?,
        Input::Failed(error) => return Err(error),
        Input::Refused(error) => {
            link.on_refused(error.clone());
            return Err(LinkError::Rejected(error));
        }
    }
    Ok(())
}
