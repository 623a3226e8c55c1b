//! `kvorum backup` and `kvorum restore`. The crate `kvorum-backup` does the work; this module locks directories and prints the result.

use kvorum::DATA_DIRECTORY;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kvorum_backup::{
    BackupSelector, Catalog, Origin, Overrides, RecoveryTarget, Restoration, SelectedBackup, Shape, Store,
    Timeline, utc,
};
use kvorum_cluster::{Address, Durability, Location, Mode};
use kvorum_config::{Config, PEER_PORT_OFFSET, Source};
use kvorum_node::NodeConfig;

use super::access::{AdminArgs, ClientArgs};
use super::discovery::{Scope, find_peer};
use super::output::{columns, print, quoted};
use super::process::{self, lock};

/// Arguments of `kvorum backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    server: String,
    /// A directory, `s3://BUCKET/PREFIX` or `az://CONTAINER/PREFIX`; each backup gets its own subdirectory.
    /// Credentials come from the AWS_ or AZURE_ variables
    #[arg(long, value_name = "DIR|URL")]
    to: String,
    /// Number of this cluster's manual backups to retain at the destination [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep: Option<u64>,
    /// Take no backup, but mark a former cluster at the destination as retired. Its backups are then used only
    /// when named
    #[arg(long, value_name = "ID", conflicts_with_all = ["keep", "delete_cluster"])]
    retire_cluster: Option<String>,
    /// Take no backup, but delete all backups and the log archive of a retired cluster
    #[arg(long, value_name = "ID", conflicts_with = "keep")]
    delete_cluster: Option<String>,
    #[command(flatten)]
    credentials: AdminArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// The flags that choose among the backups of a location.
