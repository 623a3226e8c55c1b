//! Feature levels. A cluster has one active level, and every server applies, stores and sends what the version that
//! brought this level understands. `docs/upgrade/rolling.md` describes how operators raise it.
//!
//! A level is named after the version that brought it: level 2 came with Kvorum 0.2, and level 103 would come with 1.3.
//! So a server can name the version that it needs for data that it cannot read.

use std::fmt;

pub use kvorum_keyspace::{BASE_LEVEL, FEATURE_LEVEL, Feature, FeatureLevel};

/// What each level brings, for operators.
const CHANGES: &[(u16, &str)] = &[
    (2, "Kvorum 0.1 servers are rejected, so none can start or join by mistake."),
    (
        2,
        "maxmemory and server-memory are enforced per command: a command whose result would not fit is \
         rejected.",
    ),
    (2, "maxmemory-policy can be set to evict keys."),
    (2, "ACL users are replicated, and CONFIG SET requirepass applies to all servers."),
    (2, "Replicas are spread across zones, and servers can swap addresses."),
    (2, "Slots can be migrated, and shards can be added and removed."),
    (2, "Time series can be created."),
    (2, "A leader whose process dies is replaced without waiting for its lease."),
    (2, "The cluster records the time of its last backup, and import-mode can be set."),
    (2, "WATCH on a missing key detects that the key was created and deleted again."),
    (2, "XSETID rejects an ID below that of a deleted entry."),
    (2, "OBJECT, SCRIPT, FUNCTION, XGROUP and XINFO return Kvorum's own HELP text, also in scripts."),
    (2, "Scripts run once, on the leader, and can be killed. Their default limits rise to 30 s and 1 GiB."),
    (3, "Kvorum 0.2 servers are rejected, and that version cannot restore new backups."),
    (3, "Memory limits and MEMORY USAGE count allocated memory, so the same data usually counts as more."),
    (3, "A replica stays where it is when the server that it was moving to is lost."),
    (3, "A slot migration fails instead of evicting keys when the data grows during it."),
    (3, "Slot migrations are pipelined, follow FUNCTION commands, and fail if their target is flushed."),
    (3, "A shard can be recovered in place. After a full restart, shards wait for a meta group quorum."),
    (3, "The endpoint serves all shards and hides failovers, and `kvorum proxy` can connect."),
    (
        3,
        "Blocked XREADGROUP and TS.READ end like in Redis 8.6, and consumer group lag omits trimmed entries.",
    ),
    (3, "Servers report Redis 8.6, and use its commands, number formats, error messages and encoding names."),
    (3, "JSON documents, Bloom filters and the other probabilistic types can be created."),
    (4, "Kvorum 0.3 servers are rejected, and that version can neither take backups nor restore new ones."),
    (4, "A write gets OOM if its temporary memory and its result do not fit together."),
    (4, "XREADGROUP on a full server delivers fewer entries instead of failing."),
    (4, "JSON searches work on larger documents, and JSON.CLEAR rejects a second path."),
    (4, "`kvorum cluster correct-clock` repairs shard clocks that are ahead of the servers' clocks."),
    (
        4,
        "Replicas and leaders are rebalanced automatically. Empty servers and unevenly placed leaders stay as they are.",
    ),
    (4, "Endpoints with tiebreaker-address move their clients away before they stop."),
    (4, "Pub/sub messages and keyspace notifications survive the failure of a server."),
    (4, "The log archive works in immutable buckets."),
    (4, "Scripts sent with EVAL follow their slots when resharding."),
    (4, "Large replies survive a failover, however many requests share a connection."),
    (4, "The log omits the values that a script only reads and returns."),
    (4, "INFO, SLOWLOG, ACL LOG and MONITOR show the clients of proxies."),
    (4, "`kvorum cluster enable-databases` adds databases 1 to 15 to a cluster in cluster mode."),
    (4, "`cross-slot yes` lets endpoints and proxies run transactions and scripts across slots."),
    (4, "`kvorum cluster convert` turns standalone mode into cluster mode online."),
    (
        4,
        "`kvorum cluster demote` hands over to a standby without loss, and a promoted standby demotes its primary.",
    ),
    (5, "Kvorum 0.4 servers are rejected, and that version can neither take backups nor restore new ones."),
    (
        5,
        "Peer ports are protected: they need a cluster secret, or else must listen on loopback and ask for the password.",
    ),
    (5, "`cross-slot`, `adaptive-failover-hold` and databases 1 to 15 are enabled, as in a new cluster."),
    (5, "A server or proxy that was frozen together with its clocks discards the writes that waited for it."),
    (
        5,
        "A pipeline at an endpoint or proxy takes effect in order across shards, and MSET and DEL are atomic.",
    ),
    (5, "An import suspends expiration only for the keys that it selects."),
    (5, "Random commands such as SRANDMEMBER draw independently in a transaction that writes."),
    (5, "The error of FUNCTION RESTORE and the transactions in MONITOR look as in Redis."),
];

/// What a cluster gets when its level is raised from `from` to `to`.
pub fn changes_between(from: u16, to: u16) -> impl Iterator<Item = &'static str> {
    CHANGES.iter().filter(move |(level, _)| (from + 1..=to).contains(level)).map(|(_, change)| *change)
}

/// The version that brought a level, as text: `Kvorum 0.2`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VersionOf(pub u16);

impl fmt::Display for VersionOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Kvorum {}.{}", self.0 / 100, self.0 % 100)
    }
}

/// Data of a level that this version does not know. The text follows the name of the data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("needs {} or later (level {level}); this is Kvorum {VERSION}", VersionOf(self.0), level = self.0)]
pub struct NewerLevel(pub u16);

impl NewerLevel {
    /// Fails if this version does not know the level.
    pub fn check(level: u16) -> Result<(), NewerLevel> {
        if level > FEATURE_LEVEL { Err(NewerLevel(level)) } else { Ok(()) }
    }
}

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The default of a field that holds a level.
pub fn base_level() -> u16 {
    BASE_LEVEL
}

/// Whether a field that holds this level is left out, so that Kvorum 0.1 reads the rest.
pub fn is_base_level(level: &u16) -> bool {
    *level == BASE_LEVEL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_level_is_named_after_a_later_version() {
        let number = |text: &str| text.parse::<u16>().unwrap();
        let own = 100 * number(env!("CARGO_PKG_VERSION_MAJOR")) + number(env!("CARGO_PKG_VERSION_MINOR"));
        assert!(FEATURE_LEVEL <= own);
        assert_eq!(
            NewerLevel(103).to_string(),
            format!("needs Kvorum 1.3 or later (level 103); this is Kvorum {VERSION}")
        );
    }

    #[test]
    fn the_newest_level_lists_its_changes() {
        assert_ne!(changes_between(FEATURE_LEVEL - 1, FEATURE_LEVEL).count(), 0);
        assert_eq!(changes_between(FEATURE_LEVEL, FEATURE_LEVEL).count(), 0);
    }
}
