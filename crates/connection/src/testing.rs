//! For the tests of this crate and for fuzzers: a port, and a replica that behaves as a test tells it, with a real keyspace.

#![allow(clippy::unwrap_used, reason = "a test or a fuzzer may fail by panicking")]
#![cfg_attr(not(test), allow(dead_code, reason = "fuzzers take a part of it"))]

use crate::port::backend::admin::{RaftStatus, ReplicaAdmin, Saver};
use crate::port::backend::{Backend, Failure};
use crate::port::outcome::BatchOutcome;
use crate::port::pause::ScriptFlags;
use crate::port::server::shutdown::Control;
use crate::port::{Port, ServerContext};
use crate::process::reload::LiveSettings;
use crate::stats::keyspace::KeyspaceStats;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{
    Durability, Layout, Leaders, MetaCommand, Mode, ReplicaId, Server, ServerId, SettingValues, ShardId,
    Topology, View, place,
};
use kvorum_config::Config;
use kvorum_keyspace::{Keyspace, Run, Sink, Slot};
use kvorum_memory::MemoryPool;
use kvorum_replica::{Batch, LeaderTransferError, Publication, ReadError, ReplySink};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// The module list in RESP3.
pub const MODULE_LIST: &str = "*3\r\n\
    %4\r\n$4\r\nname\r\n$10\r\ntimeseries\r\n$3\r\nver\r\n:81000\r\n$4\r\npath\r\n$0\r\n\r\n$4\r\nargs\r\n*0\r\n\
    %4\r\n$4\r\nname\r\n$6\r\nReJSON\r\n$3\r\nver\r\n:80800\r\n$4\r\npath\r\n$0\r\n\r\n$4\r\nargs\r\n*0\r\n\
    %4\r\n$4\r\nname\r\n$2\r\nbf\r\n$3\r\nver\r\n:80800\r\n$4\r\npath\r\n$0\r\n\r\n$4\r\nargs\r\n*0\r\n";

/// The fate of a submitted batch.
pub enum Step {
    /// It runs.
    Run,
    /// It finds no leader.
    NotLeader,
    /// It is forwarded to a paused leader.
    Paused,
    /// Its outcome is indefinite; it does not run.
    Unknown,
    /// A test decides later.
    Later(oneshot::Receiver<Step>),
}

/// A replica of shard 0 of a cluster of three servers and three shards.
#[derive(Clone)]
pub struct Scripted(Arc<Script>);

struct Script {
    me: ReplicaId,
    view: watch::Sender<Arc<View>>,
    keyspace: Mutex<Keyspace>,
    /// Fates of the next batches; later ones run.
    steps: Mutex<VecDeque<Step>>,
    /// Fates of the next reads; later ones run.
    reads: Mutex<VecDeque<ReadError>>,
    /// Makes batches run, or fail, in the order in which they were submitted.
    turn: tokio::sync::Mutex<()>,
    /// Commands run through the log, in order.
    log: Mutex<Vec<String>>,
    /// Whether WAIT finds too few replicas.
    followers_are_late: AtomicBool,
    wish: Mutex<Option<String>>,
}

impl Scripted {
    /// The replica on server 1. No shard has a leader.
    pub fn new(mode: Mode) -> Scripted {
        let servers = [ServerId(1), ServerId(2), ServerId(3)];
        let shards = if mode == Mode::Cluster { 3 } else { 1 };
        let databases = if mode == Mode::Cluster { 1 } else { 16 };
        let layout = Layout {
            version: 1,
            level: kvorum_cluster::FEATURE_LEVEL,
            cluster_id: "test".to_owned(),
            mode,
            durability: Durability::QuorumFsync,
            databases,
            hash_seed: [7; 16],
            backups: Default::default(),
            lineage: Default::default(),
            moves: Default::default(),
            servers: (1..)
                .zip(servers)
                .map(|(n, id)| {
                    let host = format!("10.0.0.{n}");
                    let (peer, hex, tenure) = (None, None, kvorum_cluster::ServerState::Settled);
                    (id, Server { id, host, base_port: 7000, peer, up: true, hex, tenure, zone: None })
                })
                .collect(),
            shards: place(&servers, shards, 3, 1),
            last_replica: 0,
            last_server: 0,
            last_shard: 0,
            last_group: 0,
            recoveries: Vec::new(),
            freed_ports: Default::default(),
            settings: Default::default(),
            users: Default::default(),
            wanted_replicas: 0,
            replicas_grow: false,
            choices: Default::default(),
        };
        let topology = Arc::new(Topology::new(layout).unwrap());
        let shard = topology.shard(ShardId(0)).unwrap();
        let me = shard.replicas.iter().find(|replica| replica.server == ServerId(1)).unwrap().id;
        let settings = kvorum_keyspace::Settings { databases, hash_seed: [7; 16] };
        Scripted(Arc::new(Script {
            me,
            view: watch::Sender::new(Arc::new(View {
                topology,
                leaders: Leaders::default(),
                silent: Default::default(),
                outage: Default::default(),
            })),
            keyspace: Mutex::new(Keyspace::new(settings)),
            steps: Mutex::default(),
            reads: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            log: Mutex::default(),
            followers_are_late: AtomicBool::new(false),
            wish: Mutex::default(),
        }))
    }

