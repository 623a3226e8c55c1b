//! Membership changes: a new replica replaces an old one while clients write, under partitions, and across a change of leaders.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use kvorum_raft::{Group, Member, MembershipError, Role, disk::MemoryDisk};
use kvorum_testkit::wait::{self, eventually};
use tokio::time::Instant;

use crate::cluster::{Cluster, GROUP, Recorder, Server, members, put, slow, text};

const STEP: Duration = Duration::from_secs(2);

impl Cluster {
    /// Starts another server, with an empty replica.
    async fn newcomer(&mut self, id: u64) {
        self.disks.insert(id, MemoryDisk::default());
        self.start(id).open(GROUP).await;
    }

    fn voters(&self, server: u64) -> BTreeSet<u64> {
        (*self.server(server).status().voters).clone()
    }
}

/// Repeats the request at the current leader until the members are the requested ones.
async fn drive(cluster: &Cluster, among: &[u64], target: &BTreeMap<u64, Member>) {
    let change = async || {
        let leader = cluster.leader_among(among).await;
        cluster.server(leader).group().set_members(target, STEP).await.is_ok()
    };
    wait::until("the members have changed", change).await.unwrap();
}

/// Writes until `stop` is set. Returns the numbers of the acknowledged entries.
fn write(groups: Vec<Group>, stop: Arc<AtomicBool>) -> tokio::task::JoinHandle<Vec<usize>> {
    tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        for number in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            for group in &groups {
                if group.status().borrow().role != Role::Leader {
                    continue;
                }
                let Ok(proposal) = group.propose(text(number), None).await else { continue };
                if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(1), proposal).await {
                    acknowledged.push(number);
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(kvorum_testkit::repetitions(10, 1))).await;
        }
        acknowledged
    })
}

fn lacks(machine: &Recorder, acknowledged: &[usize]) -> Vec<usize> {
    let there: BTreeSet<_> = machine.contents().into_iter().collect();
    acknowledged.iter().copied().filter(|number| !there.contains(&text(*number))).collect()
}

#[tokio::test(start_paused = true)]
async fn a_replica_is_replaced_while_clients_write() {
    let mut cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let gone = cluster.others(leader)[0];
    cluster.newcomer(4).await;
    let groups = cluster.servers.values().map(|server| server.group().clone()).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writing = write(groups, stop.clone());
    cluster.stop(gone).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let left: Vec<u64> = cluster.others(gone);
    drive(&cluster, &left, &members(&left)).await;
    assert_eq!(cluster.voters(cluster.leader_among(&left).await), left.iter().copied().collect());
    stop.store(true, Ordering::Relaxed);
    let acknowledged = writing.await.unwrap();
    assert!(acknowledged.len() > 10, "{}", acknowledged.len());
    let last = cluster.server(cluster.leader_among(&left).await).status().last;
    for id in left {
        eventually("everything applied", || cluster.server(id).status().applied >= last).await;
        assert_eq!(lacks(cluster.server(id).machine(), &acknowledged), [0; 0], "server {id}");
        assert_ne!(cluster.server(id).status().role, Role::Learner);
    }
    // The new replica counts as a voter: without one of the old replicas, there is still a majority.
    let away = if leader == 3 { 1 } else { 3 };
    let away = if away == gone { 2 } else { away };
    cluster.network.isolate(away);
    let rest: Vec<u64> = cluster.servers.keys().copied().filter(|id| *id != away).collect();
    let leader = cluster.leader_among(&rest).await;
    put(cluster.server(leader).group(), text(1_000_000)).await;
}

#[tokio::test(start_paused = true)]
async fn asking_for_the_present_state_changes_nothing() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.server(cluster.leader().await);
    let last = leader.status().last;
    leader.group().set_members(&members(&[1, 2, 3]), STEP).await.unwrap();
    assert_eq!(leader.status().last, last);
    assert_eq!(leader.group().set_members(&BTreeMap::new(), STEP).await, Err(MembershipError::NoMember));
    let follower = cluster.server(cluster.others(leader.id)[0]);
    assert_eq!(
        follower.group().set_members(&members(&[1, 2]), STEP).await,
        Err(MembershipError::NotLeader { leader: Some(leader.id) })
    );
}

