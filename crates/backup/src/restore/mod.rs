//! Writes the data directories of a new cluster from a backup.
//!
//! The cluster has new IDs, and the old hash seed, settings and users. With the same number of shards it keeps
//! their IDs and slots. Otherwise the slots are spread evenly, and each shard gets the functions and loaded scripts
//! of the shards whose slots it takes, and the latest of their clocks. A database above 0 goes whole to the owner of its home slot.
//!
//! Contract: [`Restoration::plan`] writes nothing, and makes all checks. One backup and one [`Shape`] give the same cluster on every machine, so
//! each server can restore its own directory. Any other shape gives another cluster id. One new and one old shard are in memory at a time.

mod layout;
pub(crate) mod rules;
pub(crate) mod successor;

use crate::manifest::{Manifest, ShardFile};
use crate::read::{Backup, VerifyReport};
use anyhow::{Context, Result, anyhow, ensure};
use kvorum_cluster::recount::{self, OLD_LEVEL, OverLimit, Recount};
use kvorum_cluster::{
    Configure, Durability, FEATURE_LEVEL, Location, MAX_MEMORY, Mode, ServerId, SettingValues, Shard,
    ShardMachine, Topology,
};
use kvorum_node::{NewDirectory, NodeConfig};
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
    pub settings: SettingValues,
    /// The source of the new ids; `None` for a random one.
    pub seed: Option<u64>,
    /// What the operator accepts.
    pub overrides: Overrides,
}

/// The ways past the checks of a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct Overrides {
    /// The old shard whose function libraries every new shard gets, in place of all others.
    pub functions_from: Option<u16>,
    /// Whether compaction rules may end because their time series are in different slots.
    pub drop_rules: bool,
    /// Whether the data may exceed `maxmemory` and `server-memory`.
    pub ignore_memory: bool,
}

