//! What a router needs from the process that runs it.

use crate::batch::ShardBatch;
use crate::replies::{Message, Outcome};
use crate::view::LeaderView;
use crate::wire::LinkStream;
use futures::future::BoxFuture;
use kvorum_cluster::{ServerId, ShardId, ShardPosition};
use kvorum_resp::BufferMeter;
use std::time::Duration;

/// Connects a router to leaders, and provides its limits. No method may call the router.
pub trait Transport: Send + Sync + 'static {
    /// Connects and authenticates. The router applies a timeout. Dropping the stream should reset the connection,
    /// or the kernel could deliver a write long after the router has given up on it.
    fn connect(
        &self,
        shard: ShardId,
        leader: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>>;

    /// Connects to a follower, to ask it who leads. A failure must have no other effect.
    fn connect_witness(
        &self,
        shard: ShardId,
        follower: &LeaderView,
    ) -> BoxFuture<'static, Result<LinkStream, ConnectError>> {
        self.connect(shard, follower)
    }

    /// The server that this process is. Its leaders need no witnesses, because they are as near to their followers.
    fn server(&self) -> Option<ServerId> {
        None
    }

    /// How long batches wait for a leader.
    fn hold_time(&self) -> Duration;

    /// A meter for one large reply. Dropping it must release its memory.
    fn meter(&self) -> Box<dyn BufferMeter>;

    /// Publishes the messages of a batch whose client has left.
    fn publish(&self, messages: Vec<Message>);

    /// Runs a read-only batch if this process leads the shard, and nothing has to wait.
    fn read_locally(&self, _shard: ShardId, _batch: &ShardBatch) -> Option<Outcome> {
        None
    }

    /// How far the shard has come, if this process leads it.
    fn local_position(&self, _shard: ShardId) -> Option<ShardPosition> {
        None
    }
}

/// Why a link could not be connected.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The router tries again.
    #[error(transparent)]
    Unreachable(#[from] std::io::Error),
    /// The waiting batches get this error reply.
    #[error("{0}")]
    Refused(String),
}

/// Receives the pushes of a subscription. It is called before any later reply of the same link is delivered,
/// and must not block.
pub trait PushListener: Send + Sync {
    /// A leader has pushed this payload.
    fn push(&self, payload: &[u8]);

    /// Pushes may have been lost. Called when a session ends, and again when the subscription is restored.
    fn lost(&self);
}
