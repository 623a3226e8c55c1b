//! Servers that join and leave.

use super::*;
use crate::node::admin_service::AdminService;
use kvorum_cluster::{ServerState, Topology};
use kvorum_proto::admin::admin_server::Admin;
use kvorum_proto::admin::change_request::Change;
use kvorum_raft::NetworkFaults;
use std::io;

impl Town {
    /// Adds an unused machine with a new server.
    pub(super) async fn add_machine(&mut self, number: u64) {
        self.machines.insert(number, Machine::default());
        self.start(number).await;
    }

    /// Deletes all data of a machine, and starts its server again.
    pub(super) async fn wipe(&mut self, number: u64) {
        self.stop_process(number);
        let starts = self.machines[&number].starts;
        let machine = Machine { starts, ..Machine::default() };
        self.machines.insert(number, machine);
        self.start(number).await;
    }

    pub(super) async fn change(&self, asked: u64, change: Change) -> Result<u64, ControlError> {
        let (node, environment) = self.process(asked);
        let asking = environment.spawn(async move { node.change(change).await });
        asking.await.unwrap().map(|reply| reply.server)
    }

    /// Does the same as `kvorum cluster join`. Returns the number that the machine's server gets.
    pub(super) async fn join(&self, asked: u64, number: u64, rebalance: bool) -> Result<u64, ControlError> {
        let adopt = self.add_server(asked, number, rebalance).await?;
        let server_id = adopt.server_id;
        let (node, environment) = self.process(number);
        environment.spawn(async move { node.answer(PeerCall::one_way(adopt)).await }).await.unwrap()?;
        Ok(server_id)
    }

    /// Enters a machine's server in the topology. Returns the request that adopts it.
    async fn add_server(
        &self,
        asked: u64,
        number: u64,
        rebalance: bool,
    ) -> Result<rpc::AdoptRequest, ControlError> {
        let described = self.node(number).describe();
        let add = rpc::AddServer {
            server_hex: described.server_hex,
            host: described.host,
            base_port: described.base_port.into(),
            peer: String::new(),
            rebalance,
        };
        let server_id = self.change(asked, Change::Add(add)).await?;
        Ok(rpc::AdoptRequest { cluster_id: "test".to_owned(), server_id, joins: true, ..Default::default() })
    }

    pub(super) async fn leave(
        &self,
        asked: u64,
        server: u64,
        fewer_replicas: bool,
    ) -> Result<u64, ControlError> {
        self.change(asked, Change::Leave(rpc::Leave { server, fewer_replicas })).await
    }

    pub(super) async fn remove(&self, asked: u64, server: u64) -> Result<u64, ControlError> {
        self.change(asked, Change::Remove(rpc::Remove { server })).await
    }

    /// The newest topology that any server knows.
    pub(super) fn topology(&self) -> Arc<Topology> {
        let nodes = self.nodes.lock();
        let topologies = nodes.values().filter_map(|(node, _)| Some(Arc::clone(&node.view()?.topology)));
        topologies.max_by_key(|topology| topology.version).unwrap()
    }

    /// Waits until the cluster has exactly these `servers`, each shard has `replicas`, no replica is moving, and each
    /// server has exactly the replicas that the topology places on it.
    pub(super) async fn settled(&self, servers: &[u64], replicas: usize) {
        eventually("the cluster has settled", || match self.unsettled(servers, replicas) {
            None => Ok(()),
            Some(why) => Err(io::Error::other(why).into()),
        })
        .await;
    }

