//! Elections, transfers and snapshots while syncs take seconds, in virtual time.

use std::time::Duration;

use kvorum_raft::disk::MemoryDisk;
use tokio::time::sleep;

use crate::{
    cluster::{Cluster, GROUP, members, put, slow, text},
    snapshots::with_one_away,
};

const SYNC: Duration = Duration::from_secs(2);

/// A group that server 1 leads.
async fn group_of(voters: u64, seed: u64) -> Cluster {
    let mut cluster = Cluster::new();
    for id in 4..=voters {
        cluster.disks.insert(id, MemoryDisk::default());
        cluster.start(id);
    }
    for server in cluster.servers.values_mut() {
        server.open(GROUP).await;
    }
    cluster.server(1).group().initialize(members(&Vec::from_iter(1..=voters))).await.unwrap();
    cluster.leader_among(&[1]).await;
    cluster.network.set_faults(slow(), seed);
    sleep(SYNC).await;
    cluster
}

/// Odd seeds add up to one more sync, which a write on a busy disk has to wait for.
fn slow_down(cluster: &Cluster, servers: impl IntoIterator<Item = u64>, seed: u64) {
    let longest = if seed % 2 == 1 { 2 * SYNC } else { SYNC };
    for id in servers {
        cluster.disks[&id].set_delays(SYNC, longest, seed * 10 + id);
    }
}

/// Partitions the leader from the others. Returns the number of terms until one of them commits entries.
async fn fail_over(cluster: &Cluster, within: Duration) -> u64 {
    let term = cluster.server(1).status().term;
    cluster.network.isolate(1);
    sleep(within).await;
    let mut others = cluster.servers.values().skip(1);
    let leader = others.find(|server| server.status().ready).expect("no leader");
    put(leader.group(), text(1)).await;
    leader.status().term - term
}

#[tokio::test(start_paused = true)]
async fn one_election_is_enough_when_all_disks_are_known_to_be_slow() {
    for (voters, seed) in [(3, 0), (3, 1), (5, 2), (5, 3)] {
        let cluster = group_of(voters, seed).await;
        slow_down(&cluster, 1..=voters, seed);
        put(cluster.server(1).group(), text(0)).await;
        sleep(SYNC).await;
        assert_eq!(fail_over(&cluster, 12 * SYNC).await, 1, "seed {seed}");
        cluster.stop_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_is_elected_when_disks_slow_down_at_the_failover() {
    for (seed, (voters, slow)) in
        (0..).zip([(3, 2..=3), (3, 2..=2), (3, 3..=3), (5, 2..=5), (5, 2..=5), (5, 2..=3), (5, 3..=5)])
    {
        let cluster = group_of(voters, seed).await;
        slow_down(&cluster, slow, seed);
        let terms = fail_over(&cluster, 18 * SYNC).await;
        assert!(terms <= 3, "seed {seed}: {terms} terms");
        cluster.stop_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_reaches_its_target_on_slow_disks() {
    for (voters, to) in [(3, 2), (3, 3), (5, 4)] {
        let cluster = group_of(voters, 0).await;
        slow_down(&cluster, 1..=voters, 0);
        put(cluster.server(1).group(), text(0)).await;
        sleep(2 * SYNC).await;
        cluster.server(1).group().transfer_leader(to).await.unwrap();
        put(cluster.server(cluster.leader_among(&[to]).await).group(), text(1)).await;
        cluster.stop_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_succeeds_when_the_disk_of_the_former_leader_stalls() {
    let cluster = group_of(3, 0).await;
    cluster.disks[&1].set_delays(5 * SYNC, 5 * SYNC, 0);
    assert_eq!(cluster.server(1).group().transfer_leader(2).await, Ok(()));
    assert_eq!(cluster.server(1).status().leader, None, "its vote is not saved yet");
    put(cluster.server(2).group(), text(0)).await;
    cluster.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_syncs_outlast_the_timeouts_catches_up_by_snapshot() {
    let (cluster, leader, away) = with_one_away(10, 50).await;
    cluster.disks[&away].set_delays(3 * SYNC, 3 * SYNC, 0);
    put(cluster.server(leader).group(), text(10)).await;
    cluster.network.heal();
    sleep(30 * SYNC).await;
    let status = cluster.server(leader).status();
    assert_eq!(status.matched[&away], status.last);
    cluster.agree_on(11).await;
}