#[tokio::test(start_paused = true)]
async fn no_replica_becomes_a_voter_before_it_has_the_log() {
    let cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let gone = cluster.others(leader)[0];
    let stays = cluster.others(leader)[1];
    let target = members(&[leader, stays, 4]);
    for number in 0..300 {
        put(cluster.server(leader).group(), text(number)).await;
    }
    // Replica 4 does not exist: it stays a learner, and the group goes on with its three voters.
    for _ in 0..3 {
        let refused = cluster.server(leader).group().set_members(&target, STEP).await;
        assert!(
            matches!(refused, Err(MembershipError::Lagging { replica: 4, behind: 300.. })),
            "{refused:?}"
        );
    }
    assert_eq!(cluster.voters(leader), BTreeSet::from([1, 2, 3]));
    assert!(cluster.server(leader).status().members.contains_key(&4));
    put(cluster.server(leader).group(), text(300)).await;
    // The next change no longer asks for replica 4, and no trace of it is left.
    cluster.server(leader).group().set_members(&members(&[leader, gone, stays]), STEP).await.unwrap();
    assert!(!cluster.server(leader).status().members.contains_key(&4));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_removed_hands_over_and_is_quiet() {
    let mut cluster = Cluster::with_group().await;
    let old = cluster.leader().await;
    cluster.newcomer(4).await;
    put(cluster.server(old).group(), text(0)).await;
    let rest: Vec<u64> = cluster.others(old);
    let target = members(&rest);
    let change = async || match cluster.server(old).group().set_members(&target, STEP).await {
        Ok(()) => true,
        Err(
            MembershipError::InProgress | MembershipError::Lagging { .. } | MembershipError::Silent { .. },
        ) => false,
        Err(error) => panic!("{error:?}"),
    };
    wait::until("the members have changed", change).await.unwrap();
    let new = cluster.leader_among(&rest).await;
    put(cluster.server(new).group(), text(1)).await;
    eventually("the removed leader to be a learner", || cluster.server(old).status().role == Role::Learner)
        .await;
    assert!(cluster.server(old).group().lease().is_err());
    // From now on, the removed leader disturbs no other replica.
    let term = cluster.server(new).status().term;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!((cluster.leader_among(&rest).await, cluster.server(new).status().term), (new, term));
}

#[tokio::test(start_paused = true)]
async fn a_removed_follower_causes_no_election() {
    let mut cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    let gone = cluster.others(leader)[0];
    cluster.newcomer(4).await;
    // The follower does not hear that it is removed, and returns when the change is complete.
    cluster.network.isolate(gone);
    let rest = cluster.others(gone);
    drive(&cluster, &rest, &members(&rest)).await;
    let leader = cluster.leader_among(&rest).await;
    let term = cluster.server(leader).status().term;
    cluster.network.heal();
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        assert_eq!(cluster.server(leader).status().role, Role::Leader);
        put(cluster.server(leader).group(), text(1)).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(cluster.server(leader).status().term, term, "a removed replica caused an election");
    assert!(cluster.server(gone).machine().len() == 0, "a removed replica still receives the log");
    // A restart of the removed replica makes no difference.
    cluster.stop(gone).await;
    cluster.start(gone).open(GROUP).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.server(leader).status().term, term, "a removed replica caused an election");
    assert_ne!(cluster.server(gone).status().role, Role::Leader);
}

/// Checks the leases of all servers every millisecond: two leases at one moment are a violation.
fn watch_leases(
    groups: Vec<Group>,
    stop: Arc<AtomicBool>,
    overlaps: Arc<AtomicUsize>,
) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            if groups.iter().filter(|group| group.lease().is_ok()).count() > 1 {
                overlaps.fetch_add(1, Ordering::Relaxed);
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
}