    pub(super) fn unsettled(&self, servers: &[u64], replicas: usize) -> Option<String> {
        let topology = self.topology();
        if !topology.servers.keys().map(|server| server.0).eq(servers.iter().copied()) {
            return Some(format!("not the servers {servers:?}"));
        }
        if topology.servers.values().any(|server| server.tenure == ServerState::Settling) {
            return Some("a server still settles in".to_owned());
        }
        for shard in &topology.shards {
            if shard.replicas.len() != replicas
                || shard.replicas.iter().any(|replica| !replica.stage.is_settled())
            {
                return Some(format!("shard {} is on its way", shard.id));
            }
            let ids: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.id.0).collect();
            for (node, _) in self.nodes.lock().values() {
                let Some(me) = node.server().server_id else { continue };
                let here = node.shard(shard.id).map(|open| open.replica());
                if here != shard.replica_on(me).map(|replica| replica.id) && topology.server(me).is_some() {
                    return Some(format!("server {me} has replica {here:?} of shard {}", shard.id));
                }
                let Some(open) = node.shard(shard.id).filter(|_| topology.server(me).is_some()) else {
                    continue;
                };
                let status = open.status();
                if *status.voters != ids || status.members.len() != ids.len() {
                    return Some(format!(
                        "shard {} has voters {:?} instead of {ids:?}",
                        shard.id, status.voters
                    ));
                }
            }
        }
        let states: BTreeSet<_> = self
            .nodes
            .lock()
            .values()
            .filter(|(node, _)| node.server().server_id.is_some_and(|me| topology.server(me).is_some()))
            .filter_map(|(node, _)| node.shard(SHARD))
            .map(|shard| (shard.status().applied, shard.with_keyspace(kvorum_keyspace::Keyspace::checksum)))
            .collect();
        (states.len() != 1).then(|| format!("replicas differ: {states:?}"))
    }

    /// The voters of the meta group, according to its leader.
    pub(super) fn meta_voters(&self) -> BTreeSet<u64> {
        let nodes = self.nodes.lock();
        let groups = nodes.values().filter_map(|(node, _)| node.0.shards.meta_group());
        let mut led = groups.filter(|group| group.status().borrow().ready);
        led.next().map(|group| (*group.status().borrow().voters).clone()).unwrap_or_default()
    }

    async fn meta_is(&self, voters: &[u64]) {
        let wanted = voters.iter().copied().collect::<BTreeSet<_>>();
        eventually("the voters of the meta group", || self.meta_voters() == wanted).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_joins_gets_its_share_and_another_leaves() {
    let mut town = Town::of(Durability::QuorumFsync, 3).await;
    for key in 0..30 {
        town.must_set(key).await;
    }
    town.add_machine(4).await;
    assert!(town.topology().server(ServerId(4)).is_none());
    // Any server passes the request on to the leader of the meta group. A repeated request gets the same answer.
    for asked in [1, 2, 3] {
        assert_eq!(town.join(asked, 4, true).await, Ok(4));
    }
    town.settled(&[1, 2, 3, 4], 3).await;
    assert_eq!(town.topology().replicas_on(ServerId(4)).count(), 2);
    town.meta_is(&[1, 2, 3]).await;
    town.all_are_there(0..30).await;

    for server in [0, 9] {
        assert!(town.leave(1, server, false).await.unwrap_err().to_string().contains("there is no server"));
    }
    assert_eq!(town.leave(2, 1, false).await, Ok(0));
    town.settled(&[2, 3, 4], 3).await;
    town.meta_is(&[2, 3, 4]).await;
    town.all_are_there(0..30).await;
    // The server has no data and no place in the cluster any more, even after a restart.
    town.kill(1);
    town.start(1).await;
    sleep(Duration::from_secs(3)).await;
    assert!(town.shard(1).is_none());
    for key in 30..40 {
        town.must_set(key).await;
    }
    town.all_are_there(0..40).await;
    assert!(town.leave(2, 2, false).await.unwrap_err().to_string().contains("every other server has one"));
    assert_eq!(town.leave(2, 2, true).await, Ok(0));
    town.settled(&[3, 4], 2).await;
    town.all_are_there(0..40).await;
}

/// The server that leaves leads all shards, and perhaps the meta group. Writes are refused only for a short time.
#[tokio::test(start_paused = true)]
async fn each_server_may_leave_while_it_leads() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.must_set(0).await;
    let mut servers = vec![1, 2, 3];
    for next in 4..8 {
        town.add_machine(next).await;
        assert_eq!(town.join(servers[0], next, false).await, Ok(next));
        servers.push(next);
        town.settled(&servers, 3).await;
        let leader = town.leader(&servers).await;
        let asked = servers.iter().copied().find(|server| ![next, leader].contains(server)).unwrap();
        assert_eq!(town.leave(asked, leader, false).await, Ok(0));
        servers.retain(|server| *server != leader);
        town.settled(&servers, 3).await;
        town.kill(leader);
        town.must_set(next as usize).await;
    }
    town.all_are_there([0, 4, 5, 6, 7]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_leaves_passes_over_a_server_that_has_just_died() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.add_machine(4).await;
    town.join(1, 4, false).await.unwrap();
    town.settled(&[1, 2, 3, 4], 3).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let delay = Duration::from_millis(15);
    town.network.set_faults(NetworkFaults { shortest: delay, longest: delay, ..NetworkFaults::default() }, 1);
    town.leave(leader, leader, false).await.unwrap();
    // The new replica is the preferred leader. It dies while it becomes a voter.
    let shard = town.shard(leader).unwrap();
    eventually("the joint configuration", || shard.status().voters.len() == 4).await;
    assert!(shard.serves());
    town.network.reset(4);
    town.kill(4);
    for key in 0..40 {
        let began = Instant::now();
        town.must_set(key).await;
        assert!(began.elapsed() < Duration::from_millis(300), "{:?}", began.elapsed());
        sleep(Duration::from_millis(10)).await;
    }
    assert_ne!(town.leader(&[1, 2, 3]).await, leader);
}

/// Servers are killed at random moments while others join and leave.
#[tokio::test(start_paused = true)]
async fn joining_and_leaving_go_on_after_any_crash() {
    let mut random = 7u64;
    let mut below = |n: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % n
    };
    for durability in [Durability::QuorumFsync, Durability::QuorumMemory] {
        let mut town = Town::new(durability).await;
        let mut key = 0;
        let mut servers = vec![1, 2, 3];
        for next in kvorum_testkit::repetitions(4..5, 4..7) {
            town.add_machine(next).await;
            let join = async || town.join(servers[below(3) as usize], next, true).await.ok();
            let id = wait::until("the server joins", join).await.unwrap();
            assert_eq!(id, next);
            servers.push(next);
            let leaving = servers[0];
            let mut asked = false;
            for _ in 0..12 {
                asked = asked || town.leave(servers[1], leaving, false).await.is_ok();
                town.must_set(key).await;
                key += 1;
                sleep(Duration::from_millis(below(700))).await;
                let victim = servers[below(4) as usize];
                town.kill(victim);
                sleep(Duration::from_millis(below(900))).await;
                town.start(victim).await;
            }
            let leave = async || asked || town.leave(servers[1], leaving, false).await.is_ok();
            wait::until("the removal is accepted", leave).await.unwrap();
            servers.remove(0);
            town.settled(&servers, 3).await;
        }
        town.all_are_there(0..key).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_gone_for_good_is_removed() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    for key in 0..20 {
        town.must_set(key).await;
    }
    town.add_machine(4).await;
    assert_eq!(town.join(1, 4, false).await, Ok(4));
    town.settled(&[1, 2, 3, 4], 3).await;
    assert!(town.remove(1, 2).await.unwrap_err().to_string().contains("is up"));
    town.kill(2);
    eventually("server 2 is down", || !town.topology().server(ServerId(2)).unwrap().up).await;
    assert!(town.leave(1, 2, false).await.unwrap_err().to_string().contains("is down"));
    assert_eq!(town.remove(1, 2).await, Ok(0));
    town.settled(&[1, 3, 4], 3).await;
    town.all_are_there(0..20).await;
    // The removed server was only asleep. It does not become a member again.
    town.start(2).await;
    sleep(Duration::from_secs(5)).await;
    town.settled(&[1, 3, 4], 3).await;
    assert!(!town.shard(2).is_some_and(|shard| shard.serves()));
    // Two more servers cannot be removed: the one that is left of three is no majority.
    town.kill(2);
    town.kill(3);
    town.kill(4);
    sleep(Duration::from_secs(4)).await;
    assert!(town.remove(1, 3).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_server_that_stays_away_is_made_up_for_and_takes_part_again() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    town.replace_after = Duration::from_secs(30);
    for server in 1..=3 {
        town.kill(server);
        town.start(server).await;
    }
    town.leader(&[1, 2, 3]).await;
    for key in 0..20 {
        town.must_set(key).await;
    }
    town.add_machine(4).await;
    wait::until("server 4 joins", async || town.join(1, 4, false).await.is_ok()).await.unwrap();
    town.settled(&[1, 2, 3, 4], 3).await;
    let away = town.leader(&[1, 2, 3, 4]).await;
    town.kill(away);
    // The replica is not moved at once.
    sleep(Duration::from_secs(20)).await;
    assert!(town.placed().values().any(|(server, _)| *server == away));
    town.must_set(20).await;
    eventually("its replica is elsewhere", || town.placed().values().all(|(server, _)| *server != away))
        .await;
    town.all_are_there(0..21).await;
    assert_eq!(town.topology().server(ServerId(away)).unwrap().tenure, ServerState::Away);
    // The server is back. It deletes the replica that was replaced.
    town.start(away).await;
    eventually("it is back", || {
        town.topology().server(ServerId(away)).unwrap().tenure == ServerState::Settled
    })
    .await;
    town.settled(&[1, 2, 3, 4], 3).await;
    assert!(town.shard(away).is_none());
    // It also takes over a replica of the next server that fails.
    let next = town.leader(&[1, 2, 3, 4]).await;
    town.kill(next);
    eventually("the next one's replica is elsewhere", || {
        let placed = town.placed();
        let elsewhere = placed.values().all(|(server, _)| *server != next);
        (elsewhere && placed.values().all(|(_, stage)| stage.is_settled())).then_some(())
    })
    .await;
    assert!(town.replica(away).is_some());
    town.all_are_there(0..21).await;
}

/// A server that lost its data also lost its votes and acknowledged entries. It counts as a new server, even at the old address.
#[tokio::test(start_paused = true)]
async fn a_wiped_server_is_another_server() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    for key in 0..20 {
        town.must_set(key).await;
    }
    let wiped = town.leader(&[1, 2, 3]).await % 3 + 1;
    town.wipe(wiped).await;
    // The other servers still send it messages for the old server.
    let end = Instant::now() + Duration::from_secs(5);
    while Instant::now() < end {
        assert!(town.shard(wiped).is_none() && town.node(wiped).server().server_id.is_none());
        sleep(Duration::from_millis(20)).await;
    }
    // With the vote of the wiped server there would be a majority.
    let other = (1..=3).find(|server| *server != wiped).unwrap();
    town.kill(other);
    sleep(Duration::from_secs(5)).await;
    assert!(!town.set(99).await, "a server without memory made a majority");
    town.start(other).await;
    town.must_set(20).await;
    // The meta group elects a leader, too.
    sleep(Duration::from_secs(2)).await;
    let refused = town.join(other, wiped, true).await.unwrap_err().to_string();
    assert!(refused.contains("lost its data directory"), "{refused}");
    eventually("the old one is down", || !town.topology().server(ServerId(wiped)).unwrap().up).await;
    assert_eq!(town.remove(other, wiped).await, Ok(0));
    let servers: Vec<u64> = (1..=3).filter(|server| *server != wiped).collect();
    town.settled(&servers, 2).await;
    assert_eq!(town.join(other, wiped, true).await, Ok(4));
    let servers: Vec<u64> = servers.into_iter().chain([4]).collect();
    town.settled(&servers, 3).await;
    town.all_are_there(0..21).await;
}

/// The preferred replica leads again once the cluster is healthy, and an operator can choose another preferred replica.
#[tokio::test(start_paused = true)]
async fn leaderships_return_to_the_preferred_leaders_when_all_is_well() {
    let mut town = Town::of(Durability::QuorumFsync, 3).await;
    let in_place = |town: &Town| {
        let topology = town.topology();
        topology.shards.iter().all(|shard| {
            let node = town.nodes.lock().get(&shard.replicas[0].server.0).map(|(node, _)| node.clone());
            node.and_then(|node| node.shard(shard.id)).is_some_and(|shard| shard.serves_for_sure())
        })
    };
    eventually("everybody in place", || in_place(&town)).await;
    let lead_elsewhere = |town: &Town| !in_place(town);
    town.kill(2);
    sleep(Duration::from_secs(10)).await;
    assert!(lead_elsewhere(&town), "nothing returns while a server is down");
    town.start(2).await;
    eventually("everybody in place again", || in_place(&town)).await;

    let shard = town.topology().shards[0].clone();
    let other = shard.replicas[2].clone();
    let prefer = Change::Prefer(rpc::Prefer { shard: 0, replica: other.id.0 });
    assert!(town.change(1, prefer).await.is_ok());
    assert_eq!(town.topology().shards[0].replicas[0].id, other.id);
    eventually("the new one leads", || in_place(&town)).await;
    assert!(town.node(other.server.0).shard(ShardId(0)).unwrap().serves());

    // A leader transfer by an operator also changes the preferred leader.
    let asked = town.node(other.server.0).transfer(ShardId(0), Some(shard.replicas[1].id)).await;
    assert_eq!(asked, Ok(shard.replicas[1].id));
    eventually("it is preferred", || town.topology().shards[0].replicas[0].id == shard.replicas[1].id).await;
    sleep(Duration::from_secs(30)).await;
    assert!(in_place(&town), "it went back");
}

#[tokio::test(start_paused = true)]
async fn a_shard_over_its_memory_refuses_commands_that_may_grow_it() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let shard = town.shard(leader).unwrap();
    let run = async |line: &str| {
        let out = shard.submit(batch(line), Box::new(Text::default())).await.unwrap();
        (out as Box<dyn std::any::Any>).downcast::<Text>().unwrap().0
    };
    let limit = async |bytes: i64| {
        let (node, environment) = town.process(leader % 3 + 1);
        let settings =
            BTreeMap::from([("maxmemory".to_owned(), kvorum_cluster::SettingValue::Number(bytes))]);
        environment.spawn(async move { node.change_settings(settings).await }).await.unwrap()
    };
    assert_eq!(run("SET key 12345").await, "OK");
    limit(20).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    let refused = "OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(run("APPEND key 6").await, refused);
    assert_eq!(run("STRLEN key").await, "5");
    assert_eq!(run("DEL key").await, "1");
    assert_eq!(run("APPEND key 6").await, "1");
    assert!(limit(-1).await.unwrap_err().to_string().contains("maxmemory cannot be -1"));
    limit(0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_adoption_goes_on_when_its_caller_stops_waiting() {
    let mut town = Town::of(Durability::QuorumFsync, 3).await;
    town.add_machine(4).await;
    let adopt = tonic::Request::new(town.add_server(1, 4, true).await.unwrap());
    let (node, environment) = town.process(4);
    let asking = environment.spawn(async move { AdminService::new(node).adopt(adopt).now_or_never() });
    assert!(asking.await.unwrap().is_none(), "the request is dropped before its answer");
    town.settled(&[1, 2, 3, 4], 3).await;
    assert_eq!(town.topology().replicas_on(ServerId(4)).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_placement_step_does_not_overwrite_a_concurrent_leave() {
    let town = Town::new(Durability::QuorumFsync).await;
    sleep(Duration::from_secs(5)).await;
    let delay = Duration::from_millis(20);
    town.network.set_faults(NetworkFaults { shortest: delay, longest: delay, ..NetworkFaults::default() }, 1);
    let set = |tenure| town.propose(move |_| MetaCommand::SetTenure { server: ServerId(3), tenure });

    // A step is applied one round trip after the planner's turn, which gives the time of the next turn.
    set(ServerState::Settling).await;
    let settled = async {
        while town.topology().servers[&ServerId(3)].tenure != ServerState::Settled {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), settled).await.unwrap();
    let next_turn = tokio::time::Instant::now() - 2 * delay + crate::meta::TURN;

    // In that turn, the leave is in the log but not applied yet.
    set(ServerState::Settling).await;
    tokio::time::sleep_until(next_turn - delay).await;
    set(ServerState::LeavingWithFewer).await;
    eventually("the removal", || town.topology().server(ServerId(3)).is_none()).await;
}
