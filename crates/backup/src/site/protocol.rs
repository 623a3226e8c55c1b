//! The requests of operators to a server, which travel as JSON. Each of them can be repeated.

use super::standby::PromotionOrder;
use crate::archive::decisions::Promotion;
use kvorum_cluster::SettingValues;
use kvorum_node::StandbyStatus;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Returns a [`Role`]. With `wakes`, a standby looks for a new mark at once.
    Role { wakes: bool },
    /// To a standby. Returns the [`Promotion`] that the archive records.
    Claim(Claim),
    /// To each promoted server.
    Promote(PromotionOrder),
    /// To a member of the primary.
    Demote,
    /// Returns the time of the newest stored mark, if that records the current demotion.
    DemotedMark,
    /// Returns whether the cluster was demoted.
    Undo,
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

/// A promotion that is to be recorded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// It gives way to an earlier one of the same servers.
    pub promotion: Promotion,
    /// Whether the primary may have acknowledged writes after the mark.
    pub accepts_data_loss: bool,
}
