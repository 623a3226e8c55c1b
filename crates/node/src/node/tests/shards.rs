//! Shards that are added and removed.

use super::*;
use crate::data_dir::topology::TopologyFile;
use kvorum_cluster::{MoveEnd, Topology, Transfer};
use kvorum_raft::GroupId;

const NEW: ShardId = ShardId(2);

/// The Raft group of [`NEW`].
const GROUP: u64 = 3;

impl Town {
    /// Three servers with two shards, which all have heard of each other.
    async fn growing() -> Town {
        let town = Town::of(Durability::QuorumFsync, 2).await;
        sleep(Duration::from_secs(5)).await;
        town
    }

    /// Has the leader of the meta group propose a command.
    pub(super) async fn propose(&self, command: impl FnOnce(&Topology) -> MetaCommand) {
        let leader = || self.nodes.lock().values().find(|(node, _)| node.leads_meta_group()).cloned();
        let (node, environment) = eventually("a leader of the meta group", leader).await;
        let topology = Arc::clone(&node.view().unwrap().topology);
        let command = command(&topology);
        let proposing = async move { node.0.changes.change_topology(&topology, &command).await };
        environment.spawn(proposing).await.unwrap().unwrap();
    }

    async fn add_shard(&self) {
        self.propose(|topology| topology.next_shard(100 + topology.version, &[]).unwrap()).await;
    }

    /// Lets a shard without slots leave, and waits until the cluster has removed it.
    async fn remove_shard(&self, shard: ShardId) {
        self.propose(|_| MetaCommand::MoveSlots {
            transfers: Vec::new(),
            bandwidth: 0,
            may_evict: false,
            leaving: Some(shard),
        })
        .await;
        let to_do = || crate::node::status::to_do(&self.topology(), &Default::default());
        let line = format!("shard {shard} is empty and waiting to be removed");
        eventually("the status names the removal", || to_do().contains(&line)).await;
        eventually("the removal", || self.topology().has_removed(shard)).await;
    }

    /// Waits until these servers have a configured replica of the shard that votes and knows the leader.
    async fn founded(&self, shard: ShardId, servers: &[u64]) {
        let is_there = |server: &u64| {
            let node = self.node(*server);
            node.view().is_some_and(|view| view.leaders.leader(shard).is_some())
                && node
                    .shard(shard)
                    .is_some_and(|it| it.is_configured() && it.status().voters.contains(&it.replica().0))
        };
        eventually("the new shard", || servers.iter().all(is_there)).await;
    }

    pub(super) async fn snapshot(&self, server: u64, group: kvorum_raft::Group) {
        self.process(server).1.spawn(async move { group.snapshot().await }).await.unwrap().unwrap();
    }

    /// Whether a server has a log, and whether it has a snapshot, of [`NEW`].
    fn data_on(&self, server: u64) -> (bool, bool) {
        let dir = PathBuf::from(format!("/data/snapshots/group-{GROUP:016x}"));
        let files = self.machines[&server].disk.list(&dir).unwrap_or_default();
        (self.node(server).0.wal.group(GroupId(GROUP)).last().is_some(), !files.is_empty())
    }

    /// Three servers on which [`NEW`] has a log and a snapshot.
    async fn with_new_shard(self) -> Town {
        self.add_shard().await;
        self.founded(NEW, &[1, 2, 3]).await;
        for server in 1..=3 {
            self.snapshot(server, self.node(server).shard(NEW).unwrap().group().clone()).await;
            assert_eq!(self.data_on(server), (true, true));
        }
        self
    }

