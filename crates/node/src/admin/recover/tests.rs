//! Recovery from handmade data directories of a cluster of three servers.

use super::*;
use crate::data_dir::identity::Membership;
use crate::data_dir::running::Running;
use kvorum_cluster::{
    Create, EntryBuilder, Header, MetaCommand, RecoveryDecision, RecoverySource, Shard, ShardRecovery,
};
use kvorum_keyspace::argv;
use kvorum_proto::raft as wire;
use kvorum_raft::disk::StdDisk;
use kvorum_raft::wal::{Record, Wal, WalConfig};
use kvorum_raft::{Beginning, Member, SnapshotConfig, begin_with};
use prost::Message;

/// The term of each write in a log. The log begins with two more entries: the members of the group, and the shard's configuration.
type Terms<'a> = &'a [u64];

fn topology(cluster_id: &str, seed: u8) -> Topology {
    let servers = (1..=3).map(|n| NewServer {
        id: ServerId(n),
        host: "::1".to_owned(),
        base_port: 7000 + 100 * u16::try_from(n).unwrap(),
        peer: None,
        zone: None,
    });
    let create = Create {
        level: 1,
        cluster_id: cluster_id.to_owned(),
        mode: Mode::Cluster,
        durability: Durability::QuorumMemory,
        databases: 2,
        shards: 3,
        replicas: 3,
        hash_seed: [seed; 16],
        id_seed: 1,
        servers: servers.collect(),
    };
    let mut meta = MetaMachine::new();
    meta.apply(0, &MetaCommand::Create(create).encode()).unwrap();
    Topology::new(meta.topology().unwrap().layout().clone()).unwrap()
}

/// The key that the entry at `index` writes. It belongs to the shard.
fn key(shard: &Shard, index: u64) -> String {
    let of_shard = |tag: &String| shard.slots.contains(kvorum_keyspace::slot_of(tag.as_bytes()));
    let tag = (0..).map(|n: u32| n.to_string()).find(of_shard).unwrap();
    format!("{{{tag}}}-{index}")
}

/// An entry in the format of the log: its content, then one byte for its kind.
fn payload(topology: &Topology, shard: &Shard, index: u64) -> Vec<u8> {
    if index == 0 {
        let replicas: Vec<u64> = shard.replicas.iter().map(|replica| replica.id.0).collect();
        let member = |&replica: &u64| wire::Member { replica, ..Default::default() };
        let members = replicas.iter().map(member).collect();
        let membership = wire::Membership { voters: vec![wire::Voters { replica: replicas }], members };
        return [&membership.encode_to_vec()[..], &[2]].concat();
    }
    let header = Header {
        feature_level: 1,
        clock_ms: 1000 + index,
        seed: 1,
        out_of_memory: false,
        budget: Default::default(),
    };
    let mut entry = EntryBuilder::new(header);
    if index == 1 {
        entry.configure(&Configure::of(topology, shard));
    } else {
        let mut packed = Vec::new();
        argv::pack(&mut packed, [&b"SET"[..], key(shard, index).as_bytes(), b"v"].into_iter());
        entry.command(0, &packed);
    }
    [&entry.finish()[..], &[1]].concat()
}

