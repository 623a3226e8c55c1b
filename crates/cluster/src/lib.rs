//! The cluster as pure data and functions: its servers and shards ([`Topology`]), their leaders ([`Leaders`]), the
//! routing of commands ([`route()`]), the replies that describe a cluster to its clients ([`describe`]), and the two
//! state machines that Raft drives. [`MetaMachine`] decides the topology, and [`ShardMachine`] holds the data of one
//! shard. [`shard::checks`] finds the replica of a shard whose data is wrong, and [`FailoverWatch`] reports what happens to
//! the leaders.
//!
//! Contract: no clock, no entropy, no task, no I/O. The same state and the same entry give the same bytes on every
//! replica, in this and all later versions. Time and randomness arrive inside entries.
//!
//! A shard's own log is the only authority on the slots that the shard owns. [`ShardMachine`] checks the ownership
//! beside the data. The topology is for routing and may lag behind the log.
//!
//! [`topology::spread`] computes the next steps that bring the replicas to the right servers.

mod address;
pub mod describe;
mod hex;
mod ids;
mod leaders;
pub mod level;
mod origin;
pub mod plan;
pub mod recount;
mod route;
mod settings;
mod shard;
mod slots;
mod topology;
mod users;

pub use address::{Address, ParseAddressError, is_host};
pub use ids::{NodeId, ParseNodeIdError, ReplicaId, ServerId, ShardId};
pub use kvorum_keyspace::SplitMix64;
pub use leaders::failover::{FailoverEvent, FailoverWatch, MasterNames, Picture, SentinelId, quorum};
pub use leaders::liveness::{Evidence, Heartbeat, Liveness, Outage, ServingLeaders};
pub use leaders::mandate::{Ballot, Mandate};
pub use leaders::{Leader, Leaders, ShownRole, View};
pub use level::{
    BASE_LEVEL, FEATURE_LEVEL, Feature, FeatureLevel, NewerLevel, OLDEST_SERVED_LEVEL, UnservedLevel,
    VERSION, VersionOf,
};
pub use origin::{ClusterOrigin, gives_way};
pub use route::{ExpectedRole, Intent, Route, route};
pub use settings::{
    ADAPTIVE_HOLD, CLOCK_OFFSET, CROSS_SLOT, CROSS_SLOT_SCRIPT_LIMIT, ClusterSetting, CrossSlot,
    DATABASE_MAX_MEMORY, DATABASE_POLICY, DEMOTION, DatabaseValue, DatabaseValues, Demotion, IMPORT_MODE,
    InvalidDatabaseValues, MAX_MEMORY, MAX_MEMORY_POLICY, NOTIFY_EVENTS, SETTINGS, SettingValue,
    SettingValues, Unit, UnknownSetting, WORK_PER_US, clock_offset, is_importing, upgrade_defaults,
};
pub use shard::entry::{CHUNKED_BYTES_MAX, Configure, Entry, EntryBuilder, EntryError, Header, Part};
pub use shard::epochs::{
    CommittedBatch, Delivery, Effects, EpochCut, EpochId, EpochPart, Epochs, Grant, Lock, LockFate, Staged,
    StagedPiece,
};
pub use shard::moves::{MoveState, Phase, Step};
pub use shard::position::ShardPosition;
pub use shard::rounds::{
    Footprint, PartId, PartName, PreparedPart, RoundPart, RoundState, RunOrder, RunQueue,
};
pub use shard::sessions::{
    BATCH_REPLY_BYTES, BatchEnd, BatchOptions, BatchRejection, BatchTag, LoggedReply, Predecessor,
    SESSION_EXPIRY_MS, SESSION_LANES, SessionKey, SessionPart, Sessions,
};
pub use shard::settle::{Claim, Settlement, settle};
pub use shard::{
    ApplyObserver, Loading, Note, ReadTerms, Refusal, RestoreError, ShardMachine, ShardSnapshot, SlotUses,
    Trial, Unobserved, level_of, needs_upgrade,
};
pub use slots::{ParseSlotsError, SlotSet};
pub use topology::choices::PlacementChoices;
pub use topology::lineage::Lineage;
pub use topology::meta::{Create, MetaCommand, MetaError, MetaFault, MetaMachine, MetaRefusal, NewServer};
pub use topology::moves::{EndedMove, MoveEnd, MoveRefusal, Moves, SlotMove, Transfer};
pub use topology::place::{MAX_SHARDS, place, slots_of_shard};
pub use topology::ports::REPLICAS_PER_SERVER;
pub use topology::recovered::Successor;
pub use topology::redundancy::{DEFAULT_REPLICAS, ObservedGroups, Shortage, ShortageCause};
pub use topology::shard_recovery::{RecoveryDecision, RecoverySource, ShardRecovery};
pub use topology::zones::{is_zone, tolerates_zone_loss};
pub use topology::{
    Backups, Durability, Layout, Location, Mode, ParseDurabilityError, ParseModeError, Replica, Server,
    ServerState, Shard, Stage, Topology, TopologyError,
};
pub use users::{StoredUser, StoredUsers, USERS_BYTES, UserChange, UserChanges, UsersRefusal};

pub use shard::checks;

pub use shard::entry;

pub use topology::spread;
