//! Grants the temporary memory of commands from the server's pool, and makes them take turns when it is short.
//!
//! The oldest claim may take all that the pool has. Younger ones run beside it while they all fit into half of that.
//! A replicated write is never rejected: when no other command is left to wait for, it overdraws the pool, which its
//! replicated allowance limits.

use kvorum_keyspace::scratch::{Demand, ScratchPool};
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_raft::block_in_place;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

/// A claim up to this size does not queue behind larger ones.
const SMALL_BYTES: u64 = 1 << 20;

/// An optional claim is rejected after this time. The write that it waits for may be waiting for its copy of the data.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Each waiting claim occupies a thread, so optional ones beyond this number are rejected.
const MAX_CLAIMS: usize = 64;

/// The pool's limit changes without a notification.
const POLL: Duration = Duration::from_millis(10);

/// Compiled scripts may take this part of the data limit.
const SCRIPT_CACHE_PART: u64 = 16;

/// The claims of one server.
pub(crate) struct ServerScratch {
    pool: MemoryPool,
    /// The oldest first.
    claims: Mutex<Vec<Claim>>,
    changed: Condvar,
    replicas: AtomicU64,
    script_cache_bytes: AtomicU64,
}

/// The memory of the command that runs on one thread.
struct Claim {
    thread: ThreadId,
    memory: Reservation,
    /// Set while it waits for more.
    waiting: Option<Demand>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Decision {
    Grant,
    Wait,
    Reject,
}

/// One replica's access to them.
pub(crate) struct ReplicaScratch {
    server: Arc<ServerScratch>,
    script_cache: Mutex<Reservation>,
}

impl ServerScratch {
    pub(crate) fn new(pool: MemoryPool) -> Arc<ServerScratch> {
        Arc::new(ServerScratch {
            pool,
            claims: Mutex::default(),
            changed: Condvar::new(),
            replicas: AtomicU64::new(0),
            script_cache_bytes: AtomicU64::new(0),
        })
    }

    pub(crate) fn for_replica(self: &Arc<Self>) -> Arc<ReplicaScratch> {
        self.replicas.fetch_add(1, Relaxed);
        let script_cache = Mutex::new(self.pool.reservation(MemoryUse::Scripts));
        Arc::new(ReplicaScratch { server: Arc::clone(self), script_cache })
    }

    /// Decides on this thread's request, and records the result.
    fn request(&self, claims: &mut Vec<Claim>, bytes: u64, demand: Demand, is_overdue: bool) -> Decision {
        let thread = thread::current().id();
        let index = claims.iter().position(|claim| claim.thread == thread).unwrap_or_else(|| {
            claims.push(Claim { thread, memory: self.pool.reservation(MemoryUse::Scratch), waiting: None });
            claims.len() - 1
        });
        let decision = match decide(claims, index, bytes, demand, self.pool.limit(MemoryUse::Scratch)) {
            Decision::Wait if demand == Demand::Optional && (is_overdue || index >= MAX_CLAIMS) => {
                Decision::Reject
            }
            decision => decision,
        };
        let claim = &mut claims[index];
        claim.waiting = (decision == Decision::Wait).then_some(demand);
        if decision == Decision::Grant {
            claim.memory.set(bytes);
        } else if decision == Decision::Reject && claim.memory.bytes() == 0 {
            claims.remove(index);
        }
        decision
    }
}

/// Decides whether the claim at `index` may grow to `bytes`, if all claims may take `limit`.
fn decide(claims: &[Claim], index: usize, bytes: u64, demand: Demand, limit: u64) -> Decision {
    let others = || claims[..index].iter().chain(&claims[index + 1..]);
    let total = others().map(|claim| claim.memory.bytes()).fold(bytes, u64::saturating_add);
    let is_required = demand == Demand::Required;
    let is_first = index == 0;
    let fits = match bytes {
        ..=SMALL_BYTES => is_required || total <= limit.max(SMALL_BYTES),
        _ if is_first => total <= limit,
        _ => total <= limit / 2 && claims[0].waiting.is_none(),
    };
    let will_release = |claim: &Claim| claim.memory.bytes() > 0 && claim.waiting != Some(Demand::Required);
    if fits {
        Decision::Grant
    } else if is_first && !others().any(will_release) {
        if is_required { Decision::Grant } else { Decision::Reject }
    } else if !is_first
        && !is_required
        && claims[index].memory.bytes() > 0
        && claims[0].waiting.is_some()
        && !others().any(|claim| claim.waiting.is_none())
    {
        // Nothing runs, and the oldest claim waits for the memory of this one.
        Decision::Reject
    } else {
        Decision::Wait
    }
}

impl ScratchPool for ReplicaScratch {
    fn reserve(&self, bytes: u64, demand: Demand) -> bool {
        let server = &*self.server;
        let mut decision = server.request(&mut server.claims.lock(), bytes, demand, false);
        if decision == Decision::Wait {
            block_in_place(|| {
                let began = Instant::now();
                let mut claims = server.claims.lock();
                loop {
                    decision = server.request(&mut claims, bytes, demand, began.elapsed() > MAX_WAIT);
                    if decision != Decision::Wait {
                        break;
                    }
                    server.changed.wait_for(&mut claims, POLL);
                }
            });
        }
        decision == Decision::Grant
    }

