//! Shards that lose their majority on five servers, and are recovered in place.

use super::migration::run;
use super::*;
use crate::control::RecoveryRejection;
use crate::{RecoveryPlan, RecoveryRequest, Rejection, Reshard};
use kvorum_cluster::{MoveEnd, RecoveryDecision, RecoverySource};
use kvorum_raft::{GroupId, OfflineGroups};
use std::ops::Range;

const KEYS: Range<usize> = 0..20;

/// The shard on servers 1, 4 and 5, which survives the loss of servers 2 and 3.
const HEALTHY: ShardId = ShardId(2);

impl Town {
    /// Five servers. Shards 0 and 1 have all keys, and are on servers 1, 2 and 3.
    async fn five() -> Town {
        let mut town = Town::of(Durability::QuorumFsync, 2).await;
        sleep(Duration::from_secs(2)).await;
        for server in [4, 5] {
            town.add_machine(server).await;
            town.join(1, server, false).await.unwrap();
        }
        town.settled(&[1, 2, 3, 4, 5], 3).await;
        sleep(Duration::from_secs(3)).await;
        let servers = [4, 5, 1].map(ServerId).into();
        town.propose(|_| MetaCommand::AddShard { shard: HEALTHY, servers, id_seed: 9 }).await;
        town.leader_of(HEALTHY).await;
        for key in KEYS {
            town.must_set(key).await;
        }
        town
    }

    async fn leader_of(&self, id: ShardId) -> Shard {
        let find =
            || self.nodes.lock().values().find_map(|(node, _)| node.shard(id).filter(Shard::serves_for_sure));
        eventually("a leader", find).await
    }

    async fn lose_servers(&mut self, servers: [u64; 2]) {
        for server in servers {
            self.kill(server);
        }
        sleep(Duration::from_secs(6)).await;
    }

    async fn recover(
        &self,
        shards: &[u16],
        source: RecoverySource,
        stopped: &[u64],
    ) -> Result<RecoveryPlan, ControlError> {
        let request = RecoveryRequest {
            shards: shards.iter().map(|shard| (ShardId(*shard), source.into())).collect(),
            stopped: stopped.iter().copied().map(ServerId).collect(),
            commits: true,
        };
        let (node, environment) = self.nodes.lock().values().next_back().cloned().unwrap();
        environment.spawn(async move { node.0.recoveries.recover(request).await }).await.unwrap()
    }

    async fn recover_both(&self) {
        self.recover(&[0, 1], RecoverySource::Replica, &[2, 3]).await.unwrap();
    }

    /// The last index of shard 0's first group in a subdirectory of `fenced/`.
    fn fenced_index(&self, server: u64, name: &str) -> Option<u64> {
        let disk = Arc::new(self.machines[&server].disk.clone());
        let dir = PathBuf::from("/data/fenced").join(name);
        let groups =
            OfflineGroups::open(&self.process(server).1, disk, dir.join("wal"), dir.join("snapshots"));
        Some(groups.ok()?.group(GroupId(1))?.reached.index)
    }

    /// Starts the two lost servers, which reach only each other, and checks that they elect nobody.
    async fn return_partitioned(&mut self) {
        for server in [2, 3] {
            for other in [1, 4, 5] {
                self.network.cut(server, other);
            }
            self.start(server).await;
        }
        self.old_group_stays_leaderless().await;
    }

