//! Feature levels, and the features that each one enables.
//!
//! A log must produce the same data and replies in every version. So a change to `apply`, to stored bytes or
//! to messages between servers gets a [`Feature`] at the newest level, and the code keeps the old behaviour
//! for lower levels. A released level is frozen: see `docs/contribute/releasing.md`. Outside `apply` and the readers
//! of stored data, no code tests for a feature that every served level has.

/// The highest level that this version knows.
pub const FEATURE_LEVEL: u16 = 5;

/// The lowest level at which a cluster serves clients. Data of a lower one is only replayed, and then raised to it.
pub const OLDEST_SERVED_LEVEL: u16 = 4;

/// The level of data that does not state its level.
pub const BASE_LEVEL: u16 = 1;

/// Behaviour that all servers of a cluster must enable together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// Data directories, meta entries and meta snapshots state their level.
    StoredLevel,
    /// Entries carry memory limits, which replicas apply to each command.
    MemoryBudget,
    /// `maxmemory-policy` and its related settings.
    Eviction,
    /// A script runs on one server, and the log holds its writes.
    ScriptEffects,
    /// The meta group stores ACL users.
    AclUsers,
    /// Servers have zones, and can swap addresses.
    Zones,
    /// Slots migrate, and shards are added and removed.
    SlotMigration,
    /// The `TS.*` commands and their value type.
    TimeSeries,
    /// Leaders use short read leases, for faster failover.
    ShortLeases,
    /// The meta group records the time of the last backup.
    BackupTimes,
    /// The setting `import-mode`.
    ImportMode,
    /// `notify-keyspace-events` applies to the whole cluster.
    ClusterNotifications,
    /// Settings for the encodings of sets, streams and HyperLogLogs.
    EncodingSettings,
    /// A shard remembers where recent terms began.
    TermHistory,
    /// WATCH detects that an absent key was created and deleted.
    WatchTombstones,
    /// RANDOMKEY in a log does not depend on the layout of hash tables.
    OrderedRandomKey,
    /// SCAN cursors fit into a signed 32-bit integer.
    ShortCursors,
    /// HELP is generated from the command table.
    GeneratedHelp,
    /// Scripts see the current version of Redis, because no log holds them.
    CurrentInterpreter,
    /// FCALL ignores the case of function names.
    CaseInsensitiveFunctions,
    /// Stream consumers have separate times for their last attempt and their last delivery.
    ConsumerActivity,
    /// XREAD accepts the ID `+`.
    ReadLastEntry,
    /// XSETID rejects an ID below that of a deleted entry.
    StrictSetId,
    /// The creation of a cluster stores its replica count, and a default count grows with the cluster.
    InitialReplicaCount,
    /// The removal of a replica can be cancelled.
    KeepReplica,
    /// The topology names the clusters from which a restored one has its data.
    Lineage,
    /// The internal commands of endpoints, such as a flush of some slots.
    RoutedCommands,
    /// The target of a slot migration accepts several pieces at a time.
    PipelinedMigration,
    /// A slot migration records whether the operator allows it to evict keys.
    EvictingMigration,
    /// FLUSHALL and FLUSHDB on the target of a slot migration cover the staged keys.
    StagedFlush,
    /// The target of a slot migration installs the source's scripts and libraries together with the slots.
    StagedLibraries,
    /// Accounted sizes model the allocator's blocks, and transactions and scripts have narrower memory margins.
    AllocatedSizes,
    /// A shard records which batches of an endpoint have run.
    Sessions,
    /// A shard that lost its majority can get a new Raft group.
    ShardRecovery,
    /// Commands, options, replies, number formats and encoding names are those of Redis 8.6.
    Redis86,
    /// JSON and the probabilistic types, with their commands.
    ModuleTypes,
    /// The scratch space and the result of a command share one allowance, which covers their real peak.
    PeakMemory,
    /// XREADGROUP on a full shard delivers fewer entries instead of failing.
    PartialDelivery,
    /// JSON searches are charged for the work that they do, and their limit grows with the document.
    MeteredJsonSearch,
    /// JSON.CLEAR rejects a second path.
    StrictJsonArity,
    /// The log holds an offset between a shard's clock and the wall clocks.
    ClockOffset,
    /// The setting `adaptive-failover-hold`.
    AdaptiveHold,
    /// Servers ask each other for their `tiebreaker-address`.
    TieBreaker,
    /// Servers and proxies resend pub/sub messages and keyspace notifications after a failure.
    ResentMessages,
    /// The log archive overwrites no object.
    NumberedCursors,
    /// The target of a slot migration also installs the scripts that the source knows only from EVAL.
    MigratedEvalScripts,
    /// The topology records the operator's choices of placement, and the rest is rebalanced automatically.
    AutomaticPlacement,
    /// A batch ends before its replies exceed a limit, and the reply cache evicts from the user with the most bytes.
    BoundedReplies,
    /// The log refers to the values that a script returns, instead of copying them.
    ReplyReferences,
    /// Proxies tell servers the addresses and the counters of their clients.
    ProxyClients,
    /// Cluster mode can have databases 1 to 15, each on one shard.
    PinnedDatabases,
    /// Transactions, scripts and multi-key commands run across slots and shards.
    CrossSlot,
    /// Standalone mode can become cluster mode, and a shard that owns all slots runs label queries by itself.
    Conversion,
    /// A demoted cluster rejects the writes of clients, so that its standby can take over.
    Demotion,
    /// Each read of a transaction that writes has random numbers of its own.
    IndependentDraws,
    /// FUNCTION RESTORE does not quote the name of an existing library.
    UnquotedLibrary,
    /// A transaction keeps its client's spelling of MULTI, EXEC and PUBLISH, for MONITOR.
    SpelledTransactions,
    /// Without a cluster secret, peer ports serve only their own machine, and ask for the cluster's password.
    GuardedPeerPorts,
    /// `import-mode` can be limited to the keys that an import selects.
    ImportScopes,
    /// An upgraded cluster has the databases and the defaults of a new one.
    UpgradedDefaults,
    /// Links have heartbeats and carry the shard's clock, and the event list has stalls.
    LinkHeartbeats,
    /// Expired keys count towards the COUNT of SCAN.
    ScanCountsExpired,
    /// Cross-slot requests stage large effects, have one time, and run commands over all keys or at their largest value.
    LongRequests,
    /// A write wakes only a few of the clients that are blocked on keys in several slots.
    FewWakeups,
    /// Shards prepare the parts of a pipeline, and run them in the order that the coordinator has logged.
    PreparedRounds,
    /// A primary answers the probes of its standbys, which proves that both sites share one store.
    ProbeEcho,
    /// Each database can have its own eviction policy and quota, and replicas skip victims that a policy protects.
    DatabaseLimits,
    /// ACL rules confine users to databases, and tracking feeds name the database of a change.
    ConfinedUsers,
    /// A batch of a session can depend on an earlier one, so that a connection has several in flight.
    ChainedBatches,
    /// Scripts run on top of the entries in flight, and their entry names the state that they saw.
    OverlappingTrials,
    /// Leaders tell a proxy how long it may cache a reply, and when it has all invalidations.
    NearCache,
}

