//! The size, the limits and the use of each database, over all shards.

use kvorum_keyspace::{DatabaseUsage, Keyspace};
use kvorum_node::Shard;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A database on some shards. The counters are those of their leaders, since each loaded its replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseSize {
    /// Its number.
    pub db: u16,
    /// The shards that have its keys.
    pub shards: BTreeSet<u16>,
    /// Its keys.
    pub keys: u64,
    /// Its accounted bytes.
    pub bytes: u64,
    /// The name of its eviction policy; `None` from Kvorum 0.4.
    pub policy: Option<String>,
    /// Its limit on each shard.
    pub quota: Option<u64>,
    /// The bytes that its policy cannot evict, on the shard that has most of them.
    pub most_protected_bytes: u64,
    /// Reads that found their key.
    pub hits: u64,
    /// Reads that did not.
    pub misses: u64,
    /// Keys that were evicted.
    pub evicted_keys: u64,
}

impl DatabaseSize {
    /// The part of each database on a shard.
    pub(crate) fn on(shard: &Shard) -> Vec<DatabaseSize> {
        let part = |usage: DatabaseUsage| DatabaseSize {
            db: usage.db,
            shards: BTreeSet::from([shard.id().0]),
            keys: usage.keys,
            bytes: usage.bytes,
            policy: Some(usage.policy.name().to_owned()),
            quota: usage.quota,
            most_protected_bytes: usage.protected_bytes,
            hits: usage.hits,
            misses: usage.misses,
            evicted_keys: usage.evicted_keys,
        };
        shard.with_keyspace(Keyspace::database_usage).into_iter().map(part).collect()
    }

    /// Adds up the parts of each database that has keys or a quota. A shard counts once, even if two servers have led it lately.
    pub(crate) fn sum<'a>(parts: impl Iterator<Item = &'a DatabaseSize>) -> Vec<DatabaseSize> {
        let mut sums = BTreeMap::new();
        let mut counted = BTreeSet::new();
        for part in parts.filter(|part| counted.insert((part.db, &part.shards))) {
            let sum = sums
                .entry(part.db)
                .or_insert_with(|| DatabaseSize { db: part.db, ..DatabaseSize::default() });
            if part.keys > 0 {
                sum.shards.extend(&part.shards);
            }
            sum.keys += part.keys;
            sum.bytes += part.bytes;
            sum.policy = sum.policy.take().or_else(|| part.policy.clone());
            sum.quota = sum.quota.or(part.quota);
            sum.most_protected_bytes = sum.most_protected_bytes.max(part.most_protected_bytes);
            sum.hits += part.hits;
            sum.misses += part.misses;
            sum.evicted_keys += part.evicted_keys;
        }
        sums.into_values().filter(|sum| sum.keys > 0 || sum.quota.is_some()).collect()
    }

    /// Whether it has a quota or an evicting policy.
    pub fn is_limited(&self) -> bool {
        self.quota.is_some() || self.policy.as_deref().is_some_and(|policy| policy != "noeviction")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_counts_once() {
        let size = |db, shards: &[u16], keys| DatabaseSize {
            db,
            shards: shards.iter().copied().collect(),
            keys,
            bytes: 10 * keys,
            hits: 2 * keys,
            ..DatabaseSize::default()
        };
        let parts =
            [size(3, &[1], 4), size(0, &[0], 1), size(0, &[1], 2), size(0, &[1], 2), size(3, &[0], 0)];
        assert_eq!(DatabaseSize::sum(parts.iter()), [size(0, &[0, 1], 3), size(3, &[1], 4)]);
    }
}
