//! `kvorum backup` and `kvorum restore`. The crate `kvorum-backup` does the work; this module locks directories and prints the result.

use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use kvorum_backup::{Backup, Manifest, Origin, Restoration, Shape, Store, utc};
use kvorum_cluster::{Address, Durability, IMPORT_MODE, Location, Mode};
use kvorum_config::{Config, PEER_PORT_OFFSET, Source};
use kvorum_node::NodeConfig;

use super::access::AdminArgs;
use super::cluster::upgrade;
use super::output::{columns, print, quoted};
use super::process::lock;

/// Arguments of `kvorum backup`.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Peer address of any server in the cluster
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    server: String,
    /// Backup destination; each backup gets its own subdirectory. For S3, set AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT
    #[arg(long, value_name = "DIR|s3://BUCKET/PREFIX")]
    to: String,
    /// Number of this cluster's manual backups to retain at the destination [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep: Option<u64>,
    #[command(flatten)]
    credentials: AdminArgs,
}

/// Arguments of `kvorum restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// A backup, or a directory of backups from which the latest complete one is used
    #[arg(long, value_name = "DIR|s3://BUCKET/PREFIX")]
    from: String,
    /// List the available backups and exit
    #[arg(long, conflicts_with_all = ["verify", "config"])]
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
    /// Compatibility version (feature level) of the new cluster; must match on all machines [default: the
    /// latest at which the data fits in memory]
    #[arg(long, value_name = "N")]
    level: Option<u16>,
    /// Number of shards [default: as in the backup]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Replicas per shard; missing replicas are added as servers join [default: as in the backup, and at
    /// least one per server up to 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u16>,
    /// Whether clients see a Redis Cluster or a standalone Redis server [default: as in the backup]
    #[arg(long, value_name = "cluster|standalone")]
    mode: Option<Mode>,
    /// Durability of acknowledged writes [default: as in the backup]
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none")]
    durability: Option<Durability>,
}

/// Takes a backup.
pub(crate) fn backup(args: BackupArgs) -> Result<()> {
    let store = Store::open(&args.to)?;
    let backup = kvorum_backup::take(&args.server, args.credentials.load()?.0, &store, Origin::Command)?;
    let (location, held_ms) = (store.location(&backup.folder), backup.held.as_secs_f64() * 1000.0);
    print(&format!("{}Writes were held for {held_ms:.1} ms.\n", describe(&location, &backup.manifest)))?;
    backup.unrecorded.iter().for_each(|why| {
        eprintln!("kvorum: warning: the backup is complete but will not appear in the console: {why}")
    });
    let Some(keep) = args.keep else { return Ok(()) };
    let removed = kvorum_backup::remove_old(&store, &backup, keep)?;
    print(&format!("Older backups removed: {removed}.\n"))
}

/// Lists, verifies or restores a backup.
pub(crate) fn restore(args: &RestoreArgs) -> Result<()> {
    let store = Store::open(&args.from)?;
    if args.list {
        return list(&store);
    }
    let backup = Backup::newest(&store)?;
    print(&describe(&backup.location(), &backup.manifest))?;
    let configs = args.configs()?;
    let servers: Vec<NodeConfig> = configs.iter().map(kvorum::node_config).collect();
    check_vacant(&servers)?;
    let report = backup.verify()?;
    print("All files and values are intact.\n")?;
    let Some(first) = configs.first() else { return Ok(()) };
    let restoration = Restoration::plan(&backup, &report, &args.shape(first, &servers)?, &servers)
        .context("nothing was written")?;
    print(&upgrade::kept_level(restoration.over_limit))?;
    if args.verify {
        return print("The backup fits the new cluster. Nothing was written.\n");
    }
    write(&restoration, &servers)?;
    print(&args.next_steps(&backup, &restoration, &servers))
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
    restoration.write().context("restore failed; empty the new data directories before retrying")
}

pub(super) fn describe(location: &str, manifest: &Manifest) -> String {
    let is_importing = manifest.settings.get(IMPORT_MODE) == Some(&1);
    let import = if is_importing {
        "An import was in progress. The backup contains its kvorum-import:{…} keys and may be missing other \
         keys.\n"
    } else {
        ""
    };
    format!(
        "Backup {location}\nCluster {} at {}: {} mode, shards: {}, keys: {}, bytes: {}.\n{import}",
        manifest.cluster_id,
        utc(manifest.at_ms),
        manifest.mode,
        manifest.shards.len(),
        manifest.keys(),
        manifest.bytes()
    )
}

fn list(store: &Store) -> Result<()> {
    let (mut text, mut rows) = (String::new(), Vec::new());
    let all = Backup::all(store)?;
    ensure!(!all.is_empty(), "no complete backup found in {store}");
    for backup in all {
        match backup {
            Ok(backup) => {
                let manifest = &backup.manifest;
                rows.push(vec![
                    utc(manifest.at_ms),
                    manifest.keys().to_string(),
                    manifest.bytes().to_string(),
                    backup.location(),
                ]);
            }
            Err(error) => eprintln!("kvorum: warning: {error:#}"),
        }
    }
    columns(&mut text, &["time", "keys", "bytes", "backup"], rows);
    print(&text)
}

impl RestoreArgs {
    fn configs(&self) -> Result<Vec<Config>> {
        let load = |file: Option<PathBuf>| {
            Config::load(file.as_deref(), &|name| std::env::var(name).ok(), Source::default())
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
        let RestoreArgs { shards, replicas, mode, durability, seed, level, .. } = *self;
        Ok(Shape {
            servers,
            shards,
            replicas,
            mode,
            durability,
            settings: first.cluster.by_name().clone(),
            seed,
            level,
        })
    }

    fn next_steps(
        &self,
        backup: &Backup<'_>,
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
            let replicas =
                self.replicas.map(|replicas| format!(" --replicas {replicas}")).unwrap_or_default();
            let _ = writeln!(
                text,
                "Run this on each remaining machine, using the same backup and the same cluster-wide \
                 settings:\n  \
                 kvorum restore --from {} --servers {} --shards {shards}{replicas} --mode {} --durability \
                 {} --level {} --seed {seed} --config FILE",
                quoted(&backup.location()),
                quoted(&peers.join(",")),
                topology.mode,
                topology.durability,
                topology.level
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
