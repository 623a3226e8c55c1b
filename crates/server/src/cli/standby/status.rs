//! `kvorum standby status`, which `kvorum cluster status` also shows for a standby.

use std::fmt::Write as _;

use anyhow::{Result, bail};
use kvorum_node::StandbyStatus;
use serde::Serialize;

use super::seeds::{self, Seed};
use crate::cli::access::Admin;
use crate::cli::cluster::Health;
use crate::cli::output::{columns, print};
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

#[derive(Serialize)]
struct Row {
    peer: String,
    state: &'static str,
    lag_ms: Option<u64>,
    #[serde(flatten)]
    status: StandbyStatus,
}

pub(in crate::cli) async fn is_standby(admin: &Admin, peer: &str) -> bool {
    matches!(seeds::ask(admin, peer, false).await, Ok(Seed::Standby(_)))
}

pub(in crate::cli) async fn run(admin: &Admin, peer: &str, as_json: bool) -> Result<()> {
    let peers = match seeds::ask(admin, peer, false).await? {
        Seed::Standby(report) => seeds::addresses(peer, &report),
        Seed::Promoted { cluster_id, .. } => {
            bail!("{peer} was promoted, and belongs to cluster {cluster_id}; see `kvorum cluster status`")
        }
    };
    let mut answers = seeds::ask_all(admin, &peers, false).await;
    let mut reports = answers.iter_mut().filter_map(|answer| match answer {
        Ok(Seed::Standby(report)) => Some(report),
        _ => None,
    });
    if let Some(first) = reports.next() {
        for report in reports {
            report.status.failure = report.status.failure.take().or_else(|| seeds::mismatch(first, report));
        }
    }
    let rows = Vec::from_iter(peers.into_iter().zip(answers).map(|(peer, answer)| row(peer, answer)));
    let health = if rows.iter().all(|row| row.state == "following") { Health::Well } else { Health::Risk };
    if as_json {
        return print(&format!("{:#}\n", serde_json::json!({ "health": health, "standby": rows })));
    }
    print(&table(&rows))?;
    if health == Health::Well { Ok(()) } else { Err(AtRisk.into()) }
}

fn row(peer: String, answer: Result<Seed>) -> Row {
    let without_mark = |state, failure| Row {
        peer: peer.clone(),
        state,
        lag_ms: None,
        status: StandbyStatus { failure, ..StandbyStatus::default() },
    };
    match answer {
        Ok(Seed::Standby(report)) => {
            let status = report.status;
            let state = match &status.mark {
                _ if status.is_promoting => "promoting",
                _ if status.failure.is_some() => "failing",
                None => "loading",
                Some(_) if status.is_behind(report.now_ms) => "behind",
                Some(_) => "following",
            };
            Row { peer, state, lag_ms: status.mark.as_ref().map(|_| status.lag_ms(report.now_ms)), status }
        }
        Ok(Seed::Promoted { .. }) => without_mark("promoted", None),
        Err(error) => without_mark("unreachable", Some(format!("{error:#}"))),
    }
}

fn table(rows: &[Row]) -> String {
    let mut text = match rows.iter().find_map(|row| Some((row.status.mark.as_ref()?, row.status.is_demoted)))
    {
        Some((mark, true)) => {
            format!("standby of cluster {}, which is demoted\n\n", sanitized(&mark.cluster_id))
        }
        Some((mark, false)) => format!("standby of cluster {}\n\n", sanitized(&mark.cluster_id)),
        None => "standby without data\n\n".to_owned(),
    };
    let cells = rows.iter().map(|Row { peer, state, lag_ms, status }| {
        let lag = lag_ms.map_or("-".to_owned(), |ms| format!("{:.1} s", ms as f64 / 1000.0));
        let shards = Vec::from_iter(status.shards.iter().map(u16::to_string)).join(",");
        vec![peer.clone(), (*state).to_owned(), lag, shards, status.keys.to_string()]
    });
    columns(&mut text, &["server", "state", "lag", "shards", "keys"], cells.collect());
    for row in rows {
        if let Some(why) = &row.status.failure {
            let _ = writeln!(text, "\n{}: {}", row.peer, sanitized(why));
        }
    }
    text
}
