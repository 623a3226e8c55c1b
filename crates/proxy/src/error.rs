//! Why the proxy cannot use a server, and what its clients are told.

use kvorum_keyspace::Error;
use kvorum_resp::client::{ClientError, ErrorCode, ErrorReply};
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep};

/// The pause between attempts while a client waits.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The texts never contain a password.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum UpstreamError {
    #[error("{0}")]
    Broken(String),
    #[error("timed out")]
    Timeout,
    /// The server replied with an error, so the connection is still usable.
    #[error("{0}")]
    Rejected(ErrorReply),
    #[error("not a data port of Kvorum 0.4 or later")]
    Unsupported,
    #[error("the server requires TLS; set --upstream-tls or --upstream-cacert")]
    NeedsTls,
    #[error(transparent)]
    UnservedLevel(#[from] kvorum_cluster::UnservedLevel),
    #[error("the server belongs to a different cluster, {0}")]
    OtherCluster(String),
    #[error("the cluster was replaced by its standby; add the other site to --seeds")]
    Replaced,
    #[error(
        "cluster {0} accepts writes, but so does another one at the seeds; stop one of them, or remove its seeds"
    )]
    Ambiguous(String),
    #[error("the proxy has switched to its successor")]
    Retired,
    #[error("the server is partitioned from its cluster or lags behind it")]
    Stale,
    #[error("the user was deleted or disabled, or its password was changed")]
    Revoked,
    #[error("no server is connected")]
    NoServer,
}

impl UpstreamError {
    /// Interprets the failure of the first command on a connection.
    pub(super) fn of_first_reply(error: ClientError) -> UpstreamError {
        match error.reply().map(ErrorReply::code) {
            Some(ErrorCode::UnknownCommand | ErrorCode::NoAuth) => UpstreamError::Unsupported,
            Some(ErrorCode::TlsRequired) => UpstreamError::NeedsTls,
            _ => error.into(),
        }
    }

    /// Whether waiting for a failover cannot help.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self, UpstreamError::Revoked | UpstreamError::Retired)
    }
}

impl From<ClientError> for UpstreamError {
    fn from(error: ClientError) -> UpstreamError {
        error
            .reply()
            .cloned()
            .map_or_else(|| UpstreamError::Broken(error.to_string()), UpstreamError::Rejected)
    }
}

impl From<Elapsed> for UpstreamError {
    fn from(_: Elapsed) -> UpstreamError {
        UpstreamError::Timeout
    }
}

/// The reply to a command that did not run.
impl From<UpstreamError> for Error {
    fn from(error: UpstreamError) -> Error {
        Error::one_line(match error {
            UpstreamError::UnservedLevel(_) => format!("LOADING The proxy cannot use the cluster: {error}"),
            UpstreamError::Revoked => format!("NOAUTH Authentication required: {error}"),
            _ => format!("CLUSTERDOWN The proxy cannot reach the cluster: {error}"),
        })
    }
}

/// Paces the attempts of one command until its hold time is over.
pub(super) struct Retries {
    deadline: Instant,
}

impl Retries {
    pub(super) fn within(hold: Duration) -> Retries {
        Retries { deadline: Instant::now() + hold }
    }

    pub(super) fn are_over(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Waits for the next attempt, or returns the error if there is none.
    pub(super) async fn after(&self, error: UpstreamError) -> Result<(), UpstreamError> {
        if error.is_permanent() || self.are_over() {
            return Err(error);
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }
}