    fn release(&self) {
        let thread = thread::current().id();
        self.server.claims.lock().retain(|claim| claim.thread != thread);
        self.server.changed.notify_all();
    }

    /// Half of the limit goes to whichever replicas ask first. The other half guarantees each one an equal share.
    fn resize_script_cache(&self, bytes: u64) -> u64 {
        let ServerScratch { pool, replicas, script_cache_bytes, .. } = &*self.server;
        let mut own = self.script_cache.lock();
        let half = pool.data_limit() / SCRIPT_CACHE_PART / 2;
        let unclaimed = half.saturating_sub(script_cache_bytes.load(Relaxed) - own.bytes());
        let granted = bytes.min(unclaimed.max(half / replicas.load(Relaxed)));
        script_cache_bytes.fetch_add(granted.wrapping_sub(own.bytes()), Relaxed);
        own.set(granted);
        granted
    }
}

impl Drop for ReplicaScratch {
    fn drop(&mut self) {
        self.resize_script_cache(0);
        self.server.replicas.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Grant, Reject, Wait};
    use super::Demand::{Optional, Required};
    use super::*;
    use kvorum_memory::PoolLimits;

    const MIB: u64 = 1 << 20;

    #[test]
    fn commands_take_turns_and_only_optional_ones_are_rejected() {
        let pool = MemoryPool::default();
        // The claims in MiB, the one that asks, its request, and the decisions for a read and a write.
        for (claims, index, mib, expected) in [
            (&[(0, None)][..], 0, 100, [Grant, Grant]),
            (&[(0, None)], 0, 101, [Reject, Grant]),
            (&[(30, None), (0, None)], 1, 20, [Grant, Grant]),
            (&[(30, None), (0, None)], 1, 21, [Wait, Wait]),
            (&[(90, None), (0, None)], 1, 1, [Grant, Grant]),
            (&[(30, None), (20, None)], 0, 90, [Wait, Wait]),
            (&[(30, Some(Required)), (5, None), (0, None)], 2, 5, [Wait, Wait]),
            (&[(30, Some(Required)), (20, None)], 1, 25, [Reject, Wait]),
            (&[(30, None), (20, Some(Required))], 0, 90, [Reject, Grant]),
        ] {
            let claim = |&(mib, waiting): &(u64, _)| {
                let mut memory = pool.reservation(MemoryUse::Scratch);
                memory.set(mib * MIB);
                Claim { thread: thread::current().id(), memory, waiting }
            };
            let all: Vec<Claim> = claims.iter().map(claim).collect();
            let decisions =
                [Optional, Required].map(|demand| decide(&all, index, mib * MIB, demand, 100 * MIB));
            assert_eq!(decisions, expected, "{claims:?}: {index} asks for {mib}");
        }
    }

    #[test]
    fn large_writes_of_different_shards_never_overlap() {
        let pool = MemoryPool::new(PoolLimits { shared: 16 * MIB, ..PoolLimits::NONE });
        let server = ServerScratch::new(pool.clone());
        thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| {
                    let replica = server.for_replica();
                    for _ in 0..20 {
                        assert!(replica.reserve(16 * MIB, Required));
                        thread::yield_now();
                        assert_eq!(pool.used(MemoryUse::Scratch), 16 * MIB);
                        replica.release();
                    }
                });
            }
        });
        assert_eq!(pool.used(MemoryUse::Scratch), 0);
    }

    #[test]
    fn a_result_counts_before_the_limits_are_set_again() {
        let pool = MemoryPool::new(PoolLimits { shared: 100 * MIB, ..PoolLimits::NONE });
        let replica = ServerScratch::new(pool.clone()).for_replica();
        pool.resize_data(0, 60 * MIB);
        assert!(!replica.reserve(50 * MIB, Optional));
        assert!(replica.reserve(30 * MIB, Optional));
    }

    #[test]
    fn compiled_scripts_share_one_limit_and_no_replica_is_left_out() {
        let pool = MemoryPool::new(PoolLimits { data: 128 * MIB, ..PoolLimits::NONE });
        let server = ServerScratch::new(pool.clone());
        let replicas = [(); 4].map(|()| server.for_replica());
        assert_eq!(
            replicas.each_ref().map(|replica| replica.resize_script_cache(32 * MIB) / MIB),
            [4, 1, 1, 1]
        );
        assert_eq!(pool.used(MemoryUse::Scripts), 7 * MIB);
    }
}
