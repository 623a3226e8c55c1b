//! A router on a paused clock, whose links end in the test.

mod cache;
mod chains;
mod model;
mod scenarios;
mod witnesses;

use crate::wire::{Frame, FrameReader, FrameWriter, LinkSocket, Request, Response, Status, Tag};
use crate::*;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{Address, FEATURE_LEVEL, Mode, ServerId, SessionKey, ShardId, SlotSet};
use kvorum_keyspace::{Args, Command, Slot};
use kvorum_resp::BufferMeter;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

const HOLD: Duration = Duration::from_secs(5);

struct Network {
    links: mpsc::UnboundedSender<Leader>,
    refusal: Mutex<Option<String>>,
    published: Mutex<Vec<Message>>,
    /// The result of every read that bypasses the links.
    local_read: Mutex<Option<usize>>,
}

impl Transport for Network {
    fn connect(&self, _: ShardId, _: &LeaderView) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        let refusal = self.refusal.lock().clone();
        if let Some(error) = refusal {
            return async { Err(ConnectError::Refused(error)) }.boxed();
        }
        let (near, far) = tokio::io::duplex(4096);
        let _ = self.links.send(Leader::new(Box::new(far)));
        async { Ok(Box::new(near) as LinkStream) }.boxed()
    }

    fn hold_time(&self) -> Duration {
        HOLD
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        Box::new(SizeLimit(usize::MAX))
    }

    fn read_locally(&self, _: ShardId, _: &ShardBatch) -> Option<Outcome> {
        self.local_read.lock().map(integer)
    }

    fn publish(&self, messages: Vec<Message>) {
        self.published.lock().extend(messages);
    }
}

/// Shard 0 owns the slots 0 to 99, and shard 1 the others.
struct Fixture {
    router: Router,
    stalls: Arc<StallGuard>,
    network: Arc<Network>,
    links: mpsc::UnboundedReceiver<Leader>,
    views: watch::Sender<Option<Arc<ClusterView>>>,
}

impl Fixture {
    fn new() -> Fixture {
        let (sender, links) = mpsc::unbounded_channel();
        let network = Arc::new(Network {
            links: sender,
            refusal: Mutex::default(),
            published: Mutex::default(),
            local_read: Mutex::default(),
        });
        let views = watch::Sender::new(Some(Arc::new(view())));
        let stalls = Arc::<StallGuard>::default();
        Fixture {
            router: Router::new(network.clone(), views.subscribe(), Arc::default(), Arc::clone(&stalls)),
            stalls,
            network,
            links,
            views,
        }
    }

    fn change_view(&self, change: impl FnOnce(&mut ClusterView)) {
        self.views.send_modify(|view| change(Arc::make_mut(view.as_mut().unwrap())));
    }

    /// Moves the leadership of shard 0 to another server.
    fn elect(&self) {
        self.change_view(|view| view.shards[0] = shard(0, "0-99", view.shards[0].term + 1));
    }
}

fn shard(id: u16, slots: &str, term: u64) -> ShardView {
    let leader = LeaderView { server: ServerId(term), address: Address::new("server", 7100) };
    ShardView {
        id: ShardId(id),
        slots: slots.parse().unwrap(),
        term,
        leader: Some(leader),
        replicas: Vec::new(),
    }
}

fn view() -> ClusterView {
    ClusterView {
        cluster_id: "test".into(),
        version: 1,
        mode: Mode::Cluster,
        level: FEATURE_LEVEL,
        databases: 1,
        has_pinned_databases: false,
        shards: vec![shard(0, "0-99", 1), shard(1, "100-16383", 1)],
        servers: Vec::new(),
        adaptive_hold: true,
        cross_slot: kvorum_cluster::CrossSlot::No,
    }
}

/// Sends a command for slot 0 to shard 0.
fn send(router: &Router, line: &str) -> PendingBatch {
    send_until(router, line, None)
}

fn send_until(router: &Router, line: &str, deadline: Option<Instant>) -> PendingBatch {
    let mut batch = ShardBatch::new(BatchOptions { deadline, ..BatchOptions::default() });
    parsed(line, |command, args| batch.push(command, 0, args, Slot::new(0)));
    router.send(ShardId(0), batch)
}

fn parsed<T>(line: &str, take: impl FnOnce(&'static Command, Args<'_>) -> T) -> T {
    let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
    take(kvorum_keyspace::lookup(args[0]).unwrap().resolve(&args).unwrap(), &args)
}

/// The status of a batch with these replies.
fn replies(encoded: &str, provisos: Provisos) -> Status {
    let replies = Replies::parse(encoded.to_owned().into()).unwrap();
    Status::Done(Outcome::Replies(Replies { provisos: Some(Box::new(provisos)), ..replies }))
}

/// Lets the tasks of the routers run.
async fn settle() {
    sleep(Duration::from_millis(1)).await;
}

fn key(id: u64) -> SessionKey {
    SessionKey { id, token: 42 }
}

fn integer(value: usize) -> Outcome {
    Outcome::Replies(Replies::parse(format!(":{value}\r\n").into()).unwrap())
}

/// The leader's end of a link.
struct Leader(LinkSocket);

impl Leader {
    fn new(stream: LinkStream) -> Leader {
        Leader(LinkSocket::new(stream, FrameReader::new(|| Box::new(SizeLimit(usize::MAX)))))
    }

    /// The next request other than a ping or heartbeat, which it answers; `None` when the link has ended.
    async fn receive(&mut self) -> Option<Frame> {
        loop {
            match self.0.reader.next(usize::MAX).unwrap() {
                Some(frame) if Request::decode(&frame).unwrap() == Request::Ping => {
                    self.send(Response::Pong).await
                }
                Some(frame) if Request::decode(&frame).unwrap() == Request::Heartbeat => {
                    self.send(Response::Alive(None)).await
                }
                Some(frame) => return Some(frame),
                None => _ = poll_fn(|cx| self.0.poll_read(cx)).await.ok()?,
            }
        }
    }

    async fn send(&mut self, response: Response) {
        let mut out = FrameWriter::default();
        response.encode(&mut out);
        let _ = self.0.flush(&mut out).await;
    }
}
