//! Servers whose data directory lost data that they had acknowledged.

use super::*;
use crate::local::error::Failure;
use kvorum_raft::disk::Fault;
use std::io;
use std::path::Path;

/// Damage to a data directory.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Log,
    Segments,
    Running,
    Everything,
    Byte,
}

impl Town {
    fn lose(&self, machine: u64, loss: Loss) {
        let disk = &self.machines[&machine].disk;
        let data = Path::new("/data");
        match loss {
            Loss::Log => disk.remove_all(&data.join("wal")).unwrap(),
            Loss::Segments => {
                for file in disk.list(&data.join("wal")).unwrap() {
                    if file.starts_with("segment") {
                        disk.remove(&data.join("wal").join(file)).unwrap();
                    }
                }
            }
            Loss::Running => disk.remove(&data.join("running.json")).unwrap(),
            Loss::Everything => disk.remove_all(data).unwrap(),
            Loss::Byte => self.damage_log(machine, b"value:15"),
        }
        disk.sync_dir(data).unwrap();
    }

    /// Restarts servers that stopped because they had lost data, as `kvorum server` does by itself.
    async fn tend(&mut self) {
        let machines: Vec<u64> = self.nodes.lock().keys().copied().collect();
        for machine in machines {
            let (node, environment) = self.process(machine);
            let Ok(failure) = timeout(Duration::from_millis(1), node.failure()).await else { continue };
            assert!(matches!(failure, Failure::StartAgain(_)), "{failure}");
            environment.spawn(async move { node.shutdown().await }).await.unwrap();
            self.kill(machine);
            self.start(machine).await;
        }
    }

    /// Waits until a machine's server has another number than `old`, and the cluster has settled with these servers.
    async fn renewed(&mut self, machine: u64, old: u64, servers: &[u64]) -> u64 {
        let rejoined = async || {
            self.tend().await;
            let number = self.node(machine).server().server_id.map(|id| id.0);
            let voters = self.meta_voters();
            let why = match number {
                Some(number) if number != old && !voters.iter().eq(servers) => {
                    Some(format!("{voters:?} vote in the meta group"))
                }
                Some(number) if number != old => self.unsettled(servers, 3),
                _ => Some(format!("machine {machine} is server {number:?}")),
            };
            match why {
                None => Ok(number.unwrap()),
                Some(why) => Err(io::Error::other(why).into()),
            }
        };
        wait::until("the server has rejoined", rejoined).await.unwrap()
    }

    fn has_set_aside(&self, machine: u64) -> bool {
        let data = Path::new("/data");
        let disk = &self.machines[&machine].disk;
        let aside = ["set-aside", "set-aside/wal"].map(|dir| disk.list(&data.join(dir)).unwrap().len());
        aside != [0, 0]
    }

