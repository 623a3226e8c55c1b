//! The pub/sub messages that a batch produces. Sessions store them with its replies.

use bytes::Bytes;
use kvorum_proto::admin::{self as rpc, MessageId};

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

impl From<Publication> for rpc::Publication {
    fn from(Publication { channel, message, sharded, id, .. }: Publication) -> rpc::Publication {
        rpc::Publication { channel, message, sharded, id, ..Default::default() }
    }
}

impl From<rpc::Publication> for Publication {
    fn from(rpc::Publication { channel, message, sharded, id, .. }: rpc::Publication) -> Publication {
        Publication { channel, message, sharded, id, reply_offset: 0 }
    }
}
