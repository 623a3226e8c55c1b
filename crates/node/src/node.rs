//! One server of the cluster. It opens the data directory, joins its Raft groups, follows the topology, and tells the
//! other servers which shards it leads.

use crate::admin::recover::DIVERGED;
use crate::admin::{self, AdminService};
use crate::config::{DOWN_AFTER, NodeConfig, PEER_PORT_OFFSET};
use crate::data_dir::applying::Applying;
use crate::data_dir::identity::{Identity, IdentityError, Membership};
use crate::data_dir::running::Running;
use crate::data_dir::set_aside::{self, FormerPlace, Opened, Rejoin};
use crate::data_dir::topology::TopologyFile;
use crate::error::{Failure, StartError};
use crate::health::budget::Budgets;
use crate::health::capacity::Capacity;
use crate::health::divergence::{CHECK_TURNS, Checks};
use crate::leadership::timeline::{Introductions, Timeline};
use crate::leadership::transfer::LeaderTransfers;
use crate::membership::meta::{self, META_GROUP, MetaReplica};
use crate::membership::{Requests, members};
use crate::peer::console::{ConsoleHooks, TransferReason};
use crate::peer::forward::RunsForwarded;
use crate::peer::liveness::Heard;
use crate::peer::publish::Publisher;
use crate::peer::rpc::{Call, PeerRpc};
use crate::peer::versions::Builds;
use crate::platform::Platform;
use crate::shard::Shard;
use crate::shard::clock::{LogClock, WallClocks};
use crate::shard::proposer::Proposer;
use crate::shard::state::ShardState;
use crate::views::Views;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::{
    Address, Configure, Durability, NewerLevel, ReplicaId, ServerId, ShardId, Stage, Topology, View,
};
use kvorum_proto::admin as rpc;
use kvorum_raft::wal::Wal;
use kvorum_raft::{
    Environment, Group, GroupId, Handshake, Host, HostConfig, HostError, MeetError, Member, RaftTiming,
    SnapshotConfig, SyncMode, Threads,
};
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info, warn};

/// How often a server announces to the others which shards it leads. The announcement also shows that the server is alive.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);

/// The founder of a Raft group has this long to initialise the group before the other members do it.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two attempts to reach the servers of a cluster that is being created.
const CREATION_TURN: Duration = Duration::from_secs(1);

/// Pause between two attempts to transfer a leadership.
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);

/// Time-out for the transfer of a shard's leadership when its replica stops.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// HTTP/2 window of a gRPC stream on the peer port: the bytes that a peer may send before this server reads them.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// A gRPC connection that was silent for this long is asked for a sign of life, and has as long again to give one.
const SILENT_PEER: Duration = Duration::from_secs(10);

/// Number of requests that a peer may cancel before this server has read them.
const GIVEN_UP_REQUESTS: usize = 1024;

/// The identity of a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerIdentity {
    /// 40 hex digits, drawn at random at the first start.
    pub server_hex: String,
    /// The server's number in the cluster; `None` while it belongs to no cluster.
    pub server_id: Option<ServerId>,
    /// The cluster's id; `None` while the server belongs to no cluster.
    pub cluster_id: Option<String>,
}

/// A running server. Clones are cheap and refer to the same server.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) config: NodeConfig,
    identity: Mutex<Identity>,
    platform: Platform,
    pub(crate) wal: Wal,
    pub(crate) host: Host,
    pub(crate) running: Running,
    /// Set while the server waits until its cluster takes it in again.
    rejoin: Mutex<Option<Rejoin>>,
    /// Why the server stops by itself; set once.
    ending: watch::Sender<Option<Failure>>,
    pub(crate) requests: Requests,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: watch::Sender<BTreeMap<ShardId, Shard>>,
    meta: Mutex<Option<Group>>,
    pub(crate) checks: Checks,
    pub(crate) builds: Builds,
    pub(crate) capacity: Arc<Capacity>,
    pub(crate) budgets: Budgets,
    applying: Applying,
    pub(crate) memory_short: AtomicBool,
    /// When other servers and leaders were last heard.
    pub(crate) heard: Heard,
    /// The wall clocks of all servers.
    pub(crate) clocks: Arc<WallClocks>,
    /// The identities and Sentinel ports that servers announce.
    pub(crate) introductions: Introductions,
    pub(crate) timeline: Timeline,
    pub(crate) transfers: LeaderTransfers,
    /// Runs the commands that other servers forward.
    pub(crate) forward_handler: OnceLock<Arc<dyn RunsForwarded>>,
    pub(crate) publisher: Publisher,
    pub(crate) console: ConsoleHooks,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    /// `None` when the caller owns the runtime.
    runtimes: Mutex<Option<Runtimes>>,
    pub(crate) handle: Handle,
    stopping: AtomicBool,
}

