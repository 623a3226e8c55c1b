//! Runs workloads on a real program, and makes recordings of what it wrote.
//!
//! Entries and snapshots are the program's own bytes. This build computes the outcomes. They count only if each reply
//! in them is one that the program sent, and if the state matches each snapshot and
//! topology that the program stored.

mod client;
mod commands;
mod cross_slot;
mod databases;
mod directory;
mod eviction;
mod meta;
mod migration;
mod modules;
mod scripts;
mod series;
mod sessions;

use crate::machine::Machine;
use crate::recording::{Recording, Snapshot};
use crate::replay::replay;
use anyhow::{Context, Result, ensure};
use client::{Clients, words};
use kvorum_cluster::{Layout, MetaMachine, ShardMachine};
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::golden::Subject;
use kvorum_testkit::{Cluster, Shape, wait};
use std::collections::BTreeMap;
use std::path::Path;

const META_GROUP: u64 = 0;

/// A workload on a cluster of its own.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Workload {
    /// Commands, transactions, expiry and blocked clients
    Commands,
    /// Script effects and functions
    Scripts,
    /// Every eviction policy
    Eviction,
    /// Time series and compaction rules
    Series,
    /// JSON documents
    Json,
    /// Filters and sketches
    Probabilistic,
    /// Batches of proxies, and the end of their sessions
    Sessions,
    /// Slot migrations
    Migration,
    /// ACL users, backups, zones and membership changes
    Cluster,
    /// The recovery of a shard that has lost its majority
    Recovery,
    /// A log that begins at the previous level
    Upgrade,
    /// Transactions, scripts and commands across shards
    CrossSlot,
    /// The conversion to cluster mode, and the migration of a pinned database
    Conversion,
    /// Pinned databases in an upgraded cluster
    Databases,
    /// The correction of the clocks
    Clock,
    /// A demotion
    Site,
}

/// Runs a workload on a released binary, and writes its recordings into a directory.
///
/// # Errors
/// When the binary fails, or this build does not apply the log as the binary did.
pub async fn record(program: &Path, workload: Workload, folder: &Path) -> Result<()> {
    let shape = match workload {
        Workload::Migration | Workload::Sessions | Workload::CrossSlot => {
            Shape { servers: 1, shards: 2, ..Shape::default() }
        }
        Workload::Clock => Shape { servers: 2, shards: 2, ..Shape::default() },
        Workload::Databases => Shape { servers: 1, shards: 1, ..Shape::default() },
        Workload::Cluster => Shape { shards: 2, spares: 1, ..Shape::default() },
        Workload::Recovery => Shape { shards: 2, ..Shape::default() },
        _ => Shape::standalone(1, "quorum-fsync"),
    };
    let run = &mut Run::start(program, shape).await?;
    let recordings = match workload {
        Workload::Commands => {
            commands::golden(run)?;
            commands::random(run)?;
            commands::transactions(run)?;
            commands::limits(run)?;
            commands::expiry(run)?;
            commands::waiting(run).await?;
            run.finish(&["commands"])?
        }
        Workload::Scripts => {
            scripts::language(run)?;
            scripts::functions(run)?;
            scripts::effects(run)?;
            scripts::limits(run)?;
            run.finish(&["scripts"])?
        }
        Workload::Eviction => {
            eviction::policies(run)?;
            run.finish(&["eviction"])?
        }
        Workload::Series => {
            series::rules(run)?;
            series::options(run)?;
            modules::conversation(run, "timeseries")?;
            run.finish(&["series"])?
        }
        Workload::Json => {
            modules::json(run)?;
            run.finish(&["json"])?
        }
        Workload::Probabilistic => {
            modules::probabilistic(run)?;
            run.finish(&["probabilistic"])?
        }
        Workload::Sessions => {
            sessions::through_a_proxy(run).await?;
            run.finish(&["sessions", "sessions-target"])?
        }
        Workload::Migration => {
            migration::fill(run)?;
            migration::cancelled(run)?;
            migration::failed(run)?;
            migration::finished(run).await?;
            run.finish(&["migration-source", "migration-target", "migration-meta"])?
        }
        Workload::Cluster => {
            scripts::slots(run)?;
            meta::users(run)?;
            meta::backup(run)?;
            meta::members(run).await?;
            run.finish(&["cluster", "cluster-meta"])?
        }
        Workload::Recovery => {
            meta::recovery(run).await?;
            run.finish(&["recovery", "recovery-meta"])?
        }
        Workload::Upgrade => meta::upgrade(program, run).await?.finish(&["upgrade", "upgrade-meta"])?,
        Workload::CrossSlot => {
            cross_slot::through_a_proxy(run).await?;
            run.finish(&["cross-slot-coordinator", "cross-slot-participant"])?
        }
        Workload::Conversion => {
            databases::converted(run).await?;
            run.finish(&["conversion", "conversion-target", "conversion-meta"])?
        }
        Workload::Databases => {
            databases::pinned(program, run).await?.finish(&["databases", "databases-meta"])?
        }
        Workload::Clock => {
            meta::clock(run).await?;
            run.finish(&["clock"])?
        }
        Workload::Site => {
            meta::demotion(run).await?;
            run.finish(&["site", "site-meta"])?
        }
    };
    recordings.iter().try_for_each(|recording| recording.save(folder))
}

