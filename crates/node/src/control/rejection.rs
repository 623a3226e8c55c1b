//! The reasons for which a server rejects a control-plane request. Operators read these messages.

use super::PlanError;
use crate::control::version::{Build, IncompatibleVersion};
use kvorum_cluster::recount::OverLimit;
use kvorum_cluster::spread::LeaveError;
use kvorum_cluster::{
    MetaRefusal, ParseAddressError, ParseDurabilityError, ParseModeError, ReplicaId, ServerId, ShardId,
    UnservedLevel, VersionOf, needs_upgrade,
};
use kvorum_replica::LeaderTransferError;

/// Why a request was rejected. It had no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Rejection {
    // Invalid requests
    #[error("malformed request: {0}")]
    Malformed(String),
    #[error("{name} {value} is out of range")]
    OutOfRange { name: &'static str, value: u32 },
    #[error("the request is too large: {0} bytes")]
    TooLarge(usize),
    #[error(transparent)]
    Address(#[from] ParseAddressError),
    #[error(transparent)]
    Mode(ParseModeError),
    #[error(transparent)]
    Durability(ParseDurabilityError),
    #[error("there is no server {0}")]
    UnknownServer(ServerId),
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),

    // The wrong receiver
    #[error("this server belongs to no cluster")]
    NoCluster,
    #[error("the request is addressed to another cluster")]
    WrongCluster,
    #[error("the request is addressed to another server")]
    WrongServer,
    #[error("the server's version does not support this request")]
    Unsupported,
    #[error("this server has no cluster secret")]
    NoSecret,
    #[error("{0}; all servers must run with the cluster's secret")]
    TlsUnreachable(String),
    #[error(transparent)]
    Denied(super::Denial),
    #[error(
        "the peer port of {addr} is open to other machines, so all servers need a cluster secret: create it with \
         `kvorum secret`, and set cluster-secret-file. If all servers run on one machine, you can set peer-bind and \
         peer-host to 127.0.0.1 instead"
    )]
    NeedsSecret { addr: String },

    // Creating a cluster and adding servers. `server` names the subject, such as "server 10.0.0.1:7098".
    #[error("a cluster needs at least one server")]
    NoServers,
    #[error("duplicate server {addr}")]
    DuplicateServer { addr: String },
    #[error("the request must be sent to one of the new cluster's servers")]
    CreatorNotListed,
    #[error("{server} already belongs to cluster {cluster}")]
    AlreadyMember { server: String, cluster: String },
    #[error(
        "{server} is waiting to rejoin cluster {cluster}; it needs an empty data directory to join \
         another one"
    )]
    AwaitingRejoin { server: String, cluster: String },
    #[error(
        "cluster {cluster} has a member at {addr}; to create a new cluster there, stop that cluster or \
         remove the member, then restart this server"
    )]
    AddressClaimed { addr: String, cluster: String },
    #[error("{server} has restore-from set; remove the setting to create an empty cluster")]
    AwaitingRestore { server: String },
    #[error(
        "{addr} runs with standalone, and would start a second, empty cluster if it lost its disk; restart it with \
         standalone = false and the same dir and ports before you add servers"
    )]
    StandaloneMember { addr: String },
    #[error("server {addr} (ID {id}) has left this cluster; it needs an empty data directory to join again")]
    FormerMember { addr: String, id: ServerId },
    #[error(
        "that address belongs to server {0}, which has lost its data directory or was replaced. If \
         server {0} is permanently lost, remove it first"
    )]
    AddressInUse(ServerId),

    // Removing servers and replacing replicas
    #[error("server {0} is down and cannot hand over its replicas; use `kvorum cluster remove`")]
    ServerDown(ServerId),
    #[error("server {0} is up; use `kvorum cluster leave`")]
    ServerUp(ServerId),
    #[error("server {0} cannot leave: {1}")]
    CannotLeave(ServerId, LeaveError),
    #[error("server {server} cannot be removed: {reason}")]
    CannotRemove { server: ServerId, reason: String },
    #[error("replica {replica} of shard {shard} is not on server {server}")]
    ReplicaElsewhere { shard: ShardId, replica: ReplicaId, server: ServerId },
    #[error("the shard has no other replica")]
    LastReplica,
    #[error("shard {0} has no leader on another server")]
    NoOtherLeader(ShardId),
    #[error("cannot rejoin: the cluster has no other server")]
    LastServer,
    #[error("this server has no distrusted log")]
    NoLogInDoubt,
    #[error("this server has no distrusted log of shard {0}")]
    ShardLogNotInDoubt(ShardId),

    // Upgrades
    #[error(transparent)]
    Version(#[from] Box<IncompatibleVersion>),
    #[error("server {server} runs version {build}: start it with {} first", VersionOf(*level))]
    NotUpgraded { server: ServerId, build: Build, level: u16 },
    #[error(
        "server {0} does not report its version: start it, or remove it with \
         `kvorum cluster remove --id {0}`"
    )]
    VersionUnknown(ServerId),
    #[error(
        "server {0} does not answer: start it with this version, or continue without it with \
         `kvorum cluster upgrade --finish`"
    )]
    AbsentFromOldCluster(ServerId),
    #[error(transparent)]
    UnservedLevel(#[from] UnservedLevel),
    #[error("{0}. To proceed anyway, run `kvorum cluster upgrade --finish --allow-over-limit`")]
    OverLimit(OverLimit),
    #[error("{}", needs_upgrade(*level).trim_start_matches("ERR "))]
    NeedsUpgrade { level: u16 },
    #[error("the clock of shard {0} is unknown; try again when the shard has a leader")]
    ClockUnknown(ShardId),

    // Resharding
    #[error("at least one shard must be added")]
    NoShardsToAdd,
    #[error(
        "{cause}. Shard {shard} was added before that, and has no slots; `add-shard` fills it instead of adding another"
    )]
    PartlyAdded { shard: ShardId, cause: String },
    #[error(
        "a slot migration is in progress: wait with `kvorum cluster moves --wait`, or run \
         `kvorum cluster moves --cancel`"
    )]
    MigrationInProgress,
    #[error(transparent)]
    Plan(PlanError),
    #[error(transparent)]
    Recovery(crate::control::RecoveryRejection),

    #[error(transparent)]
    Topology(MetaRefusal),
    #[error(transparent)]
    Transfer(LeaderTransferError),
    /// The message of another server.
    #[error("{0}")]
    Remote(String),
}

impl Rejection {
    pub(crate) fn malformed(error: impl std::fmt::Display) -> Rejection {
        Rejection::Malformed(error.to_string())
    }
}
