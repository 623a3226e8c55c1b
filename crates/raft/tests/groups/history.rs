//! Voters that lose data: a server starts with an old copy of its disk, and a majority elects a leader that lacks committed
//! entries.

use crate::cluster::{Cluster, GROUP, put, text};
use kvorum_testkit::wait::eventually;

/// Creates two histories of one group, then lets them meet. The first ten entries are the same. A leader and one follower have
/// ten more, which the follower loses. Then that follower and the third server elect a leader of their own, and write fifteen
/// other entries.
async fn fork_and_meet(same_term: bool) {
    let mut cluster = Cluster::with_group().await;
    let first = cluster.leader().await;
    let [second, third] = cluster.others(first)[..] else { panic!("three servers") };
    for number in 0..10 {
        put(cluster.server(first).group(), text(number)).await;
    }
    cluster.agree_on(10).await;
    // Both leaders get the same term when neither the copy nor the third server has heard of the second election.
    let (leader, forgetful) = if same_term { (second, first) } else { (first, second) };
    let copy = cluster.disks[&forgetful].kill();
    cluster.stop(third).await;
    if same_term {
        cluster.server(first).group().transfer_leader(second).await.unwrap();
        cluster.leader_among(&[second]).await;
    }
    for number in 10..20 {
        put(cluster.server(leader).group(), text(number)).await;
    }
    cluster.network.cut(leader, forgetful);
    cluster.network.cut(leader, third);
    cluster.stop(forgetful).await;
    cluster.disks.insert(forgetful, copy);
    cluster.start(forgetful).open(GROUP).await;
    cluster.start(third).open(GROUP).await;
    let other = cluster.leader_among(&[forgetful, third]).await;
    for number in 100..115 {
        put(cluster.server(other).group(), text(number)).await;
    }
    let terms = [leader, other].map(|id| cluster.server(id).status().term);
    assert_eq!(terms[0] == terms[1], same_term, "{terms:?}");

    cluster.network.heal();
    let reason = eventually("the old leader stops", || cluster.server(leader).status().failed.clone()).await;
    assert!(reason.contains("voters lost acknowledged data"), "{reason}");
    let expected: Vec<_> = (0..20).map(text).collect();
    assert_eq!(cluster.server(leader).machine().contents(), expected, "nothing was replaced or added");
    let other = cluster.leader_among(&[forgetful, third]).await;
    put(cluster.server(other).group(), text(200)).await;
}

#[tokio::test(start_paused = true)]
async fn committed_entries_are_never_replaced() {
    fork_and_meet(false).await;
}

#[tokio::test(start_paused = true)]
async fn two_histories_of_one_term_do_not_mix() {
    fork_and_meet(true).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_lost_acknowledged_entries_is_named_by_its_leader() {
    let mut cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let [forgetful, other] = cluster.others(leader)[..] else { panic!("three servers") };
    for number in 0..10 {
        put(cluster.server(leader).group(), text(number)).await;
    }
    cluster.agree_on(10).await;
    let copy = cluster.disks[&forgetful].kill();
    for number in 10..20 {
        put(cluster.server(leader).group(), text(number)).await;
    }
    cluster.agree_on(20).await;
    // A restart without loss of data is not reported.
    cluster.stop(other).await;
    cluster.start(other).open(GROUP).await;
    cluster.stop(forgetful).await;
    cluster.disks.insert(forgetful, copy);
    cluster.start(forgetful).open(GROUP).await;
    let why =
        eventually("it is named", || cluster.server(leader).status().forgetful.get(&forgetful).cloned())
            .await;
    assert!(why.contains("had acknowledged"), "{why}");
    put(cluster.server(leader).group(), text(20)).await;
    let status = eventually("the other one has all", || {
        let status = cluster.server(leader).status();
        (status.matched.get(&other) == Some(&status.last)).then_some(status)
    })
    .await;
    assert_eq!((status.forgetful.len(), status.matched.get(&forgetful)), (1, None));
    assert_eq!(cluster.leader().await, leader);
}
