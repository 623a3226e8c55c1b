//! Reads and writes keep going while many keys expire or are evicted.

use super::migration::run;
use super::*;
use kvorum_cluster::{MAX_MEMORY, MAX_MEMORY_POLICY};
use kvorum_keyspace::{POLICIES, lookup};
use kvorum_replica::Batch;

async fn leader_of_distant_servers(town: &Town) -> Shard {
    town.must_set(0).await;
    town.delay_messages(2);
    town.shard(town.leader(&[1, 2, 3]).await).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_read_repeats_once_while_keys_keep_expiring() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = leader_of_distant_servers(&town).await;
    let mut sessions = Batch::new();
    for ttl_ms in (1..500).map(|ms| ms.to_string()) {
        sessions.push(
            lookup(b"set").unwrap(),
            0,
            &[b"set", ttl_ms.as_bytes(), b"v", b"px", ttl_ms.as_bytes()],
        );
    }
    leader.submit(sessions, Box::new(Text::default())).await.unwrap();

    // No expiring key matches the first pattern.
    for (line, runs) in [("KEYS key:*", 1), ("KEYS *", 2)] {
        sleep(Duration::from_millis(10)).await;
        let mut out = Text::default();
        leader.read(&batch(line), &mut out).await.unwrap();
        assert_eq!(out.1.long_reads.get(), runs, "{line}");
        assert_eq!(out.0.matches("key:0").count(), 1, "{}", out.0);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_go_between_the_small_steps_towards_a_lowered_limit() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = leader_of_distant_servers(&town).await;
    run(&leader, &["DEBUG", "POPULATE", "30000"]).await;
    let policy = POLICIES.iter().position(|name| *name == "allkeys-random").unwrap();
    town.configure(MAX_MEMORY_POLICY, policy.try_into().unwrap()).await;
    let limit = leader.used_bytes() / 4;
    town.configure(MAX_MEMORY, limit.cast_signed()).await;

    let keys = || leader.with_keyspace(|keyspace| keyspace.len(0));
    let mut writes = 0;
    while leader.used_bytes() > limit {
        let before = keys();
        run(&leader, &["INCR", "counter"]).await;
        assert!(
            before.saturating_sub(keys()) < 2_000,
            "a write has waited for {} evictions",
            before - keys()
        );
        writes += 1;
    }
    assert!((10..200).contains(&writes), "{writes}");
}
