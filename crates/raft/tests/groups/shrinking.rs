//! Snapshots of a state that has shrunk, or that needs memory which another group still holds.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use kvorum_testkit::wait::eventually;
use tokio::time::sleep;

use crate::{
    cluster::{Cluster, put, text},
    snapshots::with_one_away,
};

/// Commits an entry after which the leader's state has this size.
async fn resize(cluster: &Cluster, leader: u64, bytes: u64) {
    let server = cluster.server(leader);
    server.machine().size_bytes.store(bytes, Relaxed);
    put(server.group(), text(server.machine().len())).await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_follows_when_the_state_has_shrunk_by_a_tenth() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    for (bytes, snapshots) in [(900, 0), (0, 0), (100_000, 0), (95_000, 0), (90_000, 1), (85_000, 1)] {
        resize(&cluster, leader, bytes).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.server(leader).group().snapshot_stats().built, snapshots, "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_snapshot_is_sent_only_if_no_other_can_be_written() {
    for is_replaced in [true, false] {
        let (cluster, leader, away) = with_one_away(10, 50).await;
        let misreads = &cluster.server(leader).machine().misreads;
        misreads.store(true, Relaxed);
        resize(&cluster, leader, 100_000).await;
        resize(&cluster, leader, 0).await;
        cluster.network.heal();
        sleep(Duration::from_secs(10)).await;
        let stats = |server| cluster.server(server).group().snapshot_stats();
        assert_eq!(stats(away).received_bytes, 0);
        misreads.store(!is_replaced, Relaxed);
        sleep(Duration::from_secs(if is_replaced { 10 } else { 25 })).await;
        assert_eq!((stats(away).installed, stats(away).index), (1, stats(leader).index));
    }
}

#[tokio::test(start_paused = true)]
async fn a_received_snapshot_waits_for_memory() {
    let (cluster, _, away) = with_one_away(10, 50).await;
    let machine = cluster.server(away).machine();
    machine.lacks_memory.store(true, Relaxed);
    cluster.network.heal();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(machine.restored.load(Relaxed), 0);
    machine.lacks_memory.store(false, Relaxed);
    eventually("it is loaded", || machine.restored.load(Relaxed) == 1).await;
}
