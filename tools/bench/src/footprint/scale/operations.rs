//! The operations of `bench scale`. Each checks that all keys are there afterwards.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::loadgen::template::{Arg, Template, key};
use kvorum_testkit::os::process::{peak_resident_bytes, resident_bytes};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};

use super::meter::{COUNTERS, Cost, Meter, await_rest};
use super::{Operation, Results};
use crate::harness::workload::Subject;

const SHARDS: u16 = 3;
const VALUE_BYTES: usize = 16;
/// Keys are loaded in parts of this size, each with a prefix of its own. Those of every tenth part have no TTL.
const PART_KEYS: u32 = 100_000;
/// With short pipelines, the fixed cost of each log entry would hide the cost of the keys.
const PIPELINE: usize = 1_000;
/// The keys that KEYS finds, and the number of its calls.
const FOUND_PREFIX: &str = "AY-";
const FOUND_KEYS: u32 = 100;
const KEYS_CALLS: u32 = 10;
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The server that is restarted. Clients use the endpoint of server 1.
const VICTIM: u16 = 3;

/// One system under measurement.
struct Trial {
    subject: Subject,
    pids: Vec<u32>,
    keys: u32,
    meter: Meter,
    results: Results,
}

impl Trial {
    /// Loads the keys.
    async fn start(subject: Subject, pids: Vec<u32>, millions: u32) -> Result<Trial> {
        let meter = Meter::start(&subject.addr.to_string(), &pids).await?;
        let loaded = millions * 1_000_000;
        let keys = loaded + FOUND_KEYS + COUNTERS.len() as u32;
        let mut trial = Trial { subject: subject.clone(), pids, keys, meter, results: Results::default() };
        trial.measure(Operation::Load, load(&subject, loaded)).await?;
        Ok(trial)
    }

    async fn measure_reads(&mut self) -> Result<()> {
        let mut client = self.connect().await?;
        let cost = self.cost_of(list_keys(&mut client)).await?;
        self.record(Operation::Keys, cost.each_of(KEYS_CALLS));
        self.measure(Operation::Scan, scan(&mut client, self.keys)).await
    }

    async fn connect(&self) -> Result<Connection> {
        Ok(Connection::open(&self.subject.addr.to_string()).await?)
    }

    async fn cost_of(&mut self, work: impl Future<Output = Result<()>>) -> Result<Cost> {
        let started = self.meter.begin(&self.pids)?;
        work.await?;
        self.meter.end(started, &self.pids).await
    }

    async fn measure(&mut self, operation: Operation, work: impl Future<Output = Result<()>>) -> Result<()> {
        let cost = self.cost_of(work).await.context(operation.name())?;
        self.record(operation, cost);
        Ok(())
    }

    fn record(&mut self, operation: Operation, cost: Cost) {
        eprintln!("{}, {} keys: {}: {cost:.2?}", self.subject.name, self.keys, operation.name());
        self.results.costs.insert(operation, cost);
    }

    /// Adds the CPU time of the snapshots that an operation has made necessary. Servers pace or postpone them,
    /// small ones for longer, so they would count towards later operations or not at all.
    async fn add_snapshots(&mut self, operation: Operation, cluster: &Cluster, shards: u16) -> Result<()> {
        let save_all = async {
            for server in cluster.numbers() {
                save(cluster, server, shards).await?;
            }
            Ok(())
        };
        let snapshots = self.cost_of(save_all).await?;
        let cost = self.results.costs[&operation];
        self.record(operation, Cost { cpu_s: cost.cpu_s + snapshots.cpu_s, ..cost });
        Ok(())
    }

    /// Measures the start of [`VICTIM`], until it has all keys.
    async fn measure_start(&mut self, operation: Operation, cluster: &mut Cluster) -> Result<()> {
        let started = self.meter.begin(&pids_of(cluster))?;
        cluster.spawn(VICTIM)?;
        await_keys(cluster, VICTIM, self.keys).await?;
        self.pids = pids_of(cluster);
        let cost = self.meter.end(started, &self.pids).await?;
        self.record(operation, cost);
        Ok(())
    }

    fn record_memory(&mut self, pid: u32) -> Result<()> {
        self.results.resident_bytes = resident_bytes(pid)?;
        self.results.peak_bytes = peak_resident_bytes(pid)?;
        Ok(())
    }

    async fn finish(self) -> Result<Results> {
        let mut client = self.connect().await?;
        ensure!(dbsize(&mut client).await? == i64::from(self.keys), "keys are missing");
        drop(self.meter);
        call(&mut client, &["FLUSHALL"]).await?;
        // Allocators return free memory after a delay.
        tokio::time::sleep(Duration::from_secs(15)).await;
        await_rest(&self.pids).await?;
        let resident: Vec<u64> = self.pids.iter().map(|pid| resident_bytes(*pid)).collect::<Result<_>>()?;
        Ok(Results { emptied_bytes: resident.into_iter().max().unwrap_or(0), ..self.results })
    }
}

