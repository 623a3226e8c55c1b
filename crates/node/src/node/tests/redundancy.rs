//! Membership changes while servers are down: groups keep serving, and redundancy returns or is reported.

use super::*;
use kvorum_cluster::spread::BlockedLeave;
use kvorum_cluster::{ServerState, ShortageCause};
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::NetworkFaults;

impl Town {
    /// Also returns the size of both shards together.
    async fn with_two_filled_shards() -> (Town, u64) {
        let town = Town::of(Durability::QuorumFsync, 2).await;
        for key in 0..20 {
            town.must_set(key).await;
        }
        sleep(Duration::from_secs(1)).await;
        let bytes = town.node(1).0.shards.sizes(None).values().sum();
        (town, bytes)
    }

    async fn kill_and_remove(&mut self, server: u64) {
        self.kill(server);
        wait::until("the removal is accepted", async || self.remove(1, server).await.is_ok()).await.unwrap();
        eventually("the removal", || self.topology().server(ServerId(server)).is_none()).await;
    }

    async fn await_shortages(&self, causes: &[ShortageCause]) {
        let is_reported = || self.node(1).shortages().iter().map(|shortage| &shortage.cause).eq(causes);
        eventually(&format!("the shortages {causes:?}"), is_reported).await;
    }

    /// With latency, the steps of a change happen at different times.
    fn add_latency(&self) {
        let delay = Duration::from_millis(15);
        self.network.set_faults(NetworkFaults { shortest: delay, longest: delay, ..Default::default() }, 1);
    }

