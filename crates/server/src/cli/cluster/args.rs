//! Arguments of the subcommands in `create`, `status` and `members`. The doc comments are the `--help` texts.

use kvorum_cluster::{Durability, Mode};

/// Arguments of `kvorum cluster create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// The servers, each by host and peer port (its base port + 98)
    #[arg(long, value_name = "HOST:PEERPORT,…", value_delimiter = ',', required = true)]
    pub(super) servers: Vec<String>,
    /// Number of shards [default: 3, and 1 in standalone mode]
    #[arg(long, value_name = "N")]
    pub(super) shards: Option<u16>,
    /// Replicas of each shard, the leader included [default: 3, or one per server until there are three]
    #[arg(long, value_name = "N")]
    pub(super) replicas: Option<u16>,
    /// When a write is acknowledged: when a majority has it on disk (quorum-fsync) or in the kernel's memory
    /// (quorum-memory); none is for one server only
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none", default_value = "quorum-fsync")]
    pub(super) durability: Durability,
    /// Interface for clients: Redis Cluster (cluster), or one plain Redis with one shard (standalone)
    #[arg(long, value_name = "cluster|standalone", default_value = "cluster")]
    pub(super) mode: Mode,
    /// If the servers form a cluster already, report it and do nothing
    #[arg(long)]
    pub(super) if_needed: bool,
    /// With --if-needed: make a cluster that exists already require TLS between its servers, as `kvorum cluster secure` does
    #[arg(long, requires = "if_needed")]
    pub(super) secure: bool,
}

/// Arguments of `kvorum cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

/// Arguments of `kvorum cluster handover` and `prefer`.
#[derive(Debug, clap::Args)]
pub(crate) struct HandoverArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Number of the shard
    #[arg(long, value_name = "N")]
    pub(super) shard: u16,
    /// The replica that is to lead, by its client address [default: the follower that lags least]
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) to: Option<String>,
}

/// Arguments of `kvorum cluster join`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// The server that joins, by the host and peer port at which the server above reaches it
    #[arg(long, value_name = "HOST:PEERPORT")]
    pub(super) new: String,
    /// Leave replicas and preferred leaders where they are
    #[arg(long)]
    pub(super) no_rebalance: bool,
}

/// Arguments of `kvorum cluster leave`.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Number of the server that leaves
    #[arg(long, value_name = "N")]
    pub(super) id: u64,
    /// Remove replicas that no other server can take, as long as one replica of the shard is left
    #[arg(long)]
    pub(super) fewer_replicas: bool,
}

/// Arguments of `kvorum cluster remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Number of the server that is gone
    #[arg(long, value_name = "N")]
    pub(super) id: u64,
}

/// Arguments of `kvorum cluster secure`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
}

/// Arguments of `kvorum cluster replicas`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicasArgs {
    /// A server of the cluster, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Number of replicas, the leader included, if there are enough servers; 0 to keep the present number
    #[arg(long, value_name = "N")]
    pub(super) count: u16,
}

/// Arguments of `kvorum cluster trust-log`.
#[derive(Debug, clap::Args)]
pub(crate) struct TrustLogArgs {
    /// The server whose logs you trust, by host and peer port
    #[arg(long, value_name = "HOST:PEERPORT")]
    pub(super) server: String,
    /// The shard whose log you trust, or all for every log that is in doubt on this server
    #[arg(long, value_name = "N|all")]
    pub(super) shard: String,
    /// Accept that acknowledged writes are lost if they are in none of the remaining logs
    #[arg(long, required = true)]
    pub(super) accept_data_loss: bool,
}
