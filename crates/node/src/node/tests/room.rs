//! Slot migrations and upgrades on servers that are nearly full.

use super::migration::run;
use super::*;
use crate::{Reshard, ReshardPlan, ReshardRequest};
use kvorum_cluster::{MAX_MEMORY, MAX_MEMORY_POLICY, MoveEnd};
use kvorum_keyspace::POLICIES;

const KEYS: usize = 150;
const ANNOUNCED: Duration = Duration::from_millis(500);

impl Town {
    /// Two shards on three servers, with keys that have no TTL.
    async fn filled(policy: &str) -> Town {
        let town = Town::without_cluster().await;
        town.create(Durability::QuorumFsync, 2, 3).await;
        town.set_policy(policy).await;
        for key in 0..KEYS {
            assert_eq!(town.store(key, 1000).await, "OK");
        }
        sleep(ANNOUNCED).await;
        town
    }

    async fn set_policy(&self, policy: &str) {
        let number = POLICIES.iter().position(|name| *name == policy).unwrap();
        self.configure(MAX_MEMORY_POLICY, number.try_into().unwrap()).await;
        sleep(ANNOUNCED).await;
    }

    /// The reply; empty for a redirect.
    async fn store(&self, key: usize, bytes: usize) -> String {
        let shard = eventually("a leader", || self.replicas_for(key).into_iter().find(Shard::serves)).await;
        run(&shard, &["SET", &format!("key:{key}"), &"x".repeat(bytes)]).await
    }

    fn bytes(&self) -> u64 {
        self.node(1).0.shards.sizes(None).values().sum()
    }

    fn keys(&self) -> usize {
        self.node(1).0.shards.all().iter().map(|shard| shard.with_keyspace(|keyspace| keyspace.len(0))).sum()
    }

    async fn limit_servers(&self, servers: &[u64], bytes: u64) {
        for server in servers {
            self.node(*server).set_data_memory(bytes);
        }
        sleep(ANNOUNCED).await;
    }

    async fn limit_shards(&self, bytes: u64) {
        self.configure(MAX_MEMORY, bytes.cast_signed()).await;
        sleep(ANNOUNCED).await;
    }

    async fn plan(&self, reshard: Reshard, allow_eviction: bool) -> Result<ReshardPlan, ControlError> {
        self.node(1).reshard(ReshardRequest { allow_eviction, ..reshard.into() }).await
    }

    /// Waits for all migrations. Returns the end of the first one that has not finished.
    async fn failure(&self) -> Option<MoveEnd> {
        eventually("the end of the migrations", || self.topology().moves.queue.is_empty()).await;
        sleep(ANNOUNCED).await;
        self.topology().moves.ended.iter().map(|it| it.end.clone()).find(|end| *end != MoveEnd::Finished)
    }
}

const ADD: Reshard = Reshard::AddShards { count: 1, fills: true };
const REMOVE: Reshard = Reshard::RemoveShard(ShardId(1));

