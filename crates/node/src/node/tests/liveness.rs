//! Leaders that are lost, unreachable or unable to replicate: which replica leads then, what the other servers report,
//! and how clients are served.

use super::*;
use crate::{ChangeListener, ForwardError, SubmitError};
use bytes::Bytes;
use kvorum_cluster::{ShownRole, View};
use kvorum_keyspace::Effect;
use kvorum_replica::{ReadError, ReplySink};
use std::sync::atomic::{AtomicUsize, Ordering};

impl Town {
    fn view(&self, server: u64) -> Arc<View> {
        self.node(server).view().unwrap()
    }

    /// The server that leads a shard, as another server sees it; 0 if there is none.
    fn leader_seen_by(&self, server: u64, shard: ShardId) -> u64 {
        let view = self.view(server);
        let leader = view.topology.shard(shard).and_then(|shard| view.leader(shard));
        leader.map_or(0, |leader| leader.server.0)
    }

    /// Transfers a shard's leadership to the replica on a server, and waits until all servers know it.
    async fn transfer_leadership(&self, shard: ShardId, to: u64) {
        let leader = eventually("a leader", || {
            let serves = |server: &u64| self.node(*server).shard(shard).is_some_and(|shard| shard.serves());
            (1..=3).find(serves)
        })
        .await;
        let target = self.node(to).shard(shard).unwrap().replica().0;
        let (node, environment) = self.process(leader);
        let transfer = async move { node.shard(shard).unwrap().group().transfer_leader(target).await };
        environment.spawn(transfer).await.unwrap().unwrap();
        let is_known = || (1..=3).all(|server| self.leader_seen_by(server, shard) == to);
        eventually("all servers to know the leader", is_known).await;
    }

