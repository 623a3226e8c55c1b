//! The link protocol, which routers and leaders share. `docs/internals/links.md` describes its format.
//!
//! Decoding accepts arbitrary bytes. It checks the format only: the leader validates the commands.

mod fields;
mod frame;
mod request;
mod response;
mod socket;
#[cfg(test)]
mod tests;

pub use frame::{Frame, FrameReader, FrameWriter, PART_BYTES, SizeLimit, metered};
pub use request::{BatchRequest, Request};
pub use response::{Response, ShardClock, Status};
pub use socket::{ByteStream, LinkSocket, LinkStream};

/// The version of the protocol: the argument of `KVORUM LINK`.
pub const LINK_VERSION: u32 = 1;

/// A batch can follow only one in a lane below this, which bounds what a leader remembers.
pub const CHAINED_LANES: u32 = 1024;

/// Identifies one transmission of a batch. Numbers start at 1, and a link never repeats one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Tag {
    /// The lane, which carries one batch at a time.
    pub lane: u32,
    /// The batch number.
    pub number: u64,
}

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The other side violated the protocol.
    #[error("Protocol error: invalid link {0}")]
    Invalid(&'static str),
    /// The other side sent this error.
    #[error("the server closed the link: {0}")]
    Rejected(String),
    /// The other side stopped answering or reading.
    #[error("the link timed out")]
    Timeout,
    /// This process has stalled, so the frames that it has not sent yet may be outdated.
    #[error("the process has stalled")]
    Stalled,
    /// The buffers do not fit into the memory for clients.
    #[error("the link's buffers exceed maxmemory-clients")]
    OutOfMemory,
    /// The connection failed or was closed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