    pub(super) async fn configure(&self, name: &str, value: i64) {
        let change =
            Change::Set(rpc::Settings { values: [(name.to_owned(), value)].into(), ..Default::default() });
        wait::until("the meta group works", async || self.change(1, change.clone()).await.is_ok())
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn an_upgraded_cluster_wants_its_present_count_and_restores_it() {
    let mut town = Town::without_cluster().await;
    town.create_at(2, Durability::QuorumFsync, 1, 3).await;
    town.must_set(0).await;
    town.kill_and_remove(3).await;
    town.await_shortages(&[ShortageCause::NoServer; 2]).await;
    assert_eq!(town.node(1).unready(), [""; 0]);
    town.add_machine(4).await;
    town.join(1, 4, false).await.unwrap();
    town.settled(&[1, 2, 4], 3).await;
    town.await_shortages(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_is_restored_only_where_it_fits() {
    let (mut town, bytes) = Town::with_two_filled_shards().await;
    town.kill_and_remove(3).await;
    town.add_machine(4).await;
    // Either shard fits, but both would leave nothing for writes.
    town.node(4).set_data_memory(bytes);
    town.join(1, 4, true).await.unwrap();
    let stays_short = async || {
        sleep(Duration::from_secs(2)).await;
        town.await_shortages(&[ShortageCause::NoCapacity]).await;
        assert_eq!(town.topology().replicas_on(ServerId(4)).count(), 1);
    };
    stays_short().await;
    town.machines[&4].disk.fill();
    eventually("a full disk", || town.node(4).is_disk_full()).await;
    town.node(4).set_data_memory(u64::MAX);
    stays_short().await;
    town.node(4).set_data_memory(bytes);
    town.machines[&4].disk.set_capacity(1 << 30);
    // It is no smaller than the others now.
    town.node(2).set_data_memory(bytes);
    town.await_shortages(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leave_does_not_stop_groups_that_have_a_dead_voter() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    town.kill(3);
    // Nobody knows yet that server 3 is dead.
    town.leave(1, 2, true).await.unwrap();
    sleep(Duration::from_secs(4)).await;
    assert!(town.leave(1, 2, true).await.unwrap_err().to_string().contains("would lose its majority"));
    town.must_set(1).await;
    town.configure("maxmemory-samples", 7).await;
    town.start(3).await;
    town.settled(&[1, 3], 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_stays_when_its_successor_dies() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    town.add_machine(4).await;
    town.join(1, 4, false).await.unwrap();
    town.add_latency();
    town.leave(1, 3, false).await.unwrap();
    eventually("the move", || town.placed().len() == 4).await;
    town.kill_and_remove(4).await;
    town.settled(&[1, 2, 3], 3).await;
    assert_eq!(town.replica(3), Some(3));
    town.await_shortages(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_kept_replica_that_its_group_had_removed_votes_again() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.settled(&[1, 2, 3], 3).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let shard = town.shard(leader).unwrap();
    let mut members = (*shard.status().members).clone();
    members.remove(&if leader == 2 { 1 } else { 2 });
    shard.group().set_members(&members, TIMEOUT).await.unwrap();
    assert_eq!(town.node(leader).shortages()[0].available, 2);
    town.settled(&[1, 2, 3], 3).await;
}

#[tokio::test(start_paused = true)]
async fn another_server_may_stop_as_soon_as_a_new_one_is_ready() {
    for new in [3, 4] {
        let mut town = Town::of(Durability::QuorumFsync, 2).await;
        town.must_set(0).await;
        town.add_latency();
        if new == 3 {
            town.wipe(3).await;
        } else {
            town.kill_and_remove(3).await;
            town.add_machine(4).await;
            town.join(1, 4, true).await.unwrap();
        }
        let deadline = Instant::now() + TIMEOUT;
        while !town.node(new).unready().is_empty() {
            assert!(Instant::now() < deadline, "{:?}", town.node(new).unready());
            sleep(Duration::from_millis(2)).await;
        }
        town.kill(2);
        for key in 0..8 {
            town.must_set(key).await;
        }
        town.configure("maxmemory-samples", 7).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_whose_shards_serve_is_ready_without_the_meta_group() {
    let mut town = Town::without_cluster().await;
    town.create(Durability::QuorumFsync, 1, 3).await;
    town.leader(&[1, 2, 3]).await;
    town.change(1, Change::Want(rpc::WantReplicas { replicas: 1 })).await.unwrap();
    town.settled(&[1, 2, 3], 1).await;
    town.await_shortages(&[]).await;
    town.kill(2);
    town.kill(3);
    town.await_shortages(&[ShortageCause::NoMajority]).await;
    eventually("readiness", || town.node(1).unready().is_empty()).await;

    town.kill(1);
    town.start(1).await;
    // The other two servers may have recovered the shard meanwhile.
    sleep(Duration::from_secs(5)).await;
    assert!(!town.shard(1).unwrap().serves());
    town.start(2).await;
    eventually("readiness after a restart", || town.node(1).unready().is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_rejoins_with_less_memory_gets_only_the_replicas_that_fit() {
    let (mut town, bytes) = Town::with_two_filled_shards().await;
    town.kill(3);
    town.machines.get_mut(&3).unwrap().disk = MemoryDisk::default();
    town.start(3).await;
    town.node(3).set_data_memory(bytes * 9 / 10);
    town.await_shortages(&[ShortageCause::NoCapacity]).await;
    assert_eq!(town.topology().replicas_on(ServerId(4)).count(), 1);
    town.must_set(20).await;
    town.all_are_there(0..21).await;
    town.node(3).set_data_memory(u64::MAX);
    town.await_shortages(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leave_that_stops_fitting_is_reported_and_continues_later() {
    let (mut town, _) = Town::with_two_filled_shards().await;
    town.add_machine(4).await;
    town.join(1, 4, false).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    town.node(4).set_data_memory(1);
    sleep(Duration::from_secs(1)).await;
    // As if the request had been checked before the limit fell.
    let leave = MetaCommand::SetTenure { server: ServerId(3), tenure: ServerState::Leaving };
    let leads = |node: &Node| node.0.shards.meta_group().unwrap().status().borrow().ready;
    let leader = (1..=3).map(|server| town.node(server)).find(leads).unwrap();
    leader.0.changes.change_topology(&town.topology(), &leave).await.unwrap();
    let blocked = [0, 1].map(|shard| BlockedLeave {
        server: ServerId(3),
        shard: ShardId(shard),
        cause: ShortageCause::NoCapacity,
    });
    eventually("the reason", || town.node(1).blocked_leaves() == blocked).await;
    town.node(4).set_data_memory(u64::MAX);
    eventually("a move", || town.node(1).view().unwrap().topology.replicas_on(ServerId(4)).count() > 0).await;
    sleep(Duration::from_millis(300)).await;
    assert_eq!(town.node(1).blocked_leaves(), []);
    town.settled(&[1, 2, 4], 3).await;
}
