//! A replica drops its data before it loads other data, and serves nothing in between.

use super::liveness::Losses;
use super::migration::run;
use super::*;
use crate::shard::scripts::ReadSite;
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Keyspace, lookup, slot_of};
use kvorum_raft::Machine;
use kvorum_replica::Batch;
use std::any::Any;
use std::cell::Cell;
use std::io::{self, Read};

/// A follower that has the key `key:0`, and a snapshot of it.
async fn follower(town: &Town) -> (u64, Shard, Vec<u8>) {
    let server = town.leader(&[1, 2, 3]).await % 3 + 1;
    town.must_set(0).await;
    sleep(Duration::from_secs(3)).await;
    let shard = town.shard(server).unwrap();
    let dump = shard.replica_state().with(ShardMachine::snapshot).dump();
    (server, shard, dump)
}

async fn read(shard: &Shard) -> Option<String> {
    let mut out = Text::default();
    shard.read_on_follower(&batch("GET key:0"), Instant::now(), &mut out).await.ok().map(|()| out.0)
}

/// An empty reader that runs a check.
struct Probe<F>(F);

impl<F: FnMut()> Read for Probe<F> {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0();
        Ok(0)
    }
}

#[tokio::test(start_paused = true)]
async fn the_old_data_is_gone_while_a_snapshot_loads() {
    let town = Town::new(Durability::QuorumFsync).await;
    let (server, shard, dump) = follower(&town).await;
    let own_snapshot = shard.replica_state().snapshot();
    let mut was_probed = false;
    let probe = Probe(|| {
        assert_eq!(shard.with_keyspace(Keyspace::used_memory), 0);
        assert_eq!(shard.count_in_slot(0, slot_of(b"key:0")), None);
        assert!(town.node(server).unready().concat().contains("loading a snapshot (50 %)"));
        assert_eq!(town.node(server).describe().loading, [(SHARD.0, 50)].into());
        was_probed = true;
    });
    shard.replica_state().expect_snapshot(2 * dump.len() as u64);
    shard.replica_state().restore(&mut dump.as_slice().chain(probe)).unwrap();
    assert!(was_probed && !shard.is_loading());
    assert_eq!(read(&shard).await.unwrap(), "value:0");
    assert!(own_snapshot.write(&mut io::sink()).is_err(), "it has kept the old data");
}

#[tokio::test(start_paused = true)]
async fn a_replica_serves_nothing_after_a_failed_load_and_restarts_with_its_data() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let (server, shard, dump) = follower(&town).await;
    shard.replica_state().restore(&mut &dump[..dump.len() - 1]).unwrap_err();
    assert_eq!(read(&shard).await, None);
    assert!(shard.replica_state().snapshot().write(&mut io::sink()).is_err());
    town.kill(server);
    town.start(server).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(read(&town.shard(server).unwrap()).await.unwrap(), "value:0");
}

#[tokio::test(start_paused = true)]
async fn a_handle_does_not_keep_the_data_of_a_replaced_replica() {
    let town = Town::new(Durability::QuorumFsync).await;
    let (server, shard, _) = follower(&town).await;
    shard.group().shutdown().await;
    town.node(server).0.replacements.request(SHARD, shard.replica(), "a test".to_owned());
    town.replaced(server, 3).await;
    assert_eq!(shard.with_keyspace(Keyspace::used_memory), 0);
}