/// A cluster of the released binary. The shards that server 1 leads are recorded.
struct Run {
    cluster: Cluster,
    clients: Clients,
    /// The snapshots of each recorded shard.
    snapshots: BTreeMap<u16, Vec<Vec<u8>>>,
    /// Topologies that server 1 has stored.
    topologies: Vec<Layout>,
}

/// The name of the main connection to a shard.
fn connection_of(shard: u16) -> String {
    if shard == 0 { String::new() } else { format!("shard {shard}") }
}

fn group_of(shard: u16) -> u64 {
    u64::from(shard) + 1
}

impl Run {
    async fn start(program: &Path, shape: Shape) -> Result<Run> {
        let led_shards = if shape.servers == 1 { shape.shards } else { 1 };
        let cluster = Cluster::start_program(program, shape).await?;
        let leader = cluster.leader(0).await?;
        ensure!(cluster.server_of(&leader) == 1, "server 1 does not lead shard 0");
        let snapshots = (0..led_shards).map(|shard| (shard, Vec::new())).collect();
        let mut run = Run { cluster, clients: Clients::new(leader), snapshots, topologies: Vec::new() };
        run.connect()?;
        Ok(run)
    }

    fn connect(&mut self) -> Result<()> {
        for &shard in self.snapshots.keys() {
            self.clients.connect(&connection_of(shard), &self.cluster.addr(1, shard))?;
        }
        Ok(())
    }

    /// Also records a shard that was added.
    fn record_shard(&mut self, shard: u16) -> Result<()> {
        self.snapshots.insert(shard, Vec::new());
        wait::blocking("the new shard listens", || self.connect())
    }

    /// Makes the server take a snapshot of a shard, and returns its content.
    fn snapshot(&mut self, shard: u16) -> Result<Vec<u8>> {
        let reply = self.clients.call(&connection_of(shard), &words("SAVE"))?;
        ensure!(reply == Reply::Simple("OK".to_owned()), "SAVE: {}", reply.render());
        directory::snapshot(&self.cluster.server_dir(1), group_of(shard))
    }

    /// Keeps a snapshot of each recorded shard, and the topology.
    fn save(&mut self) -> Result<()> {
        for shard in 0..self.snapshots.len().try_into()? {
            let content = self.snapshot(shard)?;
            self.snapshots.entry(shard).or_default().push(content);
        }
        self.save_topology()
    }

    /// Keeps the first snapshot of a shard that passes a check.
    fn save_when(&mut self, shard: u16, check: impl Fn(&ShardMachine) -> Result<()>) -> Result<()> {
        let content = wait::blocking("the shard is in the wanted state", || {
            let content = self.snapshot(shard)?;
            check(&ShardMachine::restore(&mut content.as_slice())?)?;
            Ok(content)
        })?;
        self.snapshots.entry(shard).or_default().push(content);
        Ok(())
    }