#[derive(Debug, clap::Args)]
#[group(id = "backup_selection")]
pub(crate) struct SelectionArgs {
    /// ID of the cluster whose backups are used, or its first characters; required if there are several
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Point in the log archive to recover: a time, `latest` or `end-of-logs` [default: latest, unless a
    /// flush follows the newest backup]
    #[arg(long, value_name = "TIME")]
    at: Option<RecoveryTarget>,
    /// Directory for a temporary copy of the backup [default: next to the restored data, or TMPDIR]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

impl SelectionArgs {
    pub(crate) fn selector(&self) -> BackupSelector {
        BackupSelector {
            cluster: self.cluster.clone(),
            at: self.at,
            prefers_archive: true,
            work_dir: self.work_dir.clone(),
        }
    }

    /// Selects a backup. Temporary files go to the disk of `data_dir`, because TMPDIR is often small.
    pub(super) fn select(&self, from: &str, data_dir: Option<&Path>) -> Result<SelectedBackup> {
        let data_dir = data_dir.map(std::path::absolute).transpose()?;
        let existing = data_dir.as_deref().and_then(|dir| dir.ancestors().find(|folder| folder.exists()));
        let work_dir = self.work_dir.as_deref().or(existing).map(Path::to_owned);
        BackupSelector { work_dir, ..self.selector() }.select(from)
    }
}

/// The flags that let a restore pass a check.
#[derive(Debug, clap::Args)]
#[group(id = "restore_overrides")]
pub(crate) struct OverrideArgs {
    /// Give every shard the function libraries of this shard of the backup, and drop all others
    #[arg(long, value_name = "SHARD")]
    functions_from: Option<u16>,
    /// In cluster mode, drop the compaction rules between time series in different slots of database 0
    #[arg(long)]
    drop_rules: bool,
    /// Restore data that exceeds maxmemory or server-memory; keys may then be evicted or writes rejected
    #[arg(long)]
    ignore_memory: bool,
}

impl OverrideArgs {
    pub(super) fn overrides(&self) -> Overrides {
        let OverrideArgs { functions_from, drop_rules, ignore_memory } = *self;
        Overrides { functions_from, drop_rules, ignore_memory }
    }

    fn flags(&self) -> impl Iterator<Item = String> {
        let flags = [
            self.functions_from.map(|shard| format!("--functions-from {shard}")),
            self.drop_rules.then(|| "--drop-rules".to_owned()),
            self.ignore_memory.then(|| "--ignore-memory".to_owned()),
        ];
        flags.into_iter().flatten()
    }
}

/// Arguments of `kvorum restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// A backup, or its parent to use the latest data, including the log archive: a directory, `s3://…` or `az://…`
    #[arg(long, value_name = "DIR|URL")]
    from: String,
    #[command(flatten)]
    selection: SelectionArgs,
    /// List the available backups and exit
    #[arg(long, conflicts_with_all = ["verify", "config", "at"])]
    list: bool,
    /// Verify the backup without restoring it. With --config, also check that it fits the new cluster
    #[arg(long)]
    verify: bool,
    /// Configuration file of a new server on this machine; its `dir` must not contain data. Can be repeated
    /// [default: the local server's configuration]
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// Peer addresses of all servers, if the new cluster spans several machines. Prints the command to run on
    /// the other machines [default: the servers given with --config]
    #[arg(long, value_name = "HOST:PEERPORT,…", value_delimiter = ',')]
    servers: Vec<Address>,
    /// Seed printed by the restore on the first machine; required on the other machines
    #[arg(long, value_name = "N", requires = "servers")]
    seed: Option<u64>,
    /// Number of shards; a different number spreads the slots evenly [default: as in the backup]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Replicas per shard; missing replicas are added as servers join [default: as in the backup; with
    /// additional servers, at least one per server up to 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u16>,
    /// Whether clients see a Redis Cluster or a standalone Redis server [default: as in the backup]
    #[arg(long, value_name = "cluster|standalone")]
    mode: Option<Mode>,
    /// Durability of acknowledged writes [default: as in the backup]
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none")]
    durability: Option<Durability>,
    #[command(flatten)]
    overrides: OverrideArgs,
}

/// Takes a backup, or retires or deletes those of a former cluster.
pub(crate) fn backup(args: BackupArgs) -> Result<()> {
    let store = Store::open(&args.to)?;
    if let Some(id) = args.retire_cluster.as_ref().or(args.delete_cluster.as_ref()) {
        let catalog = Catalog::read(&store)?;
        let cluster = catalog.choose(Some(id))?;
        if args.retire_cluster.is_some() {
            cluster.retire()?;
            return print(&format!("Retired cluster {}. Its backups are kept.\n", cluster.id()));
        }
        cluster.delete()?;
        return print(&format!(
            "Deleted backups of cluster {}: {}.\n",
            cluster.id(),
            cluster.backups().len()
        ));
    }
    if !store.is_remote() && !std::path::Path::new(&args.to).exists() {
        eprintln!("kvorum: warning: creating {store}; if it should exist already, check that it is mounted");
    }
    let access = args.client.load()?;
    let admin = args.credentials.load(&access)?.for_servers(&args.server);
    let peer = process::runtime()?.block_on(find_peer(&args.server, Scope::Cluster, &admin, &access))?;
    let backup = kvorum_backup::take(&peer, admin.0, &store, Origin::Command)?;
    let (location, held_ms) = (store.location(&backup.folder), backup.held.as_secs_f64() * 1000.0);
    print(&format!("{}Writes were held for {held_ms:.1} ms.\n", backup.manifest.describe(&location)))?;
    backup.unrecorded.iter().for_each(|why| {
        eprintln!("kvorum: warning: the backup is complete but will not appear in the console: {why}")
    });
    let Some(keep) = args.keep else { return Ok(()) };
    let kvorum_backup::ExpiredBackups { removed, immutable } =
        kvorum_backup::remove_old(&store, &backup, keep)?;
    if immutable > 0 {
        print(&format!(
            "Older backups that the container's immutability policy still keeps: {immutable}.\n"
        ))?;
    }
    print(&format!("Older backups removed: {removed}.\n"))
}

/// Lists, verifies or restores a backup.
pub(crate) fn restore(args: &RestoreArgs) -> Result<()> {
    if args.list {
        return list(&Store::open(&args.from)?, args.selection.cluster.as_deref());
    }
    let configs = args.configs()?;
    let servers: Vec<NodeConfig> = configs.iter().map(kvorum::node_config).collect();
    check_vacant(&servers)?;
    let mut selected =
        args.selection.select(&args.from, servers.first().map(|server| server.dir.as_path()))?;
    print(&selected.describe())?;
    if !args.verify {
        selected.cache_for(args.shards, args.mode)?;
    }
    let backup = selected.backup();
    let report = backup.verify()?;
    print(&report.describe_databases())?;
    print("All files and values are intact.\n")?;
    let Some(first) = configs.first() else { return Ok(()) };
    let restoration = Restoration::plan(&backup, &report, &args.shape(first, &servers)?, &servers)
        .context("nothing was written")?;
    print(&warnings(&restoration))?;
    if args.verify {
        return print("The backup fits the new cluster. Nothing was written.\n");
    }
    write(&restoration, &servers)?;
    print(&args.next_steps(&selected, &restoration, &servers))
}

/// Fails if a directory has the data of a server.
fn check_vacant(servers: &[NodeConfig]) -> Result<()> {
    for (n, NodeConfig { dir, .. }) in servers.iter().enumerate() {
        ensure!(
            lock::is_vacant(dir),
            "{} already contains server data, which a restore never overwrites; set `dir` to a new \
             directory, or stop the server and move its files. Files left by an interrupted restore can be \
             deleted",
            dir.display()
        );
        ensure!(
            servers[..n].iter().all(|other| other.dir != *dir),
            "two servers use the same data directory {}",
            dir.display()
        );
    }
    Ok(())
}

/// Writes the directories of these servers, which no other process can use meanwhile.
pub(super) fn write(restoration: &Restoration<'_>, servers: &[NodeConfig]) -> Result<()> {
    let _locks = servers.iter().map(|server| lock::take_new(&server.dir)).collect::<Result<Vec<_>, _>>()?;
    for NodeConfig { dir, .. } in servers {
        kvorum_frontend::withhold_settings_in(dir, restoration.withheld_settings.clone())
            .with_context(|| dir.display().to_string())?;
    }
    restoration.write().context("restore failed; empty the new data directories before retrying")
}

pub(super) fn warnings(restoration: &Restoration<'_>) -> String {
    let mut text = String::new();
    for warning in &restoration.warnings {
        let _ = writeln!(text, "{warning}");
    }
    text
}

fn list(store: &Store, only: Option<&str>) -> Result<()> {
    let catalog = Catalog::read(store)?;
    for (_, why) in &catalog.unreadable {
        eprintln!("kvorum: warning: {why}");
    }
    let clusters = match only {
        Some(_) => vec![catalog.choose(only)?],
        None => catalog.clusters.iter().collect(),
    };
    let mut backups: Vec<_> = clusters.iter().flat_map(|cluster| cluster.backups()).collect();
    backups.sort_by_key(|backup| backup.manifest.at_ms);
    let rows = backups.iter().map(|backup| {
        let manifest = &backup.manifest;
        vec![
            utc(manifest.at_ms),
            manifest.keys().to_string(),
            manifest.bytes().to_string(),
            backup.location(),
        ]
    });
    let mut text = String::new();
    columns(&mut text, &["time", "keys", "bytes", "backup"], rows.collect::<Vec<_>>());
    print(&text)?;
    for cluster in clusters {
        if catalog.clusters.len() > 1 {
            print(&format!("\nCluster {cluster}\n"))?;
        }
        print(&Timeline::read(store, cluster.id())?.to_string())?;
    }
    Ok(())
}

impl RestoreArgs {
    fn configs(&self) -> Result<Vec<Config>> {
        let load = |file: Option<PathBuf>| {
            Config::load(file.as_deref(), &|name| std::env::var(name).ok(), Source::default(), DATA_DIRECTORY)
        };
        match (&self.config[..], self.verify) {
            ([], true) => Ok(Vec::new()),
            ([], false) => {
                let why = "specify the configuration of each new server with --config, or use `kvorum dev \
                     --restore`";
                Ok(vec![load(super::local::file()).context(why)?])
            }
            (files, _) => Ok(files.iter().map(|file| load(Some(file.clone()))).collect::<Result<_, _>>()?),
        }
    }

