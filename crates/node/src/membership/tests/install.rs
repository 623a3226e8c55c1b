//! A replica drops its data before it loads other data, and serves nothing in between.

use super::*;
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::{Keyspace, slot_of};
use kvorum_raft::Machine;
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
        assert!(town.node(server).unready().concat().contains("loading a snapshot"));
        was_probed = true;
    });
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
