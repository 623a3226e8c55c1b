//! One machine of the simulation. Its disk and clocks persist, while its process starts and ends.

use crate::clock::MachineClock;
use crate::detour::Detour;
use crate::endpoint::Wires;
use crate::judge::Checker;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::ServerId;
use kvorum_frontend::simulation::ClientPorts;
use kvorum_node::{
    ControlError, FollowerReads, Indefinite, Node, NodeConfig, PeerCall, PeerRpc, Platform, ReadMode,
    SnapshotConfig, TimeSource, WalConfig,
};
use kvorum_raft::disk::MemoryDisk;
use kvorum_raft::{Clock, Environment, LocalNetwork, Threads};
use kvorum_testkit::random::Random;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A machine.
pub(crate) struct Machine {
    pub(crate) id: u64,
    pub(crate) disk: MemoryDisk,
    pub(crate) clock: Arc<MachineClock>,
    pub(crate) process: Option<Process>,
    /// Number of processes started so far.
    pub(crate) starts: u64,
    /// Time of the last start.
    pub(crate) started: Instant,
    /// Number of boots of the machine.
    pub(crate) boots: u64,
    /// Whether it is suspended; client calls then wait.
    pub(crate) suspended: bool,
    /// Whether its disk lost data that the server had acknowledged.
    pub(crate) forgot: bool,
    pub(crate) settings: Settings,
    /// Set if its server has an endpoint.
    pub(crate) wires: Option<Wires>,
}

/// Settings that differ from run to run.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// The replicas of a server that is down for this long are replaced; zero for never.
    pub(crate) replace_after: Duration,
    pub(crate) read_mode: ReadMode,
    /// Promises last a whole lease, as at level 1.
    pub(crate) long_promises: bool,
    pub(crate) chunk_bytes: usize,
    /// `failover-hold-ms` of the endpoint.
    pub(crate) hold_ms: u64,
    /// `notify-keyspace-events`, if the endpoints exchange subscriptions and notifications.
    pub(crate) notifications: Option<&'static str>,
}

/// A stale read may miss writes that were acknowledged within this time before it.
pub(crate) const STALE_BOUND: Duration = Duration::from_secs(1);

/// The longest delay of a late request or reply. It exceeds the time for which a coordinator usually waits.
const LATE: Duration = Duration::from_millis(250);

/// A running server.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) node: Node,
    pub(crate) environment: Environment,
    pub(crate) ports: ClientPorts,
    /// The machine's disk, as this process sees it.
    pub(crate) disk: MemoryDisk,
    is_killed: Arc<AtomicBool>,
}

/// The running nodes, by server.
#[derive(Clone, Default)]
pub(crate) struct Directory {
    processes: Arc<Mutex<BTreeMap<u64, Process>>>,
    /// Set when the next trial of a script is to be followed by a [`Detour`].
    pub(crate) detour: Arc<AtomicBool>,
    /// While it is set, it delays the requests of epochs and their replies, and repeats some. They pass partitions, so that a
    /// coordinator which has lost its followers still reaches the participants.
    pub(crate) late_epoch_calls: Arc<Mutex<Option<Random>>>,
    /// While it is set, participants also ask this machine about their locks, as if their views were outdated.
    pub(crate) former_coordinator: Arc<Mutex<Option<u64>>>,
    /// While it is set, the epoch of this machine gets no reply and no timeout, as if its task were not scheduled.
    pub(crate) stalled_coordinator: Arc<Mutex<Option<u64>>>,
}

impl Directory {
    pub(crate) fn enter(&self, server: u64, process: Process) {
        self.processes.lock().insert(server, process);
    }

    pub(crate) fn leave(&self, server: u64) {
        self.processes.lock().remove(&server);
    }

    pub(crate) fn get(&self, server: u64) -> Option<Process> {
        self.processes.lock().get(&server).cloned()
    }
}

/// Sends requests to other nodes through the simulated network.
struct SimPeerRpc {
    from: u64,
    /// Tasks that were spawned outside the environment outlive their process, and must send nothing more.
    is_killed: Arc<AtomicBool>,
    network: LocalNetwork,
    directory: Directory,
}

impl PeerRpc for SimPeerRpc {
    fn send(
        &self,
        to: ServerId,
        addr: &str,
        call: PeerCall,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(), ControlError>> {
        if self.is_killed.load(Ordering::Relaxed) {
            return std::future::pending().boxed();
        }
        let (from, network, directory) = (self.from, self.network.clone(), self.directory.clone());
        let to = addr.split(':').next().and_then(machine_at).unwrap_or(to.0);
        let is_question = matches!(&call, PeerCall::Epoch(exchange) if exchange.request().is_question);
        let is_misled =
            is_question && directory.late_epoch_calls.lock().as_mut().is_some_and(|it| it.chance(40));
        let to = directory.former_coordinator.lock().filter(|_| is_misled).unwrap_or(to);
        let is_epoch = matches!(call, PeerCall::Epoch(_));
        let delays = directory.late_epoch_calls.lock().as_mut().filter(|_| is_epoch).map(|random| {
            [(); 2].map(|()| {
                let longest = if random.chance(25) { LATE } else { LATE / 20 };
                random.between(Duration::ZERO, longest)
            })
        });
        if let (PeerCall::Epoch(request), Some(random)) = (&call, directory.late_epoch_calls.lock().as_mut())
            && random.chance(25)
        {
            let (copy, delay) = (PeerCall::Epoch(request.duplicate()), random.between(Duration::ZERO, LATE));
            let directory = directory.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                if let Some(Process { node, environment, .. }) = directory.get(to) {
                    environment.spawn(async move { node.answer(copy).await });
                }
            });
        }
        let travel = async move |from, to, way: usize| match delays {
            Some(delays) => {
                tokio::time::sleep(delays[way]).await;
                Ok(())
            }
            None => network.travel(from, to).await,
        };
        let stalled = Arc::clone(&directory.stalled_coordinator);
        let exchange = async move {
            travel(from, to, 0).await.map_err(|error| ControlError::NotSent(error.to_string()))?;
            let process = directory.get(to).ok_or(ControlError::NotSent("nobody listens".to_owned()))?;
            let node = process.node.clone();
            let answer = process.environment.spawn(async move { node.answer(call).await });
            answer.await.map_err(|_| Indefinite::ShuttingDown)??;
            travel(to, from, 1).await.map_err(|error| Indefinite::Connection(error.to_string()))?;
            Ok(())
        };
        async move {
            // A late request arrives even after its sender has stopped waiting.
            let exchange = match delays {
                Some(_) => tokio::spawn(exchange).map(|done| done.expect("nothing aborts it")).boxed(),
                None => exchange.boxed(),
            };
            let outcome = tokio::time::timeout(timeout, exchange).await;
            while is_epoch && !is_question && *stalled.lock() == Some(from) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            outcome.unwrap_or_else(|_| Err(Indefinite::TimedOut.into()))
        }
        .boxed()
    }
}

