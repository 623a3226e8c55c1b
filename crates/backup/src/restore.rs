//! Writes the data directories of a new cluster from a backup.
//!
//! The cluster has new ids, and the old hash seed, settings and users. Its slots are dealt to its shards as in any new cluster. Each shard gets
//! the functions and loaded scripts of the shards whose slots it takes, and the latest of their clocks.
//!
//! Contract: [`Restoration::plan`] writes nothing, and makes all checks. One backup and one [`Shape`] give the same cluster on every machine, so
//! each server can restore its own directory. Any other shape gives another cluster id. One new and one old shard are in memory at a time.

use crate::read::{Backup, VerifyReport};
use anyhow::{Context, Result, anyhow, ensure};
use kvorum_cluster::recount::{self, OLD_LEVEL, OverLimit, Recount};
use kvorum_cluster::{
    Configure, Create, Durability, FEATURE_LEVEL, IMPORT_MODE, Layout, Location, MAX_MEMORY, MetaCommand,
    MetaMachine, Mode, NewServer, ServerId, Shard, ShardMachine, SlotSet, SplitMix64, Topology,
};
use kvorum_node::{CreateCluster, NewDirectory, NodeConfig};
use kvorum_raft::Environment;
use kvorum_raft::disk::{Disk, StdDisk};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

/// The new cluster. `None` stands for the value of the old one, as far as that fits.
#[derive(Clone, Debug, Default)]
pub struct Shape {
    /// All its servers.
    pub servers: Vec<Location>,
    /// Number of shards.
    pub shards: Option<u16>,
    /// Replicas of each shard. Those for which there is no server yet are added when servers join.
    pub replicas: Option<u16>,
    /// The mode.
    pub mode: Option<Mode>,
    /// The durability.
    pub durability: Option<Durability>,
    /// Settings of the whole cluster that replace those of the backup.
    pub settings: BTreeMap<String, i64>,
    /// The source of the new ids; `None` for a random one.
    pub seed: Option<u64>,
    /// The feature level; `None` for the newest at which the data fits.
    pub level: Option<u16>,
}

/// A restore that has passed all checks.
pub struct Restoration<'a> {
    backup: &'a Backup<'a>,
    /// The servers whose directories are written.
    targets: Vec<(ServerId, &'a NodeConfig)>,
    /// The first topology of the new cluster.
    pub topology: Topology,
    /// The source of its ids.
    pub seed: u64,
    /// Why it does not have the newest level.
    pub over_limit: Option<OverLimit>,
}

