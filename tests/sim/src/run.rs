//! One run: a cluster is created, clients work, faults happen and end, and then all invariants are checked.

use crate::bounds::Bounds;
use crate::client::{Client, Reply, Told, Town};
use crate::clock::MachineClock;
use crate::judge::{
    Checker, invariant_acknowledged_writes_readable, invariant_expired_never_returns,
    invariant_leases_never_overlap, invariant_no_effect_twice, invariant_stale_reads_are_of_the_past,
};
use crate::loads::Loads;
use crate::moves;
use crate::nemesis::{Nemesis, Restless};
use crate::operator::{Operator, topology};
use crate::server::{Directory, Machine, STALE_BOUND, Settings, base_port, host};
use crate::trace::{Trace, say};
use kvorum_cluster::{
    Create, Durability, MetaCommand, Mode, NewServer, ReplicaId, ServerId, ServerState, ShardId,
};
use kvorum_node::{PeerCall, ReadMode};
use kvorum_proto::admin as rpc;
use kvorum_raft::disk::MemoryDisk;
use kvorum_raft::{LocalNetwork, NetworkFaults};
use kvorum_testkit::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Number of clients of a run.
const CLIENTS: u32 = 6;
/// Duration of the faults.
const WAR: Duration = Duration::from_secs(12);
/// Time for which clients continue after the faults.
const AFTERMATH: Duration = Duration::from_secs(2);
/// Time after the faults within which everything must work again: longer than the longest time-out of any component.
const RECOVERY: Duration = Duration::from_secs(8);
/// Further time after the last write, within which all replicas must exist and be equal.
const LEVELLING: Duration = Duration::from_secs(20);
/// Further time within which every joining or leaving server and replica must have finished.
const SETTLING: Duration = Duration::from_secs(60);
/// Interval between two samples of every process.
const SAMPLING: Duration = Duration::from_millis(3);

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) violation: Option<String>,
    pub(crate) summary: String,
    pub(crate) trace: String,
    pub(crate) digest: (u64, u64),
}

/// Runs one seed on its own runtime. The same program gives the same run for the same seed. With `moves`, slots move.
pub(crate) fn run(seed: u64, keep_trace: bool, moves: bool, long_promises: bool) -> Report {
    runtime().block_on(simulate(seed, keep_trace, moves, long_promises))
}

/// A runtime with one thread, whose time advances only when no task can run.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread")
}

/// The cluster of a run.
pub(crate) struct Shape {
    pub(crate) servers: u64,
    pub(crate) shards: u16,
    pub(crate) durability: Durability,
    pub(crate) restless: Restless,
    pub(crate) read_mode: ReadMode,
    pub(crate) long_promises: bool,
    pub(crate) databases: u16,
    pub(crate) weather: NetworkFaults,
}

/// A running cluster with its clients.
pub(crate) struct World {
    pub(crate) nemesis: Nemesis,
    pub(crate) judge: Arc<Checker>,
    pub(crate) town: Town,
    pub(crate) clients: Vec<JoinHandle<()>>,
    pub(crate) sampler: JoinHandle<()>,
}

impl World {
    /// Starts the servers, makes them a cluster, and starts the clients.
    pub(crate) async fn begin(seed: u64, shape: Shape, trace: &Trace, random: &mut Random) -> World {
        let machines = shape.servers + if shape.restless == Restless::Not { 0 } else { 2 };
        let (mut nemesis, town) = assemble(seed, &shape, machines, trace, random);
        let judge = Arc::clone(&nemesis.judge);
        for server in 1..=machines {
            nemesis.set_delays(server, 0, 3);
            nemesis.start(server).await;
        }
        judge.hold(found(&nemesis, &shape, 3, random).await);
        let sampler =
            tokio::spawn(sample(nemesis.directory.clone(), machines, Arc::clone(&judge), trace.clone()));
        let clients = (0..CLIENTS)
            .map(|number| tokio::spawn(Client::new(town.clone(), number, random.next()).work()))
            .collect();
        World { nemesis, judge, town, clients, sampler }
    }
}

