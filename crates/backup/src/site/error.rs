//! Why a server rejects a request about a standby or a demotion. Operators read these messages.

use crate::archive::Timestamp;
use serde::{Deserialize, Serialize};

/// It travels from the server to the operator's command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum SiteError {
    #[error("this server is not a standby")]
    NotStandby,
    #[error("this server belongs to no cluster")]
    NoCluster,
    #[error("this server archives no log, so no standby can follow it; set backup-to and backup-log")]
    NoArchive,
    #[error("the log archive is unavailable, or has no mark yet; see `kvorum cluster status`")]
    NoMark,
    #[error("the log archive does not show the primary as demoted, so the primary may have later writes")]
    MayLoseWrites,
    #[error("the newest mark of the log archive is {age_s} s old; see `kvorum cluster status`")]
    OldMark { age_s: u64 },
    #[error(
        "the primary has not answered this standby's probe, so the sites may use different buckets, and the primary \
         may have later writes"
    )]
    NotShared,
    #[error(
        "this cluster was promoted with --without-archive, and has not recorded that yet; repair the backup location"
    )]
    Unrecorded,
    #[error("the demotion was undone meanwhile")]
    Undone,
    #[error(
        "the standby at {} was promoted with the data of {}, and that cannot be withdrawn. If it is lost for good, see \
         \"The successor is lost\" in docs/recover/sites.md",
        .servers.join(", "), Timestamp(*.at_ms)
    )]
    AlreadyPromoted { servers: Vec<String>, at_ms: u64 },
    /// An error of the store or of the cluster.
    #[error("{0}")]
    Failed(String),
    /// The same, if the request may have taken effect.
    #[error("{0}")]
    Indefinite(String),
}

impl From<anyhow::Error> for SiteError {
    fn from(error: anyhow::Error) -> SiteError {
        error.downcast_ref().cloned().unwrap_or_else(|| SiteError::Failed(format!("{error:#}")))
    }
}