/// Creates the data directory of a lost server, with the topology and with logs of some of the shards.
async fn leave(dir: &Path, topology: &Topology, server: u64, logs: [Option<Terms<'_>>; 3]) {
    leave_with(dir, topology, server, logs, false).await;
}

/// The server may have known that all entries are committed.
async fn leave_with(
    dir: &Path,
    topology: &Topology,
    server: u64,
    logs: [Option<Terms<'_>>; 3],
    are_committed: bool,
) {
    let (environment, disk) = (Environment::real(), Arc::new(StdDisk));
    let identity = Identity::load(&*disk, dir, &dir.join("wal"), &environment).unwrap();
    let running = Running::load(disk.clone(), dir, "boot", 1, false).unwrap();
    let config = WalConfig { segment_bytes: 1 << 20, reserve_bytes: 0, ..WalConfig::default() };
    let (wal, _) = Wal::open(disk.clone(), dir.join("wal"), config).unwrap();
    let snapshots = SnapshotConfig { dir: dir.join("snapshots"), ..SnapshotConfig::default() };
    let meta = Box::new(MetaImage(MetaMachine::starting_with(topology.clone())));
    let beginning = Beginning {
        group: GroupId(META_GROUP),
        at: Reached { term: 1, index: 0 },
        members: (1..=3).map(|server| (server, Member::default())).collect(),
        voters: (1..=3).collect(),
    };
    begin_with(&wal, &snapshots, &environment, server, beginning, meta).await.unwrap();
    for (shard, terms) in topology.shards.iter().zip(logs) {
        let Some(terms) = terms else { continue };
        let replica = shard.replica_on(ServerId(server)).unwrap().id;
        running.occupy(shard.group, replica, true).unwrap();
        let terms = [1, 1].iter().chain(terms);
        let records = (0..).zip(terms).map(|(index, &term)| {
            let payload = payload(topology, shard, index).into();
            Record { index, term, leader: 0, payload, local: None }
        });
        let (done, finished) = std::sync::mpsc::channel();
        wal.group(GroupId(shard.group))
            .append(records.collect(), Box::new(move |result| done.send(result).unwrap()));
        finished.recv().unwrap().unwrap();
        let log = wal.group(GroupId(shard.group));
        if let Some(last) = log.last().filter(|_| are_committed) {
            log.save_committed(
                &wire::LogId { term: last.term, index: last.index, election: 0 }.encode_to_vec(),
            );
        }
    }
    wal.close();
    running.stopped().unwrap();
    let membership = Membership {
        cluster_id: topology.cluster_id.clone(),
        server_id: server,
        meta_members: Vec::new(),
        create: serde_json::Value::Null,
        joined: true,
    };
    identity.with(membership).save(&*disk, dir).unwrap();
}

/// The directory that a shard is taken from, its last entry, its number of keys and its clock.
fn seen(found: &RecoveredShard) -> (Option<&Path>, Option<(u64, u64)>, u64, u64) {
    let reached = found.reached.map(|reached| (reached.term, reached.index));
    (found.from.as_deref(), reached, found.keys, found.clock_ms)
}

fn complete(found: &Recovery) -> Vec<bool> {
    found.shards.iter().map(|shard| shard.is_complete).collect()
}

#[tokio::test]
async fn each_shard_is_taken_from_the_copy_that_reaches_farthest() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    // A later term wins over a longer log, because the additional entries of the longer log were never committed.
    leave(one.path(), &old, 1, [Some(&[1, 1, 1]), Some(&[1, 1, 1, 1]), None]).await;
    leave(two.path(), &old, 2, [Some(&[1, 1, 1, 1, 1]), Some(&[2]), None]).await;
    let dirs = [one.path().to_owned(), two.path().to_owned()];
    let found = recover(&dirs, &[], None).await.unwrap();
    assert_eq!((found.old_cluster.as_str(), &found.new_cluster), ("old", &None));
    assert_eq!(found.absent, [(ServerId(3), Address::new("::1", 7300))]);
    assert_eq!(seen(&found.shards[0]), (Some(two.path()), Some((1, 6)), 5, 1006));
    assert_eq!(seen(&found.shards[1]), (Some(two.path()), Some((2, 2)), 1, 1002));
    assert_eq!(seen(&found.shards[2]), (None, None, 0, 0));
    assert_eq!(complete(&found), [true, true, false]);

    let alone = recover(&dirs[..1], &[], None).await.unwrap();
    assert_eq!(seen(&alone.shards[1]), (Some(one.path()), Some((1, 5)), 4, 1005));
    assert_eq!(complete(&alone), [false; 3]);
    assert!(found.has_meta_majority && !alone.has_meta_majority);
    assert_eq!(alone.shards[1].absent, [ServerId(2), ServerId(3)]);
}

#[tokio::test]
async fn a_shard_that_is_newer_than_the_topology_keeps_the_pinned_databases() {
    let (one, two, new) =
        (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let with =
        |databases| Topology::new(Layout { databases, ..topology("old", 7).layout().clone() }).unwrap();
    leave(one.path(), &with(16), 1, [Some(&[1]), None, None]).await;
    leave(two.path(), &with(1), 2, [None, Some(&[1]), None]).await;
    let mut config = NodeConfig::new(new.path().join("data"), "10.0.0.9", 7100);
    config.wal.reserve_bytes = 0;
    // Of equally recent topologies, the last is used.
    let made = recover(&[one.path().to_owned(), two.path().to_owned()], &[], Some(&config)).await.unwrap();
    assert_eq!(made.shards[2].databases.as_deref(), Some("databases 2,6,9,10,13"));
    let (_, new) = OldDirectory::open(&Environment::real(), &config.dir).unwrap().topology().unwrap();
    assert!(new.has_pinned_databases());
}

#[tokio::test]
async fn the_new_cluster_has_the_data_and_none_of_the_old_ids() {
    let (one, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    leave(one.path(), &old, 1, [Some(&[1, 4]), Some(&[1]), None]).await;
    let mut config = NodeConfig::new(new.path().join("data"), "10.0.0.9", 7100);
    config.wal.reserve_bytes = 0;
    let made = recover(&[one.path().to_owned()], &[], Some(&config)).await.unwrap();
    // The new cluster can be recovered like any other.
    let again = recover(&[config.dir.clone()], &[], None).await.unwrap();
    assert_eq!(Some(&again.old_cluster), made.new_cluster.as_ref());
    assert_eq!((again.mode, again.durability), (old.mode, old.durability));
    assert!(again.absent.is_empty());
    assert_eq!(complete(&again), [true; 3]);
    let data = |found: &Recovery| -> Vec<_> {
        found.shards.iter().map(|shard| (shard.keys, shard.clock_ms)).collect()
    };
    assert_eq!(data(&made), [(2, 1003), (1, 1002), (0, 0)]);
    assert_eq!(data(&again), data(&made));

    let (_, new) = OldDirectory::open(&Environment::real(), &config.dir).unwrap().topology().unwrap();
    assert_eq!((new.hash_seed, new.databases, new.wanted_replicas), (old.hash_seed, old.databases, 3));
    assert!(new.servers.keys().all(|server| *server > old.last_server()));
    for (new, before) in new.shards.iter().zip(&old.shards) {
        assert_eq!((new.id, &new.slots), (before.id, &before.slots));
        assert!(old.shards.iter().all(|old| old.group != new.group));
        assert!(new.replicas.iter().all(|replica| replica.id > old.last_replica()));
    }
}

#[tokio::test]
async fn directories_that_do_not_belong_together_are_refused() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    leave(dirs[0].path(), &topology("one", 1), 1, [None; 3]).await;
    leave(dirs[1].path(), &topology("two", 2), 1, [None; 3]).await;
    let dirs = dirs.each_ref().map(|dir| dir.path().to_owned());
    assert!(matches!(recover(&dirs[..2], &[], None).await, Err(RecoverError::TwoClusters { .. })));
    assert!(matches!(recover(&dirs[2..], &[], None).await, Err(RecoverError::NoData(_))));
}

#[tokio::test]
async fn a_damaged_log_counts_up_to_the_damage() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    leave(one.path(), &old, 1, [Some(&[1; 9]), Some(&[1; 9]), Some(&[1; 9])]).await;
    leave(two.path(), &old, 2, [Some(&[1; 3]), None, Some(&[1; 3])]).await;
    let segment = one.path().join("wal/segment-0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).unwrap();
    let damaged = key(&old.shards[1], 5);
    let at = bytes.windows(damaged.len()).position(|found| found == damaged.as_bytes()).unwrap();
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let dirs = [one.path().to_owned(), two.path().to_owned()];
    let found = recover(&dirs, &[], None).await.unwrap();
    assert_eq!(seen(&found.shards[0]), (Some(one.path()), Some((1, 10)), 9, 1010));
    assert_eq!(seen(&found.shards[2]), (Some(two.path()), Some((1, 4)), 3, 1004));
    assert_eq!(complete(&found), [false; 3], "nobody knows what else the damaged log had");
    let remarks = &found.shards[0].remarks;
    assert!(remarks.iter().any(|remark| remark.contains("is corrupt at offset")), "{remarks:?}");
}

#[tokio::test]
async fn an_operator_can_stop_before_an_entry_or_leave_it_out() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    leave(one.path(), &old, 1, [Some(&[1; 5]); 3]).await;
    leave(two.path(), &old, 2, [Some(&[1; 5]); 3]).await;
    let cut = |shard, is_end| Cut { shard: kvorum_cluster::ShardId(shard), index: 4, is_end };
    let dirs = [one.path().to_owned(), two.path().to_owned()];
    let found = recover(&dirs, &[cut(0, true), cut(1, false)], None).await.unwrap();
    assert_eq!(found.shards.iter().map(|shard| shard.keys).collect::<Vec<_>>(), [2, 4, 5]);
    assert_eq!(complete(&found), [false, false, true]);
    assert_eq!(found.shards[0].remarks, ["entry 4 and all later ones are left out"]);
    assert_eq!(found.shards[1].remarks, ["entry 4 is left out"]);
}

#[tokio::test]
async fn a_shard_with_two_histories_is_never_complete() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    // Two servers forgot entries that they had acknowledged, and went on in a later term.
    leave_with(dirs[0].path(), &old, 1, [Some(&[1; 6]), Some(&[1; 2]), Some(&[1; 2])], true).await;
    for server in [1, 2] {
        leave_with(
            dirs[server].path(),
            &old,
            server as u64 + 1,
            [Some(&[1, 2]), Some(&[1, 2, 2]), Some(&[1, 1, 2])],
            true,
        )
        .await;
    }
    let dirs = dirs.each_ref().map(|dir| dir.path().to_owned());
    let found = recover(&dirs, &[], None).await.unwrap();
    assert_eq!(complete(&found), [false, false, true]);
    assert_eq!(seen(&found.shards[0]), (Some(&*dirs[0]), Some((1, 7)), 6, 1007), "the longer history");
    assert_eq!(seen(&found.shards[1]).1, Some((2, 4)));
    assert!(found.shards[1].remarks[0].contains("committed entries up to 1.3 that the chosen copy lacks"));
}

