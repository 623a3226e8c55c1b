//! Pub/sub between servers: a message that a client published on this server goes to the subscribers of all others.
//!
//! Contract: each other server has a lane of its own, a queue that one task sends in order. So messages of a publisher arrive in the order in which it
//! published them, each at most once. While a server answers, no message for it is dropped: publishers wait when its lane is long. When it does not
//! answer, its lane fills up, and further messages for it are lost, because pub/sub keeps nothing. Every loss is counted.

mod driver;

use bytes::Bytes;
use kvorum_cluster::ServerId;
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

/// A message to the subscribers of a channel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Publication {
    /// The channel.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
    /// Whether the channel belongs to a shard (SPUBLISH).
    pub sharded: bool,
}

impl From<Publication> for rpc::Publication {
    fn from(Publication { channel, message, sharded }: Publication) -> rpc::Publication {
        rpc::Publication { channel, message, sharded }
    }
}

impl From<rpc::Publication> for Publication {
    fn from(rpc::Publication { channel, message, sharded }: rpc::Publication) -> Publication {
        Publication { channel, message, sharded }
    }
}

/// The lanes to the other servers, and the receiver of their messages.
#[derive(Default)]
pub(crate) struct Publisher {
    queues: Mutex<BTreeMap<ServerId, PeerQueue>>,
    /// Number of requests to other servers so far.
    sent: AtomicU64,
    /// Number of messages that may not have reached a server, once for each server.
    lost: AtomicU64,
    /// Whether the lane of a server that answers is long.
    lags: AtomicBool,
    subscribers: OnceLock<Box<dyn Fn(Publication) + Send + Sync>>,
    /// The latest request of each other server: the number of its start, and the number of the request.
    heard: Mutex<BTreeMap<u64, (u64, u64)>>,
}

pub(crate) struct PeerQueue {
    queue: mpsc::UnboundedSender<Publication>,
    state: Arc<PeerQueueState>,
}

#[derive(Default)]
struct PeerQueueState {
    /// Memory of the messages that wait.
    bytes: AtomicUsize,
    /// The server did not answer the last request.
    is_failing: AtomicBool,
}
