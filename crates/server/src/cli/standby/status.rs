//! `kvorum standby status`, which `kvorum cluster status` also shows for a standby.

use std::fmt::Write as _;

use anyhow::{Result, bail};
use kvorum_backup::{Role, seed_rows};
use kvorum_node::SeedRow;

use super::seeds;
use crate::cli::access::Admin;
use crate::cli::cluster::Health;
use crate::cli::output::{columns, print};
use crate::cli::sites::way_out;
use crate::cli::terminal::sanitized;

/// Arguments of `kvorum standby status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The peer address of a standby server, or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

/// It has the exit code of [`Health::Risk`].
#[derive(Debug, thiserror::Error)]
#[error("the standby is at risk")]
pub(in crate::cli) struct AtRisk;

pub(in crate::cli) async fn is_standby(admin: &Admin, peer: &str) -> bool {
    matches!(seeds::ask(admin, peer, false).await, Ok(Role::Standby(_)))
}

pub(in crate::cli) async fn run(admin: &Admin, peer: &str, as_json: bool) -> Result<()> {
    let Role::Standby(report) = seeds::ask(admin, peer, false).await? else {
        bail!("{peer} was promoted, and belongs to a cluster; see `kvorum cluster status`")
    };
    let peers = seeds::addresses(peer, &report);
    let rows = seed_rows(&peers, &seeds::ask_all(admin, &peers, false).await);
    let is_well =
        |row: &SeedRow| ["following", "prepared"].contains(&&*row.state) && row.status.obstacles.is_empty();
    let health = if rows.iter().all(is_well) { Health::Well } else { Health::Risk };
    if as_json {
        return print(&format!("{:#}\n", serde_json::json!({ "health": health, "standby": rows })));
    }
    print(&table(&rows))?;
    if health == Health::Well {
        print("\nNo obstacle to a promotion is known.\n")?;
    }
    if let Some(way_out) = way_out(admin, peer).await {
        print(&format!("\n{way_out}\n"))?;
    }
    if health == Health::Well { Ok(()) } else { Err(AtRisk.into()) }
}

fn table(rows: &[SeedRow]) -> String {
    let mut text = match rows.iter().find_map(|row| Some((row.status.mark.as_ref()?, row.status.is_demoted)))
    {
        Some((mark, true)) => {
            format!("standby of cluster {}, which is demoted\n\n", sanitized(&mark.cluster_id))
        }
        Some((mark, false)) => format!("standby of cluster {}\n\n", sanitized(&mark.cluster_id)),
        None => "standby without data\n\n".to_owned(),
    };
    let cells = rows.iter().map(|SeedRow { peer, state, lag_ms, status }| {
        let lag = lag_ms.map_or("-".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1000.0));
        let shards = Vec::from_iter(status.shards.iter().map(u16::to_string)).join(",");
        let keys = if status.mark.is_some() { status.keys.to_string() } else { "-".to_owned() };
        vec![peer.clone(), state.clone(), lag, shards, keys]
    });
    columns(&mut text, &["server", "state", "lag", "shards", "keys"], cells.collect());
    for row in rows {
        let status = &row.status;
        let waiting =
            status.missing.as_ref().map(|object| format!("waiting for {object}, which has not arrived"));
        let obstacles = status.obstacles.iter().map(|why| format!("obstacle to a promotion: {why}"));
        for line in
            status.failure.iter().chain(&status.start_failure).cloned().chain(waiting).chain(obstacles)
        {
            let _ = writeln!(text, "\n{}: {}", row.peer, sanitized(&line));
        }
    }
    text
}
