//! Tests with whole servers in this process, on paused time. Machines lose power, join and leave.

mod buffers;
mod bulk;
mod clocks;
mod defrag;
mod divergence;
mod follower_reads;
mod foreign;
mod full_disk;
mod install;
mod liveness;
mod migration;
mod recovery;
mod redundancy;
mod rejoin;
mod room;
mod scale;
mod scripts;
mod servers;
mod sessions;
mod shards;
mod upgrade;
mod users;

use crate::shard::testing::{Text, batch};
use crate::{
    ControlError, Indefinite, Node, NodeConfig, PeerCall, PeerRpc, Platform, Role, Shard, TimeSource,
    WalConfig,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{Create, Durability, MetaCommand, Mode, NewServer, ReplicaId, ServerId, ShardId, Stage};
use kvorum_proto::admin as rpc;
use kvorum_raft::disk::{Disk, MemoryDisk};
use kvorum_raft::{Environment, LocalNetwork, Threads, TokioClock};
use kvorum_replica::LeaderTransferError;
use kvorum_testkit::wait::{self, TIMEOUT, eventually};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SHARD: ShardId = ShardId(0);

/// Monotonic time is the runtime's. Wall time follows it, shifted by the error of the wall clock.
struct Time {
    origin: Instant,
    wrong_by_ms: Arc<AtomicI64>,
}

impl TimeSource for Time {
    fn monotonic_us(&self) -> u64 {
        self.origin.elapsed().as_micros() as u64
    }
    fn wall_ms(&self) -> u64 {
        let right = 1_790_000_000_000 + self.origin.elapsed().as_millis() as u64;
        right.saturating_add_signed(self.wrong_by_ms.load(Ordering::Relaxed))
    }
}

type Nodes = Arc<Mutex<BTreeMap<u64, (Node, Environment)>>>;

struct LocalPeerRpc {
    from: u64,
    network: LocalNetwork,
    nodes: Nodes,
}

impl PeerRpc for LocalPeerRpc {
    fn send(
        &self,
        to: ServerId,
        addr: &str,
        call: PeerCall,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<(), ControlError>> {
        let (from, network, nodes) = (self.from, self.network.clone(), Arc::clone(&self.nodes));
        // The address decides which server answers.
        let number = addr.strip_prefix("10.0.0.").and_then(|rest| rest.split(':').next()?.parse().ok());
        let to = number.unwrap_or(to.0);
        let exchange = async move {
            network.travel(from, to).await.map_err(|error| ControlError::NotSent(error.to_string()))?;
            let process = nodes.lock().get(&to).cloned();
            let (node, environment) = process.ok_or(ControlError::NotSent("nobody listens".into()))?;
            let answer = environment.spawn(async move { node.answer(call).await });
            answer.await.map_err(|_| Indefinite::ShuttingDown)??;
            network.travel(to, from).await.map_err(|error| Indefinite::Connection(error.to_string()))?;
            Ok(())
        };
        timeout(time_limit, exchange)
            .map(|answer| answer.unwrap_or_else(|_| Err(Indefinite::TimedOut.into())))
            .boxed()
    }
}

#[derive(Default)]
struct Machine {
    disk: MemoryDisk,
    /// How far the machine's wall clock is ahead, in milliseconds.
    wrong_by_ms: Arc<AtomicI64>,
    /// The highest level that its program knows, if that is an earlier version.
    level: Option<u16>,
    follower_reads: Option<crate::FollowerReads>,
    boots: u32,
    starts: u64,
}

struct Town {
    replace_after: Duration,
    network: LocalNetwork,
    nodes: Nodes,
    machines: BTreeMap<u64, Machine>,
    origin: Instant,
}

/// Stops the servers. In a test with several clusters, the earlier ones would otherwise keep using CPU time.
impl Drop for Town {
    fn drop(&mut self) {
        let running: Vec<u64> = self.nodes.lock().keys().copied().collect();
        for server in running {
            self.stop_process(server);
        }
    }
}

impl Town {
    /// Three servers and one shard with a replica on each.
    async fn new(durability: Durability) -> Town {
        Town::of(durability, 1).await
    }

    /// The same with more shards, in cluster mode.
    async fn of(durability: Durability, shards: u16) -> Town {
        let town = Town::without_cluster().await;
        town.create(durability, shards, 3).await;
        town.leader(&[1, 2, 3]).await;
        town
    }

    /// Three servers that belong to no cluster.
    async fn without_cluster() -> Town {
        let machines = (1..=3).map(|id| (id, Machine::default()));
        let mut town = Town {
            replace_after: Duration::ZERO,
            network: LocalNetwork::new(),
            nodes: Nodes::default(),
            machines: machines.collect(),
            origin: Instant::now(),
        };
        for server in 1..=3 {
            town.start(server).await;
        }
        town
    }

    /// Creates a cluster: of one server without durability, otherwise of all three. Only the first `reached` servers are adopted at first.
    async fn create(&self, durability: Durability, shards: u16, reached: u64) {
        let all = if durability == Durability::None { 1 } else { 3 };
        let level = (1..=all).map(|id| self.node(id).config().build.level).min().unwrap();
        self.create_at(level, durability, shards, reached).await;
    }

    /// The same at any level, as an earlier version has done it.
    async fn create_at(&self, level: u16, durability: Durability, shards: u16, reached: u64) {
        let all = if durability == Durability::None { 1 } else { 3 };
        let servers = (1..=all).map(|id| NewServer {
            id: ServerId(id),
            host: host(id),
            base_port: 7000,
            peer: None,
            zone: None,
        });
        let create = MetaCommand::Create(Create {
            cluster_id: "test".to_owned(),
            mode: if shards == 1 { Mode::Standalone } else { Mode::Cluster },
            durability,
            databases: 1,
            shards,
            replicas: all as u16,
            hash_seed: [7; 16],
            id_seed: 1,
            servers: servers.collect(),
            level,
        });
        let members = (1..=all).map(|id| rpc::MetaMember {
            replica: id,
            server: id,
            addr: format!("{}:7098", host(id)),
            server_hex: self.node(id).server().server_hex,
        });
        let members: Vec<_> = members.collect();
        for server in 1..=reached {
            let request = rpc::AdoptRequest {
                cluster_id: "test".to_owned(),
                server_id: server,
                meta_members: members.clone(),
                create: serde_json::to_vec(&create).unwrap().into(),
                joins: false,
                keeps_old_data: false,
                server_hex: String::new(),
            };
            let (node, environment) = self.process(server);
            environment
                .spawn(async move { node.answer(PeerCall::one_way(request)).await })
                .await
                .unwrap()
                .unwrap();
        }
    }

    async fn start(&mut self, server: u64) {
        self.network.name(&format!("{}:7098", host(server)), server);
        let machine = self.machines.get_mut(&server).unwrap();
        machine.starts += 1;
        let environment = Environment::simulated(Arc::new(TokioClock::new()), server << 32 | machine.starts);
        let platform = Platform {
            disk: Arc::new(machine.disk.clone()),
            transport: Arc::new(self.network.transport(server)),
            peer_rpc: Arc::new(LocalPeerRpc {
                from: server,
                network: self.network.clone(),
                nodes: Arc::clone(&self.nodes),
            }),
            environment: environment.clone(),
            observer: None,
            time: Arc::new(Time { origin: self.origin, wrong_by_ms: Arc::clone(&machine.wrong_by_ms) }),
            threads: Threads::default(),
            boot_id: format!("boot-{server}-{}", machine.boots),
        };
        let mut config = NodeConfig::new(PathBuf::from("/data"), &host(server), 7000);
        // Keep no entries in memory, so that entries for followers are read from the disk.
        config.wal = WalConfig {
            segment_bytes: 64 << 10,
            reserve_bytes: 256 << 10,
            tail_bytes: 0,
            ..WalConfig::default()
        };
        config.write_timeout = Duration::from_secs(2);
        config.follower_reads = machine.follower_reads.unwrap_or(config.follower_reads);
        config.server_replace_after = self.replace_after;
        config.leader_balance = Some(Duration::from_secs(3));
        config.balances_standalone = true;
        // Keep few entries, so that a replica that returns without data needs a snapshot.
        config.snapshots.keep_entries = 2;
        // Reserve few blocks at a time, because some disks here are small.
        config.snapshots.block_bytes = 4 << 10;
        config.build.level = machine.level.unwrap_or(config.build.level);
        let node = environment.spawn(Node::start_with(config, platform)).await.unwrap().unwrap();
        self.nodes.lock().insert(server, (node, environment));
    }

    fn process(&self, server: u64) -> (Node, Environment) {
        self.nodes.lock()[&server].clone()
    }

    fn node(&self, server: u64) -> Node {
        self.process(server).0
    }

    fn stop_process(&mut self, server: u64) {
        let removed = self.nodes.lock().remove(&server);
        if let Some((_, environment)) = removed {
            environment.kill();
        }
        self.network.disconnect(server);
    }

    fn kill(&mut self, server: u64) {
        self.stop_process(server);
        let machine = self.machines.get_mut(&server).unwrap();
        machine.disk = machine.disk.kill();
    }

    /// Cuts the power of a machine: data that were not synced are lost.
    fn lose_power(&mut self, server: u64) {
        self.stop_process(server);
        let machine = self.machines.get_mut(&server).unwrap();
        machine.disk = machine.disk.power_cut(0);
        machine.boots += 1;
    }

    /// Changes a byte of the server's log where it holds `content`.
    fn damage_log(&self, server: u64, content: &[u8]) {
        let (disk, dir) = (&self.machines[&server].disk, PathBuf::from("/data/wal"));
        let mut damaged = 0;
        for file in Disk::list(disk, &dir).unwrap() {
            disk.update(&dir.join(file), |bytes| {
                if let Some(at) = bytes.windows(content.len()).position(|window| window == content) {
                    bytes[at] ^= 1;
                    damaged += 1;
                }
            });
        }
        assert_eq!(damaged, 1);
    }

    /// Disconnects a server from all others, even from those that are not running yet.
    fn isolate(&self, server: u64) {
        (1..=3).filter(|other| *other != server).for_each(|other| self.network.cut(server, other));
    }

    fn delay_messages(&self, ms: u64) {
        let delay = Duration::from_millis(ms);
        let faults = kvorum_raft::NetworkFaults { shortest: delay, longest: delay, ..Default::default() };
        self.network.set_faults(faults, 1);
    }

    /// The running replicas of the shard that owns a key.
    fn replicas_for(&self, key: usize) -> Vec<Shard> {
        let slot = kvorum_keyspace::slot_of(format!("key:{key}").as_bytes());
        let nodes = self.nodes.lock();
        let Some(view) = nodes.values().find_map(|(node, _)| node.view()) else { return Vec::new() };
        let Some(shard) = view.topology.shard_of_slot(slot) else { return Vec::new() };
        nodes.values().filter_map(|(node, _)| node.shard(shard.id)).collect()
    }

    fn shard(&self, server: u64) -> Option<Shard> {
        self.nodes.lock().get(&server).and_then(|(node, _)| node.shard(SHARD))
    }

    fn replica(&self, server: u64) -> Option<u64> {
        self.shard(server).map(|shard| shard.replica().0)
    }

    async fn leader(&self, among: &[u64]) -> u64 {
        eventually("a leader", || {
            among
                .iter()
                .copied()
                .find(|&server| self.shard(server).is_some_and(|shard| shard.serves_for_sure()))
        })
        .await
    }

    /// Writes a key. Returns whether the write was acknowledged.
    async fn set(&self, key: usize) -> bool {
        let serving = self.replicas_for(key).into_iter().find(Shard::serves);
        let Some(shard) = serving else { return false };
        let submitted = shard.submit(batch(&format!("SET key:{key} value:{key}")), Box::new(Text::default()));
        timeout(Duration::from_secs(3), submitted).await.is_ok_and(|outcome| outcome.is_ok())
    }

    /// Writes a key again and again until the write is acknowledged.
    async fn must_set(&self, key: usize) {
        wait::until(&format!("key {key} is written"), async || self.set(key).await).await.unwrap();
    }

    async fn get(&self, key: usize) -> String {
        let read = async || {
            for shard in self.replicas_for(key) {
                let mut out = Text::default();
                let batch = batch(&format!("GET key:{key}"));
                let read = shard.read(&batch, &mut out);
                if timeout(Duration::from_secs(2), read).await.is_ok_and(|outcome| outcome.is_ok()) {
                    return Some(out.0);
                }
            }
            None
        };
        wait::until(&format!("key {key} is read"), read).await.unwrap()
    }

    async fn all_are_there(&self, keys: impl IntoIterator<Item = usize>) {
        for key in keys {
            assert_eq!(self.get(key).await, format!("value:{key}"), "an acknowledged write is lost");
        }
    }

    /// The replicas of the shard in the newest topology, with the server and the stage of each.
    fn placed(&self) -> BTreeMap<u64, (u64, Stage)> {
        let nodes = self.nodes.lock();
        let views = nodes.values().filter_map(|(node, _)| node.view());
        let view = views.max_by_key(|view| view.topology.version).unwrap();
        let replicas = &view.topology.shard(SHARD).unwrap().replicas;
        replicas.iter().map(|replica| (replica.id.0, (replica.server.0, replica.stage))).collect()
    }

    /// Waits until the replica on a server has an id above `above`, votes, has joined and has the same data as the others. Returns its id.
    async fn replaced(&self, server: u64, above: u64) -> u64 {
        let replica = eventually("a new replica that has joined", || {
            let replica = self.replica(server)?;
            let joined = self.placed().get(&replica) == Some(&(server, Stage::Member));
            (replica > above && joined).then_some(replica)
        })
        .await;
        eventually("a voter", || {
            let status = self.shard(server)?.status();
            (matches!(status.role, Role::Follower | Role::Leader) && status.voters.contains(&replica))
                .then_some(())
        })
        .await;
        let equal = || {
            let shards: Option<Vec<Shard>> = (1..=3).map(|server| self.shard(server)).collect();
            let states: BTreeSet<_> = shards?
                .iter()
                .map(|shard| {
                    (shard.status().applied, shard.with_keyspace(kvorum_keyspace::Keyspace::checksum))
                })
                .collect();
            (states.len() == 1).then_some(())
        };
        eventually("equal replicas", equal).await;
        assert_eq!(self.placed().len(), 3);
        replica
    }
}

fn host(server: u64) -> String {
    format!("10.0.0.{server}")
}

async fn meta_leader(town: &Town) -> u64 {
    eventually("all have the topology", || (1..=3).all(|server| town.node(server).view().is_some())).await;
    eventually("a meta leader", || (1..=3).find(|server| town.node(*server).leads_meta_group())).await
}

#[tokio::test(start_paused = true)]
async fn a_server_that_lost_power_comes_back_under_a_new_id() {
    for leader_loses in [false, true] {
        let mut town = Town::new(Durability::QuorumMemory).await;
        let leader = town.leader(&[1, 2, 3]).await;
        let lost = if leader_loses { leader } else { leader % 3 + 1 };
        for key in 0..50 {
            town.must_set(key).await;
        }
        let old = town.replica(lost).unwrap();
        town.lose_power(lost);
        for key in 50..60 {
            town.must_set(key).await;
        }
        town.start(lost).await;
        // Until a membership entry in the log makes it a voter, the replica is a learner and has never voted.
        let mut seen = BTreeSet::new();
        let end = Instant::now() + TIMEOUT;
        while town.placed().values().any(|(_, stage)| *stage != Stage::Founder)
            || town.replica(lost).is_none()
        {
            if let Some(shard) = town.shard(lost) {
                let status = shard.status();
                assert!(shard.replica().0 > old, "the log that is in doubt was opened");
                seen.insert(shard.replica().0);
                if !status.voters.contains(&shard.replica().0) {
                    assert_eq!(status.role, Role::Learner);
                    assert!(!shard.serves());
                } else if town
                    .placed()
                    .get(&shard.replica().0)
                    .is_some_and(|(_, stage)| *stage == Stage::Member)
                {
                    break;
                }
            }
            assert!(Instant::now() < end, "not replaced");
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(seen, BTreeSet::from([4]));
        assert_eq!(town.replaced(lost, 3).await, 4);
        town.all_are_there(0..60).await;
        // The new replica counts as a voter: the shard continues with it and one other.
        let other = (1..=3).find(|server| *server != lost).unwrap();
        town.kill(other);
        town.must_set(60).await;
        town.all_are_there(0..61).await;
    }
}

/// The write is on two of three replicas, and one of them loses it. That one must not form a majority with the replica
/// that never had the write.
#[tokio::test(start_paused = true)]
async fn a_voter_that_lost_its_log_does_not_elect_a_replica_that_never_had_it() {
    let mut town = Town::new(Durability::QuorumMemory).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let (lost, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    town.must_set(0).await;
    sleep(Duration::from_secs(3)).await;
    town.isolate(behind);
    for key in 1..20 {
        town.must_set(key).await;
    }
    town.lose_power(lost);
    town.network.heal();
    town.isolate(leader);
    town.start(lost).await;
    let end = Instant::now() + Duration::from_secs(15);
    while Instant::now() < end {
        for server in [lost, behind] {
            assert!(
                !town.shard(server).is_some_and(|shard| shard.serves()),
                "server {server} leads without the writes"
            );
        }
        sleep(Duration::from_millis(5)).await;
    }
    let doubtful = town.node(lost).0.replacements.unopened();
    assert_eq!(
        (doubtful.len(), doubtful[0].replica.0),
        (1, town.placed().iter().find(|(_, at)| at.0 == lost).map(|(id, _)| *id).unwrap())
    );
    assert!(doubtful[0].why.contains("not replaced yet"), "{doubtful:?}");
    town.network.heal();
    town.replaced(lost, 3).await;
    town.all_are_there(0..20).await;
}

#[tokio::test(start_paused = true)]
async fn a_majority_that_lost_power_waits_for_an_operator() {
    let mut town = Town::new(Durability::QuorumMemory).await;
    for key in 0..20 {
        town.must_set(key).await;
    }
    // Long enough for the log to be synced. Only later writes can be lost.
    sleep(Duration::from_secs(3)).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let second = leader % 3 + 1;
    let before: Vec<_> = town.placed().into_keys().collect();
    town.lose_power(leader);
    town.lose_power(second);
    town.start(leader).await;
    town.start(second).await;
    let end = Instant::now() + Duration::from_secs(15);
    while Instant::now() < end {
        assert!((1..=3).all(|server| !town.shard(server).is_some_and(|shard| shard.serves())));
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        town.placed().into_keys().collect::<Vec<_>>(),
        before,
        "a log was given up that may be the best there is"
    );
    for server in [leader, second] {
        let described = town.node(server).describe();
        let [replica] = &described.replicas[..] else { panic!("{described:?}") };
        assert_eq!(replica.role, "distrusted");
        assert!(replica.failed.as_ref().unwrap().contains("no leader"), "{replica:?}");
    }
    // A restart does not change that.
    town.kill(leader);
    town.start(leader).await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(town.node(leader).0.replacements.unopened().len(), 1);
    assert!(town.node(leader).0.replacements.trust_logs(Some(ShardId(9)), "ann").is_err());

    let (node, environment) = town.process(leader);
    let trusted =
        environment.spawn(async move { node.0.replacements.trust_logs(Some(SHARD), "ann") }).await.unwrap();
    assert_eq!(trusted, Ok(vec![SHARD]));
    // The trusted replica keeps its id. Together with the one that kept its power it is a majority, so the other one can be replaced.
    town.replaced(second, 3).await;
    assert!(before.contains(&town.replica(leader).unwrap()));
    town.all_are_there(0..20).await;
    assert!(
        town.node(leader).0.replacements.trust_logs(None, "ann").is_err(),
        "nothing is in doubt any more"
    );
}

#[tokio::test(start_paused = true)]
async fn everybody_killed_or_stopped_loses_nothing_and_keeps_its_id() {
    for stopped in [false, true] {
        let mut town = Town::new(Durability::QuorumMemory).await;
        for key in 0..30 {
            town.must_set(key).await;
        }
        let before = town.placed();
        for server in 1..=3 {
            if stopped {
                let (node, environment) = town.process(server);
                environment.spawn(async move { node.shutdown().await }).await.unwrap();
                town.lose_power(server);
            } else {
                town.kill(server);
            }
        }
        for server in 1..=3 {
            town.start(server).await;
        }
        town.all_are_there(0..30).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(town.placed(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn with_synced_logs_no_replica_is_replaced() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    for key in 0..30 {
        town.must_set(key).await;
    }
    let before = town.placed();
    for server in 1..=3 {
        town.lose_power(server);
    }
    for server in 1..=3 {
        town.start(server).await;
    }
    town.all_are_there(0..30).await;
    assert_eq!(town.placed(), before);
}

/// The power fails, or the process is killed, at random moments of the replacement.
#[tokio::test(start_paused = true)]
async fn a_replacement_that_is_interrupted_goes_on() {
    for power in [true, false] {
        let mut town = Town::new(Durability::QuorumMemory).await;
        let lost = town.leader(&[1, 2, 3]).await % 3 + 1;
        let mut key = 0;
        let mut last = 3;
        for pause_ms in
            [1, 20, 100, 300, 900, 1010, 1020, 1040, 1060, 1080, 1100, 1150, 1200, 1300, 1500, 1700, 2000]
        {
            for _ in 0..5 {
                town.must_set(key).await;
                key += 1;
            }
            town.lose_power(lost);
            town.start(lost).await;
            sleep(Duration::from_millis(pause_ms)).await;
            if let Some(replica) = town.replica(lost) {
                assert!(replica >= last, "replica {replica} came back after {last}");
                last = replica;
            }
            if power {
                town.lose_power(lost);
            } else {
                town.kill(lost);
            }
            town.start(lost).await;
        }
        town.replaced(lost, 3).await;
        town.all_are_there(0..key).await;
    }
}

/// A server that cannot reach the others after a power loss still knows after a restart that its log is in doubt.
#[tokio::test(start_paused = true)]
async fn a_doubt_outlives_restarts_until_a_peer_can_be_asked() {
    let mut town = Town::new(Durability::QuorumMemory).await;
    let lost = town.leader(&[1, 2, 3]).await % 3 + 1;
    town.must_set(0).await;
    town.lose_power(lost);
    town.isolate(lost);
    for _ in 0..3 {
        town.start(lost).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(town.replica(lost), None);
        assert_eq!(town.node(lost).0.replacements.unopened().len(), 1);
        town.kill(lost);
    }
    town.start(lost).await;
    town.network.heal();
    town.replaced(lost, 3).await;
    town.all_are_there([0]).await;
}

/// A second replica that requests its replacement has to wait until the first one is replaced.
#[tokio::test(start_paused = true)]
async fn no_more_than_a_minority_is_replaced_at_a_time() {
    let town = Town::new(Durability::QuorumMemory).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let (one, two) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    for key in 0..10 {
        town.must_set(key).await;
    }
    for server in [one, two] {
        let (node, environment) = town.process(server);
        let shard = town.shard(server).unwrap();
        environment
            .spawn(async move { node.0.replacements.request_replacement(&shard, "a test wants it".into()) })
            .await
            .unwrap();
    }
    let mut most = 0;
    let end = Instant::now() + TIMEOUT;
    while town.placed().values().filter(|(_, stage)| *stage == Stage::Member).count() < 2 {
        most = most.max(town.placed().values().filter(|(_, stage)| *stage == Stage::Joining).count());
        assert!(Instant::now() < end, "{:?}", town.placed());
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(most, 1);
    assert_eq!(town.placed().into_keys().filter(|id| *id > 3).count(), 2);
    town.all_are_there(0..9).await;
    assert_ne!(ReplicaId(town.replica(one).unwrap()), ReplicaId(town.replica(two).unwrap()));
}

/// A replica that has lost data is replaced with any durability.
#[tokio::test(start_paused = true)]
async fn a_replica_whose_snapshot_is_damaged_is_replaced() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let lost = town.leader(&[1, 2, 3]).await % 3 + 1;
    for key in 0..20 {
        town.must_set(key).await;
    }
    for server in 1..=3 {
        let (shard, (_, environment)) = (town.shard(server).unwrap(), town.process(server));
        environment.spawn(async move { shard.group().snapshot().await }).await.unwrap().unwrap();
    }
    // With its whole log, the replica could start without the snapshot.
    eventually("the log is purged", || town.shard(lost)?.snapshot_stats().purged).await;
    town.must_set(0).await;
    town.kill(lost);
    let dir = PathBuf::from("/data/snapshots/group-0000000000000001");
    let disk = town.machines[&lost].disk.clone();
    let files = disk.list(&dir).unwrap();
    assert!(!files.is_empty());
    for file in files {
        disk.update(&dir.join(file), |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        });
    }
    town.start(lost).await;
    town.replaced(lost, 3).await;
    town.all_are_there(0..20).await;
}

/// A follower that was away needs entries that the leader cannot read any more.
#[tokio::test(start_paused = true)]
async fn a_replica_that_finds_its_log_damaged_while_it_runs_is_replaced() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let away = leader % 3 + 1;
    town.kill(away);
    for key in 0..30 {
        town.must_set(key).await;
    }
    town.damage_log(leader, b"value:15");
    town.start(away).await;
    town.replaced(leader, 3).await;
    assert!(town.node(leader).0.replacements.unopened().is_empty());
    town.all_are_there(0..30).await;
}

#[tokio::test(start_paused = true)]
async fn polling_an_empty_queue_writes_nothing() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    let shard = town.shard(town.leader(&[1, 2, 3]).await).unwrap();
    let entries = async |lines: &[&str], is_next: bool| {
        let before = shard.status().applied;
        for line in lines.iter().cycle().take(200) {
            let mut batch = batch(line);
            if is_next {
                batch.comes_next();
            }
            shard.submit(batch, Box::new(Text::default())).await.unwrap();
        }
        shard.status().applied - before
    };
    // The leader's own entries come in between.
    let few = 0..50;
    assert!(few.contains(&entries(&["LPOP queue", "DEL cached"], true).await));
    assert!(
        !few.contains(&entries(&["LPOP queue"], false).await),
        "an earlier batch may still fill the queue"
    );
    assert!(!few.contains(&entries(&["LPUSH queue job", "LPOP queue"], true).await));
}

#[tokio::test(start_paused = true)]
async fn a_write_without_effect_keeps_its_place_in_the_log_when_the_lease_has_lapsed() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    sleep(Duration::from_secs(10)).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let shard = town.shard(leader).unwrap();
    town.isolate(leader);
    // Answers that are already on their way must not renew the lease.
    sleep(Duration::from_millis(5)).await;
    while shard.group().read_lease().is_ok() {
        sleep(Duration::from_millis(1)).await;
    }
    assert!(matches!(shard.group().read_lease(), Err(kvorum_raft::NotLeased::Lapsed)));
    let mut batch = batch("DEL missing");
    batch.comes_next();
    let outcome = shard.submit(batch, Box::new(Text::default())).await;
    // If it were returned instead, its client's next write could run first.
    assert!(matches!(outcome, Err(crate::SubmitError::Unknown)), "{:?}", outcome.err());
}

#[tokio::test(start_paused = true)]
async fn any_server_accepts_a_leader_transfer() {
    let town = Town::new(Durability::QuorumFsync).await;
    for key in 0..6 {
        town.must_set(key).await;
    }
    let transfer_leadership = async |asked: u64, to: Option<u64>| {
        let node = town.node(asked);
        node.transfer(SHARD, to.map(ReplicaId)).await.map(|replica| replica.0)
    };
    // All servers have heard of the first leader.
    sleep(Duration::from_secs(2)).await;
    for asked in [1, 2, 3] {
        let before = town.leader(&[1, 2, 3]).await;
        let replica = transfer_leadership(asked, None).await.unwrap();
        let after = eventually("another leader", || {
            (1..=3).find(|&server| server != before && town.shard(server).is_some_and(|shard| shard.serves()))
        })
        .await;
        assert_eq!(town.replica(after), Some(replica));
        town.must_set(5 + asked as usize).await;
        // All servers have heard of the new leader and of each other by now.
        sleep(Duration::from_secs(2)).await;
    }
    let leader = town.leader(&[1, 2, 3]).await;
    let [transfer_target, other] =
        [1, 2, 3].into_iter().filter(|server| *server != leader).collect::<Vec<_>>()[..]
    else {
        panic!("there are three servers")
    };
    assert_eq!(
        transfer_leadership(other, town.replica(leader)).await,
        Ok(town.replica(leader).unwrap()),
        "so it is"
    );
    assert_eq!(
        transfer_leadership(other, town.replica(transfer_target)).await,
        Ok(town.replica(transfer_target).unwrap())
    );
    assert_eq!(transfer_leadership(other, Some(999)).await, Err(LeaderTransferError::NotReady));
    assert_eq!(
        town.node(transfer_target).transfer(ShardId(7), None).await.map(|replica| replica.0),
        Err(LeaderTransferError::NoSuchShard)
    );
    // Check the timelines of all servers: the last switch in each is to the transfer target.
    sleep(Duration::from_secs(2)).await;
    for server in 1..=3 {
        let timeline = town.node(server).timeline();
        let switches: Vec<_> = timeline.iter().filter(|event| event.event == "+switch-master").collect();
        assert!(switches.len() >= 4, "server {server}: {switches:?}");
        let last = switches.last().unwrap();
        assert_eq!(
            last.payload,
            format!("mymaster {} 7000 {} 7000", host(leader), host(transfer_target)),
            "server {server}"
        );
        assert!(!timeline.iter().any(|event| event.event.ends_with("down")), "server {server}: {timeline:?}");
    }
    // First no other replica can take over. Then the shard has no leader any more.
    town.isolate(transfer_target);
    sleep(Duration::from_secs(1)).await;
    let left = transfer_leadership(transfer_target, None).await;
    assert!(matches!(left, Err(LeaderTransferError::NoTarget | LeaderTransferError::NoLeader)), "{left:?}");
    town.all_are_there(0..9).await;
}
