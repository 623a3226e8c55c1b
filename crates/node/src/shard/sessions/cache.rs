//! The replies of the last batch in each lane.
//!
//! Each replica has its own cache and lock. When the caches of a server exceed their common limit, the user with
//! the most bytes loses its oldest replies, whichever replica holds them. Storing never waits and never fails a write.

use super::record::LOST_REPLY;
use super::{CachedPart, RecoveredReplies};
use crate::shard::sessions::Packable;
use kvorum_cluster::{BATCH_REPLY_BYTES, BatchTag, CommittedBatch};
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_replica::SinkContents;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

/// The largest reply that is cached or logged, unless the memory budget allows less.
pub(super) const REPLY_BYTES: usize = 16 << 20;

/// The most for the replies before the last one. At level 4, a batch ends long before.
pub(super) const EARLIER_REPLY_BYTES: usize = 4 * BATCH_REPLY_BYTES;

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
    user: u32,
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
        // The stamp and size of each buffer, by user.
        let mut users: BTreeMap<u32, Vec<(u64, u64)>> = BTreeMap::new();
        for cache in &caches {
            for buffer in cache.lock().by_lane.values() {
                users.entry(buffer.user).or_default().push((buffer.stamp, buffer.bytes()));
            }
        }
        let excess = self.pool.used(MemoryUse::Sessions).saturating_sub(self.limit() / 4 * 3);
        let last_evicted = choose_victims(users, excess);
        for cache in &caches {
            cache.lock().retain(|_, buffer| Some(&buffer.stamp) > last_evicted.get(&buffer.user));
        }
    }
}

/// The stamp up to which each user loses its buffers, so that `excess` bytes become free.
fn choose_victims(users: BTreeMap<u32, Vec<(u64, u64)>>, mut excess: u64) -> BTreeMap<u32, u64> {
    let mut largest = BinaryHeap::new();
    for (user, mut buffers) in users {
        buffers.sort_unstable_by(|a, b| b.cmp(a));
        largest.push((buffers.iter().map(|(_, bytes)| bytes).sum::<u64>(), user, buffers));
    }
    let mut last_evicted = BTreeMap::new();
    while excess > 0
        && let Some((total, user, mut buffers)) = largest.pop()
    {
        if let Some((stamp, bytes)) = buffers.pop() {
            excess = excess.saturating_sub(bytes);
            last_evicted.insert(user, stamp);
            largest.push((total - bytes, user, buffers));
        }
    }
    last_evicted
}

impl ReplyCache {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.buffers.lock().memory.bytes()
    }

    /// The largest reply that it keeps. One reply must not evict all others.
    pub(crate) fn reply_limit(&self) -> usize {
        REPLY_BYTES.min(self.server.limit() as usize / 2)
    }

    /// Stores a part of the replies of a batch, unless they are missing. An error takes the place of a last reply
    /// that is too large. Without a `user`, the lane keeps its own.
    pub(crate) fn store(
        &self,
        tag: BatchTag,
        user: Option<u32>,
        contents: Option<SinkContents<'_>>,
        part: CachedPart,
    ) {
        let contents = contents.and_then(|all| part.end.map_or(Some(all), |end| all.before(end)));
        let (Some(contents), Some(last_write)) = (contents, part.last_write) else { return };
        let bytes = contents.packed_bytes();
        if bytes <= OVERHEAD_BYTES || bytes <= self.reply_limit() {
            return self.put(tag, user, contents, bytes);
        }
        let Some(earlier) = contents.before(last_write).filter(|it| it.packed_bytes() <= EARLIER_REPLY_BYTES)
        else {
            return;
        };
        if bytes - earlier.packed_bytes() <= self.reply_limit() {
            return self.put(tag, user, contents, bytes);
        }
        let shortened = SinkContents { encoded: &[earlier.encoded, LOST_REPLY].concat(), ..earlier };
        self.put(tag, user, shortened, shortened.packed_bytes());
    }

    /// Stores the replies that the coordinator has logged.
    pub(crate) fn store_committed(&self, CommittedBatch { tag, user, record }: CommittedBatch<'_>) {
        let (mut watched, mut publications) = (Vec::new(), Vec::new());
        let encoded = super::record::unpack(record, &mut watched, &mut publications);
        let contents =
            encoded.map(|encoded| SinkContents { encoded, watched: &watched, publications: &publications });
        if let Some(contents) = contents.filter(|it| it.packed_bytes() <= self.reply_limit()) {
            self.put(tag, Some(user), contents, contents.packed_bytes());
        }
    }

    /// Notes the user of a blocked command, whose reply is stored later.
    pub(crate) fn expect(&self, tag: BatchTag, user: u32) {
        let nothing = SinkContents::default();
        self.put(tag, Some(user), nothing, nothing.packed_bytes());
    }

    fn put(&self, tag: BatchTag, user: Option<u32>, contents: SinkContents<'_>, bytes: usize) {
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
        buffer.user = user.unwrap_or(buffer.user);
        buffer.stamp = self.server.next_stamp.fetch_add(1, Relaxed);
        buffer.record.clear();
        contents.pack_for_cache(&mut buffer.record);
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
    use kvorum_memory::PoolLimits;

    fn tag(lane: u32, number: u64) -> BatchTag {
        BatchTag { session: 1, lane, number, is_resp3: false }
    }

    fn store(cache: &ReplyCache, lane: u32, number: u64, bytes: usize) {
        store_for(None, cache, tag(lane, number), bytes);
    }

    fn store_for(user: Option<u32>, cache: &ReplyCache, tag: BatchTag, bytes: usize) {
        let encoded = format!("+{}\r\n", "x".repeat(bytes));
        let contents = SinkContents { encoded: encoded.as_bytes(), ..SinkContents::default() };
        cache.store(tag, user, Some(contents), CachedPart::whole());
    }

    #[test]
    fn a_batch_never_gets_the_replies_of_its_predecessor() {
        let cache = ReplyCaches::new(MemoryPool::default()).add();
        store(&cache, 0, 1, 2);
        assert_eq!(cache.get(1, 0, 1).unwrap().encoded, b"+xx\r\n");
        cache.store(tag(0, 2), None, None, CachedPart::whole());
        assert_eq!(cache.get(1, 0, 2), None);
        store(&cache, 0, 3, REPLY_BYTES);
        assert_eq!(cache.get(1, 0, 3).unwrap().encoded, LOST_REPLY);
    }

    #[test]
    fn the_user_with_the_most_bytes_loses_its_oldest_replies() {
        let pool = MemoryPool::new(PoolLimits { shared: 800_000, ..PoolLimits::NONE });
        let server = ReplyCaches::new(pool.clone());
        let [one, other] = [server.add(), server.add()];
        store_for(Some(1), &one, tag(0, 1), 20_000);
        one.expect(tag(1, 1), 1);
        assert_eq!(one.get(1, 1, 1), None);
        for lane in 0..100 {
            store_for(Some(2), &other, tag(lane, 1), 10_000);
            if lane == 10 {
                store_for(None, &one, tag(1, 1), 5_000);
            }
            assert!(pool.used(MemoryUse::Sessions) <= 100_000);
        }
        assert!(one.get(1, 0, 1).is_some() && one.get(1, 1, 1).is_some());
        let kept: Vec<u32> = (0..100).filter(|lane| other.get(1, *lane, 1).is_some()).collect();
        assert!(kept.len() >= 4 && kept[0] as usize + kept.len() == 100, "{kept:?}");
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
        idle.retain(|_| false);
        assert_eq!(pool.used(MemoryUse::Sessions), 0);
    }
}
