//! The pub/sub messages that a batch produces. Sessions store them with its replies.

use bytes::Bytes;
use std::time::Duration;

/// How long a message waits for a server that does not answer.
pub const RESEND_TIME: Duration = Duration::from_secs(30);

/// The position of a message among those of its publisher.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct MessageId {
    /// Identifies one run of a server, one user of a proxy, or the Raft group of a shard.
    pub publisher: u64,
    /// Grows with each message.
    pub sequence: u64,
    /// The messages of this publisher arrive in sequence, so a repeated number is a duplicate.
    pub is_ordered: bool,
}

/// A message to the subscribers of a channel.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Publication {
    /// The channel.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
    /// Whether the channel belongs to a shard (SPUBLISH).
    pub sharded: bool,
    /// Assigned when the message is sent to subscribers.
    pub id: Option<MessageId>,
    /// If a batch has published it: a place in the batch's replies that belongs to the reply of its command.
    pub reply_offset: usize,
}