/// A restore that has passed all checks.
pub struct Restoration<'a> {
    backup: &'a Backup<'a>,
    /// The shard of [`Overrides::functions_from`], without keys.
    functions: Option<Vec<u8>>,
    /// The servers whose directories are written.
    targets: Vec<(ServerId, &'a NodeConfig)>,
    /// The first topology of the new cluster.
    pub topology: Topology,
    /// The source of its ids.
    pub seed: u64,
    /// The settings of the shape that give way to those of the backup.
    pub withheld_settings: SettingValues,
    /// What the operator should know, as sentences.
    pub warnings: Vec<String>,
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
        let old = &backup.manifest;
        let mut shape = shape.clone();
        let mut withheld_settings = SettingValues::new();
        let mut warnings = Vec::new();
        if let Some(raised) = raised_max_memory(old, report, &shape) {
            withheld_settings.extend(shape.settings.remove_entry(MAX_MEMORY));
            warnings.push(format!(
                "The data exceeds the configured maxmemory, so the backup's value of {raised} applies."
            ));
        }
        let topology = layout::topology(old, report, &shape, seed, FEATURE_LEVEL)?;
        let recounted =
            if report.level <= OLD_LEVEL { check_recount(&topology, report, targets) } else { Ok(()) };
        let find = |config: &'a NodeConfig| {
            let server = topology.servers.values().find(|server| server.peer_addr() == config.peer_addr());
            server
                .map(|server| (server.id, config))
                .with_context(|| format!("{} is not a server of the new cluster", config.peer_addr()))
        };
        let targets = targets.iter().map(find).collect::<Result<_>>()?;
        let functions = shape.overrides.functions_from.map(|shard| {
            let position = old.shards.iter().position(|file| file.shard == shard);
            let position =
                position.with_context(|| format!("--functions-from: the backup has no shard {shard}"))?;
            anyhow::Ok(report.bare_shards[position].clone())
        });
        let functions = functions.transpose()?;
        let mut restoration =
            Restoration { backup, functions, targets, topology, seed, withheld_settings, warnings };
        restoration.check_databases(report)?;
        restoration.check_rules(report, shape.overrides)?;
        let fits = recounted
            .map_err(|why| anyhow::anyhow!("{why}, or pass --ignore-memory"))
            .and_then(|()| restoration.check_max_memory(report));
        match fits.and_then(|()| restoration.check_server_memory(report)) {
            Err(why) if shape.overrides.ignore_memory => {
                restoration.warnings.push(format!("Keys may be evicted or writes rejected: {why}."))
            }
            checked => checked?,
        }
        for shard in &restoration.topology.shards {
            restoration.build(shard, |source| report.bare_shard(source))?;
        }
        restoration.check_disks(report)?;
        Ok(restoration)
    }

    /// Whether a new shard takes over keys or functions of an old one.
    fn inherits(&self, shard: &Shard, old: &ShardFile) -> bool {
        if !old.slots.is_empty() {
            return !old.slots.within(&shard.slots).is_empty();
        }
        // A shard without slots still has functions.
        let shards = &self.topology.shards;
        let heir = shards.iter().find(|new| new.id.0 == old.shard).unwrap_or(&shards[0]);
        heir.id == shard.id
    }

    /// A new shard, from the old ones as `load` reads them by their position in the manifest.
    fn build(&self, shard: &Shard, load: impl Fn(usize) -> Result<ShardMachine>) -> Result<ShardMachine> {
        let files = &self.backup.manifest.shards;
        let conflict = |error: kvorum_keyspace::Error| {
            anyhow!(
                "shard {} would merge shards that have different functions ({}); keep the backup's {} shards, \
                 or choose one shard's functions with --functions-from SHARD",
                shard.id,
                String::from_utf8_lossy(error.text()).trim_start_matches("ERR "),
                files.len()
            )
        };
        let mut data = ShardMachine::new().succeeded_by(Configure::of(&self.topology, shard));
        if let Some(functions) = &self.functions {
            data.absorb(ShardMachine::restore(&mut functions.as_slice())?).map_err(conflict)?;
        }
        for position in (0..files.len()).filter(|&position| self.inherits(shard, &files[position])) {
            let mut source = load(position)?;
            if self.functions.is_some() {
                source.remove_libraries();
            }
            data.absorb(source).map_err(conflict)?;
        }
        Ok(data)
    }

    fn check_databases(&self, report: &VerifyReport) -> Result<()> {
        let last = report.last_database();
        ensure!(
            last < self.topology.databases,
            "the backup has keys in database {last}, but {} mode has fewer databases. Alternatively, restore with \
             --mode standalone",
            self.topology.mode
        );
        Ok(())
    }

    /// Cluster mode treats a rule between slots like one whose destination was deleted, so no key has to change.
    fn check_rules(&mut self, report: &VerifyReport, overrides: Overrides) -> Result<()> {
        let rules = &report.cross_slot_rules;
        let becomes_cluster =
            self.backup.manifest.mode == Mode::Standalone && self.topology.mode == Mode::Cluster;
        if becomes_cluster && !rules.is_empty() {
            ensure!(
                overrides.drop_rules,
                "cluster mode has no compaction rules between slots of database 0; rename these time series to share a hash \
                 tag, keep --mode standalone, or use --drop-rules:{rules}"
            );
            self.warnings.push(format!("These compaction rules are dropped:{rules}"));
        }
        Ok(())
    }

    fn check_max_memory(&self, report: &VerifyReport) -> Result<()> {
        let (limit, manifest) = (self.topology.setting(MAX_MEMORY).unsigned_abs(), &self.backup.manifest);
        // A full shard is a little above its limit, and fits one with the same limit.
        let has_old_limit = manifest.settings.get(MAX_MEMORY) == self.topology.settings.get(MAX_MEMORY);
        let old = manifest
            .shards
            .iter()
            .filter(|_| has_old_limit)
            .map(|old| report.bytes_in(&old.slots, self.topology.level));
        let most = old.fold(limit, u64::max);
        for (db, size) in report.databases.range(1..).filter(|_| self.topology.has_pinned_databases()) {
            let bytes = size.tally.bytes_at(self.topology.level);
            ensure!(
                limit == 0 || bytes <= most,
                "database {db} has {bytes} bytes of data and lives on one shard, but maxmemory is {limit}; \
                 increase maxmemory"
            );
        }
        for shard in &self.topology.shards {
            let bytes = report.bytes_in(&shard.slots, self.topology.level);
            ensure!(
                limit == 0 || bytes <= most,
                "shard {} would have {bytes} bytes of data, but maxmemory is {limit}; restore with more \
                 shards, or increase maxmemory",
                shard.id
            );
        }
        Ok(())
    }

    fn bytes_on(&self, server: ServerId, report: &VerifyReport) -> u64 {
        self.topology
            .replicas_on(server)
            .map(|(shard, _)| report.bytes_in(&shard.slots, self.topology.level))
            .sum()
    }

    /// The data of the old cluster's fullest server, or all data if the placement is unknown.
    fn fullest_old_server(&self, report: &VerifyReport) -> u64 {
        let old = &self.backup.manifest;
        let bytes = |file: &ShardFile| report.bytes_in(&file.slots, self.topology.level);
        let servers = old.placement.values().map(|hosted| {
            old.shards.iter().filter(|file| hosted.contains(&file.shard)).map(bytes).sum::<u64>()
        });
        servers.max().unwrap_or_else(|| old.shards.iter().map(bytes).sum())
    }

    fn check_server_memory(&mut self, report: &VerifyReport) -> Result<()> {
        let evicts = self.topology.evicts();
        let fullest = self.fullest_old_server(report);
        for (server, config) in &self.targets {
            let bytes = self.bytes_on(*server, report);
            let limit = config.data_memory;
            // A full server is above its limit by its last writes, and its backup has to fit the same server.
            // Large pipelined writes need the wider margin, which is still within server-memory.
            let margin = if bytes <= fullest && !evicts { limit / 4 } else { limit / 16 };
            ensure!(
                bytes <= limit.saturating_add(margin),
                "server {server} would have {bytes} bytes of data, but its server-memory leaves {limit} for \
                 data; add memory (and increase server-memory if it is set), or restore with more servers \
                 or fewer replicas",
            );
            if bytes > limit {
                self.warnings
                    .push(format!("Server {server} starts full: {bytes} bytes of data, limit {limit}."));
            }
        }
        Ok(())
    }

    fn check_disks(&self, report: &VerifyReport) -> Result<()> {
        let mut needed_by_device: BTreeMap<u64, u64> = BTreeMap::new();
        for (server, config) in &self.targets {
            let dir = std::path::absolute(&config.dir)?;
            let existing = dir.ancestors().find(|folder| folder.exists()).unwrap_or(&dir);
            let shown = || existing.display().to_string();
            let needed = needed_by_device.entry(existing.metadata().with_context(shown)?.dev()).or_default();
            *needed += self.bytes_on(*server, report) + config.wal.reserve_bytes + config.wal.segment_bytes;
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
        let files = &self.backup.manifest.shards;
        let sources = shards_on(&self.topology, &self.targets)
            .flat_map(|shard| files.iter().filter(move |file| self.inherits(shard, file)));
        let _progress = self.backup.store.reads.show("Restoring", sources.map(|file| file.bytes).sum());
        write_directories(&self.topology, &self.targets, |shard| {
            self.build(shard, |source| self.backup.load(&files[source], &shard.slots))
        })
    }
}