/// The threads of a node.
struct Runtimes {
    /// One thread each. A shard lives on one of them: its Raft group, its connections to other servers, and its clients' connections.
    /// Administration runs on the first.
    shards: Vec<Runtime>,
    /// Heartbeats run here, because no other work may delay them.
    heartbeats: Runtime,
}

impl Runtimes {
    fn start(config: &NodeConfig) -> io::Result<Runtimes> {
        // With one thread each. This kind of runtime starts another one while work gives way to other tasks (`block_in_place`).
        let start = |name: String| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name(name)
                .enable_all()
                .build()
        };
        let shards = (0..config.threads.max(1)).map(|n| start(format!("kvorum-shard-{n}")));
        Ok(Runtimes {
            shards: shards.collect::<io::Result<_>>()?,
            heartbeats: start("kvorum-beats".to_owned())?,
        })
    }

    fn threads(&self) -> Threads {
        Threads {
            heartbeats: Some(self.heartbeats.handle().clone()),
            groups: self.shards.iter().map(|runtime| runtime.handle().clone()).collect(),
        }
    }

    /// Stops the runtimes without waiting for tasks that still run.
    fn shut_down(self) {
        self.heartbeats.shutdown_background();
        self.shards.into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Node {
    /// Opens the data directory and the peer port, and joins the groups that this server belongs to. A new server,
    /// which belongs to no cluster yet, waits until a cluster adopts it.
    ///
    /// # Errors
    /// See [`StartError`]. Its text is written for operators.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async move {
            let runtimes = Runtimes::start(&config)
                .map_err(|source| StartError::Io { what: "starting threads".to_owned(), source })?;
            let handle = runtimes.shards[0].handle().clone();
            let started = handle.spawn(Node::start_on(config, runtimes));
            started.await.expect("starting does not panic")
        })
    }

    async fn start_on(config: NodeConfig, runtimes: Runtimes) -> Result<Node, StartError> {
        // From here on, dropping a runtime inside itself would panic. On failure the runtimes shut down in the background.
        let started = async {
            let address = Address::new(&config.bind, config.base_port + PEER_PORT_OFFSET).to_string();
            let listener = tokio::net::TcpListener::bind(&address).await.map_err(|source| {
                StartError::Io { what: format!("listening for peers on {address}"), source }
            })?;
            let platform = Platform::real(&config, runtimes.threads())?;
            Ok((Node::open(config, platform)?, listener))
        };
        match started.await {
            Ok((node, listener)) => {
                *node.0.runtimes.lock() = Some(runtimes);
                // Read the membership before peers can connect. If a peer adopts this server after that, `adopt` itself joins the cluster.
                let membership = node.membership();
                node.serve_peers(listener);
                if let Err(error) = node.resume(membership).await {
                    node.shutdown().await;
                    return Err(error);
                }
                Ok(node)
            }
            Err(error) => {
                runtimes.shut_down();
                Err(error)
            }
        }
    }

    /// Starts a server on the caller's [`Platform`] and on the current tokio runtime. It opens no port: peers reach it
    /// through the transport and the contact of the platform.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_with(
        config: NodeConfig,
        platform: Platform,
    ) -> BoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async move {
            let node = Node::open(config, platform)?;
            node.resume(node.membership()).await?;
            Ok(node)
        })
    }

    fn topology_file(&self) -> TopologyFile {
        TopologyFile::new(Arc::clone(&self.0.platform.disk), &self.0.config.dir)
    }

    /// The server's membership in a cluster, if it has one.
    fn membership(&self) -> Option<Membership> {
        self.0.identity.lock().cluster.clone()
    }

    /// The active level of the cluster, as far as this server knows it.
    pub(crate) fn active_level(&self) -> u16 {
        self.0.views.level().max(self.0.identity.lock().level)
    }

    /// Writes a higher active level into the identity, durably. Returns whether it was higher.
    pub(crate) fn record_level(&self, level: u16) -> Result<bool, IdentityError> {
        let identity = self.0.identity.lock().clone();
        if level <= identity.level {
            return Ok(false);
        }
        // A server with a topology has its membership, so nothing else changes the identity meanwhile.
        let raised = identity.at_level(level);
        raised.save(&*self.0.platform.disk, &self.0.config.dir)?;
        *self.0.identity.lock() = raised;
        Ok(true)
    }

    /// Opens the data directory. Has to be called on the runtime that will run the node.
    fn open(config: NodeConfig, platform: Platform) -> Result<Node, StartError> {
        let Opened { identity, running, wal, recovery, rejoin } = set_aside::open(&config, &platform)?;
        if identity.level > config.build.level {
            let (path, newer) = (config.dir.clone(), NewerLevel(identity.level));
            return Err(IdentityError::TooNew { path, newer }.into());
        }
        let Platform { transport, environment, threads, .. } = &platform;
        info!(?recovery, "log opened");
        let timing = RaftTiming {
            heartbeat_ms: config.timing.heartbeat_ms,
            election_min_ms: config.timing.election_min_ms,
            election_max_ms: config.timing.election_max_ms,
            stall_ms: u64::try_from(config.write_timeout.as_millis()).unwrap_or(u64::MAX),
            ..RaftTiming::default()
        };
        let (server, cluster) = match &identity.cluster {
            Some(membership) => (membership.server_id, membership.cluster_id.clone()),
            None => (0, String::new()),
        };
        let snapshots = SnapshotConfig { dir: config.dir.join("snapshots"), ..config.snapshots.clone() };
        let host_config = HostConfig { server, cluster, timing, snapshots, threads: threads.clone() };
        let host = Host::start(host_config, wal.clone(), Arc::clone(transport), environment.clone())?;
        let clocks = Arc::new(WallClocks::new(Arc::clone(&platform.time)));
        let applying = match environment.is_simulated() {
            true => Applying::default(),
            false => Applying::open(&*platform.disk, &config.dir),
        };
        let node = Node(Arc::new(Inner {
            budgets: Budgets::new(config.data_memory),
            applying,
            config,
            identity: Mutex::new(identity),
            platform,
            wal,
            host,
            running,
            rejoin: Mutex::new(rejoin),
            ending: watch::Sender::new(None),
            requests: Requests::default(),
            views: Views::new(),
            shards: watch::Sender::new(BTreeMap::new()),
            meta: Mutex::new(None),
            checks: Checks::default(),
            builds: Builds::default(),
            capacity: Arc::default(),
            memory_short: AtomicBool::new(false),
            heard: Heard::default(),
            clocks,
            introductions: Introductions::default(),
            timeline: Timeline::default(),
            transfers: LeaderTransfers::default(),
            forward_handler: OnceLock::new(),
            publisher: Publisher::default(),
            console: ConsoleHooks::default(),
            tasks: Mutex::new(Vec::new()),
            runtimes: Mutex::new(None),
            handle: Handle::current(),
            stopping: AtomicBool::new(false),
        }));
        node.take_announcements();
        node.0.host.set_handshake(Arc::new(Incarnations(Arc::downgrade(&node.0))));
        Ok(node)
    }

    /// Joins the cluster that the server belonged to when it was started, if there was one.
    async fn resume(&self, membership: Option<Membership>) -> Result<(), StartError> {
        self.spawn(self.clone().watch_log());
        if let Some(membership) = membership {
            if let Some(topology) = self.topology_file().load() {
                self.0.views.learn_topology(Arc::new(topology));
            }
            match self.join(membership).await {
                // The server's replica of the meta group cannot be replaced alone, because its replica id is the server's number.
                Err(error @ HostError::Lost { .. }) if self.distrust(&error.to_string()).is_ok() => {}
                joined => joined?,
            }
        }
        Ok(())
    }

    /// The topology and the leaders, as this server knows them; `None` until it belongs to a cluster.
    pub fn view(&self) -> Option<Arc<View>> {
        self.0.views.current()
    }

    /// The same, as a channel that reports changes.
    pub fn views(&self) -> watch::Receiver<Option<Arc<View>>> {
        self.0.views.subscribe()
    }

    /// This server's replica of a shard, if it has one.
    pub fn shard(&self, id: ShardId) -> Option<Shard> {
        self.0.shards.borrow().get(&id).cloned()
    }

    /// All replicas on this server, as a channel that reports changes.
    pub fn shards(&self) -> watch::Receiver<BTreeMap<ShardId, Shard>> {
        self.0.shards.subscribe()
    }

    /// The identity of this server.
    pub fn server(&self) -> ServerIdentity {
        let identity = self.0.identity.lock();
        let cluster = identity.cluster.as_ref();
        ServerIdentity {
            server_hex: identity.server_hex.clone(),
            server_id: cluster.map(|cluster| ServerId(cluster.server_id)),
            cluster_id: cluster.map(|cluster| cluster.cluster_id.clone()),
        }
    }

    /// Resolves when the server cannot continue. The process should then exit, and start again after
    /// [`Failure::StartAgain`]. Acknowledged writes are safe on a majority.
    pub async fn failure(&self) -> Failure {
        let mut ending = self.0.ending.subscribe();
        let ended = ending.wait_for(Option::is_some).await;
        ended.expect("the sender lives as long as the node").clone().expect("that was waited for")
    }

    /// Stops the server when its log fails. The other servers are told first, because the record of the failure may not reach this disk.
    async fn watch_log(self) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        let reason = loop {
            turn.tick().await;
            if let Some(reason) = self.0.wal.failure() {
                break reason;
            }
        };
        if let Some(last_life) = self.0.running.log_failed(self.environment().draw(), &reason) {
            self.report_last_run(last_life).await;
        }
        self.end(Failure::Log(reason));
    }

    /// Stops the server by itself, unless it is stopping already. From now on, no vote and no acknowledgement leaves it.
    fn end(&self, failure: Failure) {
        let begins = self.0.ending.send_if_modified(|ending| {
            let first = ending.is_none();
            ending.get_or_insert(failure);
            first
        });
        if begins {
            let host = self.0.host.clone();
            let _on_it = self.0.handle.enter();
            self.environment().spawn(async move { host.shutdown().await });
        }
    }

    /// Whether the server is stopping. A replica that stops then has not failed.
    fn is_ending(&self) -> bool {
        self.0.stopping.load(Ordering::SeqCst) || self.0.ending.borrow().is_some() || self.0.wal.failed()
    }

    /// Called when this server lost data it had acknowledged, or when the cluster has given it up. Records durably that
    /// the data directory cannot be trusted, stops all Raft groups, and ends the server. The next start sets the data
    /// aside.
    ///
    /// # Errors
    /// Why the server keeps its data directory.
    pub(crate) fn distrust(&self, why: &str) -> Result<(), String> {
        let membership = self.membership().ok_or("this server belongs to no cluster")?;
        if !set_aside::has_others(&self.0.platform, &self.0.config.dir, &membership) {
            return Err("no other server could take this one in again".to_owned());
        }
        // Several connections may report the same loss at once.
        let _alone = self.0.rejoin.lock();
        if self.is_ending() {
            return Ok(());
        }
        error!(
            why,
            server = membership.server_id,
            "this server forgot something: it stops and begins again as another"
        );
        let noted = kvorum_raft::block_in_place(|| {
            Rejoin::new(&membership, why.to_owned()).begin(&*self.0.platform.disk, &self.0.config.dir)
        });
        self.end(match noted {
            Ok(()) => Failure::StartAgain(why.to_owned()),
            Err(error) => Failure::Log(format!("{why}; that cannot be noted: {error}")),
        });
        Ok(())
    }

    /// The server's former membership, while the server waits until its cluster takes it in again.
    pub(crate) fn former_place(&self) -> Option<FormerPlace> {
        self.0.rejoin.lock().as_ref().map(|rejoin| rejoin.was.clone())
    }

    /// The error that stopped the log, if there was one.
    pub fn wal_failure(&self) -> Option<String> {
        self.0.wal.failure()
    }

    /// The runtime for administration.
    pub fn runtime(&self) -> &Handle {
        &self.0.handle
    }

    /// The runtime on which the first shard will live when a cluster adopts this server.
    pub fn runtime_of_first_shard(&self) -> &Handle {
        // A new cluster numbers the groups of its shards from here on.
        let group = GroupId(META_GROUP + 1);
        self.0.platform.threads.of(group).unwrap_or(&self.0.handle)
    }

    /// The settings of this server.
    pub fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    /// Transfers leaderships to other servers, stops the groups and closes the log. Submitted batches without an
    /// outcome get an indefinite error.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.0.stopping.swap(true, Ordering::SeqCst) {
                return;
            }
            self.transfer_leadership().await;
            let node = self.clone();
            let stopped = self.0.handle.spawn(async move { node.stop().await });
            if let Err(error) = stopped.await {
                error!(%error, "stopping failed");
            }
            let runtimes = self.0.runtimes.lock().take();
            if let Some(runtimes) = runtimes {
                runtimes.shut_down();
            }
        })
    }

    /// Transfers all leaderships of this server to other servers that can take them. Returns after a bounded time.
    pub fn transfer_leadership(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let node = self.clone();
            let transferred = self.0.handle.spawn(async move {
                let shards = node.shards_here();
                futures::future::join_all(shards.iter().map(|shard| node.transfer_shard(shard))).await;
            });
            if let Err(error) = transferred.await {
                error!(%error, "handing leaderships over failed");
            }
        })
    }

    /// Transfers a shard's leadership to the follower that has most of the log, if this replica leads.
    pub(crate) async fn transfer_shard(&self, shard: &Shard) {
        let deadline = self.now() + TRANSFER_TIMEOUT;
        while self.now() < deadline {
            let status = shard.status();
            let me = shard.replica();
            if status.leader != Some(me.0) || status.failed.is_some() {
                return;
            }
            // Write the clock even when no other replica can lead: after a restart, the shard continues from that time.
            shard.write_clock().await;
            let Some(target) = self.transfer_target(&status, me) else { return };
            self.record_transfer(shard.id(), TransferReason::Shutdown);
            match shard.group().transfer_leader(target).await {
                Ok(()) => info!(shard = shard.id().0, target, "leadership handed over"),
                Err(error) => warn!(shard = shard.id().0, target, %error, "cannot hand leadership over"),
            }
            tokio::time::sleep(TRANSFER_PAUSE).await;
        }
    }

    async fn stop(&self) {
        for task in self.0.tasks.lock().drain(..) {
            task.abort();
        }
        self.0.host.shutdown().await;
        // Wait until logs that are synced late are on disk, too. Only then may `running.json` say that the server stopped cleanly.
        let settled = self.0.host.settle(GroupId(META_GROUP)).await;
        self.0.wal.close();
        let noted = match settled {
            Ok(()) => self.0.running.stopped().map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = noted {
            warn!(error, "not stopped cleanly");
        }
        info!("stopped");
    }

    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _on_it = self.0.handle.enter();
        let handle = self.environment().spawn(task);
        self.0.tasks.lock().push(handle);
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.0.platform.environment
    }

    /// The environment's clock.
    pub(crate) fn now(&self) -> Duration {
        self.environment().now()
    }

    /// Wall time, milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.0.platform.time.wall_ms()
    }

    /// This server's replica of the meta group; `None` until the server belongs to a cluster.
    pub(crate) fn meta_group(&self) -> Option<Group> {
        self.0.meta.lock().clone()
    }

    /// Sends requests to other servers, apart from Raft's messages.
    pub(crate) fn peer_rpc(&self) -> &dyn PeerRpc {
        &*self.0.platform.peer_rpc
    }

    fn serve_peers(&self, listener: tokio::net::TcpListener) {
        // Peers cancel late requests. After a stall, many cancellations can arrive at once. They must not count as an attack.
        let routes = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(SILENT_PEER))
            .http2_keepalive_timeout(Some(SILENT_PEER))
            .http2_max_pending_accept_reset_streams(Some(GIVEN_UP_REQUESTS))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
            .add_service(self.0.host.peer_service())
            .add_service(AdminService::new(self.clone()).into_server());
        let incoming = self.0.host.peer_incoming(listener);
        self.spawn(async move {
            if let Err(error) = routes.serve_with_incoming(incoming.into_stream()).await {
                error!(%error, "the peer listener ended");
            }
        });
    }

    /// Makes this new server a member of a cluster, durably. Does nothing when the server already has this membership.
    pub(crate) async fn adopt(&self, membership: Membership) -> Result<(), AdoptError> {
        if let Some(was) = self.former_place().filter(|was| was.cluster_id != membership.cluster_id) {
            return Err(AdoptError::Waits { cluster_id: was.cluster_id });
        }
        {
            let mut identity = self.0.identity.lock();
            match &identity.cluster {
                Some(current) if *current == membership => return Ok(()),
                Some(current) => return Err(AdoptError::Taken { cluster_id: current.cluster_id.clone() }),
                None => {
                    let adopted = identity.with(membership.clone());
                    adopted.save(&*self.0.platform.disk, &self.0.config.dir)?;
                    *identity = adopted;
                }
            }
        }
        if self.0.rejoin.lock().take().is_some() {
            set_aside::finish(&*self.0.platform.disk, &self.0.config.dir);
        }
        self.join(membership).await.map_err(AdoptError::Host)
    }

    /// Joins the meta group and starts all background tasks that depend on the topology.
    async fn join(&self, membership: Membership) -> Result<(), HostError> {
        let me = ServerId(membership.server_id);
        self.0.host.identify(me.0, &membership.cluster_id);
        self.0.wal.group(GroupId(META_GROUP)).set_sync(SyncMode::Before);
        let machine = MetaReplica::new(Arc::clone(&self.0.views), self.topology_file());
        let group = self.0.host.open(GroupId(META_GROUP), me.0, Arc::clone(&machine) as _).await?;
        *self.0.meta.lock() = Some(group.clone());
        let members: BTreeMap<u64, Member> = membership
            .meta_members
            .iter()
            .map(|member| (member.server, Member { server: member.server, addr: member.addr.clone() }))
            .collect();
        if !membership.joined {
            let founder = members.keys().next() == Some(&me.0);
            self.spawn(found(group.clone(), members, founder));
            self.spawn(self.clone().finish_creation(membership.clone()));
        }
        self.spawn(self.clone().drive_meta(group.clone(), machine, membership));
        self.spawn(self.clone().drive_servers(group.clone(), me));
        self.spawn(self.clone().drive_rejoins(group, me));
        self.follow_members(me);
        self.spawn(self.clone().balance_leaders(me));
        self.spawn(self.clone().leave_full_disk());
        self.spawn(self.clone().record_levels());
        self.spawn(self.clone().announce(me));
        self.spawn(self.clone().watch_failovers(me));
        Ok(())
    }

    /// Adopts the other servers of a new cluster, in case its creation was interrupted. Ends when a majority has
    /// created the cluster. A server that is still missing then is taken in later, as a server without data
    /// (`membership/renewals.rs`).
    ///
    /// A server is adopted under its original number only if its data directory is the one that was asked at the
    /// creation and is still empty. Such a server cannot have lost data.
    async fn finish_creation(self, membership: Membership) {
        let mut turn = tokio::time::interval(CREATION_TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let others = || {
            let members = membership.meta_members.iter();
            members.filter(|member| member.server != membership.server_id && !member.hex.is_empty())
        };
        loop {
            turn.tick().await;
            if self.view().is_some() {
                return;
            }
            let adopting = others().map(|member| {
                let request = membership.request_for(member);
                self.peer_rpc().call(
                    ServerId(member.server),
                    &member.addr,
                    Call::Adopt(request),
                    CREATION_TURN,
                )
            });
            futures::future::join_all(adopting).await;
        }
    }

    async fn drive_meta(self, group: Group, machine: Arc<MetaReplica>, membership: Membership) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let me = ServerId(membership.server_id);
        let mut leading_since = None;
        loop {
            turn.tick().await;
            let failed = group.status().borrow().failed.clone();
            if let Some(reason) = failed {
                if !self.is_ending() {
                    error!(reason, "the member of the meta group stopped for good");
                    // The next start finds damage. An entry that this version does not know would stop the next start, too.
                    if !machine.has_refused() {
                        self.end(Failure::StartAgain(format!(
                            "the member of the meta group stopped: {reason}"
                        )));
                    }
                }
                return;
            }
            if !group.status().borrow().ready {
                leading_since = None;
                continue;
            }
            // A new leader has heard no server yet. Servers that were up count as up until `DOWN_AFTER` has passed.
            let since = *leading_since.get_or_insert_with(|| self.now());
            let node = &self;
            let is_heard = |server: ServerId| {
                server == me
                    || node.now().saturating_sub(since) < DOWN_AFTER && node.was_up(server)
                    || node.heard_within(server, DOWN_AFTER)
            };
            meta::lead(&group, &self.0.views, &membership.create, is_heard).await;
        }
    }

    fn was_up(&self, server: ServerId) -> bool {
        self.view()
            .and_then(|view| view.topology.servers.get(&server).map(|server| server.up))
            .unwrap_or(true)
    }

    /// Opens a replica. The log of its group on this server has to be empty or the replica's own.
    pub(crate) async fn open_replica(
        &self,
        topology: &Arc<Topology>,
        shard: &kvorum_cluster::Shard,
        me: ReplicaId,
    ) -> Result<(), HostError> {
        let inner = &self.0;
        inner.wal.group(GroupId(shard.group)).set_sync(match topology.durability {
            Durability::QuorumFsync => SyncMode::Before,
            Durability::QuorumMemory => SyncMode::Lazy,
            Durability::None => SyncMode::Never,
        });
        let replica = ShardState::new(
            (shard.id, me),
            LogClock::new(Arc::clone(&inner.clocks)),
            Arc::clone(&inner.views),
            inner.applying.clone(),
            inner.platform.observer.clone(),
        );
        let group = inner.host.open(GroupId(shard.group), me.0, Arc::clone(&replica) as _).await?;
        // Only replicas that the shard was created with may found its group. If a replica was added or removed since, the group exists.
        if !shard.changed && shard.replicas.iter().all(|replica| replica.stage == Stage::Founder) {
            let founder = shard.replicas.first().is_some_and(|first| first.id == me);
            self.spawn(found(group.clone(), members(topology, shard), founder));
        }
        let _there = inner.platform.threads.of(group.id()).map(Handle::enter);
        let proposer = Arc::new(Proposer {
            unshared: AtomicU32::new(0),
            group: group.clone(),
            replica: Arc::clone(&replica),
            wal: inner.wal.clone(),
            environment: self.environment().clone(),
            configuration: Configure::of(topology, shard),
            views: Arc::clone(&inner.views),
            settled: AtomicU64::new(0),
            capacity: Arc::clone(&inner.capacity),
            chunk_bytes: inner.config.chunk_bytes,
            read_mode: inner.config.read_mode,
            timeout: inner.config.write_timeout,
        });
        let handle =
            Shard::new((shard.id, me), group, replica, proposer, self.environment().clone(), &inner.config);
        self.spawn(self.clone().follow_leader(handle.clone()));
        inner.shards.send_modify(|shards| {
            shards.insert(shard.id, handle);
        });
        self.divide_memory();
        info!(shard = shard.id.0, replica = me.0, group = shard.group, "replica opened");
        Ok(())
    }

    /// The shards that have a replica on this server.
    pub fn shards_here(&self) -> Vec<Shard> {
        self.0.shards.borrow().values().cloned().collect()
    }

    /// The shards that this server leads and serves.
    pub(crate) fn led(&self) -> Vec<Shard> {
        self.0.shards.borrow().values().filter(|shard| shard.serves()).cloned().collect()
    }

    /// Keeps the view up to date about the leader of a shard that has a replica here.
    async fn follow_leader(self, shard: Shard) {
        let views = &self.0.views;
        let mut statuses = shard.group().status();
        // The last terms in which this replica was elected, and began to serve.
        let (mut elected, mut serving) = (0, 0);
        loop {
            let status = statuses.borrow_and_update().clone();
            let me = shard.replica();
            shard.follow_clocks(&status);
            if let Some(reason) = &status.failed {
                // The other replicas elect a leader without this one and announce it. A replica that was closed on purpose has not failed.
                let here = self.shard(shard.id()).is_some_and(|here| here.replica() == me);
                if here && !self.is_ending() {
                    error!(shard = shard.id().0, replica = me.0, reason, "replica stopped for good");
                    // A new replica would stop at the same entry.
                    if !shard.has_refused() && self.keep_diverged(&shard).await {
                        self.request_replacement(&shard, reason.clone());
                    }
                }
                return;
            }
            match status.leader {
                // A leader is announced only when it can serve.
                Some(leader) if leader == me.0 => {
                    if std::mem::replace(&mut elected, status.term) < status.term {
                        shard.notify_of_promotion();
                    }
                    shard.wake_proposer();
                    if shard.serves() {
                        views.learn_leader(shard.id(), status.term, me);
                        if std::mem::replace(&mut serving, status.term) < status.term {
                            shard.notify_of_promotion();
                        }
                    } else {
                        views.learn_vacancy(shard.id(), status.term);
                        // Raft's status does not change when the shard is configured or the clock is set, so check again soon.
                        tokio::time::sleep(Duration::from_millis(2)).await;
                        continue;
                    }
                }
                // Another one is named when its first entry is committed, or when it announces itself. It has prepared its clients by then.
                Some(leader) if shard.has_entered(status.term) => {
                    views.learn_leader(shard.id(), status.term, ReplicaId(leader));
                }
                _ => views.learn_vacancy(shard.id(), status.term),
            }
            if statuses.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps a copy of a stopped replica that has acknowledged writes which its group lacks. Returns whether the replica may be replaced.
    async fn keep_diverged(&self, shard: &Shard) -> bool {
        if !shard.has_diverged() {
            return true;
        }
        let dir = self.0.config.dir.join(DIVERGED);
        let (kept, shard, dir) =
            (shard.group().copy_to(dir.join("snapshots")).await, shard.id().0, dir.display());
        match &kept {
            Ok(()) => {
                error!(shard, %dir, "this replica has acknowledged writes that its shard lacks; a copy stays for `kvorum cluster recover`")
            }
            Err(error) => {
                error!(shard, %error, "this replica has acknowledged writes that its shard lacks; it is not replaced")
            }
        }
        kept.is_ok()
    }

    /// Repeatedly announces to every other server which shards this one leads.
    async fn announce(self, me: ServerId) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut views = self.views();
        let mut peers: BTreeMap<ServerId, admin::Announcer> = BTreeMap::new();
        let mut turns = 0_usize;
        loop {
            tokio::select! {
                _ = turn.tick() => {
                    turn.reset_at(self.environment().next_turn(ANNOUNCE_INTERVAL));
                    self.0.clocks.learn_own(me);
                    turns += 1;
                    if turns.is_multiple_of(CHECK_TURNS) {
                        self.check_replicas();
                    }
                }
                Ok(()) = views.changed() => {}
            }
            self.0.capacity.learn(me, self.room(), self.now());
            self.shards_here().iter().for_each(Shard::record_lease);
            let Some(view) = views.borrow_and_update().clone() else { continue };
            self.divide_memory();
            let others = || view.topology.servers.values().filter(|server| server.id != me);
            self.0.views.check_liveness(|topology, leaders| self.check_liveness(me, topology, leaders));
            peers.retain(|server, _| view.topology.server(*server).is_some());
            for server in others() {
                let addr = server.peer_addr();
                let node = &self;
                let peer = peers
                    .entry(server.id)
                    .or_insert_with(|| admin::Announcer::start(node.clone(), me, server.id, addr.clone()));
                peer.announce(&addr);
            }
        }
    }
}

