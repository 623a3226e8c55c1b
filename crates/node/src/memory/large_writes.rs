//! Limits the large writes whose chunks the replicas of one server collect at the same time.
//!
//! A leader waits for its turn before the first chunk, and a follower before the second. A write that has its turn
//! waits for no other: leaders apply their chunks at once, and commit them whether or not followers apply them.

use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Concurrent writes may take this part of the clients' memory. Each exists up to three times while it is applied.
const POOL_PART: u64 = 3;

/// Followers overtake a leader for this long. A server that lags does not know how large its shards are.
const FOLLOWER_PRIORITY: Duration = Duration::from_secs(1);

/// A write without progress for this long delays no others. Its shard may have lost its majority.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// The large writes of one server. Clones share them.
#[derive(Clone)]
pub(crate) struct LargeWrites {
    pool: MemoryPool,
    writes: Arc<Mutex<BTreeMap<u64, Write>>>,
}

struct Write {
    bytes: u64,
    /// Its place in the queue; `None` when it has its turn.
    queued: Option<Instant>,
    is_in_log: bool,
    active: Instant,
}

/// The place of one write among [`LargeWrites`], until it is dropped.
pub(crate) struct WriteTicket {
    all: LargeWrites,
    id: u64,
    bytes: u64,
    /// `None` on a leader, where the client's connection has reserved the memory.
    memory: Option<Reservation>,
}

impl LargeWrites {
    pub(crate) fn new(pool: MemoryPool) -> LargeWrites {
        LargeWrites { pool, writes: Arc::default() }
    }

    /// Queues a write that this server wants to propose.
    pub(crate) fn lead(&self, bytes: u64) -> WriteTicket {
        self.enqueue(bytes, FOLLOWER_PRIORITY, None)
    }

    /// Queues a write whose first chunk has arrived.
    pub(crate) fn follow(&self, bytes: u64) -> WriteTicket {
        self.enqueue(bytes, Duration::ZERO, Some(self.pool.reservation(MemoryUse::Clients)))
    }

    fn enqueue(&self, bytes: u64, delay: Duration, memory: Option<Reservation>) -> WriteTicket {
        let now = Instant::now();
        let mut writes = self.writes.lock();
        let id = writes.last_key_value().map_or(0, |(last, _)| last + 1);
        writes
            .insert(id, Write { bytes, queued: Some(now + delay), is_in_log: memory.is_some(), active: now });
        WriteTicket { all: self.clone(), id, bytes, memory }
    }
}

impl WriteTicket {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the write has its turn: it is the first, or fits beside those before it.
    pub(crate) fn try_begin(&mut self) -> bool {
        let mut writes = self.all.writes.lock();
        let queued = writes[&self.id].queued;
        if queued.is_none() {
            return true;
        }
        let before = active_bytes(&writes, |id, write| (write.queued, id) < (queued, self.id));
        let begins =
            before == 0 || before + self.bytes <= self.all.pool.limit(MemoryUse::Clients) / POOL_PART;
        writes.entry(self.id).and_modify(|own| {
            own.active = Instant::now();
            own.queued = queued.filter(|_| !begins);
            own.is_in_log |= begins;
        });
        if begins && let Some(memory) = &mut self.memory {
            memory.set(self.bytes);
        }
        begins
    }

    pub(crate) fn record_progress(&self) {
        self.all.writes.lock().entry(self.id).and_modify(|own| own.active = Instant::now());
    }

    /// Bytes that the other writes in the log are about to add to the server's data.
    pub(crate) fn other_bytes(&self) -> u64 {
        active_bytes(&self.all.writes.lock(), |id, write| id != self.id && write.is_in_log)
    }
}

impl Drop for WriteTicket {
    fn drop(&mut self) {
        self.all.writes.lock().remove(&self.id);
    }
}

fn active_bytes(writes: &BTreeMap<u64, Write>, counts: impl Fn(u64, &Write) -> bool) -> u64 {
    let active =
        writes.iter().filter(|(id, write)| write.active.elapsed() < STALLED_AFTER && counts(**id, write));
    active.map(|(_, write)| write.bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::PoolLimits;

    #[tokio::test(start_paused = true)]
    async fn writes_take_turns_and_a_stalled_one_is_overtaken() {
        let writes = LargeWrites::new(MemoryPool::new(PoolLimits { shared: 300, ..PoolLimits::NONE }));
        let mut huge = writes.lead(500);
        assert!(huge.try_begin());
        let mut rest = [writes.lead(50), writes.follow(50), writes.follow(50)];
        assert_eq!(rest.each_mut().map(WriteTicket::try_begin), [false; 3]);
        assert_eq!(huge.other_bytes(), 100);
        drop(huge);
        assert_eq!(rest.each_mut().map(WriteTicket::try_begin), [false, true, true]);
        assert_eq!(writes.pool.used(MemoryUse::Clients), 100);
        tokio::time::sleep(STALLED_AFTER).await;
        assert!(rest[0].try_begin());
    }
}
