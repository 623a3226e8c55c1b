//! Errors of the connections between servers, and of the requests that they carry.

use std::{io, sync::Arc, time::Duration};

use crate::types::Malformed;

/// Why a request got no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    /// Definite: the request did not reach the peer.
    #[error("not connected: {0}")]
    NotSent(Arc<str>),
    /// Indefinite: the exchange failed when the request may have arrived.
    #[error("request interrupted: {0}")]
    Interrupted(Arc<str>),
    /// Indefinite: no reply arrived in time.
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
}

impl LinkError {
    pub(crate) fn not_sent(reason: impl Into<Arc<str>>) -> LinkError {
        LinkError::NotSent(reason.into())
    }

    pub(crate) fn interrupted(reason: impl Into<Arc<str>>) -> LinkError {
        LinkError::Interrupted(reason.into())
    }
}

/// Why [`Host::note`](crate::Host::note) failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum NoteError {
    /// The peer did not reply.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The peer replied with this error message.
    #[error("{0}")]
    Rejected(String),
}

/// A request is addressed to another server or cluster.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "this is server {} of cluster {}, not server {} of cluster {}",
    own.0, own.1, addressed.0, addressed.1
)]
pub struct WrongServer {
    pub(super) own: (u64, Arc<str>),
    pub(super) addressed: (u64, Arc<str>),
}

impl From<WrongServer> for LinkError {
    fn from(error: WrongServer) -> LinkError {
        LinkError::not_sent(error.to_string())
    }
}

/// Why another server is not trusted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MeetError {
    /// The server lost data that it had acknowledged.
    #[error("{0}")]
    Forgot(String),
    /// The versions of the two servers cannot work together.
    #[error("{0}")]
    Incompatible(String),
    /// The server cannot be judged now.
    #[error("handshake failed: {0}")]
    Failed(String),
}

/// Why a framed connection could not be opened, or has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Handshake(#[from] MeetError),
    #[error(transparent)]
    WrongServer(#[from] WrongServer),
    /// The accepting side ended the handshake with this message.
    #[error("{0}")]
    Refused(String),
    #[error("handshake timed out")]
    HandshakeTimeout,
    #[error("unsupported protocol version")]
    UnsupportedProtocol,
    #[error("the peer belongs to no cluster yet, or its version has no handshake")]
    NoGreeting,
    #[error("too much data in incomplete requests")]
    Overrun,
    #[error("message too large: {0} bytes")]
    MessageTooLarge(usize),
    #[error("closed by the peer")]
    Closed,
    #[error("keepalive timed out")]
    KeepaliveTimeout,
    #[error("cannot write to the peer")]
    WriteFailed,
    #[error("this server has joined a cluster; the peer must reconnect")]
    IdentityChanged,
    #[error("shutting down")]
    Shutdown,
}
