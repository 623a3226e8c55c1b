//! `kvorum dev --restore`: a new playground with the data of a backup.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvorum_backup::{Restoration, Shape};
use kvorum_cluster::{Durability, Mode};
use kvorum_config::Config;
use kvorum_node::NodeConfig;

use super::plan::{Plan, RECORD, Wishes};
use super::{refuse_busy_ports, say};
use crate::cli::backup::{self, OverrideArgs, SelectionArgs};

/// The flags that go with `--restore`.
#[derive(Debug, clap::Args)]
pub(super) struct RestoreOptions {
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    overrides: OverrideArgs,
}

/// Writes a playground into `dir`. Its shape is that of the backup, unless the user wishes another one. `flags` has the settings of all servers.
pub(super) fn restore(
    from: &str,
    options: &RestoreOptions,
    dir: &Path,
    wishes: &Wishes,
    flags: &Config,
) -> Result<()> {
    ensure!(
        !dir.join(RECORD).exists(),
        "{} already contains a cluster, which a restore never overwrites; choose another directory with \
         --data, or omit --restore",
        dir.display()
    );
    // The directory itself has to stay empty until the plan is settled.
    let mut selected = options.selection.select(from, std::path::absolute(dir)?.parent())?;
    say(selected.describe());
    selected.cache_for(wishes.shards, wishes.mode)?;
    let backup = selected.backup();
    let old = &backup.manifest;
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
        overrides: options.overrides.overrides(),
    };
    let restoration =
        Restoration::plan(&backup, &backup.verify()?, &shape, &servers).context("nothing was written")?;
    say(backup::warnings(&restoration));
    backup::write(&restoration, &servers)?;
    Plan { cluster_id: Some(restoration.topology.cluster_id.clone()), ..plan }.write(dir, &planned)
}
