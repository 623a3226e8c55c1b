//! The table of a standby's seeds, for `kvorum standby status` and for the console.

use super::Standby;
use crate::schedule::now_ms;
use crate::site::client::SiteClient;
use crate::site::protocol::{Role, SeedReport};
use anyhow::Result;
use futures::future::join_all;
use kvorum_node::{AdminClient, Proof, SeedRow, StandbySample, StandbyStatus};
use std::time::Duration;
use tokio::time::{MissedTickBehavior, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Twenty minutes. Each answer of the console has all of them.
const SAMPLES: usize = 600;

/// One row for each seed, from its answer.
pub fn seed_rows(peers: &[String], answers: &[Result<Role>]) -> Vec<SeedRow> {
    let first = answers.iter().find_map(|answer| match answer {
        Ok(Role::Standby(report)) => Some(&**report),
        _ => None,
    });
    let row = |(peer, answer): (&String, &Result<Role>)| {
        let mut row = match answer {
            Ok(Role::Standby(report)) => standby_row(report, first.and_then(|first| first.mismatch(report))),
            Ok(Role::Promoted { .. }) => other_row("promoted", None),
            Ok(Role::Other) => {
                other_row("failing", Some("it does not have the setting `standby`".to_owned()))
            }
            Err(error) => other_row("unreachable", Some(format!("{error:#}"))),
        };
        row.peer.clone_from(peer);
        row
    };
    peers.iter().zip(answers).map(row).collect()
}

fn standby_row(report: &SeedReport, mismatch: Option<String>) -> SeedRow {
    let mut status = report.status.clone();
    status.obstacles.extend(mismatch);
    let state = match &status.mark {
        _ if report.is_chosen => "promoting",
        _ if status.failure.is_some() => "failing",
        None => "loading",
        Some(_) if status.is_behind(report.now_ms) => "behind",
        Some(_) if status.is_promoting => "prepared",
        Some(_) => "following",
    };
    let lag_ms = status.mark.as_ref().map(|_| status.lag_ms(report.now_ms));
    SeedRow { peer: String::new(), state: state.to_owned(), lag_ms, status }
}

fn other_row(state: &str, failure: Option<String>) -> SeedRow {
    SeedRow {
        state: state.to_owned(),
        status: StandbyStatus { failure, ..StandbyStatus::default() },
        ..SeedRow::default()
    }
}

impl Standby {
    /// Keeps the server's [`StandbyOverview`](kvorum_node::StandbyOverview) current, until it is dropped.
    pub(super) async fn watch_seeds(self) {
        let seeds = &self.0.config.seeds;
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.measure_disk();
            let answers = join_all(seeds.iter().map(|seed| self.ask_seed(seed))).await;
            let at_ms = now_ms();
            let own = self.0.state.lock().status.clone();
            self.0.node.backup_status().send_modify(|shown| {
                let overview = &mut shown.standby_overview;
                overview.servers = seed_rows(seeds, &answers);
                if overview.history.len() == SAMPLES {
                    overview.history.pop_front();
                }
                overview.history.push_back(StandbySample {
                    at_ms,
                    lag_ms: own.lag_ms(at_ms),
                    memory_bytes: own.memory_bytes,
                    disk_free_bytes: own.disk_free_bytes,
                });
            });
        }
    }

    async fn ask_seed(&self, seed: &str) -> Result<Role> {
        let asking = async {
            let mut client = AdminClient::connect_from(self.0.node.config(), seed, Proof::Server).await?;
            SiteClient(&mut client).role(false).await
        };
        timeout(SAMPLE_INTERVAL, asking).await?
    }
}
