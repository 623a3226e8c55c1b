//! The kinds of problems. Their names appear in JSON, metrics and alerts, and never change.

use serde::{Deserialize, Serialize};

/// Defines the enum and its list from one table, so that no kind can lack a metric.
macro_rules! kinds {
    ($($(#[$doc:meta])+ $variant:ident = $name:literal,)+) => {
        /// Identifies the rule that found a problem.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        pub enum ProblemKind {
            $($(#[$doc])+ #[serde(rename = $name)] $variant,)+
            /// Reported by a server of another version.
            #[default]
            #[serde(rename = "unknown")]
            Unknown,
        }

        impl ProblemKind {
            /// Every kind that this version reports, with its name.
            pub const ALL: &[(ProblemKind, &str)] = &[$((ProblemKind::$variant, $name)),+];
        }
    };
}

kinds! {
    /// The server has no cluster, is waiting for it, or was removed from it.
    NoCluster = "no-cluster",
    /// The server is a standby, and follows its primary.
    Standby = "standby",
    /// A standby has no data, cannot follow, or is more than 30 seconds behind.
    StandbyBehind = "standby-behind",
    /// A promotion of a standby would fail, or would need consent.
    StandbyObstacle = "standby-obstacle",
    /// Another cluster continues the same data, or uses this cluster's backup location for its standby.
    TwoSitesWritable = "two-sites-writable",
    /// The cluster rejects writes, because it was demoted or its standby was promoted.
    Demoted = "demoted",
    /// The data is from Kvorum 0.3 or earlier, and its feature level has not risen yet.
    OldLevel = "old-level",
    /// A shard has no leader.
    ShardLeaderless = "shard-leaderless",
    /// The meta group has no majority.
    MetaNoQuorum = "meta-no-quorum",
    /// A server is down, stopped or partitioned.
    ServerDown = "server-down",
    /// A server runs without its data and is waiting to rejoin.
    ServerDataLost = "server-data-lost",
    /// A server is running, but its peer port does not respond.
    ServerUnreachable = "server-unreachable",
    /// A server fails its readiness probe.
    ServerUnready = "server-unready",
    /// Two clusters share an address.
    ForeignCluster = "foreign-cluster",
    /// Servers have different topologies with the same version.
    TopologyDivergence = "topology-divergence",
    /// A replica has stopped, or its log cannot be trusted.
    ReplicaStopped = "replica-stopped",
    /// A voter has acknowledged no entries for four seconds.
    ReplicaStalled = "replica-stalled",
    /// A voter lags by over 1,024 entries.
    ReplicaBehind = "replica-behind",
    /// A shard or the meta group is under-replicated.
    ReplicasMissing = "replicas-missing",
    /// A server's clock is over five seconds from the median.
    ClockSkew = "clock-skew",
    /// A shard's clock is over five seconds ahead of the servers' clocks.
    ShardClockAhead = "shard-clock-ahead",
    /// A server's disk is full.
    DiskFull = "disk-full",
    /// WAL fsync latency exceeded 100 ms for most of the last minute.
    SlowDisk = "slow-disk",
    /// A shard has reached its memory limit.
    OutOfMemory = "out-of-memory",
    /// Commands were rejected with OOM in the last ten minutes.
    OomRejections = "oom-rejections",
    /// A shard uses 90% of its limit and can evict few or no keys.
    ShardMemoryLow = "shard-memory-low",
    /// The keys of a database that cannot be evicted exceed its quota.
    DatabaseFull = "database-full",
    /// The keys of a database that cannot be evicted use 90% of its quota.
    DatabaseMemoryLow = "database-memory-low",
    /// A pinned database has most of the data of a shard that uses 75% of its limit and can evict few or no keys.
    DatabaseOutgrowing = "database-outgrowing",
    /// A shard uses 75% of `maxmemory` or of a server's memory, and can evict few or no keys.
    ShardOutgrowing = "shard-outgrowing",
    /// The thread of a shard's leader was busy for 75% of the last minute.
    ShardBusy = "shard-busy",
    /// A machine or container is almost out of memory.
    ServerMemoryLow = "server-memory-low",
    /// A port uses at least 90% of its connections.
    ConnectionLimit = "connection-limit",
    /// A client is leaking connections.
    ConnectionLeak = "connection-leak",
    /// A server or proxy rejected a SELECT in the last ten minutes.
    SelectRejected = "select-rejected",
    /// A Sentinel port rejected a client's login in the last ten minutes.
    SentinelLogin = "sentinel-login",
    /// A client asked a Sentinel port for an unknown master in the last ten minutes.
    SentinelName = "sentinel-name",
    /// An endpoint or proxy returned CROSSSLOT in the last ten minutes.
    CrossSlot = "cross-slot",
    /// The coordinator of cross-slot requests was nearly always busy, in the last ten minutes.
    CoordinatorBusy = "coordinator-busy",
    /// Slots stay locked, because the coordinator's shard has no leader.
    SlotsLocked = "slots-locked",
    /// A request failed only because its keys are on several shards, in the last ten minutes.
    RefusedAcrossSlots = "refused-across-slots",
    /// A proxy of version 0.4 keeps no order across shards, although the cluster could.
    UnorderedProxy = "unordered-proxy",
    /// Several servers have the same `tiebreaker-address`.
    DuplicateTiebreaker = "duplicate-tiebreaker",
    /// A limit refused connections in the last ten seconds.
    ConnectionsRefused = "connections-refused",
    /// A buffer limit disconnected clients in the last ten seconds.
    ClientsDisconnected = "clients-disconnected",
    /// A script caused BUSY errors in the last ten seconds.
    ScriptBusy = "script-busy",
    /// Availability errors have lasted ten seconds, and no other problem explains them.
    CommandsFailing = "commands-failing",
    /// Ten commands took at least 10 ms within ten seconds.
    SlowCommands = "slow-commands",
    /// A read has been running or waiting for its turn for two seconds.
    LongRead = "long-read",
    /// A TLS certificate has expired, or is not yet valid.
    CertificateExpired = "certificate-expired",
    /// A TLS certificate expires soon.
    CertificateExpiring = "certificate-expiring",
    /// A TLS certificate lacks an announced name, its purpose or its issuer.
    CertificateMismatch = "certificate-mismatch",
    /// Servers reject each other's cluster secret or peer certificate.
    PeerTrustMismatch = "peer-trust-mismatch",
    /// Changed certificate, key or secret files cannot be loaded.
    TlsReloadFailing = "tls-reload-failing",
    /// An address or port that is announced to clients is unreachable.
    AnnouncedUnreachable = "announced-unreachable",
    /// The topology lacks a server's new address or zone.
    AddressUnrecorded = "address-unrecorded",
    /// A server is configured for a different mode than its cluster has.
    ModeMismatch = "mode-mismatch",
    /// An import suspends eviction, and the expiration of its keys.
    ImportRunning = "import-running",
    /// `import-mode` is on, but no importer is running.
    ImportOrphaned = "import-orphaned",
    /// Scheduled backups are failing.
    BackupFailing = "backup-failing",
    /// Log archiving is failing.
    ArchiveFailing = "archive-failing",
    /// Old backups cannot be deleted.
    RetentionFailing = "retention-failing",
    /// Servers are configured with different cluster-wide settings or passwords.
    SettingsDiffer = "settings-differ",
    /// Other machines can connect without a password or the cluster secret.
    UnauthenticatedAccess = "unauthenticated-access",
    /// A member of a multi-server cluster has `standalone` enabled.
    StandaloneEnabled = "standalone-enabled",
    /// The loss of one zone would cause an outage.
    ZoneCrowded = "zone-crowded",
    /// The loss of one machine would cause an outage.
    NodeCrowded = "node-crowded",
    /// No server can take the replicas of a leaving server.
    LeaveBlocked = "leave-blocked",
    /// A shard has no slots, or a shard, slot or database is far larger or busier than the others.
    ShardsUnbalanced = "shards-unbalanced",
}