    /// The servers that lead shards 0 to 2, as one server sees it.
    fn leaders_seen_by(&self, server: u64) -> Vec<u64> {
        (0..3).map(|shard| self.leader_seen_by(server, ShardId(shard))).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_never_left_for_a_dead_leader_comes_back() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let asked = leader % 3 + 1;
    sleep(Duration::from_secs(1)).await;
    town.kill(leader);
    assert_eq!(town.leader_seen_by(asked, SHARD), leader, "nobody knows yet");
    let (node, environment) = town.process(asked);
    let forwarding = async move {
        node.forward(SHARD, 0, crate::ForwardedClient { protocol: 2, user: Vec::new() }, batch("SET a b"))
            .await
    };
    let outcome = environment.spawn(forwarding).await.unwrap();
    assert!(matches!(&outcome, Err(ForwardError::NotLeader(batch)) if batch.len() == 1), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_server_that_cannot_hear_the_leader_learns_from_the_others_that_it_is_there() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let deaf = leader % 3 + 1;
    sleep(Duration::from_secs(1)).await;
    town.network.cut_one_way(leader, deaf);
    let end = Instant::now() + Duration::from_secs(10);
    while Instant::now() < end {
        assert_eq!(town.leader_seen_by(deaf, SHARD), leader, "clients are held though there is a leader");
        assert!(!town.view(deaf).is_leaderless(SHARD));
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_server_calls_no_replica_a_leader() {
    for leader_is_left in [false, true] {
        let mut town = Town::new(Durability::QuorumFsync).await;
        let leader = town.leader(&[1, 2, 3]).await;
        town.must_set(1).await;
        sleep(Duration::from_secs(3)).await;
        let last = if leader_is_left { leader } else { leader % 3 + 1 };
        let me = ReplicaId(town.replica(last).unwrap());
        assert_eq!(town.node(last).unready(), [""; 0]);
        let is_master = |view: &View| matches!(view.shown_role(me).unwrap(), ShownRole::Master(_));
        assert_eq!(is_master(&town.view(last)), leader_is_left);
        for lost in (1..=3).filter(|server| *server != last) {
            town.kill(lost);
        }
        sleep(Duration::from_secs(1)).await;
        assert!(town.node(last).unready().concat().contains("a majority of its voters is unreachable"));
        sleep(Duration::from_secs(2)).await;
        let view = town.view(last);
        assert!(view.is_leaderless(SHARD) && !is_master(&view));
        assert_eq!((1..=3).filter(|server| view.is_server_up(ServerId(*server))).collect::<Vec<_>>(), [last]);
        let described = town.node(last).describe();
        assert!(described.replicas.iter().all(|replica| replica.role != "leader"), "{described:?}");
        assert!(!town.node(last).unready().is_empty());
        // With one more server there is a majority.
        town.start(last % 3 + 1).await;
        town.must_set(2).await;
        sleep(Duration::from_secs(1)).await;
        assert!(!town.view(last).is_leaderless(SHARD));
    }
}

#[tokio::test(start_paused = true)]
async fn leaderships_spread_over_the_servers_that_are_left() {
    let mut town = Town::of(Durability::QuorumFsync, 3).await;
    sleep(Duration::from_secs(1)).await;
    for shard in 0..3 {
        town.transfer_leadership(ShardId(shard), 1).await;
    }
    town.kill(3);
    sleep(Duration::from_secs(5)).await;
    let led = town.leaders_seen_by(1);
    assert_eq!(led[0], 1, "it stays with its preferred leader");
    assert!(led.contains(&2) && !led.contains(&3), "led by {led:?}");
    // The leaderships stay there until the lost server is back and the cluster has been healthy for a while.
    sleep(Duration::from_secs(20)).await;
    assert_eq!(town.leaders_seen_by(2), led);
    town.start(3).await;
    eventually("the preferred leaders", || town.leaders_seen_by(1) == [1, 2, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_replicate_resigns_and_only_its_proposals_are_in_doubt() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    for other in (1..=3).filter(|other| *other != leader) {
        town.network.drop_appends(leader, other, 1400);
    }
    let shard = town.shard(leader).unwrap();
    let large = format!("SET large {}", "x".repeat(5000));
    let stuck = shard.submit(batch(&large), Box::new(Text::default()));
    let behind = (0..20).map(|key| {
        let shard = shard.clone();
        async move {
            sleep(Duration::from_millis(50 * (key + 1))).await;
            shard.submit(batch(&format!("SET key:{key} value:{key}")), Box::new(Text::default())).await
        }
    });
    let (stuck, behind) = futures::future::join(stuck, futures::future::join_all(behind)).await;
    assert!(matches!(stuck, Err(SubmitError::Unknown)), "{:?}", stuck.err());
    let unknown = behind.iter().filter(|outcome| matches!(outcome, Err(SubmitError::Unknown))).count();
    assert!(unknown <= 3, "only what was in an entry is in doubt, and not {unknown}");
    assert!(behind.iter().all(Result::is_err));
    // Another replica leads by now.
    town.must_set(1).await;
    assert_ne!(town.leader(&[1, 2, 3]).await, leader);
}

/// A new leader would have to wait for the same slow disks, so the old one stays.
#[tokio::test(start_paused = true)]
async fn slow_disks_depose_no_leader() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    town.must_set(0).await;
    sleep(Duration::from_secs(1)).await;
    let term = town.shard(leader).unwrap().status().term;
    for other in (1..=3).filter(|other| *other != leader) {
        town.machines[&other].disk.set_delays(Duration::from_secs(4), Duration::from_secs(4), 1);
    }
    assert!(!town.set(1).await, "the disks are slow");
    sleep(Duration::from_secs(5)).await;
    let status = town.shard(leader).unwrap().status();
    assert_eq!((status.term, status.ready), (term, true));
}

/// Reads with READONLY are served here as long as the data are younger than the bound, whichever role this replica has and had.
#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_followers_goes_on_with_stale_reads() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    town.must_set(1).await;
    let shard = town.shard(leader).unwrap();
    let bound = town.node(leader).config().stale_bound;
    let read =
        async || shard.read_on_follower(&batch("GET key:1"), Instant::now(), &mut Text::default()).await;
    // Its data from the time as a follower are older than the bound by now.
    sleep(2 * bound).await;

    town.isolate(leader);
    eventually("its lease to end", || !shard.holds_lease()).await;
    assert_eq!(read().await, Ok(()));
    let others: Vec<u64> = (1..=3).filter(|server| *server != leader).collect();
    town.leader(&others).await;
    assert_eq!(read().await, Ok(()));
    sleep(bound).await;
    assert_eq!(read().await, Err(ReadError::TooStale));

    // The replicas that were heard all the time serve, also the one that leads no more.
    town.network.heal();
    eventually("it to follow", || shard.status().role == Role::Follower).await;
    sleep(Duration::from_secs(1)).await;
    let second = town.leader(&others).await;
    let other = others.into_iter().find(|server| *server != second).unwrap();
    sleep(2 * bound).await;
    town.transfer_leadership(SHARD, other).await;
    let former = town.shard(second).unwrap();
    assert_eq!(
        former.read_on_follower(&batch("GET key:1"), Instant::now(), &mut Text::default()).await,
        Ok(())
    );
}

/// Counts how often its shard may have missed changes.
#[derive(Default)]
pub(super) struct Losses(pub(super) AtomicUsize);

impl ChangeListener for Losses {
    fn is_there(&self) -> bool {
        true
    }

    fn notify(&self, _effects: &[Effect]) {}

    fn lost(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn clients_of_a_leader_that_is_cut_off_learn_that_they_miss_changes() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let losses = Arc::new(Losses::default());
    town.shard(leader).unwrap().set_change_listener(Arc::clone(&losses) as Arc<dyn ChangeListener>);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(losses.0.load(Ordering::Relaxed), 0);
    town.isolate(leader);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(losses.0.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn clients_that_read_without_a_lease_learn_again_that_they_may_miss_changes() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let (shard, losses) = (town.shard(leader).unwrap(), Arc::new(Losses::default()));
    shard.set_change_listener(Arc::clone(&losses) as Arc<dyn ChangeListener>);
    sleep(Duration::from_secs(1)).await;
    // A transfer that cannot succeed ends the lease, but not the leadership.
    let target = leader % 3 + 1;
    let to = town.shard(target).unwrap().replica();
    town.isolate(target);
    assert!(timeout(Duration::from_millis(10), shard.group().transfer_leader(to.0)).await.is_err());
    shard.record_lease();
    assert_eq!(losses.0.load(Ordering::Relaxed), 1);
    assert_eq!(shard.read(&batch("GET k"), &mut Text::default()).await, Ok(()));
    shard.record_lease();
    assert_eq!(losses.0.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn messages_that_were_held_up_do_not_arrive_after_later_ones() {
    let town = Town::new(Durability::QuorumFsync).await;
    let node = town.node(1);
    let heard: Arc<Mutex<Vec<Bytes>>> = Arc::default();
    let subscriber = Arc::clone(&heard);
    node.on_publication(move |publication| subscriber.lock().push(publication.message));
    let cluster_id = node.view().unwrap().topology.cluster_id.clone();
    // The number of the sender's start, and of its request.
    for (life, number) in [(1, 1), (1, 3), (1, 2), (1, 3), (2, 1), (1, 4), (2, 1), (2, 2)] {
        let message = Bytes::from(format!("{life}.{number}"));
        let publications = vec![rpc::Publication { message, ..Default::default() }];
        let cluster_id = cluster_id.clone();
        node.0.publisher.answer_publish(rpc::PublishRequest {
            cluster_id,
            publications,
            from: 2,
            life,
            number,
        });
    }
    assert_eq!(*heard.lock(), ["1.1", "1.3", "2.1", "2.2"]);

    let publications = vec![rpc::Publication { age_ms: u32::MAX, ..Default::default() }];
    let request = rpc::PublishRequest { cluster_id, publications, from: 2, life: 2, number: 3 };
    node.0.publisher.answer_publish(request);
    assert_eq!(heard.lock().len(), 4, "a message from before this server's start is not for its subscribers");
}

#[tokio::test(start_paused = true)]
async fn one_server_without_durability_answers_writes_in_their_order() {
    let town = Town::without_cluster().await;
    town.create(Durability::None, 1, 1).await;
    let leader = town.leader(&[1]).await;
    let shard = town.shard(leader).unwrap();
    let submit = || shard.submit(batch("INCR n"), Box::new(Text::default()) as _);
    let text = |out: Result<Box<dyn ReplySink>, SubmitError>| {
        (out.unwrap() as Box<dyn std::any::Any>).downcast::<Text>().unwrap().0
    };
    for n in 1..=3 {
        sleep(Duration::from_millis(1)).await;
        assert_eq!(text(submit().await), n.to_string());
    }
    // Writes that come together share an entry, in their order.
    let (first, second, third) = tokio::join!(submit(), submit(), submit());
    assert_eq!([text(first), text(second), text(third)], ["4", "5", "6"]);
}

#[tokio::test(start_paused = true)]
async fn a_long_command_extends_the_write_timeout() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let shard = town.shard(leader).unwrap();
    for other in (1..=3).filter(|other| *other != leader) {
        town.machines[&other].disk.set_delays(Duration::from_secs(3), Duration::from_secs(3), 1);
    }
    let [mut plain, mut extended] = ["SET a 1", "SET b 1"]
        .map(|line| Box::pin(shard.submit(batch(line), Box::new(Text::default()) as _)));
    assert!((&mut plain).now_or_never().is_none() && (&mut extended).now_or_never().is_none());
    sleep(Duration::from_millis(2100)).await;
    for machine in town.machines.values() {
        machine.disk.set_delays(Duration::ZERO, Duration::ZERO, 1);
    }
    assert!(plain.now_or_never().unwrap().is_err());
    // The outlet holds the same lock as `apply`.
    assert!(shard.with_outlet(|_| (&mut extended).now_or_never()).is_none());
    assert!(extended.await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_stopping_server_waits_while_a_majority_needs_it() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let stop = |town: &Town, server, seconds| {
        let node = town.node(server);
        tokio::spawn(async move { node.await_safe_exit(Duration::from_secs(seconds)).await })
    };
    let pause = || sleep(Duration::from_secs(5));
    pause().await;
    let [first, second] = [1, 2].map(|server| stop(&town, server, 600));
    pause().await;
    assert!(first.is_finished() && !second.is_finished());
    town.kill(1);
    pause().await;
    assert!(!second.is_finished() && town.set(1).await);
    town.start(1).await;
    pause().await;
    assert!(second.is_finished());

    town.kill(2);
    let [impatient, patient] = [3, 600].map(|seconds| stop(&town, 1, seconds));
    pause().await;
    assert!(impatient.is_finished() && !patient.is_finished());
    let last = stop(&town, 3, 600);
    pause().await;
    assert!(patient.is_finished() && last.is_finished());
}