    /// The replica on server 1, which leads shard 0. Servers 2 and 3 lead shards 1 and 2.
    pub fn leading(mode: Mode) -> Scripted {
        let replica = Scripted::new(mode);
        for (shard, server) in [(0, 1), (1, 2), (2, 3)] {
            replica.elect(shard, 1, server);
        }
        replica
    }

    /// The replica of `shard` on `server` wins the election of `term`.
    pub fn elect(&self, shard: u16, term: u64, server: u64) {
        self.0.view.send_modify(|view| {
            let mut leaders = view.leaders.clone();
            let Some(spec) = view.topology.shard(ShardId(shard)) else { return };
            let winner = spec.replicas.iter().find(|replica| replica.server == ServerId(server)).unwrap();
            leaders.announce(ShardId(shard), term, winner.id);
            *view = Arc::new(View {
                topology: Arc::clone(&view.topology),
                leaders,
                silent: Default::default(),
                outage: Default::default(),
            });
        });
    }

    /// `shard` moves on to `term` and has no known leader.
    pub fn depose(&self, shard: u16, term: u64) {
        self.0.view.send_modify(|view| {
            let mut leaders = view.leaders.clone();
            leaders.depose(ShardId(shard), term);
            *view = Arc::new(View {
                topology: Arc::clone(&view.topology),
                leaders,
                silent: Default::default(),
                outage: Default::default(),
            });
        });
    }

    /// These servers fall silent.
    pub fn silence(&self, servers: &[u64]) {
        self.0.view.send_modify(|view| {
            let silent = servers.iter().copied().map(ServerId).collect();
            *view = Arc::new(View { silent, ..View::clone(view) });
        });
    }

    /// Sets what happens to the next batches.
    pub fn expect(&self, steps: impl IntoIterator<Item = Step>) {
        self.0.steps.lock().extend(steps);
    }

    /// Number of expected batches that were not submitted yet.
    pub fn expected(&self) -> usize {
        self.0.steps.lock().len()
    }

    /// Makes the next batch wait for the test's decision.
    pub fn expect_later(&self) -> oneshot::Sender<Step> {
        let (decide, decision) = oneshot::channel();
        self.expect([Step::Later(decision)]);
        decide
    }

    /// Makes the next reads fail.
    pub fn fail_reads(&self, errors: impl IntoIterator<Item = ReadError>) {
        self.0.reads.lock().extend(errors);
    }

    /// The last thing that a command which takes time has asked for.
    pub fn take_wish(&self) -> Option<String> {
        self.0.wish.lock().take()
    }

    /// Notes what a command asks for. Without a time-out to wait for, it asks in advance, for CLIENT UNBLOCK.
    fn wish(&self, timeout: Option<Duration>, text: impl FnOnce() -> String) {
        if timeout != Some(Duration::ZERO) {
            *self.0.wish.lock() = Some(text());
        }
    }

