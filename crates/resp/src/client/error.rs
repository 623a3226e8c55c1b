//! Client errors, and the classification of a server's error replies.

use std::io;

use bytes::Bytes;

use super::MAX_REPLY_DEPTH;

/// Why a command failed. The connection remains usable only if the error has a [reply](Self::reply).
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No connection was established, so the command did not run.
    #[error("cannot connect: {0}")]
    NotSent(io::Error),
    /// The server replied with an error.
    #[error(transparent)]
    Rejected(ErrorReply),
    /// The command may or may not have run.
    #[error(transparent)]
    UnknownOutcome(#[from] Interruption),
}

impl ClientError {
    /// The server's error reply, if it sent one.
    pub fn reply(&self) -> Option<&ErrorReply> {
        match self {
            Self::Rejected(reply) | Self::UnknownOutcome(Interruption::Reported(reply)) => Some(reply),
            Self::NotSent(_) | Self::UnknownOutcome(_) => None,
        }
    }
}

impl From<ErrorReply> for ClientError {
    fn from(reply: ErrorReply) -> ClientError {
        match reply.code() {
            ErrorCode::Unknown => Interruption::Reported(reply).into(),
            _ => ClientError::Rejected(reply),
        }
    }
}

impl From<DecodeError> for ClientError {
    fn from(error: DecodeError) -> ClientError {
        Interruption::Decode(error).into()
    }
}

/// Why the outcome of a command is unknown.
#[derive(Debug, thiserror::Error)]
pub enum Interruption {
    /// Writing failed or timed out. Part of a pipeline may have arrived.
    #[error("cannot send the request: {0}")]
    Write(io::Error),
    /// Reading failed or timed out.
    #[error("cannot read the reply: {0}")]
    Read(io::Error),
    /// The connection ended before the reply was complete.
    #[error("connection closed by the server")]
    Closed,
    /// The reply cannot be decoded.
    #[error(transparent)]
    Decode(DecodeError),
    /// The server replied with [`ErrorCode::Unknown`].
    #[error(transparent)]
    Reported(ErrorReply),
}

/// Why a reply cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes violate the protocol.
    #[error("the reply is not valid RESP")]
    Malformed,
    /// A line exceeds this limit, in bytes.
    #[error("a line of the reply exceeds {0} bytes")]
    LineTooLong(usize),
    /// The reply exceeds this limit, in bytes.
    #[error("the reply exceeds {0} bytes")]
    TooLarge(usize),
    /// The reply exceeds [`MAX_REPLY_DEPTH`].
    #[error("the reply is nested more than {MAX_REPLY_DEPTH} levels deep")]
    TooDeep,
}

/// An error reply without its leading `-`. It may quote arguments, so it is not always UTF-8.
#[derive(Clone, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[error("{}", String::from_utf8_lossy(.0))]
pub struct ErrorReply(Bytes);

impl ErrorReply {
    /// Copies a message that starts with its error code.
    pub fn new(message: &[u8]) -> ErrorReply {
        ErrorReply(Bytes::copy_from_slice(message))
    }

    /// The message, including its error code.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Classifies the error by its first word or, where that is ambiguous, by the start of its message.
    pub fn code(&self) -> ErrorCode<'_> {
        let mut words = self.0.splitn(2, |byte| *byte == b' ');
        let code = words.next().unwrap_or_default();
        let detail = words.next().unwrap_or_default();
        match code {
            b"BUSY" => ErrorCode::Busy,
            b"CLUSTERDOWN" => ErrorCode::ClusterDown,
            b"LOADING" => ErrorCode::Loading,
            b"MASTERDOWN" => ErrorCode::MasterDown,
            b"MOVED" => ErrorCode::Moved,
            b"NOAUTH" => ErrorCode::NoAuth,
            b"NOMASTERLINK" => ErrorCode::NoMasterLink,
            b"NOPERM" => ErrorCode::NoPerm,
            b"READONLY" => ErrorCode::ReadOnly,
            b"TRYAGAIN" => ErrorCode::TryAgain,
            b"UNKNOWN" => ErrorCode::Unknown,
            b"WRONGTYPE" => ErrorCode::WrongType,
            b"DENIED" if detail.starts_with(b"This server requires TLS") => ErrorCode::TlsRequired,
            b"ERR" if detail.starts_with(b"This instance has cluster support disabled") => {
                ErrorCode::ClusterDisabled
            }
            b"ERR" if detail.starts_with(b"unknown") => ErrorCode::UnknownCommand,
            other => ErrorCode::Other(other),
        }
    }

    /// The `HOST:PORT` of a `MOVED` redirect.
    pub fn moved_to(&self) -> Option<&str> {
        std::str::from_utf8(self.0.strip_prefix(b"MOVED ")?).ok()?.split(' ').nth(1)
    }
}

/// The kinds of error reply that callers act on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorCode<'a> {
    /// A script is running.
    Busy,
    /// The shard has no leader.
    ClusterDown,
    /// The server is loading its data.
    Loading,
    /// The replica has lost its master and does not serve stale data.
    MasterDown,
    /// Another node serves the slot.
    Moved,
    /// The client must authenticate first.
    NoAuth,
    /// The replica cannot be replicated while it is disconnected from its master.
    NoMasterLink,
    /// The user lacks a permission.
    NoPerm,
    /// A write was sent to a replica.
    ReadOnly,
    /// The slot is being migrated.
    TryAgain,
    /// Kvorum cannot tell whether the write was committed.
    Unknown,
    /// The key holds a different type.
    WrongType,
    /// The port accepts only TLS connections.
    TlsRequired,
    /// The server is not in cluster mode.
    ClusterDisabled,
    /// The command or subcommand does not exist.
    UnknownCommand,
    /// Any other error, with its first word.
    Other(&'a [u8]),
}