#[tokio::test(start_paused = true)]
async fn tracking_clients_lose_their_keys_before_and_after_a_load() {
    let town = Town::new(Durability::QuorumFsync).await;
    let (_, shard, dump) = follower(&town).await;
    let losses = Arc::new(Losses::default());
    shard.set_change_listener(losses.clone());
    let mut during = 0;
    let probe = Probe(|| during = losses.0.load(Ordering::Relaxed));
    shard.replica_state().restore(&mut dump.as_slice().chain(probe)).unwrap();
    assert_eq!([during, losses.0.load(Ordering::Relaxed)], [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_script_that_a_load_stops_gets_no_oom_error() {
    let town = Town::new(Durability::QuorumFsync).await;
    let (_, shard, _) = follower(&town).await;
    let state = shard.replica_state();
    let mut out = Text::default();
    let runs = Cell::new(0);
    std::thread::scope(|scope| {
        // The script's second run is on a copy.
        let now_ms = |machine: &ShardMachine| {
            if runs.replace(runs.get() + 1) == 1 {
                scope.spawn(|| state.unload());
                wait::blocking("the data is dropped", || state.is_unloaded()).unwrap();
            }
            machine.clock_ms()
        };
        let script = batch("EVAL repeat\nuntil(false) 0");
        assert!(state.read_at_once(&script, (0, ReadSite::Current), now_ms, &mut out).is_ok());
    });
    assert!(out.0.starts_with("CLUSTERDOWN"), "{}", out.0);
}

/// Partitions a server, and runs writes that it can only get by a snapshot.
async fn write_without(town: &Town, server: u64, lines: &[&str]) {
    town.isolate(server);
    let others = [server % 3 + 1, (server + 1) % 3 + 1];
    let leader = town.shard(town.leader(&others).await).unwrap();
    for line in lines.iter().chain(&["INCR padding"; 4]) {
        run(&leader, &Vec::from_iter(line.split(' '))).await;
    }
    sleep(Duration::from_secs(3)).await;
    for other in others {
        town.shard(other).unwrap().snapshot().await.unwrap();
    }
    sleep(Duration::from_secs(1)).await;
}

async fn heal_and_install(town: &Town, shard: &Shard) {
    town.network.heal();
    eventually("the installation", || shard.group().snapshot_stats().installed == 1).await;
}

#[tokio::test(start_paused = true)]
async fn watch_sees_exactly_the_changes_that_came_with_a_snapshot() {
    let town = Town::new(Durability::QuorumFsync).await;
    town.must_set(1).await;
    town.must_set(2).await;
    let (server, shard, _) = follower(&town).await;
    let mut seen = Text::default();
    shard
        .read_on_follower(&batch("WATCH key:0 absent key:1 key:2 brief"), Instant::now(), &mut seen)
        .await
        .unwrap();
    write_without(&town, server, &["SET key:1 value:1", "DEL key:2", "SET brief 1", "DEL brief"]).await;
    heal_and_install(&town, &shard).await;
    sleep(Duration::from_secs(3)).await;
    let mut replies = Vec::new();
    for watched in &seen.1.watched {
        let mut transaction = Transaction::default();
        transaction.watch(watched);
        transaction.push(lookup(b"GET").unwrap(), 0, &[b"GET", b"key:0"]);
        let (command, args) = transaction.command();
        let mut exec = Batch::new();
        exec.push(command, 0, &args);
        let mut out = Text::default();
        shard.read_on_follower(&exec, Instant::now(), &mut out).await.unwrap();
        replies.push(out.0);
    }
    assert_eq!(replies, ["value:0", "value:0", "", "", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_client_blocked_on_a_former_leader_gets_an_unknown_outcome() {
    let town = Town::new(Durability::QuorumFsync).await;
    let server = town.leader(&[1, 2, 3]).await;
    let shard = town.shard(server).unwrap();
    let out: Box<dyn Any> = shard.submit(batch("BLPOP list 0"), Box::new(Text::default())).await.unwrap();
    let waiter = out.downcast::<Text>().unwrap().1.waiter.unwrap();
    write_without(&town, server, &["RPUSH list a"]).await;
    heal_and_install(&town, &shard).await;
    assert!(timeout(TIMEOUT, waiter.served).await.unwrap().is_err());
    let leader = town.shard(town.leader(&[1, 2, 3]).await).unwrap();
    assert_eq!(run(&leader, &["LPOP", "list"]).await, "a");
}

#[tokio::test(start_paused = true)]
async fn an_installed_snapshot_supersedes_the_one_being_written() {
    let mut town = Town::new(Durability::QuorumFsync).await;
    let (server, shard, _) = follower(&town).await;
    write_without(&town, server, &["SET key:0 new"]).await;
    let mut saving = Box::pin(shard.group().snapshot());
    assert!(futures::poll!(&mut saving).is_pending());
    let disk = town.machines[&server].disk.clone();
    let dir = PathBuf::from(format!("/data/snapshots/group-{:016x}", shard.group().id().0));
    assert_eq!(disk.list(&dir).unwrap(), ["build.tmp"]);
    heal_and_install(&town, &shard).await;
    assert_eq!(Some(saving.await.unwrap()), shard.group().snapshot_stats().index);
    assert_eq!((shard.group().snapshot_stats().built, disk.list(&dir).unwrap().len()), (0, 1));
    town.kill(server);
    town.start(server).await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(town.replica(server), Some(shard.replica().0));
    assert_eq!(read(&town.shard(server).unwrap()).await.unwrap(), "new");
}