#[tokio::test]
async fn data_that_does_not_fit_at_level_3_is_recovered_at_level_2() {
    let old = tempfile::tempdir().unwrap();
    leave(old.path(), &topology("old", 7), 1, [Some(&[1]), None, None]).await;
    for (limit, level) in [(50, 2), (1 << 20, kvorum_cluster::FEATURE_LEVEL)] {
        let new = tempfile::tempdir().unwrap();
        let mut config = NodeConfig { data_memory: limit, ..NodeConfig::new(new.path().into(), "h", 7100) };
        config.wal.reserve_bytes = 0;
        let made = recover(&[old.path().to_owned()], &[], Some(&config)).await.unwrap();
        let (_, stored) = OldDirectory::open(&Environment::real(), new.path()).unwrap().topology().unwrap();
        assert_eq!((stored.level, made.over_limit.is_some()), (level, level == 2));
    }
}

/// The topology after shard 0 was recovered in place.
fn with_recovered_shard(old: &Topology) -> Topology {
    let mut layout = old.layout().clone();
    let shard = &mut layout.shards[0];
    let decision = RecoveryDecision {
        shard: shard.id,
        old_group: shard.group,
        applied: 0,
        server: ServerId(1),
        source: RecoverySource::Replica,
        term: 100,
    };
    shard.group = 9;
    let founder = shard.replicas[0].id;
    layout.recoveries.push(ShardRecovery { decision, founder, old_servers: [].into(), aborted_move: None });
    Topology::new(layout).unwrap()
}

