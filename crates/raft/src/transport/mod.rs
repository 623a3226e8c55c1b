//! How servers reach each other: a [`Transport`] makes links to peers and passes incoming requests to an [`Inbound`].
//!
//! A link has three paths:
//! - *Control* carries urgent messages: heartbeats, votes, pre-votes, transfers. Requests are independent of each other
//!   and have a short deadline.
//! - *Append* carries entries: in order within a group, frames of all groups interleaved, many requests in flight. It
//!   is separate from control because a heartbeat that waited behind entries would cost the leader its lease.
//! - *Snapshot* carries long transfers that are not urgent. Requests are independent of each other, and may
//!   overtake each other.
//!
//! Contract of an implementation: a request is delivered at most once, and only to the server it is meant for. Appends
//! of one stream arrive in the order in which they were accepted, or not at all. Every accepted request gets an answer,
//! at the latest when the connection breaks. Queues are bounded. A request need not be delivered, because Raft repeats
//! it.
//!
//! [`TcpTransport`] is the real one. [`LocalNetwork`] connects hosts of one process and can cut them off from each
//! other.

mod book;
mod buffer;
mod census;
mod connect;
mod error;
mod framed;
mod frames;
mod guard;
mod inbound;
mod listener;
mod local;
mod reader;
mod relay;
mod replies;
mod tcp;

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kvorum_proto::{peer, raft};

pub use book::AddressBook;
pub use census::{LinkDirection, LinkStats};
pub use connect::Connector;
pub use error::{LinkError, MeetError, NoteError, WrongServer};
pub use guard::{Ends, PlaintextGuard};
pub use inbound::{Handshake, Identity, Inbound, NoteTaker};
pub use listener::{GrpcCaller, GrpcStream, PeerIncoming, peer_port_files};
pub use local::{LocalNetwork, LocalTransport, NetworkFaults};
pub use relay::{RELAY_TAKEN, open_relay};
pub use tcp::{PeerService, TcpConfig, TcpTransport};

pub(crate) use replies::{Asker, Replies};

/// Largest frame of entries, bytes. Larger requests are sent in parts, so that one group does not hold up another.
pub const FRAME_BYTES: usize = 256 << 10;

/// Largest entry, bytes. Larger values must be proposed in parts.
pub const ENTRY_BYTES: usize = 8 << 20;

/// Largest append request, bytes: one entry of the largest size, or several that are smaller together.
pub(crate) const APPEND_BYTES: usize = ENTRY_BYTES + FRAME_BYTES;

/// Makes links to peers.
pub trait Transport: Send + Sync + 'static {
    /// Sets the receiver of incoming requests, which also holds this server's identity. Called once, before any link is
    /// made.
    fn start(&self, inbound: Inbound);

    /// The link to a server at a peer address. The same server and address give the same link.
    fn link(&self, server: u64, addr: &str) -> Arc<dyn Link>;

    /// Stops reconnecting to the servers that have left, unless their links are still in use.
    fn release_links(&self, _has_left: &dyn Fn(u64) -> bool) {}

    /// Ends all links; requests in flight fail.
    fn stop(&self);
}

/// Sends requests to one peer.
pub trait Link: Send + Sync + 'static {
    /// Sends a request that does not wait behind entries; fails after `timeout` at the latest.
    fn control(
        &self,
        request: peer::ControlRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::ControlReply, LinkError>>;

    /// Sends a request and returns at once. If the request is larger than a frame or the connection is busy, the result is a [`Departure`].
    ///
    /// # Errors
    /// The request was not accepted, and there will be no answer.
    fn append(&self, request: Append, answer: Answer) -> Result<Option<Departure>, LinkError>;

    /// Sends a request about a snapshot: an offer, a piece or the end. Fails after `timeout` at the latest.
    fn snapshot(
        &self,
        request: peer::SnapshotRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::SnapshotReply, LinkError>>;
}

/// Sends an [`Append`] that could not leave at once. Its stream must send nothing else until this has completed, which keeps the order
/// and limits the stream to the speed of the connection. Dropping it abandons the request.
pub type Departure = BoxFuture<'static, ()>;

/// A request to append, with its destination.
#[derive(Clone, Debug)]
pub struct Append {
    /// Group id.
    pub group: u64,
    /// Id of the replica that gets the request.
    pub to: u64,
    /// Number of the sender's stream for this group.
    pub stream: u64,
    /// The request itself.
    pub request: raft::AppendRequest,
}

type OnAnswer = Box<dyn FnOnce(Result<raft::AppendReply, LinkError>) + Send>;

/// A function that gets the answer to an [`Append`]. It is called once, on any thread, and must not wait. If this value is dropped,
/// the function learns that the connection is lost.
pub struct Answer(Option<OnAnswer>);

impl Answer {
    pub(crate) fn new(
        function: impl FnOnce(Result<raft::AppendReply, LinkError>) + Send + 'static,
    ) -> Answer {
        Answer(Some(Box::new(function)))
    }

    /// Passes the answer on.
    pub fn give(mut self, answer: Result<raft::AppendReply, LinkError>) {
        if let Some(function) = self.0.take() {
            function(answer);
        }
    }

    /// Forgets the function without a call, because the request was not accepted.
    pub fn cancel(mut self) {
        self.0 = None;
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(function) = self.0.take() {
            function(Err(LinkError::interrupted("connection lost")));
        }
    }
}
