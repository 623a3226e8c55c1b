//! Leader transfers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_raft::{NetworkFaults, NotLeased, ProposeError, TransferError};
use kvorum_testkit::wait::eventually;

use crate::cluster::{Cluster, put, text};

#[tokio::test(start_paused = true)]
async fn leadership_goes_to_the_target_and_comes_back() {
    let cluster = Cluster::with_group().await;
    let mut leader = cluster.leader().await;
    for round in 0..6 {
        put(cluster.server(leader).group(), text(round)).await;
        let target = cluster.others(leader)[round % 2];
        eventually("a transfer", || cluster.server(leader).status().matched.len() == 3).await;
        let group = cluster.server(leader).group();
        group.transfer_leader(target).await.unwrap();
        assert!(group.lease().is_err());
        let outcome = group.propose(text(99), None).await.unwrap().await;
        assert!(matches!(outcome, Err(ProposeError::NotLeader { .. })), "{outcome:?}");
        assert_eq!(cluster.leader().await, target);
        eventually("the new leader's lease", || cluster.server(target).group().lease().ok()).await;
        leader = target;
    }
    cluster.agree_on(6).await;
}

#[tokio::test(start_paused = true)]
async fn successive_transfers_do_not_wait_for_the_lease_of_an_earlier_leader() {
    let cluster = Cluster::with_group().await;
    let mut leader = cluster.leader().await;
    let longest = Duration::from_millis(5);
    cluster.network.set_faults(NetworkFaults { longest, ..NetworkFaults::default() }, 1);
    for round in 0..40 {
        let group = cluster.server(leader).group();
        put(group, text(round)).await;
        leader = cluster.others(leader)[0];
        let began = tokio::time::Instant::now();
        group.transfer_leader(leader).await.unwrap();
        assert!(began.elapsed() < 20 * longest, "round {round}: {:?} of virtual time", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_known_leader_has_recorded_its_own_vote() {
    let cluster = Cluster::with_group().await;
    let mut leader = cluster.leader().await;
    for round in 0..10 {
        put(cluster.server(leader).group(), text(round)).await;
        eventually("a transfer", || cluster.server(leader).status().matched.len() == 3).await;
        let [target, witness] = cluster.others(leader)[..] else { panic!("three replicas") };
        let before = cluster.server(leader).status().term;
        let mut statuses = cluster.server(witness).group().status();
        let transferring = cluster.server(leader).group().clone();
        let transfer = tokio::spawn(async move { transferring.transfer_leader(target).await });
        let told = statuses.wait_for(|status| status.term > before && status.leader == Some(target)).await;
        let term = told.unwrap().term;
        assert!(cluster.server(target).machine().voted.load(Ordering::Relaxed) >= term);
        transfer.await.unwrap().unwrap();
        leader = cluster.leader().await;
        assert_eq!(leader, target);
    }
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_fails_ends_the_lease_for_the_term() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    put(cluster.server(leader).group(), text(0)).await;
    cluster.agree_on(1).await;
    let group = cluster.server(leader).group();
    eventually("a lease", || group.lease().ok()).await;
    let target = cluster.others(leader)[0];
    cluster.network.isolate(target);
    let transferring = {
        let group = group.clone();
        tokio::spawn(async move { group.transfer_leader(target).await })
    };
    let refused = eventually("the lease ends", || group.lease().err()).await;
    assert!(matches!(refused, NotLeased::GivenUp | NotLeased::NotLeader), "{refused:?}");
    for _ in 0..100 {
        assert!(group.lease().is_err());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(transferring.await.unwrap(), Err(TransferError::TimedOut { to: target }));
    cluster.network.heal();
    // The group recovers by itself: after a transfer, the old leader sends no heartbeats, so the other replicas elect a leader.
    let next = cluster.leader().await;
    put(cluster.server(next).group(), text(1)).await;
    cluster.agree_on(2).await;
}

#[tokio::test(start_paused = true)]
async fn transfers_that_cannot_work_are_refused_and_change_nothing() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let group = cluster.server(leader).group();
    let [behind, follower] = cluster.others(leader)[..] else { panic!("two followers") };
    assert_eq!(group.transfer_leader(77).await, Err(TransferError::NotVoter { to: 77 }));
    assert_eq!(group.transfer_leader(leader).await, Ok(()));
    let outcome = cluster.server(follower).group().transfer_leader(behind).await;
    assert!(matches!(outcome, Err(TransferError::NotLeader { .. })), "{outcome:?}");
    cluster.network.isolate(behind);
    for number in 0..200 {
        put(group, text(number)).await;
    }
    let outcome = group.transfer_leader(behind).await;
    assert!(matches!(outcome, Err(TransferError::Behind { behind: 200.., .. })), "{outcome:?}");
    eventually("still a lease", || group.lease().ok()).await;
    cluster.network.heal();
    cluster.agree_on(200).await;
}