/// The shards that have a replica on one of these servers.
fn shards_on<'a>(
    topology: &'a Topology,
    targets: &[(ServerId, &NodeConfig)],
) -> impl Iterator<Item = &'a Shard> {
    topology
        .shards
        .iter()
        .filter(|shard| targets.iter().any(|(server, _)| shard.replica_on(*server).is_some()))
}

/// Writes the directories of some servers of a new cluster, with one shard from `build` at a time.
fn write_directories(
    topology: &Topology,
    targets: &[(ServerId, &NodeConfig)],
    mut build: impl FnMut(&Shard) -> Result<ShardMachine>,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .context("starting the async runtime")?;
    let environment = Environment::real();
    let voters = topology.servers.keys().copied().collect();
    let mut directories = Vec::new();
    for (server, config) in targets {
        let mut directory =
            NewDirectory::begin(&config.dir, hex(40, || environment.draw()), config.wal.clone())?;
        directory.require_configured_secret()?;
        runtime.block_on(directory.add_topology(topology, *server, &voters))?;
        directories.push((*server, directory));
    }
    for shard in shards_on(topology, targets) {
        let data = build(shard)?;
        for (server, directory) in &directories {
            runtime.block_on(directory.add_replica(topology, shard, *server, &data))?;
        }
    }
    Ok(directories.into_iter().try_for_each(|(_, directory)| directory.finish())?)
}

/// The backup's `maxmemory`, if CONFIG SET raised it above the configured value and a shard has used the room.
fn raised_max_memory(old: &Manifest, report: &VerifyReport, shape: &Shape) -> Option<u64> {
    let configured = shape.settings.get(MAX_MEMORY)?.number().unsigned_abs();
    let stored = old.settings.get(MAX_MEMORY)?.number().unsigned_abs();
    let keeps_shards = old.has_shards(shape.shards, shape.mode);
    let is_raised = configured > 0 && (stored == 0 || stored > configured);
    let is_needed = old.shards.iter().any(|file| report.bytes_in(&file.slots, report.level) > configured);
    (keeps_shards && is_raised && is_needed).then_some(stored)
}

/// Servers on other machines are assumed to be as small as the smallest here, so equal machines decide alike.
fn check_recount(
    topology: &Topology,
    report: &VerifyReport,
    targets: &[NodeConfig],
) -> Result<(), OverLimit> {
    let limit_of = |config: &NodeConfig| config.data_memory;
    let limit = |server| {
        let own = targets.iter().find(|config| config.peer_addr() == topology.servers[&server].peer_addr());
        own.map(limit_of).or_else(|| targets.iter().map(limit_of).min()).unwrap_or(u64::MAX)
    };
    recount::check(topology, |shard| Recount::of(|level| report.bytes_in(&shard.slots, level)), limit)
}

fn hex(digits: usize, mut draw: impl FnMut() -> u64) -> String {
    (0..digits).map(|_| format!("{:x}", draw() % 16)).collect()
}
