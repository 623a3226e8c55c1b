//! The requests of operators to a server, which travel as JSON. Each of them can be repeated.

use kvorum_cluster::{Location, SettingValues};
use kvorum_node::{Promotion, StandbyStatus};
use serde::{Deserialize, Serialize};

/// `Role`, `Demote`, `DemotedMark` and `Undo` are those of Kvorum 0.4, so that a site can be switched over before its upgrade.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Returns a [`Role`]. With `wakes`, a standby looks for a new mark at once, and then stays there for a promotion.
    Role { wakes: bool },
    /// Returns a [`SiteState`](kvorum_node::SiteState).
    State,
    /// Returns the error of one request to the store, if that fails.
    StoreError,
    /// To a standby. Returns the [`ClaimStep`](super::ClaimStep) that `Decide` would take.
    CheckClaim(Claim),
    /// To each promoted server. Returns the ID of the cluster that it has staged.
    Prepare(Promotion),
    /// Deletes what a standby has staged, unless it is chosen.
    Discard,
    /// To a standby. Returns the [`Promotion`] that the archive records.
    Decide(Claim),
    /// To each prepared server, in place of `Decide`.
    StartWithoutArchive(Promotion),
    /// Fails if `Demote` would.
    CheckDemotion,
    /// To a member of the primary.
    Demote,
    /// Returns the time of the newest stored mark, if that records the current demotion.
    DemotedMark,
    /// Returns whether the cluster was demoted.
    Undo,
    /// The same without a decision.
    UndoWithoutArchive,
}

/// What a server is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// It follows a log archive.
    Standby(Box<SeedReport>),
    /// It has the setting `standby`, and belongs to a cluster by now.
    Promoted {
        /// The ID of that cluster.
        cluster_id: String,
        /// Whether the server is ready.
        is_ready: bool,
        /// Whether that cluster was demoted in turn.
        is_demoted: bool,
    },
    /// Any other server.
    Other,
}

/// A standby server.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SeedReport {
    /// The peer address that it announces.
    pub peer: String,
    /// Its identity.
    pub server_hex: String,
    /// The peer addresses of all seeds.
    pub seeds: Vec<String>,
    /// The addresses that it announces. Kvorum 0.4 omits them.
    #[serde(default)]
    pub location: Option<Location>,
    /// Its version. Kvorum 0.4 omits it.
    #[serde(default)]
    pub version: String,
    /// Whether a recorded promotion names it.
    #[serde(default)]
    pub is_chosen: bool,
    /// Its feature level.
    pub level: u16,
    /// The cluster-wide settings in its configuration.
    pub settings: SettingValues,
    /// How far it is.
    #[serde(flatten)]
    pub status: StandbyStatus,
    /// Its own clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// How often it has begun to look for the newest mark.
    pub rounds_begun: u64,
    /// How often it has reached that mark, or failed to.
    pub rounds_ended: u64,
    /// Whether it will archive the log of the new cluster.
    pub archives_log: bool,
}

impl SeedReport {
    /// Why the two servers could not form one cluster.
    pub fn mismatch(&self, other: &SeedReport) -> Option<String> {
        let mut names = self.settings.keys().chain(other.settings.keys());
        let name = match names.find(|name| self.settings.get(*name) != other.settings.get(*name)) {
            Some(name) => name,
            None if (self.level, &self.version) != (other.level, &other.version) => "version",
            None => return None,
        };
        Some(format!("{} and {} differ in {name}; all seeds need the same", self.peer, other.peer))
    }
}

/// A promotion that is to be recorded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// It gives way to an earlier one of the same servers.
    pub promotion: Promotion,
    /// Whether the primary may have acknowledged writes after the mark.
    pub accepts_data_loss: bool,
}
