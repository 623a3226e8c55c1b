//! Converts pub/sub messages to and from the form in which servers send them.

use kvorum_proto::admin as rpc;
use kvorum_replica::{MessageId, Publication};

pub(crate) fn encode(Publication { channel, message, sharded, id, .. }: Publication) -> rpc::Publication {
    rpc::Publication { channel, message, sharded, id: id.map(encode_id), ..Default::default() }
}

pub(crate) fn decode(
    rpc::Publication { channel, message, sharded, id, .. }: rpc::Publication,
) -> Publication {
    Publication { channel, message, sharded, id: id.map(decode_id), reply_offset: 0 }
}

pub(crate) fn encode_id(MessageId { publisher, sequence, is_ordered }: MessageId) -> rpc::MessageId {
    rpc::MessageId { publisher, sequence, is_ordered }
}

pub(crate) fn decode_id(rpc::MessageId { publisher, sequence, is_ordered }: rpc::MessageId) -> MessageId {
    MessageId { publisher, sequence, is_ordered }
}
