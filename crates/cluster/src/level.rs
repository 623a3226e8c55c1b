//! Feature levels. A cluster has one active level, and every server applies, stores and sends what the version that
//! brought this level understands. `docs/upgrade/rolling.md` describes how operators raise it.
//!
//! A level is named after the version that brought it: level 2 came with Kvorum 0.2, and level 103 would come with 1.3.
//! So a server can name the version that it needs for data that it cannot read.

use std::fmt;

pub use kvorum_keyspace::{BASE_LEVEL, FEATURE_LEVEL, Feature, FeatureLevel, OLDEST_SERVED_LEVEL};

/// What each level above the oldest served one brings, for operators.
const CHANGES: &[(u16, &str)] = &[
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
    (
        5,
        "Proxies and endpoints read in one round trip, overlap the requests of a connection, and proxies can cache.",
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

/// A cluster has this level, which is below the oldest served one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the cluster is at feature level {0}, at which this version serves no clients; the level can rise once all \
     servers run {first} or later",
    first = VersionOf(OLDEST_SERVED_LEVEL + 1)
)]
pub struct UnservedLevel(pub u16);

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The default of a field that holds a level.
pub fn base_level() -> u16 {
    BASE_LEVEL
}

/// Whether a field that holds this level is left out, as in the stored data of that level.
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
