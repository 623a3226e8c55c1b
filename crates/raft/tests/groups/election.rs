//! Leaders that are cut off: which replica leads next, until when the old leader may answer reads, and how its proposals end.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kvorum_raft::{Group, ProposeError, ReadError};
use kvorum_testkit::wait::{TIMEOUT, eventually};
use tokio::time::Instant;

use crate::cluster::{Cluster, put, text};

/// Checks a group's lease every millisecond. Returns the times at which it was valid.
fn watch_lease(group: Group, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<Vec<Instant>> {
    tokio::spawn(async move {
        let mut valid_at = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            if group.lease().is_ok() {
                valid_at.push(Instant::now());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        valid_at
    })
}

#[tokio::test(start_paused = true)]
async fn the_lease_of_a_leader_that_is_cut_off_ends_before_the_next_leader_answers() {
    let cluster = Cluster::with_group().await;
    let old = cluster.leader().await;
    let others = cluster.others(old);
    put(cluster.server(old).group(), text(0)).await;
    eventually("a lease", || cluster.server(old).group().lease().ok()).await;

    let stop = Arc::new(AtomicBool::new(false));
    let watching = watch_lease(cluster.server(old).group().clone(), stop.clone());
    let successors: Vec<_> =
        others.iter().map(|id| watch_lease(cluster.server(*id).group().clone(), stop.clone())).collect();
    let cut_at = Instant::now();
    cluster.network.isolate(old);
    let lost = cluster.server(old).group().propose(text(1), None).await.unwrap();

    let new = cluster.leader_among(&others).await;
    put(cluster.server(new).group(), text(2)).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    stop.store(true, Ordering::Relaxed);
    let last_old = watching.await.unwrap().pop().expect("the old leader had a lease");
    let new_leases = futures::future::try_join_all(successors).await.unwrap();
    let answered_at = new_leases.into_iter().flatten().min().expect("the new leader has a lease");
    assert!(
        last_old < answered_at,
        "old lease until {:?}, new lease from {:?} after the cut",
        last_old - cut_at,
        answered_at - cut_at
    );
    println!("old lease {:?}, next leader {:?} after the cut", last_old - cut_at, answered_at - cut_at);
    assert!(cluster.server(old).group().lease().is_err());
    assert_eq!(cluster.server(old).group().read_index().await, Err(ReadError::NoQuorum));
    // A leader without a lease refuses proposals with a definite error, instead of accepting entries that it may lose.
    let refused = cluster.server(old).group().propose(text(3), None).await.unwrap().await;
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: None }));

    cluster.network.heal();
    let outcome = tokio::time::timeout(TIMEOUT, lost).await.expect("no outcome");
    assert_eq!(outcome, Err(ProposeError::NotLeader { leader: None }), "the log proves that it never runs");
    cluster.agree_on(2).await;
    assert_eq!(cluster.server(old).machine().contents(), [text(0), text(2)]);
}

#[tokio::test(start_paused = true)]
async fn a_minority_elects_no_leader_and_causes_no_election_when_it_returns() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let term = cluster.server(leader).status().term;
    let away = cluster.others(leader)[1];
    cluster.network.isolate(away);
    // Long enough for several elections if there were no pre-votes.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.server(away).status().term, term, "campaigned alone");
    cluster.network.heal();
    tokio::time::sleep(Duration::from_millis(800)).await;
    assert_eq!(cluster.leader().await, leader);
    assert_eq!(cluster.server(leader).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn the_lease_is_renewed_while_nothing_happens() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await);
    eventually("a lease", || leader.group().lease().ok()).await;
    for _ in 0..2000 {
        assert_eq!(leader.group().lease(), Ok(()));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    leader.group().read_index().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn checking_the_lease_sends_no_messages() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await);
    eventually("a lease", || leader.group().lease().ok()).await;
    let mut messages = Vec::new();
    tokio::time::sleep(Duration::from_secs(2)).await;
    for checks in [0, 10] {
        let before = cluster.network.traffic().0;
        for _ in 0..1000 {
            assert!((0..checks).all(|_| leader.group().lease().is_ok()));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        messages.push(cluster.network.traffic().0 - before);
    }
    assert_eq!(messages[0], messages[1], "only heartbeats are sent");
}