pub(super) async fn on_kvorum(program: &Path, millions: u32) -> Result<Results> {
    let mut cluster =
        Cluster::start_program(program, Shape { shards: SHARDS, leader_ports: true, ..Shape::default() })
            .await?;
    let subject = Subject::ours("Kvorum", &cluster)?.through(&cluster.leader_port(1), None)?;
    let mut trial = Trial::start(subject, pids_of(&cluster), millions).await?;
    trial.add_snapshots(Operation::Load, &cluster, SHARDS).await?;
    trial.measure_reads().await?;
    trial.measure(Operation::Snapshot, save(&cluster, VICTIM, SHARDS)).await?;

    cluster.kill(VICTIM)?;
    trial.measure_start(Operation::Restart, &mut cluster).await?;
    trial.record_memory(cluster.pid(VICTIM).context("the server has exited")?)?;
    cluster.kill(VICTIM)?;
    cluster.wipe(VICTIM)?;
    trial.measure_start(Operation::Rejoin, &mut cluster).await?;
    cluster.ready().await?;

    let place = cluster.dir().join("backups").display().to_string();
    let server = cluster.peer_addr(1);
    trial.measure(Operation::Backup, run(&cluster, &["backup", "--server", &server, "--to", &place])).await?;
    let mut restored = Cluster::prepare(program, Shape { servers: 1, ..Shape::default() })?;
    let config = restored.server_dir(1).join("kvorum.toml").display().to_string();
    let restore = ["restore", "--from", &place, "--config", &config, "--replicas", "1"];
    trial.measure(Operation::Restore, run(&restored, &restore)).await?;
    restored.spawn(1)?;
    await_keys(&restored, 1, trial.keys).await?;
    drop(restored);

    trial.measure(Operation::AddShard, run(&cluster, &["cluster", "add-shard", "--server", &server])).await?;
    trial.add_snapshots(Operation::AddShard, &cluster, SHARDS + 1).await?;
    trial.finish().await
}

pub(super) async fn on_valkey(millions: u32) -> Result<Results> {
    let mut valkey = Redis::valkey()?;
    let mut trial = Trial::start(Subject::redis("Valkey", &valkey)?, vec![valkey.pid()], millions).await?;
    trial.measure_reads().await?;
    let mut client = trial.connect().await?;
    trial.measure(Operation::Snapshot, async { call(&mut client, &["SAVE"]).await.map(drop) }).await?;
    // Its only server is down meanwhile, so no client checks it.
    valkey.stop()?;
    let wall_s = valkey.start_again(&key(FOUND_PREFIX, 0), VALUE_BYTES)?.as_secs_f64();
    trial.pids = vec![valkey.pid()];
    trial.record(Operation::Restart, Cost { cpu_s: wall_s, wall_s, slowest_write_s: wall_s });
    trial.record_memory(valkey.pid())?;
    trial.finish().await
}

fn pids_of(cluster: &Cluster) -> Vec<u32> {
    cluster.numbers().filter_map(|number| cluster.pid(number)).collect()
}

async fn load(subject: &Subject, keys: u32) -> Result<()> {
    for part in 0..keys / PART_KEYS {
        let prefix: &'static str = format!("{part:03}:").leak();
        let mut words = vec![Arg::Text("SET"), Arg::Key(prefix), Arg::Value(VALUE_BYTES)];
        if part % 10 > 0 {
            words.extend([Arg::Text("EX"), Arg::Text("86400")]);
        }
        subject.fill_in_pipelines(Template::new(&words), prefix, PART_KEYS, PIPELINE).await?;
    }
    subject.fill(Template::set(FOUND_PREFIX, VALUE_BYTES), FOUND_PREFIX, FOUND_KEYS).await
}

async fn list_keys(client: &mut Connection) -> Result<()> {
    for _ in 0..KEYS_CALLS {
        let found = call(client, &["KEYS", "AY-*"]).await?.items().map(<[Value]>::len);
        ensure!(found == Some(FOUND_KEYS as usize), "KEYS has found {found:?} keys");
    }
    Ok(())
}

async fn scan(client: &mut Connection, keys: u32) -> Result<()> {
    let mut cursor = "0".to_owned();
    let mut found = 0;
    loop {
        let reply = call(client, &["SCAN", &cursor, "COUNT", "1000"]).await?;
        let Some([next, page]) = reply.items() else { anyhow::bail!("SCAN returned {reply}") };
        found += page.items().map_or(0, <[Value]>::len);
        cursor = next.text().context("a cursor is a text")?;
        if cursor == "0" {
            ensure!(found == keys as usize, "SCAN has found {found} of {keys} keys");
            return Ok(());
        }
    }
}

async fn save(cluster: &Cluster, server: u16, shards: u16) -> Result<()> {
    for shard in 0..shards {
        call(&mut cluster.connect(server, shard).await?, &["SAVE"]).await?;
    }
    Ok(())
}

/// Waits until the replicas of a server serve this many keys.
async fn await_keys(cluster: &Cluster, server: u16, keys: u32) -> Result<()> {
    wait::within(TIMEOUT, "the server has all keys", async || {
        let mut found = 0;
        for shard in 0..cluster.shape().shards {
            found += dbsize(&mut cluster.connect(server, shard).await?).await?;
        }
        ensure!(found == i64::from(keys), "{found} of {keys} keys");
        Ok(())
    })
    .await
}

async fn dbsize(client: &mut Connection) -> Result<i64> {
    call(client, &["DBSIZE"]).await?.integer().context("DBSIZE returns a number")
}

async fn call(client: &mut Connection, words: &[&str]) -> Result<Value> {
    let reply = client.call_within(TIMEOUT, words).await?;
    ensure!(reply.error().is_none(), "{words:?}: {reply}");
    Ok(reply)
}

/// Runs a command of the binary.
async fn run(cluster: &Cluster, words: &[&str]) -> Result<()> {
    let mut command = cluster.kvorum(words);
    tokio::task::spawn_blocking(move || succeed(&mut command)).await?.map(drop)
}