    /// How many followers have everything, with [`wait_for_ever`](Scripted::wait_for_ever) only after the time-out.
    fn others(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize> {
        let late = self.0.followers_are_late.load(Ordering::Relaxed);
        async move {
            match (late, timeout) {
                (false, _) => {}
                (true, Some(timeout)) => tokio::time::sleep(timeout).await,
                (true, None) => std::future::pending().await,
            }
            replicas.min(2)
        }
        .boxed()
    }

    /// From now on the followers do not catch up.
    pub fn wait_for_ever(&self) {
        self.0.followers_are_late.store(true, Ordering::Relaxed);
    }

    /// Commands run through the log so far, each with its words separated by spaces.
    pub fn log(&self) -> Vec<String> {
        self.0.log.lock().clone()
    }

    /// Runs a batch at once.
    pub fn run(&self, batch: &Batch, out: &mut BatchOutcome) {
        const NOW_MS: u64 = 1_700_000_000_000;
        let mut keyspace = self.0.keyspace.lock();
        for (command, db, args) in batch.commands() {
            let outcome = match command.run {
                Run::Read(run) => run(&keyspace.reader(db, NOW_MS, NOW_MS), &args, out),
                Run::Write(run) => run(&mut keyspace.writer(db, NOW_MS, 1), &args, out),
                Run::Server(_) | Run::Container => panic!("no command of the keyspace"),
            };
            if let Err(error) = outcome {
                out.error(error.text());
            }
            if out.is_full() {
                break;
            }
        }
    }
}

impl Backend for Scripted {
    fn view(&self) -> Arc<View> {
        self.0.view.borrow().clone()
    }

    fn id(&self) -> ReplicaId {
        self.0.me
    }

    fn publish(&self, _: &Publication) {}

    fn busy(&self, _: u64, _: Duration) -> Option<&'static str> {
        None
    }

    fn publishing_lags(&self) -> bool {
        false
    }

    fn is_full(&self) -> bool {
        false
    }

    fn served_waiters(&self) -> u64 {
        0
    }

    fn stop_waiting(&self, _: u64) -> BoxFuture<'static, bool> {
        std::future::ready(false).boxed()
    }

    async fn read(&self, batch: &Batch, out: &mut BatchOutcome) -> Result<(), ReadError> {
        let fate = self.0.reads.lock().pop_front();
        match fate {
            Some(error) => {
                // Like the real replica, writes some replies and takes them back.
                let mark = out.mark();
                out.int(1);
                out.rewind(mark);
                Err(error)
            }
            None => {
                self.run(batch, out);
                Ok(())
            }
        }
    }

    async fn read_on_follower(
        &self,
        batch: &Batch,
        _: std::time::Instant,
        out: &mut BatchOutcome,
    ) -> Result<(), ReadError> {
        self.read(batch, out).await
    }

    fn submit(
        &self,
        batch: Batch,
        mut out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        let replica = self.clone();
        async move {
            let step = replica.0.steps.lock().pop_front().unwrap_or(Step::Run);
            let _turn = replica.0.turn.lock().await;
            let step = match step {
                Step::Later(decision) => decision.await.unwrap_or(Step::Unknown),
                step => step,
            };
            match step {
                Step::NotLeader => Err(Failure::NotLeader(batch)),
                Step::Paused => Err(Failure::Paused { batch, until: crate::stats::clock::now() }),
                Step::Unknown | Step::Later(_) => Err(Failure::Unknown),
                Step::Run => {
                    replica.run(&batch, &mut out);
                    let words = batch
                        .commands()
                        .map(|(.., args)| String::from_utf8(args.join(&b' ')).expect("tests send text"));
                    replica.0.log.lock().extend(words);
                    Ok(out)
                }
            }
        }
    }

    /// The leader has the same keyspace, and notes in the log that it ran a forwarded batch.
    fn forward(
        &self,
        db: u16,
        batch: Batch,
        out: Box<BatchOutcome>,
    ) -> impl Future<Output = Result<Box<BatchOutcome>, Failure>> + Send + 'static {
        let (replica, running) = (self.clone(), self.submit(batch, out));
        async move {
            let ran = running.await?;
            replica.0.log.lock().push(format!("forwarded to database {db}"));
            Ok(ran)
        }
    }

    fn leadership_changes(&self) -> BoxFuture<'static, ()> {
        let mut view = self.0.view.subscribe();
        async move {
            let _ = view.changed().await;
        }
        .boxed()
    }

    fn await_new_owner(&self, _: Slot) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    fn has_data(&self) -> bool {
        true
    }

    fn scripts(&self, _: bool) -> Option<ScriptFlags> {
        None
    }

    fn dead_leaders_replaced(&self) -> BoxFuture<'static, ()> {
        std::future::ready(()).boxed()
    }

    fn admin(&self) -> &dyn ReplicaAdmin {
        self
    }
}

