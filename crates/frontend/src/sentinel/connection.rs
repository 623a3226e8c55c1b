//! One connection of the Sentinel port: runs requests, passes on events, and waits for leader transfers.
//!
//! It shares the listener, the [`Wire`], the limits and the admission of requests with the data ports.

use super::proxy::{ProxyFacts, ProxyMaster};
use super::scene::{SentinelView, Tunables};
use super::session::{Session, Step};
use super::shards::Surroundings;
use crate::acl;
use crate::client::Client;
use crate::client::auth::Author;
use crate::connection::accept::listener::Registration;
use crate::connection::transport::socket::Socket;
use crate::connection::transport::wire::Wire;
use crate::port::Port;
use crate::route::addressing::Addressing;
use crate::stats::{clock, count_error};
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ShardId};
use kvorum_keyspace::{Args, Error};
use kvorum_node::{LeaderTransferError, Node, TimelineEvent};
use kvorum_resp::RespSink;
use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tracing::{debug, warn};

/// When more bytes of replies than this wait for the client, the server does not read from it.
const UNSENT_BYTES: usize = 1 << 20;

/// State that all connections of the port share.
pub(crate) struct SentinelState {
    pub(crate) port: Arc<Port>,
    pub(super) monitored: Monitored,
    pub(super) draining: AtomicBool,
}

/// Where the answers of a port come from.
pub(crate) enum Monitored {
    Shards(Shards),
    Proxy(Box<dyn Fn() -> ProxyFacts + Send + Sync>),
}

/// The part of a server's port that a proxy's lacks.
pub(crate) struct Shards {
    node: Node,
    /// The port number that clients know, if it is a different one.
    announced: Option<u16>,
    /// The port that the server then listens on.
    listening_port: Option<u16>,
    tunables: Tunables,
}

impl Monitored {
    /// For a server that listens on the port `number`. `announced` is the one that clients know, if it is a different one.
    pub(crate) fn shards(node: Node, number: u16, announced: Option<u16>) -> Monitored {
        let listening_port = announced.map(|_| number);
        Monitored::Shards(Shards { node, announced, listening_port, tunables: Tunables::default() })
    }
}

impl Shards {
    fn scene(&self, addressing: Addressing) -> Option<SentinelView> {
        let scene = SentinelView::of(&self.node)?;
        Some(match addressing {
            Addressing::Announced => scene,
            Addressing::Internal => scene.into_internal(self.listening_port),
        })
    }
}

struct Connection<S> {
    addressing: Addressing,
    shared: Arc<SentinelState>,
    client: Arc<Client>,
    wire: Wire<S>,
    session: Session,
    out: RespSink,
    feed: Option<broadcast::Receiver<Arc<TimelineEvent>>>,
    step: Step,
    /// A command that takes time, if the client waits for one.
    work: Option<Work>,
}

type Work = BoxFuture<'static, Outcome>;

/// The result of a command that takes time.
enum Outcome {
    /// SENTINEL FAILOVER.
    Handover(Result<ReplicaId, LeaderTransferError>),
    /// SENTINEL FAILOVER by a user that the cluster has not confirmed.
    Denied(Error),
    /// A client cancelled the shutdown that this client had asked for.
    Withdrawn,
}

/// Serves one client until it leaves, is disconnected, or the port closes.
pub(super) async fn serve(shared: Arc<SentinelState>, stream: impl Socket, client: Arc<Client>) {
    let _registration = Registration(&shared.port, &client);
    let mut connection = Connection {
        addressing: Addressing::of(&shared.port.settings, client.peer),
        session: Session::new(Arc::clone(&client), &shared.port),
        shared: Arc::clone(&shared),
        client: Arc::clone(&client),
        wire: Wire::new(stream, Arc::clone(&client)),
        out: RespSink::default(),
        feed: None,
        step: Step::Read,
        work: None,
    };
    if let Err(error) = connection.run().await {
        debug!(client = %client.peer, %error, "connection lost");
    }
}

