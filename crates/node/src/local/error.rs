//! Why a server cannot start, and why it stops by itself.

use crate::data_dir::identity::IdentityError;
use crate::data_dir::running::RunningError;
use kvorum_raft::HostError;
use kvorum_raft::wal::WalError;
use std::io;

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The identity file is damaged or unreadable, or its log is missing.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// It is not known which logs can be trusted.
    #[error(transparent)]
    Running(#[from] RunningError),
    /// The log cannot be opened.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The Raft host cannot start.
    #[error(transparent)]
    Host(#[from] HostError),
    /// Nothing protects the peer port.
    #[error(transparent)]
    PeerPort(crate::control::Rejection),
    /// The peer port is taken, or the data directory unusable.
    #[error("{what}: {source}")]
    Io {
        /// The action that failed.
        what: String,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl StartError {
    /// Whether the data directory lacks data that it had. A later start would fail in the same way.
    pub(crate) fn is_loss(&self) -> bool {
        match self {
            StartError::Identity(error) => matches!(error, IdentityError::LogGone { .. }),
            StartError::Running(error) => matches!(error, RunningError::Lost { .. }),
            StartError::Wal(error) => error.is_loss(),
            StartError::Host(_) | StartError::PeerPort(_) | StartError::Io { .. } => false,
        }
    }
}

/// Why a server stops by itself.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Failure {
    /// The log failed, so the state of the disk is unknown.
    #[error("the log failed: {0}")]
    Log(String),
    /// The server found a fault that its next start detects and repairs.
    #[error("restart required: {0}")]
    StartAgain(String),
}
