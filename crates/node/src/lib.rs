//! The Kvorum database as a library: one server of a cluster, without any client protocol.
//!
//! A [`Node`] keeps its identity and log in a directory, talks to its peers, follows the topology and opens a
//! [`Shard`] for each replica that the topology puts on it. Callers hand a shard [`Batch`]es of commands and
//! get replies through a [`ReplySink`]; they ask the [`kvorum_cluster::View`] where a command belongs.
//!
//! Guarantee: when the replies of a batch arrive, a majority holds its writes, as durably as the cluster is configured.
//! An error is definite (the batch did not run) or indefinite (the batch may have run).
//!
//! Functions that start, stop or administer a node return boxed futures. The compiler then builds their bodies once,
//! not again in each crate that awaits them.

mod admin;
mod applying;
mod balance;
mod batch;
mod budget;
mod cancellation;
mod checks;
mod clock;
mod company;
mod config;
mod console;
mod contact;
mod endpoint;
mod failure;
mod forward;
mod gather;
mod handover;
mod identity;
mod liveness;
mod long_scripts;
mod mail;
mod membership;
mod meta;
mod metrics;
mod new_directory;
mod node;
mod old_data;
mod platform;
mod proposer;
mod publish;
mod ready;
mod recovery;
mod renewal;
mod replica;
mod room;
mod running;
mod shard;
mod small_file;
mod state_lock;
mod stopwatch;
mod submission;
#[cfg(test)]
mod testing;
mod timeline;
mod topology_file;
mod upgrade;
mod upload;
mod versions;
mod views;

pub use admin::{
    AdminClient, AdminError, ClusterStatus, CreateCluster, Created, Description, ReplicaStatus, ServerStatus,
    ShardStatus,
};
pub use applying::Interrupted;
pub use batch::{Batch, ReplySink};
pub use clock::{SystemTimeSource, TimeSource};
pub use config::{CHUNK_BYTES, LEADER_CALM, NodeConfig, ReadMode, Timing};
pub use console::{AnswersConsole, TransferReason};
pub use contact::{Answer, Call, CallError, Contact};
pub use failure::{Failure, StartError};
pub use forward::{ForwardError, ForwardedReplies, RunsForwarded};
pub use handover::HandoverError;
pub use identity::IdentityError;
pub use kvorum_raft::metrics::{Buckets, Metrics};
pub use kvorum_raft::wal::WalConfig;
pub use kvorum_raft::{Role, Status, copying, next_turn, peer_port_files};
pub use kvorum_raft::{SnapshotConfig, SnapshotError, SnapshotStats};
pub use mail::{Served, Waiter};
pub use new_directory::{NewDirectory, WriteError};
pub use node::{Node, ServerIdentity};
pub use old_data::OldData;
pub use platform::{Observer, Platform, boot_id};
pub use publish::Publication;
pub use recovery::{Cut, RecoverError, RecoveredShard, Recovery, recover};
pub use renewal::FormerPlace;
pub use replica::Audience;
pub use running::RunningError;
pub use shard::{ReadError, Shard};
pub use submission::SubmitError;
pub use timeline::{Peer, TIMELINE_LENGTH, TimelineEvent};
pub use versions::Build;
