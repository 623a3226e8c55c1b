//! The health of a cluster for the command line: the exit code of `cluster status`, and the wait of `cluster create`.

use super::{Admin, ShardRow, overview};
use crate::cli::{terminal, top};
use anyhow::{Result, bail};
use serde::Serialize;
use serde_json::Value;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

/// A new cluster serves within this time.
const CREATION_TIME: Duration = Duration::from_secs(30);

/// The level of the worst problem. Advice does not count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Health {
    #[error("all is well")]
    Well,
    #[error("clients are served, but the cluster is at risk")]
    Risk,
    #[error("clients are not served in full")]
    Bad,
}

impl Health {
    pub(super) fn of_problems(problems: &[Value]) -> Health {
        let levels = problems.iter().map(|problem| match problem["level"].as_str() {
            Some("bad") => Health::Bad,
            Some("advice") => Health::Well,
            _ => Health::Risk,
        });
        levels.max().unwrap_or(Health::Well)
    }

    /// The health by the roles of the replicas, for a server that names no problems.
    pub(super) fn of_shards(shards: &[ShardRow]) -> Health {
        let levels = shards.iter().map(|shard| match shard.leader_addr() {
            None => Health::Bad,
            Some(_)
                if shard.replicas.iter().all(|replica| matches!(&*replica.role, "leader" | "follower")) =>
            {
                Health::Well
            }
            Some(_) => Health::Risk,
        });
        levels.max().unwrap_or(Health::Well)
    }

    /// 1 and 2 are taken: the server could not be asked, or the arguments are wrong.
    pub(crate) fn exit_code(self) -> ExitCode {
        ExitCode::from(match self {
            Health::Well => 0,
            Health::Bad => 3,
            Health::Risk => 4,
        })
    }
}

/// The problems, as they follow the tables of `cluster status`.
pub(super) fn report(problems: &[Value]) -> String {
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64);
    let mut text = String::new();
    top::problems(problems.iter(), now_ms, false, &mut text);
    if text.is_empty() {
        text
    } else {
        format!("\n{}\n", terminal::wrapped(&text, terminal::size().0).join("\n"))
    }
}

/// Waits until each of these servers knows a leader of every shard, and all replicas follow.
pub(super) async fn await_service(admin: &Admin, servers: &[String]) -> Result<()> {
    let deadline = Instant::now() + CREATION_TIME;
    for server in servers {
        loop {
            match overview(admin, server).await {
                Ok(overview) if overview.health == Health::Well => break,
                _ if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(25)).await,
                Ok(_) => bail!("see `kvorum cluster status --server {server}`"),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
