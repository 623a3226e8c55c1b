//! Large writes and published messages on servers with little memory.

use super::migration::run;
use super::*;
use crate::SubmitError;
use kvorum_cluster::MAX_MEMORY_POLICY;
use kvorum_keyspace::{POLICIES, lookup};
use kvorum_memory::{MemoryPool, MemoryUse, PoolLimits};
use kvorum_replica::{Batch, Publication};

const MIB: u64 = 1 << 20;
const SETTLED: Duration = Duration::from_secs(2);

/// The leaders of two shards: that of `{b}` on server 1, and that of `{a}` on server 2.
async fn two_shards() -> (Town, [Shard; 2]) {
    let town = Town::without_cluster().await;
    town.create(Durability::QuorumFsync, 2, 3).await;
    let leader = |id: u16| town.node(u64::from(id) + 1).shard(ShardId(id)).filter(Shard::serves_for_sure);
    let leaders = eventually("the preferred leaders", || Some([leader(0)?, leader(1)?])).await;
    (town, leaders)
}

fn limit_pool(town: &Town, server: u64, bytes: u64) -> MemoryPool {
    let pool = town.node(server).memory_pool().clone();
    pool.set_limits(PoolLimits { shared: bytes, data: 8 * bytes, ..PoolLimits::NONE });
    pool
}

/// Whether the write has run. Otherwise the leader has rejected it for lack of memory.
async fn is_accepted(shard: &Shard, batch: Batch) -> bool {
    match shard.submit(batch, Box::new(Text::default())).await {
        Err(SubmitError::OutOfMemory) => false,
        outcome => {
            let out: Box<dyn std::any::Any> = outcome.unwrap();
            assert!(!out.downcast::<Text>().unwrap().0.contains("OOM"));
            true
        }
    }
}

async fn append(shard: &Shard, key: &str, bytes: u64) -> bool {
    let mut batch = Batch::new();
    batch.push(lookup(b"APPEND").unwrap(), 0, &[b"APPEND", key.as_bytes(), &vec![b'x'; bytes as usize]]);
    is_accepted(shard, batch).await
}

#[tokio::test(start_paused = true)]
async fn a_full_cache_evicts_for_a_large_value_also_in_another_shard() {
    let (town, [full, empty]) = two_shards().await;
    for key in 0..100 {
        run(&full, &["SETRANGE", &format!("{{b}}{key}"), "100000", "x"]).await;
    }
    let limit = full.used_bytes();
    for server in 1..=3 {
        town.node(server).set_data_memory(limit);
    }
    sleep(SETTLED).await;
    assert!(!append(&empty, "{a}", 3 * MIB).await, "noeviction");
    let policy = POLICIES.iter().position(|name| *name == "allkeys-lru").unwrap();
    town.configure(MAX_MEMORY_POLICY, policy.try_into().unwrap()).await;
    sleep(SETTLED).await;
    assert!(!append(&full, "{b}", 5 * MIB).await, "above the eviction lag");
    assert_eq!(full.used_bytes(), limit);
    for (shard, key) in [(&empty, "{a}"), (&full, "{b}")] {
        assert!(append(shard, key, 3 * MIB).await);
        sleep(SETTLED).await;
        assert!(full.used_bytes() + empty.used_bytes() <= limit);
        assert_eq!(run(shard, &["STRLEN", key]).await, (3 * MIB).to_string());
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_collects_the_writes_of_two_leaders_one_after_the_other() {
    let (town, [first, second]) = two_shards().await;
    let [_, _, pool] = [1, 2, 3].map(|server| limit_pool(&town, server, 9 * MIB));
    let delay = Duration::from_millis(10);
    town.network
        .set_faults(kvorum_raft::NetworkFaults { shortest: delay, longest: delay, ..Default::default() }, 1);
    let peak = async {
        let mut peak = 0;
        for _ in 0..500 {
            sleep(Duration::from_millis(1)).await;
            peak = peak.max(pool.used(MemoryUse::Clients));
        }
        peak / MIB
    };
    let outcome = tokio::join!(append(&first, "{b}", 3 * MIB), append(&second, "{a}", 3 * MIB), peak);
    assert_eq!(outcome, (true, true, 3));
    assert!(town.node(3).shards_here().iter().all(|shard| shard.used_bytes() > 3 * MIB));
    assert_eq!(pool.used(MemoryUse::Clients), 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_events_may_take_a_quarter_of_client_memory() {
    let town = Town::new(Durability::QuorumFsync).await;
    let node = town.node(1);
    node.memory_pool().set_limits(PoolLimits { data: 4 * MIB, shared: 4 * MIB, ..PoolLimits::NONE });
    let sender = node.exchange_events(drop);
    for is_beyond in [false, true] {
        for _ in 0..80 {
            sender.send(crate::EndpointEvent::Commands(vec![0; 10_000].into()), |_| true);
        }
        assert_eq!(node.lost_publications() > 0, is_beyond);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_for_unreachable_servers_stay_within_the_pool() {
    let town = Town::new(Durability::QuorumFsync).await;
    let pool = limit_pool(&town, 1, 4 * MIB);
    let node = town.node(1);
    town.isolate(1);
    let message =
        Publication { channel: "c".into(), message: vec![0; 10_000].into(), ..Publication::default() };
    while !node.publishing_lags() {
        node.publish(&message);
    }
    assert!((1..MIB).contains(&pool.used(MemoryUse::Clients)));
    eventually("publishers continue", || !node.publishing_lags()).await;
    for _ in 0..1000 {
        node.publish(&message);
    }
    assert!(pool.used(MemoryUse::Clients) < 2 * MIB);
    eventually("the memory is free", || pool.used(MemoryUse::Clients) == 0).await;
    assert!(node.lost_publications() > 2000);
}