impl<'a> Restoration<'a> {
    /// Checks that a cluster of this shape can hold the backup, and that the servers `targets` have memory and disk space for their shares.
    ///
    /// # Errors
    /// Says what does not fit.
    pub fn plan(
        backup: &'a Backup<'a>,
        report: &VerifyReport,
        shape: &Shape,
        targets: &'a [NodeConfig],
    ) -> Result<Restoration<'a>> {
        let seed = shape.seed.unwrap_or_else(|| Environment::real().draw());
        let lowest = report.level.max(OLD_LEVEL);
        let level = shape.level.unwrap_or(FEATURE_LEVEL);
        ensure!(
            (lowest..=FEATURE_LEVEL).contains(&level),
            "--level must be between {lowest} and {FEATURE_LEVEL} for this backup"
        );
        let mut topology = topology(backup, report, shape, seed, level)?;
        let is_recounted = lowest == OLD_LEVEL && level > OLD_LEVEL;
        let over_limit = check_recount(&topology, report, targets).err().filter(|_| is_recounted);
        if let Some(why) = over_limit {
            ensure!(
                shape.level.is_none(),
                "{why}. Alternatively, restore with --level {OLD_LEVEL} on all machines"
            );
            topology = self::topology(backup, report, shape, seed, OLD_LEVEL)?;
        }
        let find = |config: &'a NodeConfig| {
            let server = topology.servers.values().find(|server| server.peer_addr() == config.peer_addr());
            server
                .map(|server| (server.id, config))
                .with_context(|| format!("{} is not a server of the new cluster", config.peer_addr()))
        };
        let targets = targets.iter().map(find).collect::<Result<_>>()?;
        let restoration = Restoration { backup, targets, topology, seed, over_limit };
        restoration.check_shards(report)?;
        restoration.check_servers(report)?;
        Ok(restoration)
    }

    /// The numbers of the old shards from which a new one takes slots.
    fn sources(&self, shard: &Shard) -> Vec<usize> {
        let old = self.backup.manifest.shards.iter().enumerate();
        old.filter(|(_, old)| old.slots.iter().any(|slot| shard.slots.contains(slot)))
            .map(|(n, _)| n)
            .collect()
    }

    /// A new shard, from the old ones as `load` reads them.
    fn build(&self, shard: &Shard, load: impl Fn(usize) -> Result<ShardMachine>) -> Result<ShardMachine> {
        let mut data = ShardMachine::new().succeeded_by(Configure::of(&self.topology, shard));
        for source in self.sources(shard) {
            data.absorb(load(source)?).map_err(|error| {
                anyhow!(
                    "shard {} would merge shards that have different functions ({}); restore with --shards \
                     {}",
                    shard.id,
                    String::from_utf8_lossy(error.text()).trim_start_matches("ERR "),
                    self.backup.manifest.shards.len()
                )
            })?;
        }
        Ok(data)
    }

    fn check_shards(&self, report: &VerifyReport) -> Result<()> {
        ensure!(
            report.last_database < self.topology.databases,
            "the backup has keys in database {}, but {} mode has {}; restore with --mode standalone",
            report.last_database,
            self.topology.mode,
            if self.topology.databases == 1 { "only database 0" } else { "fewer databases" }
        );
        let (limit, manifest) = (self.topology.setting(MAX_MEMORY).unsigned_abs(), &self.backup.manifest);
        // A full shard is a little above its limit, and fits one with the same limit.
        let has_old_limit = manifest.settings.get(MAX_MEMORY) == self.topology.settings.get(MAX_MEMORY);
        let old = manifest
            .shards
            .iter()
            .filter(|_| has_old_limit)
            .map(|old| bytes_in(report, &old.slots, self.topology.level));
        let most = old.fold(limit, u64::max);
        for shard in &self.topology.shards {
            let bytes = bytes_in(report, &shard.slots, self.topology.level);
            ensure!(
                limit == 0 || bytes <= most,
                "shard {} would have {bytes} bytes of data, but maxmemory is {limit}; restore with more \
                 shards, or increase maxmemory",
                shard.id
            );
            self.build(shard, |source| {
                Ok(ShardMachine::restore(&mut report.bare_shards[source].as_slice())?)
            })?;
        }
        Ok(())
    }

    fn check_servers(&self, report: &VerifyReport) -> Result<()> {
        let mut needed_by_device: BTreeMap<u64, u64> = BTreeMap::new();
        for (server, config) in &self.targets {
            let here = self.topology.shards.iter().filter(|shard| shard.replica_on(*server).is_some());
            let bytes: u64 = here.map(|shard| bytes_in(report, &shard.slots, self.topology.level)).sum();
            let limit = config.data_memory.at(self.topology.level);
            // A full server is above its limit by its last writes, and its backup has to fit the same server.
            ensure!(
                bytes <= limit.saturating_add(limit / 16),
                "server {server} would have {bytes} bytes of data, but its server-memory leaves {limit} for \
                 data; add memory (and increase server-memory if it is set), or restore with more servers \
                 or fewer replicas",
            );
            let dir = std::path::absolute(&config.dir)?;
            let existing = dir.ancestors().find(|folder| folder.exists()).unwrap_or(&dir);
            let shown = || existing.display().to_string();
            let needed = needed_by_device.entry(existing.metadata().with_context(shown)?.dev()).or_default();
            *needed += bytes + config.wal.reserve_bytes + config.wal.segment_bytes;
            let free = StdDisk.available_bytes(existing).with_context(shown)?;
            ensure!(
                *needed <= free,
                "not enough disk space for {}: {free} bytes available, {needed} required",
                config.dir.display()
            );
        }
        Ok(())
    }

    /// Writes the directories, which hold no data of a server.
    ///
    /// # Errors
    /// Those of the disks and of the store. No server starts in a directory that is unfinished.
    pub fn write(&self) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .context("starting the async runtime")?;
        let (topology, environment) = (&self.topology, Environment::real());
        let voters = topology.servers.keys().copied().collect();
        let mut directories = Vec::new();
        for (server, config) in &self.targets {
            let mut directory =
                NewDirectory::begin(&config.dir, hex(40, || environment.draw()), config.wal.clone())?;
            directory.require_configured_secret()?;
            runtime.block_on(directory.add_topology(topology, *server, &voters))?;
            directories.push((*server, directory));
        }
        let is_here =
            |shard: &&Shard| self.targets.iter().any(|(server, _)| shard.replica_on(*server).is_some());
        for shard in topology.shards.iter().filter(is_here) {
            let files = &self.backup.manifest.shards;
            let data = self.build(shard, |source| {
                self.backup.load(&files[source], &mut |_, slot, _| shard.slots.contains(slot))
            })?;
            for (server, directory) in &directories {
                runtime.block_on(directory.add_replica(topology, shard, *server, &data))?;
            }
        }
        Ok(directories.into_iter().try_for_each(|(_, directory)| directory.finish())?)
    }
}

