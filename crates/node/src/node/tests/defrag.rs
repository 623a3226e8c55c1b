//! Defragmentation of a follower, with a heap that the test controls.

use super::*;
use crate::memory::defrag::{Defragmenter, Heap, HeapUsage};
use kvorum_raft::Machine;

const MIB: u64 = 1 << 20;

/// Its free bytes become spare as soon as a block moves.
#[derive(Debug)]
struct TestHeap(Mutex<HeapUsage>);

impl Heap for TestHeap {
    fn usage(&self) -> HeapUsage {
        *self.0.lock()
    }

    fn is_sparse(&self, _: &dyn Sync) -> bool {
        let mut usage = self.0.lock();
        usage.spare_bytes += std::mem::take(&mut usage.free_bytes);
        true
    }

    fn release(&self) {}
}

async fn start(free_mib: u64, spare_mib: u64) -> (Town, Shard, Arc<Defragmenter>) {
    let town = Town::new(Durability::QuorumFsync).await;
    let server = town.leader(&[1, 2, 3]).await % 3 + 1;
    town.must_set(0).await;
    sleep(Duration::from_secs(1)).await;
    let usage = HeapUsage { live_bytes: 350 * MIB, free_bytes: free_mib * MIB, spare_bytes: spare_mib * MIB };
    let ledger = Arc::clone(town.node(server).0.local.copy_ledger());
    let defragmenter = Defragmenter::new(Arc::new(TestHeap(Mutex::new(usage))), ledger);
    let shard = town.shard(server).unwrap();
    shard.replica_state().enable_defrag(&defragmenter, shard.runtime().clone());
    (town, shard, defragmenter)
}

#[tokio::test(start_paused = true)]
async fn a_fragmented_heap_gets_a_background_pass() {
    let (_town, _, defragmenter) = start(100, 1_000).await;
    tokio::spawn(Arc::clone(&defragmenter).run());
    eventually("a pass", || defragmenter.stats().counts.hits > 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_dense_heap_gets_a_pass_only_on_request() {
    let (_town, _, defragmenter) = start(10, 1_000).await;
    tokio::spawn(Arc::clone(&defragmenter).run());
    sleep(Duration::from_secs(10)).await;
    assert_eq!(defragmenter.stats().counts.hits, 0);
    defragmenter.purge().await;
    assert!(defragmenter.stats().counts.hits > 0);
}

#[tokio::test(start_paused = true)]
async fn near_the_limit_an_entry_reclaims_memory_and_hurries_snapshots() {
    let (town, shard, defragmenter) = start(100, 10).await;
    let _snapshot = shard.replica_state().snapshot();
    assert!(!shard.replica_state().snapshot_must_hurry());
    town.must_set(1).await;
    eventually("the entry", || shard.with_keyspace(|keyspace| keyspace.len(0)) == 2).await;
    assert!(defragmenter.stats().counts.hits > 0);
    assert!(shard.replica_state().snapshot_must_hurry());
}