impl<S: Socket> Connection<S> {
    async fn run(&mut self) -> io::Result<()> {
        let shared = Arc::clone(&self.shared);
        let client = Arc::clone(&self.client);
        let stats = &shared.port.stats;
        loop {
            let penalty = self.session.take_penalty();
            if !penalty.is_zero() {
                tokio::time::sleep(penalty).await;
            }
            poll_fn(|cx| Poll::Ready(self.wire.poll_write(cx, &mut self.out, stats))).await;
            let unsent = self.wire.unsent(&self.out);
            self.wire.record_buffers(self.session.decoder(), &self.out, unsent);
            if client.is_killed() || self.is_over_hard_limit(unsent) {
                return Ok(());
            }
            let is_over = self.step == Step::Close || shared.draining.load(Ordering::Acquire);
            if is_over && self.work.is_none() {
                return self.wire.close(&mut self.out, stats).await;
            }
            if self.step == Step::Again && unsent <= UNSENT_BYTES && self.work.is_none() && !is_over {
                self.turn();
                tokio::task::yield_now().await;
                continue;
            }
            let reads = self.step == Step::Read && unsent <= UNSENT_BYTES && !is_over;
            let exchange = |cx: &mut Context<'_>| {
                if self.wire.poll_write(cx, &mut self.out, stats) {
                    return Poll::Ready(None);
                }
                if reads {
                    self.wire.poll_read(cx, self.session.decoder(), stats).map(Some)
                } else {
                    Poll::Pending
                }
            };
            tokio::select! {
                            () = client.notified() => {}
                            read = poll_fn(exchange) => match read {
                                Some(0) => return Ok(()),
                                Some(_) if !self.on_bytes() => return Ok(()),
                                _ => {}
                            },
                            event = next_event(&mut self.feed) => match event {
                                Ok(event) => self.on_event(&event),
                                Err(RecvError::Lagged(missed)) => {
                                    stats.output_limit_disconnections.fetch_add(1, Ordering::Relaxed);
                                    warn!(client = %client.describe(clock::now()), missed, "disconnecting a slow Sentinel subscriber");
                                    return Ok(());
                                }
                                // The node has stopped.
                                Err(RecvError::Closed) => self.feed = None,
                            },
                            outcome = work(&mut self.work) => {
                                self.work = None;
                                match outcome {
                                    Outcome::Handover(handover) => self.session.failed_over(handover, &mut self.out),
            Outcome::Denied(error) => self.session.denied(&error, &mut self.out),
                                    Outcome::Withdrawn => self.session.shutdown_withdrawn(&mut self.out),
                                }
                                self.count_errors();
                                self.step = Step::Again;
                            }
                        }
        }
    }

    fn on_event(&mut self, event: &TimelineEvent) {
        if self.addressing == Addressing::Internal
            && self.session.is_subscribed_to(event.event.as_bytes())
            && let Monitored::Shards(shards) = &self.shared.monitored
            && let Some(scene) = SentinelView::of(&shards.node)
        {
            let payload = scene.internal_payload(&event.payload, shards.listening_port);
            self.session.on_event(&TimelineEvent { payload, ..event.clone() }, &mut self.out);
        } else {
            self.session.on_event(event, &mut self.out);
        }
    }

    /// Answers the requests in new bytes; `false` if the client has sent too much.
    fn on_bytes(&mut self) -> bool {
        self.client.record_active(clock::now());
        self.turn();
        let is_flooded = self.step == Step::Read && self.session.is_flooded();
        if is_flooded {
            self.shared.port.stats.query_limit_disconnections.fetch_add(1, Ordering::Relaxed);
        }
        !is_flooded
    }

    /// Answers the requests received so far.
    fn turn(&mut self) {
        let shared = Arc::clone(&self.shared);
        match &shared.monitored {
            Monitored::Shards(shards) => self.turn_on_server(&shared.port, shards),
            Monitored::Proxy(facts) => {
                let facts = facts();
                let local = SocketAddr::new(self.client.local.ip(), facts.port);
                let address = self.addressing.endpoint(&shared.port.settings, facts.port, local);
                self.step =
                    self.session.turn(&ProxyMaster { port: &shared.port, facts, address }, &mut self.out);
            }
        }
        let commands = self.session.take_commands();
        shared.port.stats.commands_processed.fetch_add(commands, Ordering::Relaxed);
        self.count_errors();
    }

    fn turn_on_server(&mut self, port: &Port, shards: &Shards) {
        let node = &shards.node;
        // Opened before the requests run, so that a new subscriber misses no event.
        let feed = self.feed.take().unwrap_or_else(|| node.timeline_feed());
        let id = node.server().server_hex;
        let around = Surroundings {
            port,
            id: &id,
            announced_port: shards.announced,
            tunables: &shards.tunables,
            scene: &|| shards.scene(self.addressing),
            publish: &|master, event, payload| {
                let payload = master.announced_payload(node, payload);
                node.notify_listeners(master.shard.id, master.name(), event, payload);
            },
        };
        self.step = self.session.turn(&around, &mut self.out);
        if self.session.is_subscriber() {
            self.feed = Some(feed);
        }
        match self.step {
            Step::Failover(shard) => {
                self.work = Some(Box::pin(fail_over(node.clone(), Arc::clone(&self.client), shard)));
            }
            Step::Shutdown => {
                let control = port.server.control.clone();
                let withdrawal = async move {
                    control.withdrawn().await;
                    Outcome::Withdrawn
                };
                self.work = Some(Box::pin(withdrawal));
            }
            Step::Read | Step::Again | Step::Close => {}
        }
    }

    /// Counts the errors written since the last call.
    fn count_errors(&mut self) {
        self.out.errors().for_each(|(_, text)| count_error(&self.shared.port.stats, text));
        self.out.reset_counts();
    }

    /// Whether more bytes wait for the client than the hard limit of its class allows.
    fn is_over_hard_limit(&self, unsent: usize) -> bool {
        let hard_bytes = self.shared.port.output_limit(&self.client).hard_bytes;
        let over = hard_bytes > 0 && unsent as u64 > hard_bytes;
        if over {
            self.shared.port.stats.output_limit_disconnections.fetch_add(1, Ordering::Relaxed);
            warn!(client = %self.client.describe(clock::now()), "disconnecting a client that exceeded the output buffer limit");
        }
        over
    }
}

async fn fail_over(node: Node, client: Arc<Client>, shard: ShardId) -> Outcome {
    const REQUEST: Args<'static> = &[b"sentinel", b"failover"];
    let container = super::table().lookup(REQUEST[0]).expect("the Sentinel port has this command");
    let author = Author::new(&client, acl::named(container, REQUEST), REQUEST);
    if Author::confirms_failovers(&client)
        && let Err(error) = author.confirm(&node).await
    {
        return Outcome::Denied(error);
    }
    Outcome::Handover(node.transfer(shard, None).await)
}

async fn next_event(
    feed: &mut Option<broadcast::Receiver<Arc<TimelineEvent>>>,
) -> Result<Arc<TimelineEvent>, RecvError> {
    match feed {
        Some(feed) => feed.recv().await,
        None => pending().await,
    }
}

async fn work(work: &mut Option<Work>) -> Outcome {
    match work {
        Some(work) => work.await,
        None => pending().await,
    }
}
