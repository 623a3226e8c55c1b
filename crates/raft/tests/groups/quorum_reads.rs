//! Frequent reads without a lease: whom they ask, and what a silent follower costs them.

use std::time::Duration;

use kvorum_raft::{Group, NetworkFaults, ReadError};
use kvorum_testkit::wait::eventually;
use tokio::time::Instant;

use crate::cluster::Cluster;

/// A cluster with round trips of 2 ms, and its leader.
async fn reading() -> (Cluster, u64) {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let delay = Duration::from_millis(1);
    cluster
        .network
        .set_faults(NetworkFaults { shortest: delay, longest: delay, ..NetworkFaults::default() }, 1);
    let group = cluster.server(leader).group();
    group.shorten_promises();
    eventually("a lease", || group.lease().ok()).await;
    slowest_of(group, 10).await;
    (cluster, leader)
}

async fn slowest_of(group: &Group, reads: u64) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..reads {
        let began = Instant::now();
        group.read_index().await.unwrap();
        slowest = slowest.max(began.elapsed());
    }
    slowest
}

#[tokio::test(start_paused = true)]
async fn frequent_reads_ask_only_one_of_two_followers() {
    let (cluster, leader) = reading().await;
    let before = cluster.network.traffic().0;
    slowest_of(cluster.server(leader).group(), 500).await;
    let messages = cluster.network.traffic().0 - before;
    assert!((2 * 400..3 * 500).contains(&messages), "{messages} requests and replies");
}

#[tokio::test(start_paused = true)]
async fn a_silent_follower_delays_a_read_until_the_next_renewal_and_two_fail_it() {
    let (cluster, leader) = reading().await;
    let (group, followers) = (cluster.server(leader).group(), cluster.others(leader));
    for &follower in &followers {
        cluster.network.freeze(follower);
        let slowest = slowest_of(group, 100).await;
        assert!(slowest <= Duration::from_millis(20), "{slowest:?} of simulated time");
        cluster.network.thaw(follower);
        slowest_of(group, 20).await;
    }
    followers.iter().for_each(|&follower| cluster.network.freeze(follower));
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(group.read_index().await, Err(ReadError::NoQuorum));
}
