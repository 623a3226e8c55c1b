//! `kvorum dev --restore`: a new playground with the data of a backup.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvorum_backup::{Backup, Restoration, Shape, Store};
use kvorum_cluster::{Durability, Mode};
use kvorum_config::Config;
use kvorum_node::NodeConfig;

use super::plan::{Plan, RECORD, Wishes};
use super::{refuse_busy_ports, say};
use crate::cli::backup;
use crate::cli::cluster::upgrade;

/// Writes a playground into `dir`. Its shape is that of the backup, unless the user wishes another one. `flags` has the settings of all servers.
pub(super) fn restore(from: &str, dir: &Path, wishes: &Wishes, flags: &Config) -> Result<()> {
    ensure!(
        !dir.join(RECORD).exists(),
        "{} already contains a cluster, which a restore never overwrites; choose another directory with \
         --data, or omit --restore",
        dir.display()
    );
    let store = Store::open(from)?;
    let backup = Backup::newest(&store)?;
    let old = &backup.manifest;
    say(backup::describe(&backup.location(), old));
    let mode = wishes.mode.unwrap_or(if wishes.shards.is_some_and(|shards| shards > 1) {
        Mode::Cluster
    } else {
        old.mode
    });
    let shards = wishes.shards.or((mode == old.mode).then_some(old.shards.len() as u16));
    let durability = wishes.durability.or(Some(old.durability).filter(|old| *old != Durability::None));
    let plan = Plan::settle(dir, &Wishes { mode: Some(mode), shards, durability, ..wishes.clone() })?;
    let planned = plan.servers_in(dir);
    refuse_busy_ports(&planned)?;
    let configs = planned.iter().map(|server| Config {
        base_port: server.base_port,
        dir: server.dir().to_owned(),
        ..flags.clone()
    });
    let servers: Vec<NodeConfig> = configs.map(|config| kvorum::node_config(&config)).collect();
    let shape = Shape {
        servers: servers.iter().map(NodeConfig::location).collect(),
        shards: Some(plan.shards),
        replicas: Some(plan.servers.min(3)),
        mode: Some(plan.mode),
        durability: Some(plan.durability),
        settings: flags.cluster.by_name().clone(),
        seed: None,
        level: None,
    };
    let restoration =
        Restoration::plan(&backup, &backup.verify()?, &shape, &servers).context("nothing was written")?;
    say(upgrade::kept_level(restoration.over_limit));
    backup::write(&restoration, &servers)?;
    Plan { cluster_id: Some(restoration.topology.cluster_id.clone()), ..plan }.write(dir)
}
