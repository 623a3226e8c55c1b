//! Arguments of the subcommands in `create`, `status` and `members`. The doc comments are the `--help` texts.

use kvorum_cluster::{Durability, Mode};

/// Arguments of `kvorum cluster create`.
#[derive(Debug, clap::Args)]
pub(crate) struct CreateArgs {
    /// Peer addresses of the servers (the peer port is the base port + 98)
    #[arg(long, value_name = "HOST:PEERPORT,…", value_delimiter = ',', required = true)]
    pub(super) servers: Vec<String>,
    /// Number of shards [default: 3, or 1 in standalone mode]
    #[arg(long, value_name = "N")]
    pub(super) shards: Option<u16>,
    /// Replicas per shard, including the leader [default: one per server, up to 3]
    #[arg(long, value_name = "N")]
    pub(super) replicas: Option<u16>,
    /// Acknowledge a write once a majority has it on disk (quorum-fsync) or in the page cache
    /// (quorum-memory); none requires a single server
    #[arg(long, value_name = "quorum-fsync|quorum-memory|none", default_value = "quorum-fsync")]
    pub(super) durability: Durability,
    /// Whether clients see a Redis Cluster or a standalone Redis server
    #[arg(long, value_name = "cluster|standalone", default_value = "cluster")]
    pub(super) mode: Mode,
    /// Succeed without changes if the servers already form a cluster
    #[arg(long)]
    pub(super) if_needed: bool,
    /// With --if-needed, require TLS between the servers of an existing cluster, like `kvorum cluster secure`
    #[arg(long, requires = "if_needed")]
    pub(super) secure: bool,
}

/// Arguments of `kvorum cluster status`.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Print JSON instead of a table
    #[arg(long)]
    pub(super) json: bool,
}

/// Arguments of `kvorum cluster handover` and `prefer`.
#[derive(Debug, clap::Args)]
pub(crate) struct HandoverArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Shard ID
    #[arg(long, value_name = "N")]
    pub(super) shard: u16,
    /// Client address of the new leader [default: the follower with the least lag]
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) to: Option<String>,
}

/// Arguments of `kvorum cluster join`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Peer address of the new server, as reachable from --server
    #[arg(long, value_name = "HOST:PEERPORT")]
    pub(super) new: String,
    /// Keep the new server as a spare: do not rebalance replicas and preferred leaders onto it
    #[arg(long)]
    pub(super) no_rebalance: bool,
}

/// Arguments of `kvorum cluster leave`.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaveArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// ID of the server to decommission
    #[arg(long, value_name = "N")]
    pub(super) id: u64,
    /// Drop replicas that no other server can host, as long as each shard keeps at least one
    #[arg(long)]
    pub(super) fewer_replicas: bool,
    #[command(flatten)]
    pub(super) consent: super::placement::ZoneConsent,
}

/// Arguments of `kvorum cluster remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct RemoveArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// ID of the failed server
    #[arg(long, value_name = "N")]
    pub(super) id: u64,
    #[command(flatten)]
    pub(super) consent: super::placement::ZoneConsent,
}

/// Arguments of `kvorum cluster secure`.
#[derive(Debug, clap::Args)]
pub(crate) struct ServerArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
}

/// Arguments of `kvorum cluster replicas`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicasArgs {
    /// Any address of a server (host, host:port or URL), or a comma-separated list to try in order
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7198")]
    pub(super) server: String,
    /// Replicas per shard, including the leader; 0 keeps the current number
    #[arg(long, value_name = "N")]
    pub(super) count: u16,
    #[command(flatten)]
    pub(super) consent: super::placement::ZoneConsent,
}

/// Arguments of `kvorum cluster trust-log`.
#[derive(Debug, clap::Args)]
pub(crate) struct TrustLogArgs {
    /// Any address of the server whose logs to trust
    #[arg(long, value_name = "ADDRESS")]
    pub(super) server: String,
    /// Shard ID, or `all` for every distrusted log on the server
    #[arg(long, value_name = "N|all")]
    pub(super) shard: String,
    /// Confirm that acknowledged writes missing from all remaining logs will be lost
    #[arg(long, required = true)]
    pub(super) accept_data_loss: bool,
}