/// Exchanges greetings with other servers. A greeting names the server's version (see `upgrade.rs`), and lists the last
/// starts of its data directory, which shows whether the directory is an old copy (see `running.rs`).
struct Incarnations(Weak<Inner>);

impl Handshake for Incarnations {
    fn greeting(&self) -> Bytes {
        let Some(node) = self.0.upgrade().filter(|node| node.identity.lock().cluster.is_some()) else {
            return Bytes::new();
        };
        let (build, active_level) =
            (Some((&node.config.build).into()), Node(Arc::clone(&node)).active_level().into());
        rpc::Greeting { build, active_level, ..node.running.greeting() }.encode_to_vec().into()
    }

    fn meet(&self, server: u64, greeting: &Bytes) -> Result<(), MeetError> {
        let node = Node(self.0.upgrade().ok_or_else(|| MeetError::Failed("stopped".to_owned()))?);
        let greeting = (!greeting.is_empty()).then(|| rpc::Greeting::decode(&greeting[..]));
        let greeting = greeting.transpose().map_err(|error| MeetError::Failed(error.to_string()))?;
        node.check_version(ServerId(server), greeting.as_ref()).map_err(MeetError::Incompatible)?;
        node.0.running.meet(server, greeting.unwrap_or_default())
    }

    fn told(&self, forgot: &str) {
        let Some(node) = self.0.upgrade().map(Node) else { return };
        if let Err(why) = node.distrust(forgot) {
            warn!(forgot, why, "another server says that this one forgot something");
        }
    }
}

/// Why a server cannot be adopted by a cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptError {
    #[error("this server already belongs to cluster {cluster_id}")]
    Taken { cluster_id: String },
    #[error(
        "this server waits to be taken in again by cluster {cluster_id}; for another cluster it needs an empty data directory"
    )]
    Waits { cluster_id: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Host(HostError),
}

/// Initialises a new Raft group with its first members. The founder does it at once. The others do it after
/// `FOUNDER_TIMEOUT`, if the group still has no members.
async fn found(group: Group, members: BTreeMap<u64, Member>, founder: bool) {
    if !founder {
        tokio::time::sleep(FOUNDER_TIMEOUT).await;
    }
    while !group.is_initialized().await {
        match group.initialize(members.clone()).await {
            Ok(()) => info!(members = members.len(), "group founded"),
            Err(error) => warn!(%error, "cannot found a group yet"),
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}