/// Servers on other machines are assumed to be as small as the smallest here, so equal machines decide alike.
fn check_recount(
    topology: &Topology,
    report: &VerifyReport,
    targets: &[NodeConfig],
) -> Result<(), OverLimit> {
    let limit_of = |config: &NodeConfig| config.data_memory.at(topology.level);
    let limit = |server| {
        let own = targets.iter().find(|config| config.peer_addr() == topology.servers[&server].peer_addr());
        own.map(limit_of).or_else(|| targets.iter().map(limit_of).min()).unwrap_or(u64::MAX)
    };
    recount::check(topology, |shard| Recount::of(|level| bytes_in(report, &shard.slots, level)), limit)
}

fn bytes_in(report: &VerifyReport, slots: &SlotSet, level: u16) -> u64 {
    slots.iter().map(|slot| report.slots[slot.index()].bytes_at(level)).sum()
}

fn hex(digits: usize, mut draw: impl FnMut() -> u64) -> String {
    (0..digits).map(|_| format!("{:x}", draw() % 16)).collect()
}

fn topology(
    backup: &Backup<'_>,
    report: &VerifyReport,
    shape: &Shape,
    seed: u64,
    level: u16,
) -> Result<Topology> {
    let old = &backup.manifest;
    let first = ShardMachine::restore(&mut report.bare_shards[0].as_slice())?;
    let first = first.configured().context("the backup has a shard without a configuration")?;
    let mode = shape.mode.unwrap_or(if shape.shards.is_some_and(|shards| shards > 1) {
        Mode::Cluster
    } else {
        old.mode
    });
    let fits = old.durability != Durability::None || shape.servers.len() == 1;
    let durability = shape.durability.unwrap_or(if fits { old.durability } else { Durability::QuorumFsync });
    let old_shards = (mode == old.mode).then_some(old.shards.len() as u16);
    let peers = shape.servers.iter().map(|server| server.peer.to_string()).collect();
    let usual = CreateCluster::new(peers, mode, durability, shape.shards.or(old_shards), None);
    let replicas = shape.replicas.unwrap_or(old.replicas.max(usual.replicas));
    // No import goes on in the new cluster.
    let settings: BTreeMap<String, i64> = old
        .settings
        .clone()
        .into_iter()
        .filter(|(name, _)| name != IMPORT_MODE)
        .chain(shape.settings.clone())
        .collect();
    let all = serde_json::to_vec(&(
        old,
        &shape.servers,
        usual.shards,
        replicas,
        mode,
        durability,
        &settings,
        level,
    ))?;
    let mut random = SplitMix64::new(seed ^ u64::from(crc32c::crc32c(&all)));
    let create = MetaCommand::Create(Create {
        cluster_id: hex(32, || random.draw()),
        mode,
        durability,
        databases: if mode == old.mode { first.databases } else { usual.databases },
        shards: usual.shards,
        replicas: replicas.min(shape.servers.len() as u16),
        hash_seed: first.hash_seed,
        id_seed: random.draw(),
        servers: (1..)
            .zip(&shape.servers)
            .map(|(id, server)| NewServer::at(ServerId(id), server.clone()))
            .collect(),
        level,
    });
    let mut meta = MetaMachine::new();
    meta.apply(0, &create.encode())?;
    let mut layout = meta.topology().context("cannot create the cluster topology")?.layout().clone();
    // The groups exist, so no replica may found one.
    layout.shards.iter_mut().for_each(|shard| shard.changed = true);
    let awaits_servers = usize::from(replicas) > shape.servers.len() && durability != Durability::None;
    let wanted_replicas = if awaits_servers { replicas } else { layout.wanted_replicas };
    Ok(Topology::new(Layout { settings, users: old.users.clone(), wanted_replicas, ..layout })?)
}
