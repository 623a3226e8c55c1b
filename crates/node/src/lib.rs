//! The Kvorum database as a library: one server of a cluster, without any client protocol.
//!
//! A [`Node`] keeps its identity and log in a directory, talks to its peers, follows the topology and opens a
//! [`Shard`] for each replica that the topology puts on it. Callers hand a shard [`Batch`](kvorum_replica::Batch)es of commands and
//! get replies through a [`ReplySink`](kvorum_replica::ReplySink); they ask the [`kvorum_cluster::View`] where a command belongs.
//!
//! Guarantee: when the replies of a batch arrive, a majority holds its writes, as durably as the cluster is configured.
//! An error is definite (the batch did not run) or indefinite (the batch may have run).
//!
//! Functions that start, stop or administer a node return boxed futures. The compiler then builds their bodies once,
//! not again in each crate that awaits them.
//!
//! # Layers
//!
//! A module imports only those below it, and never through the re-exports of this file. When a lower module needs a
//! type of a higher one, move the type down. `tools/xtask/tests/layers.rs` reads this table and enforces its order.
//!
//! | Module | Contents |
//! |---|---|
//! | `node` | [`Node`]: assembly, startup and shutdown, the public API and the admin service |
//! | `admin` | the admin client, backups, and the offline recovery of data directories |
//! | `membership` | announcements, and the drivers that add, replace and remove replicas and servers |
//! | `recovery` | online recovery of shards that lost their majority |
//! | `moves` | slot migration |
//! | `cross_slot` | the coordinator of cross-slot requests, and its messages to other shards |
//! | `leadership` | leader transfers, leader balancing and the failover timeline |
//! | `meta` | the meta group, and requests to change the topology |
//! | `health` | readiness, metrics, and the memory and disk usage of all servers |
//! | `peer` | liveness and addresses of other servers, forwarding, relays and pub/sub |
//! | `shard` | [`Shard`]: proposals, apply, reads and sessions |
//! | `local` | this server's settings, platform, identity, tasks and view of the cluster, and who may use its peer port |
//! | `data_dir` | the small files of the data directory |
//! | `control` | requests between servers: their types, transport, errors and version checks |
//! | `memory` | the budget, copies of data, and defragmentation |

mod admin;
mod control;
mod cross_slot;
mod data_dir;
mod health;
mod leadership;
mod local;
mod membership;
mod memory;
mod meta;
mod moves;
mod node;
mod peer;
mod recovery;
mod shard;

pub use admin::new_directory::{NewDirectory, WriteError};
pub use admin::recover::{Cut, RecoverError, RecoveredShard, Recovery, recover};
pub use admin::{
    AdminClient, AdminError, BackupCut, BackupError, BackupParts, BackupProgress, ClusterStatus,
    CreateCluster, Created, Description, FailoverClient, ReplicaStatus, ServerStatus, ShardStatus,
};
pub use control::Denial;
pub use control::proof::{AdminCredentials, Login, Proof};
pub use control::rpc::{Exchange, PeerCall, PeerRpc, Rpc};
pub use control::version::{Build, IncompatibleVersion};
pub use control::{
    ControlError, Indefinite, NoRoom, PlanError, RecoveryRejection, Rejection, Shortfall, Unavailable,
};
pub use data_dir::applying::Interrupted;
pub use data_dir::identity::IdentityError;
pub use data_dir::old_formats::OldData;
pub use data_dir::running::RunningError;
pub use data_dir::staged::StagedRestore;
pub use data_dir::topology::saved_topology;
pub use health::backups::{BackupListing, BackupStatus, StoredBackup};
pub use health::site::{Explanation, Promotion, SiteFacts, SiteRole, SiteState, WayOut};
pub use health::standby::{MarkId, SeedRow, StandbyOverview, StandbySample, StandbyStatus};
pub use kvorum_raft::metrics::{Buckets, Metrics};
pub use kvorum_raft::wal::WalConfig;
pub use kvorum_raft::{
    LinkDirection, LinkStats, RELAY_TAKEN, Role, Status, copying, next_turn, peer_port_files,
};
pub use kvorum_raft::{SnapshotConfig, SnapshotError, SnapshotStats};
pub use leadership::timeline::{Peer, TIMELINE_LENGTH, TimelineEvent};
pub use leadership::transfer::TransferReason;
pub use local::ServerIdentity;
pub use local::access::members::{PeerPort, has_unguarded_cluster};
pub use local::access::{Administrators, PeerAccess};
pub use local::config::{FollowerReads, LEADER_CALM, NodeConfig, ReadMode, Timing};
pub use local::error::{Failure, StartError};
pub use local::platform::{Observer, Platform, boot_id};
pub use local::set_aside::FormerPlace;
pub use local::time::{SystemTimeSource, TimeSource};
pub use memory::copies::CopyStream;
pub use memory::defrag::{DefragStats, Heap, HeapUsage, ReplayDefragmenter};
pub use moves::{
    ConversionReport, CrossSlotRules, MigrationStats, MovesStatus, PlannedMove, Progress, Reshard,
    ReshardPlan, ReshardRequest, Weight,
};
pub use node::Node;
pub use peer::archive::{ArchiveCall, ArchiveTransport};
pub use peer::console::{AnswersConsole, Diagnosis};
pub use peer::forward::{ForwardError, ForwardedClient, RunsForwarded};
pub use peer::link::LinkGreeting;
pub use peer::presence::PresenceTransport;
pub use peer::pubsub::publish::{EndpointEvent, EventSender, Propagation};
pub use recovery::{RecoveryPlan, RecoveryRequest, ShardPlan, ShardRequest, Survivor, UploadChunk};
pub use shard::Shard;
pub use shard::copy::{CopyError, ReplayPoint, ShardCut};
pub use shard::databases::{DatabaseStatus, Databases};
pub use shard::debug::{DebugCopy, DebugError};
pub use shard::epochs::{CrossSlotStats, EpochPause, HeldLock, LockWaits};
pub use shard::load::Load;
pub use shard::memory::Occupancy;
pub use shard::proposer::submission::SubmitError;
pub use shard::rounds::{PartClient, PartError, PartTerms, Prepared};
pub use shard::sessions::can_be_logged_whole;
pub use shard::sessions::{BatchVerdict, RecoveredReplies, SessionError, ShardSession};
pub use shard::state::{ChangeListener, ChangePlace};

/// Whether this is a test build, in which `KVORUM_BUG` can enable a seeded bug.
pub const HAS_SEEDED_BUGS: bool = cfg!(feature = "bugs");