    fn shape(&self, first: &Config, here: &[NodeConfig]) -> Result<Shape> {
        // Every machine must arrive at the same topology. A server records its other addresses and its zone when it starts.
        let named = self.servers.iter().map(|peer| {
            let base_port = peer
                .port()
                .checked_sub(PEER_PORT_OFFSET)
                .with_context(|| format!("--servers: invalid peer port in {peer}"))?;
            Ok(Location { host: peer.host().to_owned(), base_port, peer: peer.clone(), zone: None })
        });
        let servers = if self.servers.is_empty() {
            here.iter().map(NodeConfig::location).collect()
        } else {
            named.collect::<Result<_>>()?
        };
        let RestoreArgs { shards, replicas, mode, durability, seed, .. } = *self;
        Ok(Shape {
            servers,
            shards,
            replicas,
            mode,
            durability,
            settings: first.cluster.by_name().clone(),
            seed,
            overrides: self.overrides.overrides(),
        })
    }

    fn next_steps(
        &self,
        selected: &SelectedBackup,
        Restoration { topology, seed, .. }: &Restoration<'_>,
        here: &[NodeConfig],
    ) -> String {
        let (shards, servers) = (topology.shards.len(), topology.servers.len());
        let mut text = format!(
            "\nThe new cluster is {}: {} mode, shards: {shards}, servers: {servers}.\n",
            topology.cluster_id, topology.mode
        );
        here.iter().for_each(|server| {
            _ = writeln!(text, "Restored {} for server {}.", server.dir.display(), server.peer_addr())
        });
        if servers > here.len() && self.seed.is_none() {
            let peers: Vec<String> = self.servers.iter().map(ToString::to_string).collect();
            let mut flags: Vec<String> =
                selected.flags().iter().map(|(flag, value)| format!("{flag} {}", quoted(value))).collect();
            flags.push(format!("--servers {} --shards {shards}", quoted(&peers.join(","))));
            flags.extend(self.replicas.map(|replicas| format!("--replicas {replicas}")));
            flags.push(format!("--mode {} --durability {}", topology.mode, topology.durability));
            flags.extend(self.overrides.flags());
            let _ = writeln!(
                text,
                "Run this on each remaining machine, using the same backup and the same cluster-wide \
                 settings:\n  kvorum restore {} --seed {seed} --config FILE",
                flags.join(" ")
            );
        }
        text.push_str("Start the servers as usual.\n");
        if topology.wanted_replicas > topology.present_replicas() {
            let _ = writeln!(
                text,
                "Each shard will grow to {} replicas as servers join through `seeds` or `kvorum cluster \
                 join`.",
                topology.wanted_replicas
            );
        }
        text
    }
}
