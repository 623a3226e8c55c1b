//! The data path of a proxy without sockets: its connections, its router and its cache. It has no users, and answers
//! no server command.

use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{Address, Mode, ShardId, View};
use kvorum_connection::client::Client;
use kvorum_connection::client::tracking::cache_feed;
use kvorum_connection::command::role::Role;
use kvorum_connection::command::role::reach::Reach;
use kvorum_connection::command::{Answer, Call, run_without_service};
use kvorum_connection::connection::serve;
use kvorum_connection::port::backend::absent::NoReplica;
use kvorum_connection::port::routers::Routers;
use kvorum_connection::port::state::PortState;
use kvorum_connection::port::{Port, ServerContext};
use kvorum_endpoint::{
    ClusterView, ConnectError, LeaderView, LinkStream, Message, NearCache, Router, Transport,
};
use kvorum_resp::BufferMeter;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::DuplexStream;
use tokio::sync::watch;

const CACHE_BYTES: usize = 1 << 20;

/// Connects to the replica of a shard at an address.
type Dial = Box<dyn Fn(&Address, ShardId) -> BoxFuture<'static, io::Result<DuplexStream>> + Send + Sync>;

/// A proxy. Clones share it.
#[derive(Clone)]
pub struct SimulatedProxy {
    endpoint: Arc<PortState<NoReplica>>,
    views: watch::Sender<Option<Arc<ClusterView>>>,
}

/// How often a proxy has saved a wait.
#[derive(Clone, Copy, Debug)]
pub struct Shortcuts {
    /// Batches that were sent behind an unanswered one.
    pub chained: u64,
    /// Batches that witnesses have confirmed.
    pub witnessed: u64,
    /// Reads from the cache.
    pub hits: u64,
}

struct Links {
    server: Arc<ServerContext>,
    dial: Dial,
}

struct OneRouter(Router);

struct DataOnly;

impl SimulatedProxy {
    /// A proxy that caches the keys with this prefix. It needs a [view](Self::learn) of a cluster in cluster mode.
    pub fn new(prefix: &str, dial: Dial) -> SimulatedProxy {
        let server = kvorum_connection::testing::server();
        server.settings.slowlog_log_slower_than.set(-1);
        let endpoint = Arc::new(PortState::new(Port::endpoint(0, 0, String::new(), Arc::clone(&server))));
        server.all_ports.set_endpoint(&endpoint);
        let views = watch::Sender::new(None);
        let stats = Arc::clone(&server.links.stats);
        let router = Router::new(Arc::new(Links { server, dial }), views.subscribe(), stats, Arc::default());
        router.use_cache(cache_feed(Arc::new(NearCache::new(vec![prefix.into()], CACHE_BYTES))));
        endpoint.set_routers(Arc::new(OneRouter(router)));
        SimulatedProxy { endpoint, views }
    }

    /// Takes the view of a server.
    pub fn learn(&self, view: &View) {
        let view = ClusterView::of(view);
        self.views.send_if_modified(|known| {
            let merged =
                Some(Arc::new(known.as_ref().map_or_else(|| view.clone(), |known| known.merged(&view))));
            std::mem::replace(known, merged) != *known
        });
    }

    /// Serves a client until it disconnects.
    pub async fn serve(self, stream: DuplexStream) {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let client = self.endpoint.port.clients.enter(address, address, 0);
        serve(&self.endpoint, stream, &client, Arc::new(DataOnly)).await;
    }

    /// Its counts so far.
    pub fn shortcuts(&self) -> Shortcuts {
        let port = &self.endpoint.port;
        let links = &port.server.links.stats;
        Shortcuts {
            chained: links.chained.load(Ordering::Relaxed),
            witnessed: links.witnessed.load(Ordering::Relaxed),
            hits: port.stats.proxy_cache.counts().hits,
        }
    }
}

impl Transport for Links {
    fn connect(
        &self,
        shard: ShardId,
        replica: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        (self.dial)(&replica.address, shard).map(|stream| Ok(Box::new(stream?) as LinkStream)).boxed()
    }

    fn hold_time(&self) -> Duration {
        self.server.settings.failover_hold()
    }

    fn meter(&self) -> Box<dyn BufferMeter> {
        self.server.allowance.meter()
    }

    fn publish(&self, _: Vec<Message>) {}
}

impl Routers for OneRouter {
    fn router(&self, _: &Client) -> Option<Router> {
        Some(self.0.clone())
    }

    fn layout(&self) -> Option<(Mode, u16)> {
        Some((Mode::Cluster, 1))
    }
}

impl Role for DataOnly {
    fn reach(&self) -> Reach {
        Reach::Cluster { is_sharded: true, via_base_port: false }
    }

    fn run(&self, call: Call<'_>) -> Answer {
        run_without_service(call)
    }
}
