//! Leaders whose heartbeats arrive, but whose entries do not.

use std::time::Duration;

use bytes::Bytes;
use kvorum_raft::{Group, ProposeError, RaftTiming};
use kvorum_testkit::wait::{TIMEOUT, eventually};
use tokio::time::Instant;

use crate::cluster::{Cluster, put, text};

/// Leaders resign sooner than by default, so that tests need not wait.
fn timing() -> RaftTiming {
    RaftTiming { stall_ms: 800, ..RaftTiming::default() }
}

/// An entry that is too large for a network that drops large packets.
fn large() -> Bytes {
    Bytes::from(vec![7; 4000])
}

const LARGE_PACKET: usize = 1400;

async fn is_written(group: &Group, content: Bytes) -> bool {
    let proposal = group.propose(content, None).await.unwrap();
    matches!(tokio::time::timeout(Duration::from_millis(300), proposal).await, Ok(Ok(_)))
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_entries_reach_no_majority_hands_over() {
    let cluster = Cluster::with_group_and(timing()).await;
    let old = cluster.leader().await;
    put(cluster.server(old).group(), text(0)).await;
    for other in cluster.others(old) {
        cluster.network.drop_appends(old, other, LARGE_PACKET);
    }
    let begin = Instant::now();
    let lost = cluster.server(old).group().propose(large(), None).await.unwrap();
    let behind = cluster.server(old).group().propose(text(1), None).await.unwrap();
    let lost = tokio::time::timeout(TIMEOUT, lost).await.expect("no outcome");
    assert_eq!(lost, Err(ProposeError::NotLeader { leader: None }));
    assert_eq!(behind.await, Err(ProposeError::NotLeader { leader: None }));
    let new = cluster.leader_among(&cluster.others(old)).await;
    put(cluster.server(new).group(), large()).await;
    println!("written again after {:?}", begin.elapsed());
    assert!(begin.elapsed() < Duration::from_secs(4), "{:?}", begin.elapsed());
    assert!(cluster.server(new).group().since_gave_way(old).is_some());
    cluster.agree_on(2).await;
    assert_eq!(cluster.server(old).machine().contents(), [text(0), large()]);
}

/// The replica that was asked to lead gets no vote at first. The old leader has the most entries, so it would win the next
/// election.
#[tokio::test(start_paused = true)]
async fn a_leader_that_resigned_leaves_the_next_attempt_to_others() {
    let cluster = Cluster::with_group_and(timing()).await;
    let old = cluster.leader().await;
    put(cluster.server(old).group(), text(0)).await;
    let [a, b] = cluster.others(old)[..] else { panic!("three replicas") };
    let term = cluster.server(old).status().term;
    let drop_large = || [a, b].map(|other| cluster.network.drop_appends(old, other, LARGE_PACKET));
    drop_large();
    cluster.network.cut(a, b);
    drop(cluster.server(old).group().propose(large(), None).await.unwrap());
    eventually("an election begins", || {
        [a, b].iter().any(|other| cluster.server(*other).status().term > term)
    })
    .await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.network.heal();
    drop_large();
    let new = eventually("a leader is elected", || {
        let statuses = cluster.servers.values().map(|server| server.status());
        statuses.filter(|status| status.term > term).find_map(|status| status.leader)
    })
    .await;
    assert_ne!(new, old, "elected again, it would get nothing done again");
    cluster.leader_among(&[new]).await;
    put(cluster.server(new).group(), large()).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_successor_stays_and_goes_on_when_the_network_heals() {
    let cluster = Cluster::with_group_and(timing()).await;
    let leader = cluster.leader().await;
    put(cluster.server(leader).group(), text(0)).await;
    let [follower, away] = cluster.others(leader)[..] else { panic!("three replicas") };
    cluster.network.isolate(away);
    cluster.network.drop_appends(leader, follower, LARGE_PACKET);
    let term = cluster.server(leader).status().term;
    assert!(!is_written(cluster.server(leader).group(), large()).await);
    // The only other replica that the leader reaches has fewer entries, and needs the leader's vote.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let status = cluster.server(leader).status();
    assert_eq!((status.leader, status.term), (Some(leader), term));
    cluster.network.heal();
    put(cluster.server(leader).group(), text(1)).await;
    cluster.agree_on(3).await;
}

#[tokio::test(start_paused = true)]
async fn leaders_that_all_fail_take_turns_ever_more_seldom() {
    let cluster = Cluster::with_group_and(timing()).await;
    let first = cluster.leader().await;
    put(cluster.server(first).group(), text(0)).await;
    let term = cluster.server(first).status().term;
    for from in 1..=3 {
        for to in cluster.others(from) {
            cluster.network.drop_appends(from, to, 0);
        }
    }
    drop(cluster.server(first).group().propose(text(1), None).await.unwrap());
    tokio::time::sleep(Duration::from_secs(12)).await;
    // Each leader resigns after about a second. If the pauses did not double, each replica would resign four times within 12
    // seconds; as they do, it resigns three times at most.
    let terms = cluster.servers.values().map(|server| server.status().term).max().unwrap() - term;
    assert!((2..=9).contains(&terms), "{terms} elections");
    cluster.network.heal();
    let leader = cluster.leader().await;
    put(cluster.server(leader).group(), text(2)).await;
}
