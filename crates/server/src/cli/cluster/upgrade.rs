//! `kvorum cluster upgrade`: shows the version of each server, and finishes an upgrade. See `docs/upgrade/rolling.md`.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_cluster::level::changes_between;
use kvorum_cluster::{Address, FEATURE_LEVEL, Feature, FeatureLevel, Mode, UnservedLevel, VersionOf};
use kvorum_node::{AdminClient, AdminError, ClusterStatus};
use tokio::time::{Instant, sleep};

use super::databases::{affected_clients, await_databases};
use crate::cli::access::Admin;
use crate::cli::output::{columns, print};

/// Time that the shards get to reach the cluster's new level, and the pause between two looks at them.
const SHARDS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Arguments of `kvorum cluster upgrade`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Enable the new version's features; rollback is no longer possible afterwards. A cluster from Kvorum 0.3 or
    /// earlier first continues without the servers that do not answer
    #[arg(long)]
    finish: bool,
    /// Continue with data of Kvorum 0.2 or earlier, although it now exceeds a memory limit
    #[arg(long, requires = "finish")]
    allow_over_limit: bool,
    /// Finish although a server has rejected a client's SELECT
    #[arg(long, short, requires = "finish")]
    yes: bool,
}

/// Runs the command, and returns its output.
pub(crate) async fn run(admin: &Admin, args: &Args) -> Result<String> {
    if !args.finish {
        return Ok(report(&admin.connect(&args.server).await?.status().await?, &args.server));
    }
    let before = admin.connect(&args.server).await?.status_with_problems().await?;
    let gains_defaults = before.level.is_served()
        && !before.level.supports(Feature::UpgradedDefaults)
        && before
            .servers
            .iter()
            .filter_map(|row| row.build.as_ref())
            .all(|build| build.level.supports(Feature::UpgradedDefaults));
    if gains_defaults && !before.rejected_selects.is_empty() {
        print(&affected_clients(&before))?;
        ensure!(
            args.yes,
            "no changes made; check these clients, whose SELECT was rejected, and then add --yes"
        );
    }
    let (from, level) = finish(admin, &args.server, args.allow_over_limit).await?;
    if from == level {
        return Ok(format!("the cluster is already at feature level {level}\n"));
    }
    if !from.is_served() {
        return Ok(format!(
            "the cluster serves clients again (feature level {level}); to finish the upgrade, run this command again \
             with all servers up\n"
        ));
    }
    let mut text = String::new();
    if level.supports(Feature::UpgradedDefaults) && before.mode == Mode::Cluster {
        // Without the password, the status is no longer available. The shards hold early commands meanwhile.
        if let Ok(mut client) = admin.connect_with_failover(&args.server).await {
            await_databases(&mut client, "the upgrade is committed").await?;
        }
        text.push_str("cross-slot, adaptive-failover-hold and databases 1 to 15 are enabled\n");
    } else if level.supports(Feature::UpgradedDefaults) {
        text.push_str("adaptive-failover-hold is enabled\n");
    }
    Ok(format!("{text}the upgrade to {} is finished (feature level {level})\n", VersionOf(level)))
}

/// Raises the level of the cluster, and waits until each shard has it. Returns the levels before and after.
pub(crate) async fn finish(admin: &Admin, server: &str, allow_over_limit: bool) -> Result<(u16, u16)> {
    let before = admin.connect(server).await?.status().await?;
    let newest = newest_level(&before);
    let mut client = admin.connect_with_failover(server).await?;
    if newest > before.level {
        client.current().finish_upgrade(allow_over_limit).await?;
    }
    let deadline = Instant::now() + SHARDS_TIMEOUT;
    loop {
        let now = match client.current().status().await {
            Ok(now) => now,
            // Only the new level asks for the password, so the operator need not have given it.
            Err(AdminError::Rejected { .. }) if newest > before.level => {
                return await_replicas(client.current(), before.level, deadline).await;
            }
            Err(_) => {
                let now = client.query(AdminClient::status).await;
                now.context("the upgrade is committed, but no server confirms that the shards have it")?
            }
        };
        let behind = now.shards.iter().find(|shard| {
            !shard
                .replicas
                .iter()
                .any(|replica| Some(replica.replica) == shard.leader && replica.level >= now.level)
        });
        let waits_for = match behind {
            _ if newest > before.level && now.level == before.level => format!("server {server}"),
            Some(shard) if now.level > before.level => format!("shard {}", shard.id),
            _ => return Ok((before.level, now.level)),
        };
        ensure!(
            Instant::now() < deadline,
            "the upgrade is committed, but {waits_for} has not applied it yet; see `kvorum cluster status \
             --server {server}`"
        );
        sleep(POLL).await;
    }
}

/// Waits until the replicas of one server have its level, by its description, which needs no password.
async fn await_replicas(client: &mut AdminClient, before: u16, deadline: Instant) -> Result<(u16, u16)> {
    loop {
        let server = client
            .describe()
            .await
            .context("the upgrade is committed, but the server does not confirm that")?;
        let Some(behind) = server.replicas.iter().find(|replica| replica.level < server.build.level) else {
            return Ok((before, server.build.level));
        };
        ensure!(
            Instant::now() < deadline,
            "the upgrade is committed, but shard {} has not applied it yet",
            behind.shard
        );
        sleep(POLL).await;
    }
}

/// The highest level that a server knows.
fn newest_level(status: &ClusterStatus) -> u16 {
    status.servers.iter().filter_map(|row| Some(row.build.as_ref()?.level)).fold(status.level, u16::max)
}

fn report(status: &ClusterStatus, server: &str) -> String {
    let ClusterStatus { cluster_id, level, servers, .. } = status;
    let mut text =
        format!("cluster {cluster_id} is compatible with {} (feature level {level})\n\n", VersionOf(*level));
    let rows = servers.iter().map(|row| {
        let version = row.build.as_ref().map_or("-".to_owned(), ToString::to_string);
        let state = if row.up { "up" } else { "down" };
        vec![row.id.to_string(), Address::new(&row.host, row.base_port).into(), state.to_owned(), version]
    });
    columns(&mut text, &["server", "address", "state", "version"], rows.collect());
    if !level.is_served() {
        return format!(
            "{text}\nAn upgrade is in progress: {}. See `kvorum cluster status`.\n",
            UnservedLevel(*level)
        );
    }
    let newest = newest_level(status).max(FEATURE_LEVEL);
    if newest == *level {
        return text + "\nNo upgrade is pending.\n";
    }
    let _ = writeln!(text, "\nFinishing the upgrade to {} enables:", VersionOf(newest));
    changes_between(*level, newest).for_each(|change| _ = writeln!(text, "  - {change}"));
    if newest > FEATURE_LEVEL {
        text.push_str("  - further changes; run this command with the newer binary to list them\n");
    }
    let waiting =
        servers.iter().filter(|row| !row.up || row.build.as_ref().is_none_or(|build| build.level < newest));
    let waiting: Vec<String> = waiting.map(|row| format!("server {}", row.id)).collect();
    if !waiting.is_empty() {
        let _ = writeln!(
            text,
            "\nUpgrade these servers to {}, one at a time: {}.",
            VersionOf(newest),
            waiting.join(", ")
        );
    }
    let _ = writeln!(
        text,
        "\nRollback is possible until you run: kvorum cluster upgrade --finish --server {server}"
    );
    text
}