#[tokio::test(start_paused = true)]
async fn full_servers_migrate_slots_without_evicting_keys_or_rejecting_writes() {
    let range = Reshard::MoveSlots(vec![("0-2000".parse().unwrap(), ShardId(1))]);
    for (policy, reshard) in [("allkeys-lru", ADD), ("noeviction", range)] {
        let town = Town::filled(policy).await;
        town.limit_servers(&[1, 2, 3], town.bytes()).await;
        let longest = Duration::from_millis(8);
        town.network.set_faults(kvorum_raft::NetworkFaults { longest, ..Default::default() }, 1);
        assert_eq!(town.plan(reshard, false).await.unwrap().evicts, Some(false));
        for key in (0..10).cycle().take_while(|_| !town.topology().moves.queue.is_empty()) {
            let reply = town.store(key, 1000).await;
            assert!(reply == "OK" || reply.is_empty(), "{reply}");
        }
        assert_eq!((town.failure().await, town.keys()), (None, KEYS), "{policy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_merge_beyond_maxmemory_needs_evictable_keys_and_consent() {
    let town = Town::filled("volatile-lru").await;
    town.limit_shards(town.bytes() * 3 / 4).await;
    let why = town.plan(REMOVE, true).await.unwrap_err().to_string();
    assert!(why.contains("maxmemory is") && !why.contains("--allow-eviction"), "{why}");
    town.set_policy("allkeys-lru").await;
    assert!(town.plan(REMOVE, false).await.unwrap_err().to_string().contains("--allow-eviction"));
    assert_eq!(town.keys(), KEYS);
    assert_eq!(town.plan(REMOVE, true).await.unwrap().evicts, Some(true));
    assert_eq!(town.failure().await, None);
    assert!(town.keys() < KEYS);
}

#[tokio::test(start_paused = true)]
async fn a_migration_fails_instead_of_evicting_when_the_data_grows() {
    for limit in ["maxmemory", "server-memory"] {
        let town = Town::filled("allkeys-lru").await;
        match limit {
            "maxmemory" => town.limit_shards(town.bytes() * 11 / 10).await,
            _ => town.limit_servers(&[3], town.bytes() * 16 / 10).await,
        }
        let all = Reshard::MoveSlots(vec![("0-8191".parse().unwrap(), ShardId(1))]);
        town.node(1).reshard(ReshardRequest { bandwidth: 25_000, ..all.into() }).await.unwrap();
        eventually("staged keys", || !town.node(1).0.shards.staged().is_empty()).await;
        for key in 0..25 {
            assert_eq!(town.store(key, 4000).await, "OK");
            sleep(Duration::from_millis(40)).await;
        }
        let end = town.failure().await;
        assert!(matches!(&end, Some(MoveEnd::Failed(why)) if why.contains(limit)), "{end:?}");
        assert_eq!(town.keys(), KEYS);
    }
}

#[tokio::test(start_paused = true)]
async fn staged_keys_of_a_source_without_a_leader_evict_only_with_consent() {
    for allow_eviction in [false, true] {
        let town = Town::filled("allkeys-lru").await;
        let bytes = town.bytes();
        let half = Reshard::MoveSlots(vec![("0-8191".parse().unwrap(), ShardId(1))]);
        town.node(1)
            .reshard(ReshardRequest { bandwidth: 25_000, allow_eviction, ..half.into() })
            .await
            .unwrap();
        let target = eventually("staged keys", || {
            let mut replicas = (1..=3).filter_map(|server| town.node(server).shard(ShardId(1)));
            replicas.find(|shard| shard.serves() && shard.staged_bytes() > bytes / 4)
        })
        .await;
        for server in 1..=3 {
            town.shard(server).unwrap().group().shutdown().await;
        }
        town.limit_servers(&[1, 2, 3], bytes * 101 / 100).await;
        let reply = run(&target, &["SET", "a", "1"]).await;
        sleep(ANNOUNCED).await;
        assert_eq!(town.keys() < KEYS, allow_eviction);
        assert!(reply.starts_with(if allow_eviction { "OK" } else { "OOM" }), "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_shard_avoids_a_server_without_room() {
    let mut town = Town::filled("allkeys-lru").await;
    town.add_machine(4).await;
    town.join(1, 4, false).await.unwrap();
    let is_chosen = async |limit| {
        town.limit_servers(&[4], limit).await;
        let request = ReshardRequest { dry_run: true, allow_eviction: true, ..ADD.into() };
        town.node(1).reshard(request).await.unwrap().added[0].1.contains(&ServerId(4))
    };
    assert!(is_chosen(town.bytes()).await);
    assert!(!is_chosen(town.bytes() / 10).await);
    town.machines[&4].disk.fill();
    eventually("a full disk", || town.node(4).is_disk_full()).await;
    assert!(!is_chosen(town.bytes()).await);
}