impl Machine {
    /// Starts the server's process with the data on its disk.
    pub(crate) async fn start(
        &mut self,
        seed: u64,
        network: &LocalNetwork,
        directory: &Directory,
        judge: &Arc<Checker>,
    ) -> Result<(), String> {
        self.starts += 1;
        let clock: Arc<dyn Clock> = self.clock.clone();
        let environment = Environment::simulated(clock, seed ^ (self.id << 32) ^ (self.starts << 40));
        let is_killed = Arc::default();
        let platform = Platform {
            disk: Arc::new(self.disk.clone()),
            transport: Arc::new(network.transport(self.id)),
            peer_rpc: Arc::new(SimPeerRpc {
                from: self.id,
                is_killed: Arc::clone(&is_killed),
                network: network.clone(),
                directory: directory.clone(),
            }),
            environment: environment.clone(),
            observer: Some(Arc::new(Detour {
                machine: self.id,
                directory: directory.clone(),
                judge: Arc::clone(judge),
            })),
            time: self.clock.clone() as Arc<dyn TimeSource>,
            threads: Threads::default(),
            boot_id: format!("{}-{}", self.id, self.boots),
        };
        let starting = environment.spawn(Node::start_with(config(self.id, self.settings), platform));
        let node = match starting.await {
            Ok(Ok(node)) => node,
            Ok(Err(error)) => return Err(error.to_string()),
            Err(error) => return Err(format!("starting: {error}")),
        };
        let clock = Arc::clone(&self.clock);
        let ports = ClientPorts::new(&node, move || clock.seen_by_process());
        let process = Process { node, environment, ports, disk: self.disk.clone(), is_killed };
        if let Some(wires) = &self.wires {
            wires.open_endpoint(self.id, &process, self.settings.hold_ms);
        }
        if let Some(classes) = self.settings.notifications {
            process.environment.spawn(process.ports.clone().exchange_notifications(classes));
        }
        directory.enter(self.id, process.clone());
        self.process = Some(process);
        self.started = Instant::now();
        Ok(())
    }

    /// Ends the process immediately.
    pub(crate) fn kill(&mut self, network: &LocalNetwork, directory: &Directory) {
        if let Some(process) = self.process.take() {
            process.environment.kill();
            process.is_killed.store(true, Ordering::Relaxed);
        }
        directory.leave(self.id);
        network.disconnect(self.id);
    }
}

fn config(id: u64, settings: Settings) -> NodeConfig {
    let mut config = NodeConfig::new(PathBuf::from("/data"), &host(id), base_port());
    config.wal = WalConfig {
        segment_bytes: 64 << 10,
        tail_bytes: 32 << 10,
        queue_bytes: 1 << 20,
        batch_bytes: 64 << 10,
        reserve_bytes: 256 << 10,
        lazy_sync_interval: Duration::from_millis(300),
        spare_segments: 1,
        ..WalConfig::default()
    };
    config.snapshots = SnapshotConfig {
        log_bytes: 12 << 10,
        keep_entries: 16,
        keep_bytes: 1 << 10,
        pinned_bytes: 128 << 10,
        block_bytes: 1 << 10,
        bytes_per_second: 0,
        interval: Duration::from_millis(200),
        ..SnapshotConfig::default()
    };
    config.write_timeout = Duration::from_secs(3);
    config.chunk_bytes = settings.chunk_bytes;
    config.server_replace_after = settings.replace_after;
    config.read_mode = settings.read_mode;
    if settings.long_promises {
        config.timing.promise_ms = config.timing.election_max_ms;
    }
    config.follower_reads = follower_reads(id);
    config.stale_bound = STALE_BOUND;
    config.leader_balance = Some(Duration::from_secs(1));
    config.balances_standalone = true;
    config
}

/// Every cluster has servers of each mode.
pub(crate) fn follower_reads(id: u64) -> FollowerReads {
    [FollowerReads::Linearizable, FollowerReads::Fresh, FollowerReads::Local][id as usize % 3]
}

pub(crate) fn host(id: u64) -> String {
    format!("10.0.0.{id}")
}

/// The machine at an address.
pub(crate) fn machine_at(host: &str) -> Option<u64> {
    host.rsplit('.').next()?.parse().ok()
}

pub(crate) fn base_port() -> u16 {
    7000
}