    async fn forgotten_on(&self, server: u64) {
        let is_gone = || self.node(server).shard(NEW).is_none() && self.data_on(server) == (false, false);
        eventually("the deletion", is_gone).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_cluster_founds_a_new_shard_and_stays_ready() {
    let town = Town::growing().await;
    town.add_shard().await;
    for _ in 0..3000 {
        for node in (1..=3).map(|server| town.node(server)) {
            assert_eq!(node.unready(), Vec::<String>::new());
            assert!(!node.view().unwrap().is_leaderless(NEW));
        }
        sleep(Duration::from_millis(1)).await;
    }
    town.founded(NEW, &[1, 2, 3]).await;
    assert_eq!((1..=3).filter(|server| town.node(*server).shard(NEW).unwrap().serves_for_sure()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_is_down_or_wiped_joins_later() {
    for is_wiped in [false, true] {
        let mut town = Town::growing().await;
        let away = (1..=3).find(|server| !town.node(*server).leads_meta_group()).unwrap();
        let others: Vec<u64> = (1..=3).filter(|server| *server != away).collect();
        town.kill(away);
        // It has the preferred leader, which would found the group.
        let servers = [away].iter().chain(&others).map(|server| ServerId(*server)).collect();
        town.propose(|_| MetaCommand::AddShard { shard: NEW, servers, id_seed: 9 }).await;
        if is_wiped {
            town.wipe(away).await;
        } else {
            town.founded(NEW, &others).await;
            town.start(away).await;
        }
        town.founded(NEW, &[1, 2, 3]).await;
        assert_eq!(town.topology().server(ServerId(away)).is_none(), is_wiped);
    }
}

/// The topology names slots of the shard before its log has a configuration.
#[tokio::test(start_paused = true)]
async fn the_log_of_an_added_shard_begins_without_slots() {
    let mut town = Town::growing().await;
    let leader = (1..=3).find(|server| town.node(*server).leads_meta_group()).unwrap();
    let away = leader % 3 + 1;
    town.kill(away);
    town.propose(|_| MetaCommand::AddShard { shard: NEW, servers: vec![ServerId(away)], id_seed: 9 }).await;
    let source = town.topology().shard_of_slot(kvorum_keyspace::slot_of(b"key")).unwrap().clone();
    let transfer = Transfer { slots: source.slots, source: source.id, target: NEW };
    town.propose(|_| MetaCommand::MoveSlots {
        transfers: vec![transfer],
        bandwidth: 0,
        may_evict: false,
        leaving: None,
    })
    .await;
    town.propose(|_| MetaCommand::EndMove { id: 1, end: MoveEnd::Finished }).await;
    TopologyFile::new(Arc::new(town.machines[&away].disk.clone()), "/data".as_ref()).save(&town.topology());
    town.start(away).await;
    town.founded(NEW, &[away]).await;
    let shard = town.node(away).shard(NEW).unwrap();
    let before = shard.with_keyspace(kvorum_keyspace::Keyspace::checksum);
    let _ = shard.submit(batch("SET key value"), Box::new(Text::default())).await;
    assert_eq!(shard.with_keyspace(kvorum_keyspace::Keyspace::checksum), before, "the shard took the key");
}

#[tokio::test(start_paused = true)]
async fn nothing_remains_of_a_removed_shard() {
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let fewest_tasks = async || {
        let mut fewest = usize::MAX;
        for _ in 0..100 {
            sleep(Duration::from_millis(7)).await;
            fewest = fewest.min(tasks());
        }
        fewest
    };
    let town = Town::growing().await.with_new_shard().await;
    // The network has tasks for the connections of the new leader, which stay.
    town.remove_shard(NEW).await;
    sleep(Duration::from_secs(10)).await;
    let before = fewest_tasks().await;
    // The second shard is removed before all its founders have looked at its group.
    for (shard, lifetime_s) in [(3, 5), (4, 0)] {
        town.add_shard().await;
        sleep(Duration::from_secs(lifetime_s)).await;
        town.remove_shard(ShardId(shard)).await;
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(fewest_tasks().await, before);
    for server in 1..=3 {
        town.forgotten_on(server).await;
        let node = town.node(server);
        assert_eq!(node.view().unwrap().leaders.term(NEW), 0);
        assert_eq!(Vec::from_iter(node.since_led().into_keys()), [ShardId(0), ShardId(1)]);
        assert_eq!((node.led_for(NEW), node.describe().replicas.len()), (Duration::ZERO, 2));
        let events = node.timeline();
        let events: Vec<&str> =
            events.iter().filter(|it| it.shard == NEW.0).map(|it| it.event.as_str()).collect();
        assert!(events.last() == Some(&"-monitor") && !events.contains(&"+sdown"), "{events:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_was_down_deletes_a_removed_shard() {
    for by_snapshot in [false, true] {
        let mut town = Town::growing().await.with_new_shard().await;
        town.kill(3);
        sleep(Duration::from_secs(5)).await;
        town.remove_shard(NEW).await;
        if by_snapshot {
            for replicas in [3, 0, 3, 0] {
                town.propose(|_| MetaCommand::WantReplicas { replicas }).await;
            }
            for server in [1, 2] {
                town.snapshot(server, town.node(server).0.shards.meta_group().unwrap()).await;
            }
            sleep(Duration::from_secs(1)).await;
        }
        town.start(3).await;
        town.forgotten_on(3).await;
        let received = town.node(3).0.shards.meta_group().unwrap().snapshot_stats().received_bytes;
        assert_eq!(received > 0, by_snapshot);
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_topology_neither_opens_a_removed_shard_nor_deletes_a_newer_one() {
    let town = Town::growing().await.with_new_shard().await;
    let mut old = town.topology().layout().clone();
    town.remove_shard(NEW).await;
    town.forgotten_on(3).await;
    town.add_shard().await;
    town.founded(ShardId(3), &[1, 2, 3]).await;
    // A server has such a topology after a start. While it runs, it takes only a higher version.
    old.version += 100;
    town.node(3).0.views.learn_topology(Arc::new(Topology::new(old).unwrap()));
    sleep(Duration::from_secs(3)).await;
    assert!(town.node(3).shard(NEW).is_none() && town.data_on(3) == (false, false));
    assert!(
        town.node(3).shard(ShardId(3)).is_some()
            && town.node(3).0.wal.group(GroupId(GROUP + 1)).last().is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_shard_outlives_a_founder_that_dies_right_after_its_election() {
    let mut town = Town::growing().await;
    let delay = Duration::from_millis(10);
    town.network
        .set_faults(kvorum_raft::NetworkFaults { shortest: delay, longest: delay, ..Default::default() }, 1);
    town.add_shard().await;
    let founder = town.topology().shard(NEW).unwrap().replicas[0].server.0;
    let others: Vec<u64> = (1..=3).filter(|server| *server != founder).collect();
    let has_voted = |server: &u64| town.node(*server).shard(NEW).is_some_and(|shard| shard.status().term > 0);
    eventually("the new replicas", || others.iter().all(|server| town.node(*server).shard(NEW).is_some()))
        .await;
    for other in &others {
        town.network.drop_appends(founder, *other, 0);
    }
    eventually("their votes", || others.iter().all(has_voted)).await;
    town.kill(founder);
    assert!(others.iter().all(|server| town.node(*server).shard(NEW).unwrap().status().voters.is_empty()));
    town.founded(NEW, &others).await;
}
