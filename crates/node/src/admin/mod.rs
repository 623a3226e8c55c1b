//! Administration over the peer port: the client, the service that answers operators and other servers, and the status
//! of a cluster.

mod client;
pub(crate) mod recover;
mod secure;
mod service;
mod status;

pub use client::{AdminClient, AdminError};
pub(crate) use service::AdminService;
pub use status::{ClusterStatus, Description, ReplicaStatus, ServerStatus, ShardStatus};

use kvorum_cluster::{Durability, Mode};
use std::time::Duration;

/// Time-out of a request to another server.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The layout of a new cluster, as given to `kvorum cluster create`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreateCluster {
    /// `host:port` of every server's peer listener. The first server gets number 1.
    pub servers: Vec<String>,
    /// Number of shards.
    pub shards: u16,
    /// Replicas per shard, at most the number of servers.
    pub replicas: u16,
    /// Whether clients see a Redis Cluster or a single Redis.
    pub mode: Mode,
    /// When a write counts as durable.
    pub durability: Durability,
    /// Number of databases (1 in a Redis Cluster).
    pub databases: u16,
}

/// A new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Created {
    /// The cluster's id.
    pub cluster_id: String,
    /// Peer addresses of the servers that have not been adopted yet. The other servers adopt them when they answer.
    pub late: Vec<String>,
}
