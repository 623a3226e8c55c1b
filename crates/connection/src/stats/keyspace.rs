//! Sizes and counters of a keyspace, for INFO and the metrics.

use kvorum_keyspace::Keyspace;

/// Sizes and counters of a keyspace.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceStats {
    /// The databases, by number.
    pub databases: Vec<DatabaseStats>,
    /// Bytes of keys, values and a fixed charge per key.
    pub used_bytes: u64,
    /// Hits, misses and expired keys.
    pub counts: KeyspaceCounts,
    /// Number of changes to the data so far.
    pub sequence: u64,
    /// Keys that commands wait for, and how many of them end a wait when they are removed.
    pub awaited_keys: (usize, usize),
    /// Numbers of scripts, libraries and functions.
    pub scripts: [usize; 3],
}

/// Sizes of a database.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseStats {
    /// Keys.
    pub keys: usize,
    /// Keys that expire.
    pub expiring: usize,
    /// Hashes with fields that expire.
    pub with_expiring_fields: usize,
    /// The mean expiry time of these keys, in milliseconds since the Unix epoch; 0 without any.
    pub mean_deadline_ms: u64,
}

/// Counters that the keyspace keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyspaceCounts {
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not find their key.
    pub misses: u64,
    /// Keys removed because they had expired.
    pub expired: u64,
    /// Fields of hashes removed for that reason.
    pub expired_fields: u64,
    /// Expired keys that were removed before a command touched them.
    pub actively_expired: u64,
    /// Scripts of EVAL that made room for others.
    pub evicted_scripts: u64,
    /// Keys that made room for others.
    pub evicted: u64,
}

impl KeyspaceStats {
    pub fn of(keyspace: &Keyspace) -> KeyspaceStats {
        let stats = keyspace.stats();
        let database = |db| DatabaseStats {
            keys: keyspace.len(db),
            expiring: keyspace.expiring(db),
            with_expiring_fields: keyspace.with_expiring_fields(db),
            mean_deadline_ms: keyspace.mean_deadline(db),
        };
        KeyspaceStats {
            databases: (0..keyspace.databases()).map(database).collect(),
            used_bytes: keyspace.used_memory(),
            counts: KeyspaceCounts {
                hits: stats.keyspace_hits,
                misses: stats.keyspace_misses,
                expired: stats.expired_keys,
                expired_fields: stats.expired_fields,
                actively_expired: stats.actively_expired_keys,
                evicted_scripts: stats.evicted_scripts,
                evicted: stats.evicted_keys,
            },
            sequence: keyspace.sequence(),
            awaited_keys: keyspace.awaited_keys(),
            scripts: keyspace.script_counts(),
        }
    }
}