    fn save_topology(&mut self) -> Result<()> {
        self.topologies.push(directory::topology(&self.cluster.server_dir(1))?);
        Ok(())
    }

    /// Runs a subcommand of `kvorum cluster`.
    fn operate(&mut self, arguments: &[&str]) -> Result<()> {
        let server = self.cluster.peer_addr(1);
        succeed(self.cluster.kvorum(&["cluster"]).args(arguments).args(["--server", &server]))?;
        self.save_topology()
    }

    /// Kills server 1 and starts it again, which begins a new term.
    async fn restart(&mut self) -> Result<()> {
        self.cluster.kill(1)?;
        self.clients.disconnect();
        self.cluster.spawn(1)?;
        self.cluster.ready().await?;
        self.connect()
    }

    /// Kills the servers, and reads the logs of server 1. `names` are those of the shards, in order, and
    /// optionally that of the meta group.
    fn finish(&mut self, names: &[&str]) -> Result<Vec<Recording>> {
        self.save()?;
        self.cluster.kill_together(&self.cluster.running())?;
        (0..)
            .zip(names)
            .map(|(shard, name)| self.recording(shard, name).context((*name).to_owned()))
            .collect()
    }

    fn recording(&mut self, shard: u16, name: &str) -> Result<Recording> {
        let mut recording = Recording { name: name.to_owned(), ..Recording::default() };
        let group = if recording.is_meta() { META_GROUP } else { group_of(shard) };
        recording.entries = directory::entries(&self.cluster.server_dir(1), group)?;
        for content in self.snapshots.remove(&shard).unwrap_or_default() {
            let index = Machine::restore(&recording, &content)?.applied().context("an empty snapshot")?;
            recording.snapshots.push(Snapshot { index: index.try_into()?, content });
        }
        add_outcomes(&mut recording)?;
        check_replies(&recording, &mut self.clients.replies)?;
        if recording.is_meta() {
            check_topologies(&recording, &self.topologies)?;
        }
        replay(&recording)?;
        Ok(recording)
    }
}

/// Checks that the meta log produces each topology that the server stored.
fn check_topologies(recording: &Recording, stored: &[Layout]) -> Result<()> {
    let mut machine = Machine::new(recording);
    let mut computed = Vec::new();
    for (index, entry) in recording.entries.iter().enumerate() {
        machine.apply(index, entry)?;
        computed.extend(MetaMachine::restore(&machine.snapshot())?.topology());
    }
    for layout in stored {
        ensure!(computed.iter().any(|topology| topology.layout() == layout), "no entry produces {layout:?}");
    }
    Ok(())
}

fn add_outcomes(recording: &mut Recording) -> Result<()> {
    let mut machine = Machine::new(recording);
    for (index, entry) in recording.entries.iter_mut().enumerate() {
        entry.outcome = machine.apply(index, entry)?;
    }
    Ok(())
}

/// Checks that the clients got each reply of the outcomes, as often as it stands there.
fn check_replies(recording: &Recording, received: &mut BTreeMap<Reply, usize>) -> Result<()> {
    // The server itself takes the reply to the command that ends a wait.
    let ends_wait = |content: &[u8]| content.windows(12).any(|name| name == b"stop-waiting");
    for (index, entry) in recording.entries.iter().enumerate().filter(|(_, entry)| !ends_wait(&entry.content))
    {
        let mut rest = entry.outcome.as_slice();
        while let Some((reply, len)) = Reply::parse(rest)? {
            rest = &rest[len..];
            if !matches!(reply, Reply::Push(_)) {
                let left = received.get_mut(&reply).filter(|left| **left > 0);
                *left.with_context(|| format!("entry {index}: no client got {}", reply.render()))? -= 1;
            }
        }
        ensure!(rest.is_empty(), "entry {index}: a reply is incomplete");
    }
    Ok(())
}
