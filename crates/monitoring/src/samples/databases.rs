//! The size of each database, over all shards.

use kvorum_node::Shard;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The keys and accounted bytes of a database on some shards.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DatabaseSize {
    db: u16,
    shards: BTreeSet<u16>,
    keys: u64,
    bytes: u64,
}

impl DatabaseSize {
    /// The databases that have keys on a shard.
    pub(crate) fn on(shard: &Shard) -> Vec<DatabaseSize> {
        let used = (0..).zip(shard.contents().1).filter(|(_, totals)| totals.keys > 0);
        let shards = BTreeSet::from([shard.id().0]);
        used.map(|(db, it)| DatabaseSize {
            db,
            shards: shards.clone(),
            keys: it.keys as u64,
            bytes: it.bytes,
        })
        .collect()
    }

    /// Adds up the parts of each database. A shard counts once, even if two servers have led it lately.
    pub(crate) fn sum<'a>(parts: impl Iterator<Item = &'a DatabaseSize>) -> Vec<DatabaseSize> {
        let mut sums = BTreeMap::new();
        for part in parts {
            let sum = sums
                .entry(part.db)
                .or_insert_with(|| DatabaseSize { db: part.db, ..DatabaseSize::default() });
            if sum.shards.is_disjoint(&part.shards) {
                sum.shards.extend(&part.shards);
                sum.keys += part.keys;
                sum.bytes += part.bytes;
            }
        }
        sums.into_values().collect()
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
        };
        let parts = [size(3, &[1], 4), size(0, &[0], 1), size(0, &[1], 2), size(0, &[1], 2)];
        assert_eq!(DatabaseSize::sum(parts.iter()), [size(0, &[0, 1], 3), size(3, &[1], 4)]);
    }
}