/// Builds the machines and their network. No server runs yet.
pub(crate) fn assemble(
    seed: u64,
    shape: &Shape,
    machines: u64,
    trace: &Trace,
    random: &mut Random,
) -> (Nemesis, Town) {
    let Shape { servers, durability, restless, read_mode, long_promises, weather, .. } = *shape;
    let judge = Arc::new(Checker::new(durability));
    // Longer than a restart, and much shorter than a long absence.
    let replace_after = Duration::from_secs(if restless == Restless::Away { 2 } else { 0 });
    let settings = Settings {
        replace_after,
        read_mode,
        long_promises,
        chunk_bytes: 32,
        hold_ms: 20_000,
        notifications: None,
    };
    let network = LocalNetwork::new();
    for machine in 1..=machines {
        network.name(&format!("{}:7098", host(machine)), machine);
    }
    network.set_faults(weather, random.next());
    let all = (1..=machines)
        .map(|id| {
            let booted = Duration::from_secs(100 + random.below(1_000_000));
            let drift_ppm = random.below(100_000).cast_signed() - 50_000;
            let machine = Machine {
                id,
                disk: MemoryDisk::default(),
                clock: Arc::new(MachineClock::new(trace.origin(), booted, drift_ppm)),
                process: None,
                starts: 0,
                started: Instant::now(),
                boots: 1,
                suspended: false,
                forgot: false,
                settings,
                wires: None,
            };
            (id, machine)
        })
        .collect();
    let nemesis = Nemesis::new(seed, all, network, judge, trace.clone(), (restless, servers));
    let town = Town {
        directory: nemesis.directory.clone(),
        servers: machines,
        suspended: nemesis.suspended.subscribe(),
        clocks_wrong_until_us: Arc::clone(&nemesis.clocks_wrong_until_us),
        trace: trace.clone(),
        events: Arc::default(),
        books: Arc::default(),
        closing: Arc::default(),
    };
    (nemesis, town)
}

async fn simulate(seed: u64, keep_trace: bool, moves: bool, long_promises: bool) -> Report {
    let trace = Trace::new(Instant::now(), keep_trace);
    let mut random = Random::new(seed);
    let servers = if random.below(4) == 0 { 5 } else { 3 };
    let shards = 1 + u16::from(moves) + random.below(2) as u16;
    let durability = if random.below(4) == 0 { Durability::QuorumMemory } else { Durability::QuorumFsync };
    let restless = match random.below(9) {
        0 | 1 => Restless::Moving,
        2 | 4 if durability == Durability::QuorumFsync => Restless::Wiped,
        3 => Restless::Away,
        _ => Restless::Not,
    };
    let weather = NetworkFaults {
        shortest: Duration::from_micros(50 + random.below(500)),
        longest: Duration::from_micros(600 + random.below(15_000)),
        lost_permille: random.below(40),
        repeated_permille: random.below(40),
        broken_permille: random.below(4),
        garbled_permille: random.below(300),
    };
    let read_mode = if random.below(10) == 0 { ReadMode::Quorum } else { ReadMode::Lease };
    let shape =
        Shape { servers, shards, durability, restless, read_mode, long_promises, databases: 1, weather };
    let World { mut nemesis, judge, town, clients, sampler } =
        World::begin(seed, shape, &trace, &mut random).await;
    let loads = Loads::start(&town, &mut random);
    nemesis.spares_clocks = loads.are_timed();
    nemesis.rage(Instant::now() + Duration::from_secs(3), false).await;
    if moves {
        judge.hold(moves::strike(&mut nemesis, seed, &mut random).await);
        let operator = Operator { random: random.fork(), ..nemesis.operator.clone() };
        tokio::spawn(moves::reshard(operator, Instant::now() + WAR));
    }
    nemesis.rage(Instant::now() + WAR, true).await;
    nemesis.make_peace().await;
    nemesis.rage(Instant::now() + AFTERMATH, false).await;
    town.closing.store(true, std::sync::atomic::Ordering::Relaxed);
    nemesis.rage(Instant::now() + RECOVERY - AFTERMATH, false).await;
    if moves || restless != Restless::Not || nemesis.machines.values().any(|machine| machine.forgot) {
        let deadline = Instant::now() + SETTLING;
        while let Err(why) = has_settled(&nemesis) {
            if Instant::now() >= deadline || judge.violation().is_some() {
                judge.hold(Err(why));
                break;
            }
            nemesis.rage(Instant::now() + Duration::from_millis(500), false).await;
        }
    }
    nemesis.operator.closing.store(true, std::sync::atomic::Ordering::Relaxed);
    for client in clients {
        judge.hold(client.await.map_err(|error| format!("a client ended badly: {error}")));
    }
    if judge.violation().is_none() {
        // The last reads share one time limit. Each lost message of a query over all shards would take a client's whole time-out from it.
        nemesis.network.set_faults(NetworkFaults { lost_permille: 0, ..weather }, seed);
        judge.hold(loads.finish(&town).await);
        nemesis.network.set_faults(weather, seed);
    }
    if judge.violation().is_none() {
        judge.hold(audit(&town, &nemesis, shards, random.next()).await);
    }
    if judge.violation().is_none() {
        let mut bounds = Bounds { nemesis: &mut nemesis, town: &town, random: Random::new(random.next()) };
        judge.hold(bounds.check().await);
    }
    sampler.abort();
    let books = town.books.lock();
    let summary = format!(
        "{servers} servers, {shards} shards, {durability}, {restless:?}, reads by {read_mode:?}, {} operations ({} refused, {} unknown), {} entries, faults {:?}",
        books.operations,
        books.refused,
        books.unknown,
        judge.entries(),
        nemesis.faults
    );
    say!(trace, "{summary}");
    let digest = trace.digest();
    Report { violation: judge.violation(), summary, trace: trace.text(), digest }
}