#[tokio::test]
async fn a_recovered_shard_without_a_new_replica_is_taken_from_a_fenced_one() {
    let dir = tempfile::tempdir().unwrap();
    let old = topology("old", 7);
    let fenced = dir.path().join("fenced/group-1");
    std::fs::create_dir_all(&fenced).unwrap();
    leave(&fenced, &old, 1, [Some(&[1, 1]), None, None]).await;
    leave(dir.path(), &with_recovered_shard(&old), 1, [None; 3]).await;
    let found = recover(&[dir.path().to_owned()], &[], None).await.unwrap();
    assert_eq!(seen(&found.shards[0]), (Some(&*fenced), Some((1, 3)), 2, 1003));
    assert!(found.shards[0].loses_writes);
}

#[tokio::test]
async fn a_recovered_shard_keeps_slots_that_an_outdated_copy_claims() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let old = topology("old", 7);
    let mut layout = with_recovered_shard(&old).layout().clone();
    layout.shards[0].slots = old.shards[1].slots.clone();
    layout.shards[1].slots = old.shards[0].slots.clone();
    leave(dirs[0].path(), &old, 1, [None, Some(&[1]), None]).await;
    leave(dirs[1].path(), &Topology::new(layout).unwrap(), 2, [Some(&[1]), None, None]).await;
    // The meta logs are equally long, so the last topology counts.
    let found = recover(&dirs.each_ref().map(|dir| dir.path().to_owned()), &[], None).await.unwrap();
    assert_eq!(found.shards[0].slots, old.shards[1].slots.to_string());
}
