//! The tools of operators: the client of the peer port and its reports, backups, and the offline recovery of data
//! directories. The service that answers the client needs the whole server, so it belongs to [`node`](crate::node).

pub(crate) mod backup;
pub(crate) mod client;
mod failover;
pub(crate) mod new_directory;
pub(crate) mod recover;
pub(crate) mod secure;
pub(crate) mod status;

pub(crate) use backup::BackupContext;
pub use backup::{BackupCut, BackupError, BackupProgress};
pub use client::{AdminClient, AdminError, BackupParts};
pub use failover::FailoverClient;
pub use status::{ClusterStatus, Description, ReplicaStatus, ServerStatus, ShardStatus};

use kvorum_cluster::{DEFAULT_REPLICAS, Durability, Mode};
use std::time::Duration;

/// Time-out of a request to another server.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The layout of a new cluster, as given to `kvorum cluster create`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreateCluster {
    /// `host:port` of every server's peer listener. The first server gets number 1.
    pub servers: Vec<String>,
    /// Number of shards.
    pub shards: u16,
    /// Replicas per shard, at most the number of servers.
    pub replicas: u16,
    /// Nobody chose `replicas`, so the count grows with the cluster.
    pub default_replicas: bool,
    /// Whether clients see a Redis Cluster or a single Redis.
    pub mode: Mode,
    /// When a write counts as durable.
    pub durability: Durability,
    /// Number of databases (1 in a Redis Cluster).
    pub databases: u16,
    /// A setting asks for the cluster, and no operator, so a lost disk may be the cause.
    pub is_automatic: bool,
}

impl CreateCluster {
    /// A cluster of these servers, with the defaults for all that is not given.
    pub fn new(
        servers: Vec<String>,
        mode: Mode,
        durability: Durability,
        shards: Option<u16>,
        replicas: Option<u16>,
    ) -> CreateCluster {
        // As in Redis: one database in a cluster, sixteen in a single server.
        let (usual_shards, databases) = if mode == Mode::Cluster { (3, 1) } else { (1, 16) };
        let default_replicas = replicas.is_none();
        let replicas = replicas.unwrap_or(servers.len().min(DEFAULT_REPLICAS.into()) as u16);
        CreateCluster {
            servers,
            shards: shards.unwrap_or(usual_shards),
            replicas,
            default_replicas,
            mode,
            durability,
            databases,
            is_automatic: false,
        }
    }
}

/// A new cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Created {
    /// The cluster's id.
    pub cluster_id: String,
    /// Peer addresses of the servers that have not been adopted yet. The other servers adopt them when they answer.
    pub late: Vec<String>,
}
