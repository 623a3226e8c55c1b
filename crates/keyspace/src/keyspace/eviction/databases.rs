//! The policy and the quota of each database.
//!
//! Contract: a quota's verdict follows from the replicated settings and sizes, so it is the same on all replicas. A
//! database rejects writes only for its *protected* bytes, which its policy cannot evict. The leader evicts the others.

use super::Policy;
use crate::command::{integer, transaction};
use crate::slot::pinned::homed_at;
use crate::{Args, Command, EncodingLimits, Error, Flags, Keyspace, Outcome, Slot};
use std::sync::atomic::Ordering;

/// The accounted bytes that a database may have on each shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quota {
    /// Below [`DATABASES`](crate::DATABASES).
    pub db: u16,
    /// The limit.
    pub bytes: u64,
}

/// The databases whose protected keys exceed their quota. A transaction or a script is judged by those at its start,
/// so that its own writes cannot stop it halfway.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FullDatabases(u16);

/// The size of a database on one replica, and the counters of its use there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DatabaseUsage {
    /// Its number.
    pub db: u16,
    /// Its keys, including expired ones that are not removed yet.
    pub keys: u64,
    /// Its accounted bytes.
    pub bytes: u64,
    /// The part of them that its policy cannot evict.
    pub protected_bytes: u64,
    /// Its own policy, or the inherited one.
    pub policy: Policy,
    /// The bytes of its [`Quota`].
    pub quota: Option<u64>,
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Keys that were evicted.
    pub evicted_keys: u64,
}

impl Error {
    /// The protected keys of a database take more than its quota.
    pub const OVER_QUOTA: Error =
        Error::new("OOM command not allowed when the database's used memory > 'database-maxmemory'.");
}

impl EncodingLimits {
    /// The eviction policy of a database.
    #[inline]
    pub fn policy(&self, db: u16) -> &Policy {
        self.policies.get(usize::from(db)).unwrap_or(&self.eviction)
    }

    /// The quota of a database.
    pub fn quota(&self, db: u16) -> Option<u64> {
        self.quotas.iter().find(|quota| quota.db == db).map(|quota| quota.bytes)
    }

    /// Whether the policy of any database evicts.
    pub fn evicts(&self) -> bool {
        self.used_policies().iter().any(|policy| policy.order.is_some())
    }

    /// Whether the keys of any database have counters of their uses.
    pub fn counts_uses(&self) -> bool {
        self.used_policies().iter().any(Policy::counts_uses)
    }

    fn used_policies(&self) -> &[Policy] {
        if self.policies.is_empty() { std::slice::from_ref(&self.eviction) } else { &self.policies }
    }
}

impl FullDatabases {
    /// No database.
    pub const NONE: FullDatabases = FullDatabases(0);

    /// Fails if a database is among them.
    pub fn check(self, db: u16) -> Outcome {
        if self.0.unbounded_shr(db.into()) & 1 == 1 { Err(Error::OVER_QUOTA) } else { Ok(()) }
    }

    /// Fails if a command in database `db`, or any command of a transaction, may grow one of them.
    #[inline]
    pub fn admit(self, command: &Command, db: u16, args: Args<'_>) -> Outcome {
        if self == FullDatabases::NONE {
            return Ok(());
        }
        if !command.transaction {
            return grown_database(command, db, args).map_or(Ok(()), |db| self.check(db));
        }
        for packed in args.iter().skip(2) {
            if let Ok(transaction::Part::Data(command, db, args)) = transaction::part(packed) {
                self.admit(command, db, &args)?;
            }
        }
        Ok(())
    }
}

impl Keyspace {
    /// Database 0, and the others that have keys, a quota, or counted reads or evictions.
    pub fn database_usage(&self) -> Vec<DatabaseUsage> {
        let usage = |db: u16| {
            let counters = self.reads.of(db);
            DatabaseUsage {
                db,
                keys: self.len(db) as u64,
                bytes: self.database_bytes(db),
                protected_bytes: self.protected_bytes(db),
                policy: *self.limits().policy(db),
                quota: self.limits().quota(db),
                hits: counters.hits.load(Ordering::Relaxed),
                misses: counters.misses.load(Ordering::Relaxed),
                evicted_keys: counters.evicted_keys.load(Ordering::Relaxed),
            }
        };
        let is_used = |usage: &DatabaseUsage| {
            usage.db == 0
                || usage.quota.is_some()
                || usage.keys + usage.hits + usage.misses + usage.evicted_keys > 0
        };
        (0..self.databases()).map(usage).filter(is_used).collect()
    }

    /// Number of keys in all databases.
    pub fn key_count(&self) -> usize {
        self.touched().iter().map(|database| database.tables().len()).sum()
    }

    /// The bytes that eviction could free in all databases.
    pub fn evictable_bytes(&self) -> u64 {
        (0..self.touched as u16).map(|db| self.evictable_bytes_in(db)).sum()
    }

    /// The same in a slot of database 0, and in the database that is pinned to it.
    pub fn evictable_bytes_of(&self, slot: Slot) -> u64 {
        let pinned = homed_at(slot).filter(|db| *db < self.databases());
        let own = self.limits().policy(0).evictable_bytes(self.tables(0).totals_of(slot).with_slot());
        own + pinned.map_or(0, |db| self.evictable_bytes_in(db))
    }

    /// Whether a database is above its quota, and has keys to evict.
    pub fn must_evict_for_quota(&self) -> bool {
        self.quotas()
            .any(|Quota { db, bytes }| self.database_bytes(db) > bytes && self.evictable_bytes_in(db) > 0)
    }

    /// The databases that reject further data.
    #[inline]
    pub fn full_databases(&self) -> FullDatabases {
        let full = self.quotas().filter(|quota| self.protected_bytes(quota.db) > quota.bytes);
        FullDatabases(full.fold(0, |all, quota| all | 1 << quota.db))
    }

    /// The quotas of the databases that exist.
    #[inline]
    pub(super) fn quotas(&self) -> impl Iterator<Item = Quota> {
        self.limits().quotas.iter().copied().filter(|quota| quota.db < self.databases())
    }

    pub(super) fn database_bytes(&self, db: u16) -> u64 {
        self.tables(db).tally().bytes_at(self.rules.level)
    }

    pub(super) fn evictable_bytes_in(&self, db: u16) -> u64 {
        self.limits().policy(db).evictable_bytes(self.tables(db).tally())
    }

    fn protected_bytes(&self, db: u16) -> u64 {
        self.database_bytes(db).saturating_sub(self.evictable_bytes_in(db))
    }
}

/// The database to which a command in database `db` may add data. Scripts and libraries belong to none.
fn grown_database(command: &Command, db: u16, args: Args<'_>) -> Option<u16> {
    let named = (command.database_arguments)(args);
    if named.is_empty() {
        return (command.flags.has(Flags::DENYOOM) && !command.is_scripting()).then_some(db);
    }
    // SWAPDB has no keys, and adds none.
    if command.keys.is_empty() {
        return None;
    }
    u16::try_from(integer(args[named.start]).ok()?).ok()
}
