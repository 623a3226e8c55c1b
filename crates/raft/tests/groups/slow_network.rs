//! Long round trips and little bandwidth, in virtual time.

use std::{sync::atomic::Ordering, time::Duration};

use kvorum_raft::{NetworkFaults, SnapshotConfig};
use kvorum_testkit::wait::eventually;
use tokio::time::Instant;

use crate::{
    cluster::{Cluster, GROUP, snapshot_config},
    snapshots::{fill, with_one_away},
};

/// A round trip of 30 ms or a little more, so that snapshot chunks overtake each other.
fn between_zones() -> NetworkFaults {
    NetworkFaults {
        shortest: Duration::from_millis(15),
        longest: Duration::from_millis(18),
        ..NetworkFaults::default()
    }
}

fn megabytes_per_second(bytes: u64, since: Instant) -> f64 {
    bytes as f64 / 1e6 / since.elapsed().as_secs_f64()
}

#[tokio::test(start_paused = true)]
async fn full_and_oversized_entries_are_pipelined() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    cluster.network.set_faults(between_zones(), 1);
    for (entries, bytes) in [(20, 248_000), (8, 600_000)] {
        let began = Instant::now();
        fill(&cluster, leader, 0..entries, bytes).await;
        let rate = megabytes_per_second((entries * bytes) as u64, began);
        assert!(rate > 50.0, "{rate} MB/s with entries of {bytes} bytes");
    }
    cluster.agree_on(28).await;
}

#[tokio::test(start_paused = true)]
async fn the_bytes_in_flight_to_a_follower_are_bounded() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    fill(&cluster, leader, 0..1, 1).await;
    cluster.agree_on(1).await;
    let follower = cluster.server(cluster.others(leader)[0]);
    let before = follower.status().last;
    let stall = Duration::from_secs(3);
    cluster.disks[&follower.id].set_delays(stall, stall, 0);
    fill(&cluster, leader, 0..10, 1 << 20).await;
    tokio::time::sleep(stall / 2).await;
    assert_eq!(follower.status().last - before, 8);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_pipelined_and_reordered_chunks_are_not_sent_again() {
    let (cluster, leader, away) = with_one_away(41, 200_000).await;
    let stats = |server| cluster.server(server).group().snapshot_stats();
    cluster.network.set_faults(between_zones(), 1);
    cluster.network.heal();
    eventually("the first chunk", || stats(away).received_bytes > 0).await;
    let began = Instant::now();
    let left = stats(leader).bytes - stats(away).received_bytes;
    eventually("the last chunk", || stats(away).received_bytes == stats(leader).bytes).await;
    let rate = megabytes_per_second(left, began);
    assert!(rate > 25.0, "{rate} MB/s");
    cluster.agree_on(41).await;
    assert_eq!(stats(leader).sent_bytes, stats(leader).bytes);
}

#[tokio::test(start_paused = true)]
async fn snapshot_chunks_do_not_time_out_behind_each_other_on_a_narrow_link() {
    let (cluster, leader, away) = with_one_away(11, 200_000).await;
    cluster.network.heal();
    cluster.network.limit_bandwidth(leader, away, 200_000);
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert_eq!(cluster.server(away).machine().len(), 11);
    let sent = cluster.server(leader).group().snapshot_stats();
    assert_eq!(sent.sent_bytes, sent.bytes, "every chunk was answered, once");
}

#[tokio::test(start_paused = true)]
async fn a_slow_follower_does_not_pin_the_log_beyond_the_limit() {
    const ENTRY_BYTES: u64 = 200_000;
    let config = SnapshotConfig { log_bytes: 2 << 20, pinned_bytes: 8 << 20, ..snapshot_config() };
    let mut cluster = Cluster::new();
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start_with(id, config.clone());
    }
    cluster.create(GROUP, 1).await;
    for server in cluster.servers.values() {
        server.machine().abridges.store(true, Ordering::Relaxed);
    }
    let leader = cluster.leader().await;
    let slow = cluster.others(leader)[0];
    // It answers every request in time, and gets a tenth of what is written.
    cluster.network.limit_bandwidth(leader, slow, 400_000);
    let log = cluster.server(leader).host.wal().group(GROUP);
    let mut longest = 0;
    for number in 0..130 {
        fill(&cluster, leader, number..number + 1, ENTRY_BYTES as usize).await;
        tokio::time::sleep(config.interval).await;
        longest = longest.max(log.range().count() as u64 * ENTRY_BYTES);
    }
    assert!(longest > config.pinned_bytes, "the follower got no time to catch up: {longest}");
    assert!(longest < 2 * config.pinned_bytes + config.log_bytes, "{longest} bytes of log");
    cluster.network.heal();
    tokio::time::sleep(Duration::from_secs(30)).await;
    cluster.agree_on(130).await;
    assert!(cluster.server(slow).group().snapshot_stats().installed > 0);
}