/// Creates a cluster from the new servers.
pub(crate) async fn found(
    nemesis: &Nemesis,
    shape: &Shape,
    replicas: u16,
    random: &mut Random,
) -> Result<(), String> {
    let founders: Vec<u64> = (1..=shape.servers).collect();
    for request in founding_requests("simulated", &founders, shape, replicas, random) {
        let process = nemesis.directory.get(request.server_id).ok_or("a server did not start")?;
        let node = process.node.clone();
        let adopting =
            process.environment.spawn(async move { node.answer(PeerCall::one_way(request)).await });
        adopting.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The requests that make the servers on these machines a cluster, one for each.
pub(crate) fn founding_requests(
    cluster_id: &str,
    machines: &[u64],
    shape: &Shape,
    replicas: u16,
    random: &mut Random,
) -> Vec<rpc::AdoptRequest> {
    let Shape { shards, durability, databases, .. } = *shape;
    let founders = || (1..).zip(machines.iter().copied());
    let create = MetaCommand::Create(Create {
        cluster_id: cluster_id.to_owned(),
        mode: Mode::Cluster,
        durability,
        databases,
        shards,
        replicas,
        hash_seed: [7; 16],
        id_seed: random.next(),
        level: kvorum_cluster::FEATURE_LEVEL,
        servers: founders()
            .map(|(id, machine)| NewServer {
                id: ServerId(id),
                host: host(machine),
                base_port: base_port(),
                peer: None,
                zone: None,
            })
            .collect(),
    });
    let create = serde_json::to_vec(&create).expect("a command has a JSON form");
    let members: Vec<_> = founders()
        .map(|(id, machine)| {
            let addr = format!("{}:7098", host(machine));
            rpc::MetaMember { replica: id, server: id, addr, ..Default::default() }
        })
        .collect();
    let request = |(server_id, _)| rpc::AdoptRequest {
        cluster_id: cluster_id.to_owned(),
        server_id,
        meta_members: members.clone(),
        create: create.clone().into(),
        ..Default::default()
    };
    founders().map(request).collect()
}

/// Samples every process at regular intervals.
async fn sample(directory: Directory, servers: u64, judge: Arc<Checker>, trace: Trace) {
    let mut seen: BTreeMap<(u64, ShardId), (u64, bool)> = BTreeMap::new();
    loop {
        tokio::time::sleep(SAMPLING).await;
        let mut holders: BTreeMap<ShardId, Vec<ReplicaId>> = BTreeMap::new();
        for server in 1..=servers {
            let Some(process) = directory.get(server) else { continue };
            let shards = process.node.shards().borrow().clone();
            for (id, shard) in shards {
                let status = shard.status();
                judge.sampled(id, shard.replica(), &status);
                let leads = shard.holds_lease();
                if shard.unconfirmed_for() == Some(Duration::ZERO) {
                    holders.entry(id).or_default().push(shard.replica());
                }
                if seen.insert((server, id), (status.term, leads)) != Some((status.term, leads)) {
                    say!(
                        trace,
                        "server {server} {id:?}: {:?}, term {}, lease {leads}",
                        status.role,
                        status.term
                    );
                }
                // When a machine loses power during a write, all its parts report failures, which is right.
                if let Some(reason) = &status.failed
                    && process.node.wal_failure().is_none()
                    && process.disk.has_power()
                {
                    judge.hold(Err(format!("a replica goes on: server {server} {id:?}: {reason}")));
                }
            }
        }
        if judge.stops_clocks.load(std::sync::atomic::Ordering::Relaxed) {
            continue;
        }
        for (shard, holders) in holders {
            judge.hold(invariant_leases_never_overlap(shard, &holders));
        }
    }
}

/// After the faults, checks that all servers run, all acknowledged writes are there, and all replicas are equal.
async fn audit(town: &Town, nemesis: &Nemesis, shards: u16, seed: u64) -> Result<(), String> {
    let mut reader = Client::new(town.clone(), CLIENTS, seed).well_informed();
    let keys: BTreeSet<u64> = town.books.lock().registers.iter().map(|operation| operation.key).collect();
    for key in keys {
        if !reader.read_this_register(key).await {
            return Err(format!("liveness after healing: register {key} cannot be read"));
        }
    }
    let counters: Vec<String> = town.books.lock().counters.keys().cloned().collect();
    for name in counters {
        let last = reader.read_counter(&name).await;
        let last = last.ok_or_else(|| format!("liveness after healing: counter {name} cannot be read"))?;
        let books = town.books.lock();
        let counted = &books.counters[&name];
        invariant_no_effect_twice(&name, &counted.acknowledged, counted.unknown, last)?;
    }
    {
        let books = town.books.lock();
        if let Some(wrong) = &books.wrong {
            return Err(wrong.clone());
        }
        invariant_acknowledged_writes_readable(&books.registers)?;
        invariant_stale_reads_are_of_the_past(
            &books.registers,
            &books.acknowledged_us,
            &books.stale_reads,
            // Allows for a slow clock of the replica.
            STALE_BOUND + STALE_BOUND / 10,
        )?;
        for (key, seen) in &books.expiring {
            invariant_expired_never_returns(key, seen)?;
        }
    }
    // Writes to each shard; the last entry must reach all replicas.
    for n in 0..u64::from(shards) * 8 {
        match reader.ask_for(&["SET", &format!("last{n}"), "x"]).await {
            Told::Reply(Reply::Ok) => {}
            other => return Err(format!("liveness after healing: a write was answered {other:?}")),
        }
    }
    // The network still loses some messages, and each loss delays a snapshot transfer by seconds.
    let deadline = Instant::now() + LEVELLING;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        match replicas_are_equal(nemesis) {
            Err(_) if Instant::now() < deadline => {}
            outcome => return outcome,
        }
    }
}

/// Checks that no server or replica is still joining or leaving.
fn has_settled(nemesis: &Nemesis) -> Result<(), String> {
    let topology =
        topology(&nemesis.directory, nemesis.machines.len() as u64).ok_or("nobody has a topology")?;
    for server in topology.servers.values() {
        if server.tenure != ServerState::Settled {
            return Err(format!("servers come to rest: server {} is {:?}", server.id, server.tenure));
        }
        if !server.up {
            return Err(format!("servers come to rest: server {} is down", server.id));
        }
    }
    if !topology.moves.queue.is_empty() || topology.shards.iter().any(|shard| shard.leaving) {
        return Err(format!("every move ends: {:?}", topology.moves.queue));
    }
    nemesis.judge.invariant_logs_and_topology_agree(&topology)?;
    for shard in &topology.shards {
        if shard.replicas.len() != 3 || shard.replicas.iter().any(|replica| !replica.stage.is_settled()) {
            return Err(format!("replicas come to rest: shard {}: {:?}", shard.id, shard.replicas));
        }
    }
    Ok(())
}

pub(crate) fn replicas_are_equal(nemesis: &Nemesis) -> Result<(), String> {
    let topology =
        topology(&nemesis.directory, nemesis.machines.len() as u64).ok_or("nobody has a topology")?;
    let mut states: BTreeMap<ShardId, BTreeMap<u64, (u64, u64)>> = BTreeMap::new();
    for machine in nemesis.machines.values() {
        let process =
            machine.process.as_ref().ok_or_else(|| format!("server {} is not there", machine.id))?;
        // A removed server may not know yet that its data no longer count.
        let me = process.node.server().server_id.filter(|me| topology.server(*me).is_some());
        for (id, shard) in process.node.shards().borrow().iter().filter(|_| me.is_some()) {
            let checksum = shard.with_keyspace(kvorum_keyspace::Keyspace::checksum);
            states.entry(*id).or_default().insert(machine.id, (shard.status().applied, checksum));
        }
    }
    for (shard, states) in states {
        let mut all = states.values();
        let first = all.next();
        if all.any(|other| Some(other) != first) {
            return Err(format!("all replicas are equal in the end: {shard:?}: {states:?}"));
        }
        if states.len() != 3 {
            return Err(format!("all replicas are there in the end: {shard:?}: {states:?}"));
        }
    }
    Ok(())
}