/// In the middle of a change, the leader is cut off, alone with the new server. The change goes on elsewhere.
#[tokio::test(start_paused = true)]
async fn a_change_under_a_partition_never_gives_two_leaders() {
    for round in 0..3u64 {
        let mut cluster = Cluster::with_group().await;
        let old = cluster.leader().await;
        let (gone, stays) = (cluster.others(old)[0], cluster.others(old)[1]);
        cluster.newcomer(4).await;
        put(cluster.server(old).group(), text(0)).await;
        // With network latency, the steps of the change happen at different times.
        cluster.network.set_faults(slow(), 1);
        let groups: Vec<Group> = cluster.servers.values().map(|server| server.group().clone()).collect();
        let (stop, overlaps) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let watching = watch_leases(groups.clone(), stop.clone(), overlaps.clone());
        let writing = write(groups, stop.clone());

        let target = members(&[old, stays, 4]);
        let group = cluster.server(old).group().clone();
        let goal = target.clone();
        let changing = tokio::spawn(async move {
            for _ in 0..10 {
                let _ = group.set_members(&goal, STEP).await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        // In each round, the partition begins at another moment of the change.
        tokio::time::sleep(Duration::from_millis(3 + 15 * round)).await;
        cluster.network.cut(old, gone);
        cluster.network.cut(old, stays);
        cluster.network.cut(4, gone);
        cluster.network.cut(4, stays);
        tokio::time::sleep(Duration::from_millis(2500)).await;
        cluster.network.heal();
        changing.await.unwrap();
        let left: Vec<u64> = target.keys().copied().collect();
        drive(&cluster, &[1, 2, 3, 4], &target).await;
        let leader = cluster.leader_among(&left).await;
        put(cluster.server(leader).group(), text(1_000_000)).await;
        stop.store(true, Ordering::Relaxed);
        watching.await.unwrap();
        let acknowledged = writing.await.unwrap();
        assert_eq!(overlaps.load(Ordering::Relaxed), 0, "two leases at one moment, round {round}");
        let last = cluster.server(cluster.leader_among(&left).await).status().last;
        for id in left {
            eventually("everything applied", || cluster.server(id).status().applied >= last).await;
            let missing = lacks(cluster.server(id).machine(), &acknowledged);
            assert_eq!(missing, [0; 0], "server {id} lost acknowledged entries, round {round}");
        }
    }
}

/// The leader stops in the middle of a change, and the next leader completes it.
#[tokio::test(start_paused = true)]
async fn an_interrupted_change_goes_on_under_the_next_leader() {
    let mut cluster = Cluster::with_group().await;
    let old = cluster.leader().await;
    let (one, two) = (cluster.others(old)[0], cluster.others(old)[1]);
    cluster.newcomer(4).await;
    put(cluster.server(old).group(), text(0)).await;
    // The first step adds a learner. The leader stops while the learner catches up.
    let target = members(&[one, two, 4]);
    let _ = cluster.server(old).group().set_members(&target, STEP).await;
    cluster.stop(old).await;
    drive(&cluster, &[one, two, 4], &target).await;
    let leader = cluster.leader_among(&[one, two, 4]).await;
    let status = cluster.server(leader).status();
    assert_eq!(*status.voters, BTreeSet::from([one, two, 4]));
    assert_eq!(status.members.len(), 3);
    // A majority of the new members is enough.
    let away = if leader == 4 { one } else { 4 };
    cluster.network.isolate(away);
    put(cluster.server(leader).group(), text(1)).await;
    cluster.network.heal();
}

#[tokio::test(start_paused = true)]
async fn a_group_that_was_forgotten_stays_forgotten() {
    let mut cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    for number in 0..20 {
        put(cluster.server(leader).group(), text(number)).await;
    }
    let gone = cluster.others(leader)[0];
    let refused = cluster.server(gone).host.forget(GROUP).await;
    assert!(matches!(refused, Err(kvorum_raft::HostError::AlreadyOpen(GROUP))), "it is open");
    cluster.server(gone).group().shutdown().await;
    cluster.server(gone).host.forget(GROUP).await.unwrap();
    // Data that was not synced does not survive the loss of power, but the deletion of the group does.
    let left = cluster.disks[&gone].power_cut(0);
    cluster.stop(gone).await;
    cluster.disks.insert(gone, left);
    cluster.network.isolate(gone);
    let replica = cluster.start(gone).open(GROUP).await;
    assert!(!replica.group.is_initialized().await);
    assert_eq!(replica.group.status().borrow().term, 0);
}

/// Stops the leader at different moments of a change.
#[tokio::test(start_paused = true)]
async fn a_change_survives_the_loss_of_its_leader_at_any_moment() {
    for pause_ms in [0, 1, 2, 4, 8, 16, 32, 64, 128] {
        let mut cluster = Cluster::with_group().await;
        let old = cluster.leader().await;
        let gone = cluster.others(old)[0];
        let stays = cluster.others(old)[1];
        cluster.newcomer(4).await;
        put(cluster.server(old).group(), text(0)).await;
        // With network latency, the steps of the change happen at different times.
        cluster.network.set_faults(slow(), 1);
        let target = members(&[old, stays, 4]);
        let (group, goal) = (cluster.server(old).group().clone(), target.clone());
        let changing = tokio::spawn(async move {
            while group.set_members(&goal, STEP).await.is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        changing.abort();
        let disk = cluster.disks[&old].clone();
        let server: Server = cluster.servers.remove(&old).unwrap();
        cluster.network.isolate(old);
        server.stop().await;
        cluster.network.heal();
        // The old leader starts again with the same id and its log.
        cluster.disks.insert(old, disk);
        cluster.start(old).open(GROUP).await;
        drive(&cluster, &[1, 2, 3, 4], &target).await;
        cluster.stop(gone).await;
        let left: Vec<u64> = target.keys().copied().collect();
        let leader = cluster.leader_among(&left).await;
        put(cluster.server(leader).group(), text(1)).await;
        assert_eq!(*cluster.server(leader).status().voters, target.keys().copied().collect::<BTreeSet<_>>());
    }
}

#[tokio::test(start_paused = true)]
async fn voters_without_a_working_majority_are_not_configured() {
    for is_dead in [true, false] {
        let mut cluster = Cluster::with_group().await;
        let leader = cluster.leader().await;
        let faulty = cluster.others(leader)[0];
        let group = cluster.server(leader).group().clone();
        put(&group, text(0)).await;
        tokio::time::sleep(STEP).await;
        if is_dead {
            // It has the whole log, and its last answer is recent.
            cluster.stop(faulty).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        } else {
            cluster.network.drop_appends(leader, faulty, 1000);
            put(&group, vec![0; 2000].into()).await;
        }
        let outcome = group.set_members(&members(&[leader, faulty]), STEP).await;
        assert_eq!(outcome, Err(MembershipError::NoMajority));
        put(&group, text(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_lacks_one_committed_entry_is_not_promoted() {
    let mut cluster = Cluster::with_group().await;
    let leader = cluster.leader().await;
    cluster.newcomer(4).await;
    let group = cluster.server(leader).group();
    let target = members(&[1, 2, 3, 4]);
    group.set_voters(&target, &BTreeSet::from([1, 2, 3]), STEP).await.unwrap();
    eventually("the log on the learner", || cluster.server(leader).status().matched[&4] > 0).await;
    cluster.network.drop_appends(leader, 4, 1000);
    put(group, vec![0; 2000].into()).await;
    let outcome = group.set_members(&target, STEP).await;
    assert!(matches!(outcome, Err(MembershipError::Lagging { replica: 4, .. })), "{outcome:?}");
    assert!(!cluster.server(4).group().is_committed_voter());
    cluster.network.heal();
    drive(&cluster, &[1, 2, 3], &target).await;
    eventually("the promotion", || cluster.server(4).group().is_committed_voter()).await;
}