impl ReplicaAdmin for Scripted {
    fn raft_status(&self) -> RaftStatus {
        let view = self.view();
        let shard = view.topology.shard(ShardId(0)).unwrap();
        let leader = view.leader(shard).map(|leader| leader.id.0);
        let leads = leader == Some(self.0.me.0);
        RaftStatus {
            role: if leads { "leader" } else { "follower" },
            term: view.leaders.term(ShardId(0)),
            serves: leads,
            leader,
            last: 12,
            committed: 11,
            applied: 10,
            ..RaftStatus::default()
        }
    }

    fn count_in_slot(&self, db: u16, slot: Slot) -> Option<usize> {
        Some(self.0.keyspace.lock().count_in_slot(db, slot))
    }

    fn keys_in_slot(&self, db: u16, slot: Slot, limit: usize) -> Option<Vec<Vec<u8>>> {
        Some(self.0.keyspace.lock().keys_in_slot(db, slot, limit))
    }

    fn keyspace(&self) -> KeyspaceStats {
        KeyspaceStats { counts: Default::default(), ..KeyspaceStats::of(&self.0.keyspace.lock()) }
    }

    fn snapshots_built(&self) -> u64 {
        0
    }

    fn set_active_expire(&self, _: bool) {}

    fn wait_replicas(&self, replicas: usize, timeout: Option<Duration>) -> BoxFuture<'static, usize> {
        self.wish(timeout, || format!("wait {replicas} {:?}", timeout.map(|timeout| timeout.as_millis())));
        self.others(replicas, timeout)
    }

    fn wait_on_disk(
        &self,
        local: bool,
        replicas: usize,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, (bool, usize)> {
        let wish =
            || format!("wait for disks {local} {replicas} {:?}", timeout.map(|timeout| timeout.as_millis()));
        self.wish(timeout, wish);
        let others = self.others(replicas, timeout);
        async move { (local, others.await) }.boxed()
    }

    fn saver(&self) -> Saver {
        self.wish(None, || "save".to_owned());
        Box::new(|| std::future::ready(Ok(0)).boxed())
    }

    fn transfer_leadership(
        &self,
        to: Option<ReplicaId>,
    ) -> BoxFuture<'static, Result<(), LeaderTransferError>> {
        self.wish(None, || to.map_or_else(|| "hand over".to_owned(), |to| format!("hand over to {to}")));
        let transfer_target = to.map_or(2, |to| to.0);
        self.0.log.lock().push(format!("hand over to {transfer_target}"));
        std::future::ready(if transfer_target == 2 { Ok(()) } else { Err(LeaderTransferError::NotReady) })
            .boxed()
    }

    fn change_settings(&self, settings: SettingValues) -> BoxFuture<'static, Result<(), String>> {
        self.0.view.send_modify(|view| {
            let changed = MetaCommand::Set { settings }.applied_to(&view.topology).unwrap();
            if let Some(topology) = changed {
                *view = Arc::new(View { topology: Arc::new(topology), ..View::clone(view) });
            }
        });
        std::future::ready(Ok(())).boxed()
    }

    fn user_store(&self) -> crate::client::auth::change::UserStore {
        Box::new(|_| std::future::ready(Ok(())).boxed())
    }
}

/// A port with ordinary settings and the number 7000.
pub fn port() -> Port {
    port_of(server())
}

pub fn port_of(server: Arc<ServerContext>) -> Port {
    Port::new(7000, 7098, "f".repeat(40), server)
}

pub fn server() -> Arc<ServerContext> {
    let config = Config {
        dir: "/data".into(),
        failover_hold_ms: 3_000.into(),
        election_timeout_max_ms: 600,
        ..Config::default()
    };
    LiveSettings::new(config, None).unwrap().context(Control::default(), MemoryPool::default(), "unknown")
}