    /// Checks for this long that none of these servers leads the shard, because each lacks acknowledged writes.
    async fn nobody_serves_for(&mut self, servers: [u64; 2], timeout: Duration) {
        let end = Instant::now() + timeout;
        while Instant::now() < end {
            self.tend().await;
            for server in servers {
                assert!(!self.shard(server).is_some_and(|shard| shard.serves()), "it lacks writes");
            }
            sleep(Duration::from_millis(5)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_lost_something_is_taken_in_again_as_another() {
    for (loss, leader_loses) in [
        (Loss::Log, true),
        (Loss::Segments, false),
        (Loss::Running, true),
        (Loss::Everything, false),
        (Loss::Byte, true),
    ] {
        let mut town = Town::of(Durability::QuorumFsync, 2).await;
        let leader = town.leader(&[1, 2, 3]).await;
        let lost = if leader_loses { leader } else { leader % 3 + 1 };
        for key in 0..30 {
            town.must_set(key).await;
        }
        sleep(Duration::from_secs(2)).await;
        town.kill(lost);
        town.lose(lost, loss);
        town.start(lost).await;
        assert_eq!(town.node(lost).server().server_id, None, "{loss:?}");
        let servers: Vec<u64> = (1..=4).filter(|server| *server != lost).collect();
        assert_eq!(town.renewed(lost, lost, &servers).await, 4, "{loss:?}");
        assert!(!town.has_set_aside(lost));
        town.all_are_there(0..30).await;
        // The new replicas count as voters: the shards continue with them and one other server.
        town.kill(lost % 3 + 1);
        town.must_set(30).await;
        town.all_are_there(0..31).await;
    }
}

/// The new log starts with the reserve of the log that was set aside.
#[tokio::test(start_paused = true)]
async fn a_server_that_lost_something_begins_again_on_a_full_disk() {
    for loss in [Loss::Running, Loss::Byte] {
        let mut town = Town::new(Durability::QuorumFsync).await;
        let lost = town.leader(&[1, 2, 3]).await;
        for key in 0..30 {
            town.must_set(key).await;
        }
        sleep(Duration::from_secs(2)).await;
        town.kill(lost);
        town.lose(lost, loss);
        town.machines[&lost].disk.fill();
        town.start(lost).await;
        assert_eq!(town.node(lost).server().server_id, None, "{loss:?}");
        let servers: Vec<u64> = (1..=4).filter(|server| *server != lost).collect();
        town.renewed(lost, lost, &servers).await;
        town.all_are_there(0..30).await;
    }
}

/// A write is on two of three servers. One of them loses its log, and the other one is unreachable. The third, which
/// never had the write, must not get a majority.
#[tokio::test(start_paused = true)]
async fn a_log_that_is_gone_does_not_help_to_elect_a_server_that_lacks_writes() {
    for loss in [Loss::Log, Loss::Segments, Loss::Running] {
        let mut town = Town::new(Durability::QuorumFsync).await;
        let leader = town.leader(&[1, 2, 3]).await;
        let (lost, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        town.must_set(0).await;
        town.kill(behind);
        for key in 1..20 {
            town.must_set(key).await;
        }
        town.kill(lost);
        town.lose(lost, loss);
        town.isolate(leader);
        town.start(lost).await;
        town.start(behind).await;
        town.nobody_serves_for([lost, behind], Duration::from_secs(15)).await;
        assert!(town.has_set_aside(lost), "{loss:?}: nobody has agreed that its data are not needed");
        town.network.heal();
        let servers: Vec<u64> = (1..=4).filter(|server| *server != lost).collect();
        town.renewed(lost, lost, &servers).await;
        town.all_are_there(0..20).await;
    }
}

/// Servers are killed in turn at random moments while one is renewed, including leaders of the meta group.
#[tokio::test(start_paused = true)]
async fn an_interrupted_rejoin_goes_on() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let mut key = 0;
    for round in 0..kvorum_testkit::repetitions(3, 6) {
        let machine = round % 3 + 1;
        let old = town.node(machine).server().server_id.unwrap().0;
        for _ in 0..5 {
            town.must_set(key).await;
            key += 1;
        }
        town.kill(machine);
        town.lose(machine, if round % 2 == 0 { Loss::Log } else { Loss::Running });
        town.start(machine).await;
        for step in 0..6 {
            sleep(Duration::from_millis((round * 97 + step * 389) % 1700)).await;
            let victim = (machine + step) % 3 + 1;
            town.kill(victim);
            town.start(victim).await;
        }
        let servers: Vec<u64> = town.topology().servers.keys().map(|server| server.0).collect();
        assert_eq!(servers.len(), 3);
        let has_new_id = async || {
            town.tend().await;
            town.node(machine).server().server_id.is_some_and(|id| id.0 != old)
        };
        wait::until("the server has a new ID", has_new_id).await.unwrap();
        let servers: Vec<u64> = town.topology().servers.keys().map(|server| server.0).collect();
        town.renewed(machine, old, &servers).await;
    }
    town.all_are_there(0..key).await;
}

#[tokio::test(start_paused = true)]
async fn the_old_directory_of_a_rejoined_server_is_set_aside_when_it_comes_back() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    for key in 0..20 {
        town.must_set(key).await;
    }
    town.kill(2);
    let old = town.machines[&2].disk.kill();
    town.lose(2, Loss::Everything);
    town.start(2).await;
    town.renewed(2, 2, &[1, 3, 4]).await;
    town.kill(2);
    town.machines.get_mut(&2).unwrap().disk = old;
    town.start(2).await;
    assert_eq!(town.node(2).server().server_id, Some(ServerId(2)));
    town.renewed(2, 2, &[1, 3, 5]).await;
    town.all_are_there(0..20).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_that_waits_is_taken_in_by_its_own_cluster_only() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    for server in [1, 3] {
        town.kill(server);
    }
    town.kill(2);
    town.lose(2, Loss::Segments);
    town.start(2).await;
    let was = town.node(2).describe().was.unwrap();
    assert_eq!((was.cluster_id.as_str(), was.server_id), ("test", 2));
    assert!(was.why.contains("is missing"), "{was:?}");
    let adopt =
        rpc::AdoptRequest { cluster_id: "other".to_owned(), server_id: 1, joins: true, ..Default::default() };
    let (node, environment) = town.process(2);
    let refused =
        environment.spawn(async move { node.answer(PeerCall::one_way(adopt)).await }).await.unwrap();
    assert!(refused.unwrap_err().to_string().contains("is waiting to rejoin cluster test"));
    for server in [1, 3] {
        town.start(server).await;
    }
    town.renewed(2, 2, &[1, 3, 4]).await;
}

/// The copy was made while the server was stopped. After that the server ran and acknowledged writes.
#[tokio::test(start_paused = true)]
async fn an_old_copy_of_a_directory_is_noticed_by_a_server_that_knew_a_later_one() {
    for leader_is_there in [false, true] {
        let mut town = Town::new(Durability::QuorumFsync).await;
        let leader = town.leader(&[1, 2, 3]).await;
        let (copied, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        town.must_set(0).await;
        town.kill(copied);
        let copy = town.machines[&copied].disk.kill();
        town.start(copied).await;
        sleep(Duration::from_secs(3)).await;
        town.kill(behind);
        for key in 1..20 {
            town.must_set(key).await;
        }
        town.kill(copied);
        town.machines.get_mut(&copied).unwrap().disk = copy;
        if !leader_is_there {
            town.isolate(leader);
            town.start(copied).await;
            town.start(behind).await;
            town.nobody_serves_for([copied, behind], Duration::from_secs(10)).await;
            town.network.heal();
        } else {
            town.start(copied).await;
            town.start(behind).await;
        }
        let servers: Vec<u64> = (1..=4).filter(|server| *server != copied).collect();
        town.renewed(copied, copied, &servers).await;
        town.all_are_there(0..20).await;
    }
}

/// The disk drops data that it should have synced, and the machine keeps running. The log lacks acknowledged entries, but looks complete.
#[tokio::test(start_paused = true)]
async fn a_server_whose_log_failed_does_not_trust_it_afterwards() {
    let faults =
        [Fault::SyncFails { syncs: 0 }, Fault::SyncFailsLate { syncs: 0 }, Fault::Halt { operations: 0 }];
    for fault in faults {
        let mut town = Town::new(Durability::QuorumMemory).await;
        let leader = town.leader(&[1, 2, 3]).await;
        let (lost, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        town.must_set(0).await;
        sleep(Duration::from_secs(3)).await;
        town.kill(behind);
        for key in 1..20 {
            town.must_set(key).await;
        }
        let disk = &town.machines[&lost].disk;
        disk.inject(fault);
        let (node, _) = town.process(lost);
        let failure = timeout(TIMEOUT, node.failure()).await.unwrap();
        assert!(matches!(failure, Failure::Log(_)), "{failure}");
        town.stop_process(lost);
        let machine = town.machines.get_mut(&lost).unwrap();
        machine.disk = machine.disk.power_cut(0);
        town.start(lost).await;
        if matches!(fault, Fault::Halt { .. }) {
            // The leader notices the loss and tells the server.
            eventually("word of what is lost", || town.node(lost).failure().now_or_never()).await;
            town.tend().await;
        }
        town.isolate(leader);
        town.start(behind).await;
        town.nobody_serves_for([lost, behind], Duration::from_secs(10)).await;
        town.network.heal();
        let is_replaced = async || {
            town.tend().await;
            town.placed().keys().any(|replica| *replica > 3)
        };
        wait::until("the replica is replaced", is_replaced).await.unwrap();
        let servers: Vec<u64> = town.topology().servers.keys().map(|server| server.0).collect();
        town.settled(&servers, 3).await;
        town.all_are_there(0..20).await;
    }
}

/// The server that creates a cluster is interrupted after this many servers were adopted.
#[tokio::test(start_paused = true)]
async fn a_creation_that_was_interrupted_is_finished() {
    for reached in 1..=2 {
        let mut town = Town::without_cluster().await;
        town.create(Durability::QuorumFsync, 1, reached).await;
        for machine in 1..=3 {
            town.kill(machine);
            town.start(machine).await;
        }
        eventually("a place for every server", || {
            let has_place = |machine| town.node(machine).server().server_id.is_some();
            ((1..=3).all(has_place) && town.node(1).view().is_some()).then_some(())
        })
        .await;
        let servers: Vec<u64> = town.topology().servers.keys().map(|server| server.0).collect();
        town.settled(&servers, 3).await;
        town.kill(1);
        town.must_set(0).await;
    }
}
