//! The part of a [sample](super::Sample) that is about the data: their use, their size and their limit.
//!
//! Every replica applies the writes of its shard, so only the leader counts them and the data.

use super::growth;
use kvorum_daemon::metrics::ports::gets_and_sets;
use kvorum_frontend::PortSnapshot;
use kvorum_keyspace::{Keyspace, Stats};
use kvorum_node::Shard;
use serde::{Deserialize, Serialize};

/// The figures of one server for one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CacheFigures {
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Those of the proxies' caches.
    #[serde(default)]
    pub(crate) proxy_hits: u64,
    #[serde(default)]
    pub(crate) proxy_misses: u64,
    pub(crate) gets: u64,
    pub(crate) sets: u64,
    pub(crate) expired: u64,
    pub(crate) evicted: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    /// The sum of the limits of its shards; 0 without any.
    pub(crate) limit_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    /// The number of slots that `keys` and the sizes cover; `None` before version 0.3.
    pub(crate) led_slots: Option<usize>,
}

/// The counters of a port and its replica at the last sample.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheTotals {
    keyspace: Stats,
    calls: [u64; 2],
}

impl CacheFigures {
    /// Adds what a shard has done since `before`, and returns its counters.
    pub(crate) fn add_shard(
        &mut self,
        stats: &PortSnapshot,
        shard: &Shard,
        before: Option<CacheTotals>,
    ) -> CacheTotals {
        let now = CacheTotals { keyspace: shard.with_keyspace(Keyspace::stats), calls: gets_and_sets(stats) };
        let before = before.unwrap_or(now);
        let grown = |figure: fn(&CacheTotals) -> u64| growth(figure(&now), figure(&before));
        let (gets, leads) = (grown(|totals| totals.calls[0]), shard.serves_for_sure());
        self.gets += gets;
        self.sets += grown(|totals| totals.calls[1]);
        if leads || gets > 0 {
            self.hits += grown(|totals| totals.keyspace.keyspace_hits);
            self.misses += grown(|totals| totals.keyspace.keyspace_misses);
        }
        if leads {
            let occupancy = shard.occupancy();
            self.expired += grown(|totals| totals.keyspace.expired_keys);
            self.evicted += grown(|totals| totals.keyspace.evicted_keys);
            let (slots, databases) = shard.contents();
            *self.led_slots.get_or_insert(0) += slots;
            self.keys += databases.iter().map(|totals| totals.keys as u64).sum::<u64>();
            self.data_bytes += occupancy.bytes;
            self.limit_bytes = self.limit_bytes.saturating_add(occupancy.share.unwrap_or(0));
        }
        now
    }

    /// Adds a later step. Of sizes, the last one counts: a peak would count a shard twice whose leader has changed.
    pub(crate) fn followed_by(self, next: CacheFigures) -> CacheFigures {
        CacheFigures {
            hits: self.hits + next.hits,
            misses: self.misses + next.misses,
            proxy_hits: self.proxy_hits + next.proxy_hits,
            proxy_misses: self.proxy_misses + next.proxy_misses,
            gets: self.gets + next.gets,
            sets: self.sets + next.sets,
            expired: self.expired + next.expired,
            evicted: self.evicted + next.evicted,
            ..next
        }
    }
}
