//! What a standby server reports to monitoring and to operators.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A mark in a log archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MarkId {
    /// The cluster that wrote it.
    pub cluster_id: String,
    /// The ID of its history.
    pub history_ms: u64,
    /// The time of its cut.
    pub at_ms: u64,
}

/// How far a standby server has followed its primary. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyStatus {
    /// When the server started.
    pub started_ms: u64,
    /// The last mark at which all its shards had the primary's checksums.
    pub mark: Option<MarkId>,
    /// When it reached that mark, by its own clock.
    pub reached_ms: u64,
    /// Whether that mark records a demotion.
    pub is_demoted: bool,
    /// Its shards at that mark.
    pub shards: Vec<u16>,
    /// Their keys.
    pub keys: u64,
    /// Their size.
    pub memory_bytes: u64,
    /// The most that they may take.
    pub memory_limit_bytes: u64,
    /// Whether its shards are still exactly at that mark, so that a promotion needs no download.
    pub holds_mark: bool,
    /// The object that keeps it from a later mark, because it has not arrived in the store.
    pub missing: Option<String>,
    /// Why it cannot follow the archive.
    pub failure: Option<String>,
    /// The free space on its disk.
    pub disk_free_bytes: u64,
    /// The space that a promotion needs there.
    pub disk_needed_bytes: u64,
    /// Why a promotion would fail, or would need consent.
    pub obstacles: Vec<String>,
    /// Whether it has staged its replicas, or a promotion names it.
    pub is_promoting: bool,
    /// Why it cannot start the cluster that a recorded promotion names.
    pub start_failure: Option<String>,
    /// Whether it knows that none of its seeds has a cluster.
    pub knows_no_cluster: bool,
}

/// A seed in `kvorum standby status` and in the console.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct SeedRow {
    /// Its peer address.
    pub peer: String,
    /// One word, such as `following`.
    pub state: String,
    /// The age of its data, if it has any.
    pub lag_ms: Option<u64>,
    /// Its own report.
    #[serde(flatten)]
    pub status: StandbyStatus,
}

/// All seeds of a standby, and the last minutes of one of them.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyOverview {
    /// In the order of the setting `seeds`.
    pub servers: Vec<SeedRow>,
    /// The oldest first.
    pub history: VecDeque<StandbySample>,
}

/// Some fields of a [`StandbyStatus`] at one time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "they are documented there")]
pub struct StandbySample {
    pub at_ms: u64,
    pub lag_ms: u64,
    pub memory_bytes: u64,
    pub disk_free_bytes: u64,
}

impl StandbyStatus {
    /// Even an idle primary stores a mark three times in this time.
    const BEHIND_AFTER_MS: u64 = 30_000;

    /// The age of its data, or the time for which it has had none. A primary whose clock is ahead cannot stop it.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(
            self.mark.as_ref().map_or(self.started_ms, |mark| mark.at_ms.min(self.reached_ms)),
        )
    }

    /// Whether a promotion would lose more than usual.
    pub fn is_behind(&self, now_ms: u64) -> bool {
        self.failure.is_some() || self.mark.is_none() || self.lag_ms(now_ms) > Self::BEHIND_AFTER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_grows_even_if_the_clock_of_the_primary_was_ahead() {
        for (at_ms, lag_ms) in [(8_000, 42_000), (3_600_000, 40_000)] {
            let mark = Some(MarkId { cluster_id: String::new(), history_ms: 0, at_ms });
            let status = StandbyStatus { mark, reached_ms: 10_000, ..StandbyStatus::default() };
            assert_eq!(status.lag_ms(50_000), lag_ms);
        }
    }
}
