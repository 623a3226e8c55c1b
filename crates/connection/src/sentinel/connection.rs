//! One connection of the Sentinel port: runs requests, passes on events, and waits for leader transfers.
//!
//! It shares the listener, the `Wire`, the limits and the admission of requests with the data ports.

use super::session::{Session, Step};
use crate::client::Client;
use crate::command::role::Role;
use crate::connection::accept::listener::Registration;
use crate::connection::transport::socket::Socket;
use crate::connection::transport::wire::Wire;
use crate::port::Port;
use crate::stats::{clock, count_error};
use kvorum_cluster::ReplicaId;
use kvorum_keyspace::Error;
use kvorum_replica::LeaderTransferError;
use kvorum_resp::RespSink;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tracing::{debug, warn};

/// When more bytes of replies than this wait for the client, the server does not read from it.
const UNSENT_BYTES: usize = 1 << 20;

/// State that all connections of the port share.
pub(crate) struct SentinelState {
    pub port: Arc<Port>,
    pub(super) draining: AtomicBool,
}

/// What a Sentinel port monitors, as one of its connections sees it: the shards of a server, or a proxy itself.
pub trait Monitored: Send + 'static {
    /// The role that runs the commands about the connection.
    fn role(&self) -> Arc<dyn Role>;

    /// Answers the requests that the session has received.
    fn turn(&mut self, session: &mut Session, out: &mut RespSink) -> Step;

    /// Waits for an event, or for the end of the command that [`turn`](Self::turn) has started. Cancel-safe.
    fn news(&mut self) -> impl Future<Output = News> + Send;
}

/// Something that happens between two requests.
pub enum News {
    /// For the subscribers of its channel.
    Event { channel: String, payload: String },
    /// The client has missed this many events.
    Lagged(u64),
    /// The outcome of SENTINEL FAILOVER.
    FailedOver(Result<ReplicaId, LeaderTransferError>),
    /// SENTINEL FAILOVER by a user that the cluster has not confirmed.
    Denied(Error),
    /// A client cancelled the shutdown that this client had asked for.
    ShutdownWithdrawn,
}

struct Connection<S, M> {
    shared: Arc<SentinelState>,
    monitored: M,
    client: Arc<Client>,
    wire: Wire<S>,
    session: Session,
    out: RespSink,
    step: Step,
}

/// Serves one client until it leaves, is disconnected, or the port closes.
pub(super) async fn serve(
    shared: Arc<SentinelState>,
    monitored: impl Monitored,
    stream: impl Socket,
    client: Arc<Client>,
) {
    let _registration = Registration(&shared.port, &client);
    let mut connection = Connection {
        session: Session::new(Arc::clone(&client), &shared.port, monitored.role()),
        shared: Arc::clone(&shared),
        monitored,
        client: Arc::clone(&client),
        wire: Wire::new(stream, Arc::clone(&client)),
        out: RespSink::default(),
        step: Step::Read,
    };
    if let Err(error) = connection.run().await {
        debug!(client = %client.peer, %error, "connection lost");
    }
}

impl<S: Socket, M: Monitored> Connection<S, M> {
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
            let is_waiting = matches!(self.step, Step::Failover(_) | Step::Shutdown);
            if is_over && !is_waiting {
                return self.wire.close(&mut self.out, stats).await;
            }
            if self.step == Step::Again && unsent <= UNSENT_BYTES && !is_over {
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
                news = self.monitored.news() => {
                    if !self.on_news(news) {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Writes an event or a late reply; `false` if the client has missed events.
    fn on_news(&mut self, news: News) -> bool {
        match news {
            News::Event { channel, payload } => {
                self.session.on_event(&channel, &payload, &mut self.out);
                return true;
            }
            News::Lagged(missed) => {
                self.shared.port.stats.output_limit_disconnections.fetch_add(1, Ordering::Relaxed);
                warn!(client = %self.client.describe(clock::now()), missed, "disconnecting a slow Sentinel subscriber");
                return false;
            }
            News::FailedOver(handover) => self.session.failed_over(handover, &mut self.out),
            News::Denied(error) => self.session.denied(&error, &mut self.out),
            News::ShutdownWithdrawn => self.session.shutdown_withdrawn(&mut self.out),
        }
        self.count_errors();
        self.step = Step::Again;
        true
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
        self.step = self.monitored.turn(&mut self.session, &mut self.out);
        let commands = self.session.take_commands();
        self.shared.port.stats.commands_processed.fetch_add(commands, Ordering::Relaxed);
        self.count_errors();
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
