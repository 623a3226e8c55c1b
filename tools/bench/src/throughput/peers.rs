//! `bench peers`: eleven redis-benchmark workloads on one shard, relative to Valkey without persistence.
//!
//! The servers keep their data between workloads, so later workloads run with larger snapshots and AOF rewrites. CPU time
//! excludes the child processes in which a peer rewrites its AOF.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::loadgen::template::Template;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};

use crate::harness::comparison::{Comparison, has_valkey};
use crate::harness::redis_benchmark::{RedisBenchmark, Throughput};
use crate::harness::workload::{CONNECTIONS, KEYS, Subject, disk};
use crate::harness::{RoundLength, Run};
use crate::soak::load::leaders;

struct Workload {
    name: &'static str,
    connections: usize,
    depth: usize,
    command: &'static [&'static str],
    /// For a read: the [template](Template::parse) that creates its data.
    preload: Option<&'static str>,
}

const SET: &[&str] = &["SET", "k__rand_int__", "abc"];
const GET: Workload =
    Workload { preload: Some("SET @k abc"), ..pipelined("get-p16", &["GET", "k__rand_int__"]) };
const KIBIBYTE: &str = match str::from_utf8(&[b'x'; 1024]) {
    Ok(text) => text,
    Err(_) => unreachable!(),
};
/// Takes a lock, updates a hash and releases the lock.
const LOCKED_UPDATE: &str = "if redis.call('set',KEYS[1],'t','NX','PX',9000) then \
    redis.call('hset',KEYS[1]..'d','a','b') return redis.call('del',KEYS[1]) end";

const WORKLOADS: [Workload; 11] = [
    Workload { connections: 1, depth: 1, ..pipelined("set-c1", SET) },
    Workload { depth: 1, ..pipelined("set", SET) },
    Workload { name: "get", depth: 1, ..GET },
    pipelined("set-p16", SET),
    GET,
    pipelined("set-1k-p16", &["SET", "l__rand_int__", KIBIBYTE]),
    pipelined("hset-p16", &["HSET", "h", "__rand_int__", "v"]),
    pipelined("zadd-p16", &["ZADD", "z", "__rand_int__", "m__rand_int__"]),
    pipelined("xadd-p16", &["XADD", "s", "MAXLEN", "~", "9999", "*", "a", "b"]),
    Workload { preload: Some("ZADD z @ =m"), ..pipelined("zrange100-p16", &["ZRANGE", "z", "0", "99"]) },
    pipelined("eval-p16", &["EVAL", LOCKED_UPDATE, "1", "e__rand_int__"]),
];

const fn pipelined(name: &'static str, command: &'static [&'static str]) -> Workload {
    Workload { name, connections: CONNECTIONS, depth: 16, command, preload: None }
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SystemKind {
    /// The peer with `appendfsync always`
    PeerFsync,
    /// One Kvorum server without durability
    One,
    /// One Kvorum server with fsync
    OneFsync,
    /// Three Kvorum servers with fsync
    ThreeFsync,
}

/// Arguments of `cargo xtask bench peers`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these workloads, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = WORKLOADS.map(|workload| workload.name))]
    workloads: Vec<String>,
    /// Systems to compare with the peer without persistence, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "peer-fsync,one,one-fsync,three-fsync")]
    systems: Vec<SystemKind>,
    /// Also measure this Kvorum binary
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    length: RoundLength,
    #[command(flatten)]
    run: Run,
}

/// Runs the measurements and prints the results.
pub(crate) async fn run(args: &Args) -> Result<()> {
    args.run.check()?;
    let (program, mut conditions) = args.run.begin()?;
    let systems = start_systems(args, &program).await?;
    let mut workloads = Vec::from(WORKLOADS);
    workloads.retain(|workload| {
        args.workloads.is_empty() || args.workloads.iter().any(|name| name == workload.name)
    });

    let mut comparison = Comparison::new(systems.iter().map(|system| system.subject.name.clone()).collect());
    for workload in &workloads {
        conditions.measure_disk(&disk()?)?;
        if let Some(line) = workload.preload {
            for system in &systems {
                system.subject.fill(Template::parse(line), "", KEYS).await?;
            }
        }
        let round = async |column: usize| systems[column].measure(workload, args.length.seconds).await;
        comparison.add(workload.name, args.run.rounds, round).await?;
    }
    comparison.publish("peers", "without persistence", &args.run, args.length, conditions)
}

async fn start_systems(args: &Args, program: &Path) -> Result<Vec<System>> {
    let mut systems = vec![System::peer()?];
    for kind in &args.systems {
        let shape = match kind {
            SystemKind::PeerFsync => {
                systems.push(System::peer_with_fsync().await?);
                continue;
            }
            SystemKind::One => Shape::standalone(1, "none"),
            SystemKind::OneFsync => Shape::standalone(1, "quorum-fsync"),
            SystemKind::ThreeFsync => Shape::standalone(3, "quorum-fsync"),
        };
        if let Some(baseline) = &args.baseline {
            systems.push(System::kvorum("baseline", baseline, shape.clone()).await?);
        }
        systems.push(System::kvorum("Kvorum", program, shape).await?);
    }
    Ok(systems)
}

/// A column of the result. Dropping it stops its servers.
struct System {
    subject: Subject,
    servers: Servers,
}

enum Servers {
    Peer { _process: Redis },
    Kvorum { cluster: Box<Cluster>, first_leaders: Vec<String> },
}

impl System {
    fn peer() -> Result<System> {
        let (name, peer) =
            if has_valkey() { ("Valkey", Redis::valkey()?) } else { ("Redis", Redis::start(&[])?) };
        Ok(System { subject: Subject::redis(name, &peer)?, servers: Servers::Peer { _process: peer } })
    }

    async fn peer_with_fsync() -> Result<System> {
        let mut system = System::peer()?;
        system.subject.name.push_str(", fsync");
        let mut connection = Connection::open(&system.subject.addr.to_string()).await?;
        let reply = connection.call(&words("CONFIG SET appendfsync always appendonly yes")).await?;
        ensure!(reply == Value::ok(), "enabling the AOF: {reply}");
        wait::until("the first AOF rewrite has ended", async || {
            system.subject.info("aof_rewrite_in_progress").await.is_ok_and(|running| running == 0)
        })
        .await?;
        Ok(system)
    }

    async fn kvorum(name: &str, program: &Path, mut shape: Shape) -> Result<System> {
        let name = format!("{name} × {}, {}", shape.servers, shape.durability);
        shape.settings.push("leader-balance = false".to_owned());
        let cluster = Box::new(Cluster::start_program(program, shape).await?);
        let subject = Subject::leader(&name, &cluster).await?;
        Ok(System { subject, servers: Servers::Kvorum { first_leaders: leaders(&cluster)?, cluster } })
    }

    /// Runs one round. Fails on an error reply, a read of a missing key, or an election.
    async fn measure(&self, workload: &Workload, seconds: f64) -> Result<Throughput> {
        let keys = KEYS.to_string();
        let arguments = &[&["-r", &keys], workload.command].concat();
        let load = RedisBenchmark { connections: workload.connections, depth: workload.depth, arguments };
        let misses = self.subject.info("keyspace_misses").await?;
        let result = load.measure(&self.subject, seconds).await?;
        if workload.preload.is_some() {
            ensure!(self.subject.info("keyspace_misses").await? == misses, "reads found no data");
        }
        if let Servers::Kvorum { cluster, first_leaders } = &self.servers {
            let current = leaders(cluster)?;
            ensure!(current == *first_leaders, "the leader changed from {first_leaders:?} to {current:?}");
        }
        Ok(result)
    }
}