    async fn old_group_stays_leaderless(&self) {
        for _ in 0..1000 {
            for old in [2, 3].into_iter().filter_map(|server| self.shard(server)) {
                assert!(old.group().id().0 != 1 || !old.serves() && old.is_stale(), "the old group serves");
            }
            sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_returning_majority_is_fenced_and_its_writes_are_kept() {
    let mut town = Town::five().await;
    sleep(Duration::from_secs(1)).await;
    town.kill(1);
    let old = town.leader_of(SHARD).await;
    run(&old, &["SET", "{b}lost", "x"]).await;
    let acknowledged = old.status().applied;
    town.lose_servers([2, 3]).await;
    town.start(1).await;
    sleep(Duration::from_secs(6)).await;
    town.recover_both().await;
    town.all_are_there(KEYS).await;
    town.must_set(100).await;

    town.return_partitioned().await;
    town.network.heal();
    town.old_group_stays_leaderless().await;
    town.settled(&[1, 2, 3, 4, 5], 3).await;
    assert!(town.fenced_index(1, "group-1").unwrap() < acknowledged);
    for server in [2, 3] {
        assert!(town.fenced_index(server, "group-1").unwrap() >= acknowledged);
    }
    town.kill(1);
    town.all_are_there(KEYS.chain([100])).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovery_is_rejected_unless_the_majority_is_lost_and_stopped() {
    let mut town = Town::five().await;
    let rejected = async |town: &Town, shard, stopped: &[u64]| match town
        .recover(&[shard], RecoverySource::Replica, stopped)
        .await
    {
        Err(ControlError::Rejected(Rejection::Recovery(rejection))) => rejection,
        outcome => panic!("{outcome:?}"),
    };
    assert_eq!(rejected(&town, 0, &[]).await, RecoveryRejection::HasQuorum(SHARD));
    assert_eq!(rejected(&town, 0, &[2, 3]).await, RecoveryRejection::NotStopped(ServerId(2)));
    town.lose_servers([2, 3]).await;
    assert_eq!(rejected(&town, 2, &[2, 3]).await, RecoveryRejection::HasQuorum(HEALTHY));
    assert_eq!(rejected(&town, 0, &[2]).await, RecoveryRejection::Unconfirmed(ServerId(3)));
    town.kill(1);
    assert!(matches!(rejected(&town, 0, &[1, 2, 3]).await, RecoveryRejection::NoMetaQuorum(_)));
    assert_eq!(town.topology().recoveries, []);
}

#[tokio::test(start_paused = true)]
async fn a_removed_server_keeps_its_old_replicas_and_serves_nothing() {
    let mut town = Town::five().await;
    town.lose_servers([2, 3]).await;
    town.recover_both().await;
    for server in [2, 3] {
        town.remove(1, server).await.unwrap();
    }
    town.settled(&[1, 4, 5], 3).await;
    town.return_partitioned().await;
    town.network.heal();
    town.old_group_stays_leaderless().await;
    assert!(town.node(2).is_removed() && town.shard(2).unwrap().status().last > 0);
}

#[tokio::test(start_paused = true)]
async fn emptied_servers_rejoin_and_their_old_directories_are_never_deleted() {
    let mut town = Town::five().await;
    town.lose_servers([2, 3]).await;
    let old_disk = town.machines[&2].disk.clone();
    town.wipe(2).await;
    town.wipe(3).await;
    let plan = town.recover(&[0, 1], RecoverySource::Replica, &[]).await.unwrap();
    assert_eq!(plan.emptied, [2, 3].map(ServerId).into());
    town.settled(&[1, 4, 5, 6, 7], 3).await;
    town.all_are_there(KEYS).await;

    // Until then, the meta group may still send its log to the old server ID.
    sleep(Duration::from_secs(5)).await;
    town.kill(2);
    town.machines.get_mut(&2).unwrap().disk = old_disk;
    town.start(2).await;
    timeout(TIMEOUT, town.node(2).0.lifecycle.failure()).await.unwrap();
    town.kill(2);
    town.start(2).await;
    eventually("a new server ID", || town.node(2).server().server_id).await;
    let name = format!("server-2-{:.8}", town.node(2).server().server_hex);
    assert!(town.fenced_index(2, &name).is_some(), "{:?}", town.machines[&2].disk.paths());
}

#[tokio::test(start_paused = true)]
async fn a_survivor_with_a_corrupt_log_keeps_the_keys_that_it_has_in_memory() {
    let mut town = Town::five().await;
    sleep(Duration::from_secs(1)).await;
    town.lose_servers([2, 3]).await;
    town.damage_log(1, b"value:10");
    town.recover_both().await;
    town.all_are_there(KEYS).await;
}

#[tokio::test(start_paused = true)]
async fn a_survivor_whose_files_lack_planned_entries_neither_serves_nor_gets_replicas() {
    let mut town = Town::five().await;
    town.lose_servers([2, 3]).await;
    let decision = RecoveryDecision {
        shard: SHARD,
        old_group: 1,
        server: ServerId(1),
        source: RecoverySource::Replica,
        term: 100,
        applied: town.shard(1).unwrap().status().last + 1,
    };
    let other = RecoveryDecision {
        shard: ShardId(1),
        old_group: 2,
        server: ServerId(4),
        source: RecoverySource::Empty,
        ..decision
    };
    town.propose(move |_| MetaCommand::RecoverShards {
        decisions: vec![decision, other],
        stopped: [2, 3].map(ServerId).into(),
        finished_moves: BTreeSet::new(),
        id_seed: 1,
    })
    .await;
    let failed = eventually("a failure", || town.node(1).0.replacements.unopened().into_iter().next()).await;
    assert!(failed.why.contains("corrupt"), "{}", failed.why);
    let has_other = || town.topology().shards[1].replica_on(ServerId(1)).is_some();
    sleep(Duration::from_secs(10)).await;
    assert!(!has_other(), "the size of shard 0 is unknown");

    let plan = town.recover(&[0], RecoverySource::Empty, &[2, 3]).await.unwrap();
    assert_eq!(plan.shards[0].decision.server, ServerId(1));
    town.leader_of(SHARD).await;
    eventually("a replica of shard 1", has_other).await;
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_loses_power_in_the_middle_continues() {
    for operations in (0..160).step_by(kvorum_testkit::by_stage(39, 13)) {
        println!("power fails after {operations} operations");
        let mut town = Town::five().await;
        town.snapshot(1, town.shard(1).unwrap().group().clone()).await;
        town.must_set(100).await;
        sleep(Duration::from_secs(1)).await;
        town.lose_servers([2, 3]).await;
        town.machines[&1].disk.inject(kvorum_raft::disk::Fault::Halt { operations });
        let _ = town.recover(&[0, 1], RecoverySource::Replica, &[2, 3]).await;
        sleep(Duration::from_millis(500)).await;
        town.lose_power(1);
        town.start(1).await;
        sleep(Duration::from_secs(6)).await;
        if town.topology().recoveries.is_empty() {
            town.recover_both().await;
        }
        town.all_are_there(KEYS.chain([100])).await;
        assert!(town.fenced_index(1, "group-1").is_some(), "after {operations} operations");
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_that_loses_either_shard_at_any_moment_leaves_one_owner_with_the_keys() {
    let slot = kvorum_keyspace::slot_of(b"b");
    let cases = [(HEALTHY, [2, 3], &[0, 1][..]), (HEALTHY, [4, 5], &[2]), (ShardId(1), [2, 3], &[0, 1])];
    for (target, lost, shards) in cases {
        let mut ends = BTreeSet::new();
        for delay_ms in (0..400).step_by(10) {
            println!("target {target}, servers {lost:?} fail after {delay_ms} ms");
            let mut town = Town::five().await;
            run(&town.leader_of(SHARD).await, &["SET", "{b}", "kept"]).await;
            let latency = Duration::from_millis(5);
            let faults =
                kvorum_raft::NetworkFaults { shortest: latency, longest: latency, ..Default::default() };
            town.network.set_faults(faults, 1);
            sleep(Duration::from_secs(1)).await;
            town.node(1)
                .reshard(Reshard::MoveSlots(vec![((slot..=slot).into(), target)]).into())
                .await
                .unwrap();
            sleep(Duration::from_millis(delay_ms)).await;
            town.lose_servers(lost).await;
            if town.topology().moves.queue.is_empty() {
                break;
            }
            if target != HEALTHY {
                let alone = town.recover(&[0], RecoverySource::Replica, &lost).await.unwrap_err();
                assert_eq!(alone, RecoveryRejection::PartnerLost { shard: SHARD, other: target }.into());
            }
            town.recover(shards, RecoverySource::Replica, &lost).await.unwrap();
            sleep(Duration::from_secs(2)).await;
            let is_finished = town.topology().moves.end_of(1).unwrap() == &MoveEnd::Finished;
            ends.insert(is_finished);
            let owner = town.leader_of(if is_finished { target } else { SHARD }).await;
            let other = town.leader_of(if is_finished { SHARD } else { target }).await;
            assert!(owner.owns(slot) && !other.owns(slot), "{target} after {delay_ms} ms");
            assert_eq!(run(&owner, &["GETDEL", "{b}"]).await, "kept", "{target} after {delay_ms} ms");
            assert_eq!(other.staged_bytes(), 0);
        }
        assert!(
            ends.contains(&false) && (ends.contains(&true) || target == HEALTHY && lost == [2, 3]),
            "{ends:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_does_not_make_lost_servers_count_as_up() {
    let mut town = Town::five().await;
    town.lose_servers([2, 3]).await;
    tokio::time::advance(Duration::from_millis(450)).await;
    for _ in 0..30 {
        sleep(Duration::from_millis(100)).await;
        assert!(!town.topology().is_up(ServerId(2)));
    }
}
