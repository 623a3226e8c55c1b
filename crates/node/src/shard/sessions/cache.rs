//! The replies of the last batch in each lane.
//!
//! Each replica has its own cache and lock. When the caches of a server exceed their common limit, the
//! oldest replies are evicted, whichever replica holds them.

use super::{RecoveredReplies, SinkContents};
use crate::memory::pool::{MemoryPool, MemoryUse, Reservation};
use kvorum_cluster::BatchTag;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// The replies of a batch are not cached if they are larger.
pub(super) const BATCH_BYTES: usize = 4 << 20;

/// The limit for a server, unless its memory budget allows less.
const SERVER_BYTES: u64 = 64 << 20;

/// Memory of a buffer beside its contents.
const OVERHEAD_BYTES: usize = 128;

/// The caches of one server.
pub(crate) struct ReplyCaches {
    pool: MemoryPool,
    caches: Mutex<Vec<Weak<Mutex<Buffers>>>>,
    next_stamp: AtomicU64,
}

/// The cache of one replica.
pub(crate) struct ReplyCache {
    server: Arc<ReplyCaches>,
    buffers: Arc<Mutex<Buffers>>,
}

struct Buffers {
    /// By session and lane.
    by_lane: BTreeMap<(u64, u32), Buffer>,
    memory: Reservation,
}

#[derive(Default)]
struct Buffer {
    number: u64,
    /// Orders the buffers of a server by age.
    stamp: u64,
    record: Vec<u8>,
}

impl ReplyCaches {
    pub(crate) fn new(pool: MemoryPool) -> Arc<ReplyCaches> {
        Arc::new(ReplyCaches { pool, caches: Mutex::default(), next_stamp: AtomicU64::new(0) })
    }

    /// Adds the cache of a replica.
    pub(super) fn add(self: &Arc<Self>) -> ReplyCache {
        let memory = self.pool.reservation(MemoryUse::Sessions);
        let buffers = Arc::new(Mutex::new(Buffers { by_lane: BTreeMap::new(), memory }));
        let mut caches = self.caches.lock();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(Arc::downgrade(&buffers));
        ReplyCache { server: Arc::clone(self), buffers }
    }

    fn limit(&self) -> u64 {
        self.pool.limit(MemoryUse::Sessions).min(SERVER_BYTES)
    }

    /// Evicts down to three quarters of the limit, so that the buffers are rarely sorted.
    #[cold]
    fn evict(&self) {
        let registered = self.caches.lock();
        let caches: Vec<_> = registered.iter().filter_map(Weak::upgrade).collect();
        let mut ages = Vec::new();
        for cache in &caches {
            ages.extend(cache.lock().by_lane.values().map(|buffer| (buffer.stamp, buffer.bytes())));
        }
        ages.sort_unstable();
        let mut excess = self.pool.used(MemoryUse::Sessions).saturating_sub(self.limit() / 4 * 3);
        let mut oldest_kept = 0;
        for (stamp, bytes) in ages {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(bytes);
            oldest_kept = stamp + 1;
        }
        for cache in &caches {
            cache.lock().retain(|_, buffer| buffer.stamp >= oldest_kept);
        }
    }
}

impl ReplyCache {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.buffers.lock().memory.bytes()
    }

    /// Stores the replies of a batch, unless they are missing or too large.
    pub(crate) fn store(&self, tag: BatchTag, contents: Option<SinkContents<'_>>) {
        let Some(contents) = contents else { return };
        let bytes = contents.packed_bytes();
        // One batch must not evict all others.
        if bytes > BATCH_BYTES || bytes > OVERHEAD_BYTES && bytes as u64 > self.server.limit() / 2 {
            return;
        }
        let mut buffers = self.buffers.lock();
        let Buffers { by_lane, memory } = &mut *buffers;
        let buffer = by_lane.entry((tag.session, tag.lane)).or_default();
        let is_resized = !(bytes..2 * bytes + OVERHEAD_BYTES).contains(&buffer.record.capacity());
        if is_resized {
            let others = memory.bytes() - buffer.bytes();
            buffer.record = Vec::with_capacity(bytes);
            memory.set(others + buffer.bytes());
        }
        buffer.number = tag.number;
        buffer.stamp = self.server.next_stamp.fetch_add(1, Relaxed);
        buffer.record.clear();
        contents.pack(&mut buffer.record);
        drop(buffers);
        if is_resized {
            self.enforce_limit();
        }
    }

    /// The replies of exactly this batch.
    pub(super) fn get(&self, session: u64, lane: u32, number: u64) -> Option<RecoveredReplies> {
        let buffers = self.buffers.lock();
        RecoveredReplies::of(&buffers.by_lane.get(&(session, lane)).filter(|it| it.number == number)?.record)
    }

    /// Keeps the replies of these sessions only.
    pub(super) fn retain(&self, keeps: impl Fn(u64) -> bool) {
        self.buffers.lock().retain(|session, _| keeps(session));
    }

    /// Evicts replies if the server is over its limit, which falls as the data grows.
    pub(super) fn enforce_limit(&self) {
        if self.server.pool.used(MemoryUse::Sessions) > self.server.limit() {
            self.server.evict();
        }
    }
}

impl Buffers {
    fn retain(&mut self, keeps: impl Fn(u64, &Buffer) -> bool) {
        let removed = self.by_lane.extract_if(.., |(session, _), buffer| !keeps(*session, buffer));
        let freed: u64 = removed.map(|(_, buffer)| buffer.bytes()).sum();
        self.memory.set(self.memory.bytes() - freed);
    }
}

impl Buffer {
    /// Its reserved bytes; none before its first use.
    fn bytes(&self) -> u64 {
        match self.record.capacity() {
            0 => 0,
            capacity => (capacity + OVERHEAD_BYTES) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pool::PoolLimits;

    fn store(cache: &ReplyCache, lane: u32, number: u64, bytes: usize) {
        let encoded = format!("+{}\r\n", "x".repeat(bytes));
        let contents = SinkContents { encoded: encoded.as_bytes(), ..SinkContents::default() };
        cache.store(BatchTag { session: 1, lane, number, is_resp3: false }, Some(contents));
    }

    #[test]
    fn a_batch_never_gets_the_replies_of_its_predecessor() {
        let cache = ReplyCaches::new(MemoryPool::default()).add();
        store(&cache, 0, 1, 2);
        assert_eq!(cache.get(1, 0, 1).unwrap().encoded, b"+xx\r\n");
        store(&cache, 0, 2, BATCH_BYTES);
        assert_eq!(cache.get(1, 0, 2), None);
    }

    #[test]
    fn the_oldest_replies_of_the_server_are_evicted() {
        let pool = MemoryPool::new(PoolLimits { shared: 800_000, ..PoolLimits::NONE });
        let server = ReplyCaches::new(pool.clone());
        let [idle, busy] = [server.add(), server.add()];
        store(&idle, 0, 1, 40_000);
        for lane in 0..7 {
            store(&busy, lane, 1, 10_000);
            assert!(pool.used(MemoryUse::Sessions) <= 100_000);
        }
        assert_eq!(idle.get(1, 0, 1), None);
        store(&idle, 0, 2, 90_000);
        assert!((0..7).all(|lane| busy.get(1, lane, 1).is_some()));

        pool.set_limits(PoolLimits { shared: 160_000, ..PoolLimits::NONE });
        idle.enforce_limit();
        assert!(busy.get(1, 5, 1).is_none() && busy.get(1, 6, 1).is_some());
        busy.retain(|_| false);
        assert_eq!(pool.used(MemoryUse::Sessions), 0);
    }
}