impl Feature {
    /// The level that introduced the feature.
    pub const fn level(self) -> u16 {
        match self {
            Feature::StoredLevel
            | Feature::MemoryBudget
            | Feature::Eviction
            | Feature::ScriptEffects
            | Feature::AclUsers
            | Feature::Zones
            | Feature::SlotMigration
            | Feature::TimeSeries
            | Feature::ShortLeases
            | Feature::BackupTimes
            | Feature::ImportMode
            | Feature::ClusterNotifications
            | Feature::EncodingSettings
            | Feature::TermHistory
            | Feature::WatchTombstones
            | Feature::OrderedRandomKey
            | Feature::ShortCursors
            | Feature::GeneratedHelp
            | Feature::CurrentInterpreter
            | Feature::CaseInsensitiveFunctions
            | Feature::ConsumerActivity
            | Feature::ReadLastEntry
            | Feature::StrictSetId => 2,
            Feature::InitialReplicaCount
            | Feature::AllocatedSizes
            | Feature::KeepReplica
            | Feature::Lineage
            | Feature::RoutedCommands
            | Feature::PipelinedMigration
            | Feature::EvictingMigration
            | Feature::StagedFlush
            | Feature::Sessions
            | Feature::ShardRecovery
            | Feature::Redis86
            | Feature::ModuleTypes
            | Feature::StagedLibraries => 3,
            Feature::PeakMemory
            | Feature::PartialDelivery
            | Feature::MeteredJsonSearch
            | Feature::StrictJsonArity
            | Feature::ClockOffset
            | Feature::AdaptiveHold
            | Feature::TieBreaker
            | Feature::ResentMessages
            | Feature::NumberedCursors
            | Feature::MigratedEvalScripts
            | Feature::AutomaticPlacement
            | Feature::BoundedReplies
            | Feature::ReplyReferences
            | Feature::ProxyClients
            | Feature::PinnedDatabases
            | Feature::CrossSlot
            | Feature::Conversion
            | Feature::Demotion => 4,
            Feature::IndependentDraws
            | Feature::UnquotedLibrary
            | Feature::SpelledTransactions
            | Feature::GuardedPeerPorts
            | Feature::ImportScopes
            | Feature::UpgradedDefaults
            | Feature::LinkHeartbeats
            | Feature::ScanCountsExpired
            | Feature::LongRequests
            | Feature::FewWakeups
            | Feature::PreparedRounds
            | Feature::ProbeEcho
            | Feature::DatabaseLimits
            | Feature::ConfinedUsers
            | Feature::ChainedBatches
            | Feature::OverlappingTrials
            | Feature::NearCache => 5,
        }
    }
}

/// Feature tests on a level, which entries, snapshots and messages hold as a plain number.
pub trait FeatureLevel: Copy {
    /// Whether the feature is enabled at this level.
    fn supports(self, feature: Feature) -> bool;

    /// Whether a cluster serves clients at this level.
    fn is_served(self) -> bool;
}

impl FeatureLevel for u16 {
    #[inline]
    fn supports(self, feature: Feature) -> bool {
        self >= feature.level()
    }

    #[inline]
    fn is_served(self) -> bool {
        self >= OLDEST_SERVED_LEVEL
    }
}
