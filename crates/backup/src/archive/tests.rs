//! Replays of archives that a scripted cluster writes.

use super::follower::{Follower, NamedMark, OnHole, read_mark};
use super::replay::empty_file;
use super::target::Timestamp;
use super::*;
use crate::manifest::{MANIFEST, Manifest};
use crate::read::Backup;
use crate::store::Store;
use kvorum_cluster::{
    BatchOptions, BatchTag, Configure, EntryBuilder, Header, SessionPart, ShardId, ShardMachine, SlotSet,
    Step, Topology, Unobserved, slots_of_shard,
};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Budget, argv, lookup, slot_of};
use kvorum_raft::wal::Position;
use serde_json::json;
use std::sync::Arc;
use tempfile::TempDir;

const CLUSTER: &str = "test";

/// Five seconds before a full hour, so that the marks are in two folders.
const START_MS: u64 = 1_799_999_995_000;

/// State machines whose logs are archived. Times are relative to [`START_MS`].
struct Cluster {
    _dir: TempDir,
    store: Store,
    topology: Topology,
    shards: Vec<(ShardMachine, SegmentBuilder)>,
    history_ms: u64,
    now_ms: u64,
    previous_ms: Option<u64>,
}

fn temporary_store() -> (TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path().to_str().unwrap()).unwrap();
    (dir, store)
}

fn packed(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    argv::pack(&mut bytes, args.iter().copied());
    bytes
}

fn at(offset_ms: u64) -> RecoveryTarget {
    RecoveryTarget::Time(START_MS + offset_ms)
}

pub(crate) fn topology(count: u16) -> Topology {
    let shard = |id: u16| {
        let replica = json!({"id": id + 1, "server": 1, "node_id": format!("{id:040}")});
        json!({"id": id, "group": id + 1, "slots": SlotSet::from(slots_of_shard(id, count)), "replicas": [replica]})
    };
    let layout = json!({
        "version": 1, "cluster_id": CLUSTER, "mode": "cluster", "durability": "quorum-fsync", "databases": 1,
        "hash_seed": "0".repeat(32), "level": 3, "shards": (0..count).map(shard).collect::<Vec<_>>(),
        "servers": {"1": {"id": 1, "host": "localhost", "base_port": 7100, "up": true}},
    });
    serde_json::from_str(&layout.to_string()).unwrap()
}

impl Cluster {
    fn new(shards: u16) -> Cluster {
        let (_dir, store) = temporary_store();
        let topology = topology(shards);
        let shards = topology
            .shards
            .iter()
            .map(|shard| (ShardMachine::new(), SegmentBuilder::new(shard.group, Default::default())))
            .collect();
        let mut cluster =
            Cluster { _dir, store, topology, shards, history_ms: 0, now_ms: 0, previous_ms: None };
        for n in 0..cluster.shards.len() {
            let configure = Configure::of(&cluster.topology, &cluster.topology.shards[n]);
            cluster.append(n, |entry| entry.configure(&configure));
        }
        cluster.back_up();
        cluster
    }

    fn history(&self) -> History<'_> {
        History::new(&self.store, CLUSTER, START_MS + self.history_ms)
    }

    fn append(&mut self, shard: usize, fill: impl FnOnce(&mut EntryBuilder) -> &mut EntryBuilder) {
        let clock_ms = START_MS + self.now_ms;
        let header =
            Header { feature_level: 3, clock_ms, seed: 7, out_of_memory: false, budget: Budget::default() };
        let mut entry = EntryBuilder::new(header);
        fill(&mut entry);
        let data = entry.finish();
        let (machine, segment) = &mut self.shards[shard];
        let index = machine.applied().map_or(0, |applied| applied + 1);
        machine.apply(index, 1, &data, &mut Unobserved).unwrap();
        segment.push(Position { index, term: 1, leader: 9 }, Some(&data));
        if segment.is_full() {
            self.upload();
        }
    }

    fn add_key(&mut self, shard: usize) {
        let mut keys = (0..).map(|n| format!("{}:{n}", self.now_ms).into_bytes());
        let key = keys.find(|key| self.shards[shard].0.owns(slot_of(key))).unwrap();
        self.append(shard, |entry| entry.command(0, &packed(&[b"SET", &key, b"value"])));
    }

    /// Each round takes two seconds: every shard gets a key after the first, and a mark follows.
    fn run(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.now_ms += 1000;
            for shard in 0..self.shards.len() {
                self.add_key(shard);
            }
            self.now_ms += 1000;
            let mark = self.cut();
            self.history().put_mark(&mark).unwrap();
            self.previous_ms = Some(mark.at_ms);
        }
    }

    fn upload(&mut self) {
        let segments: Vec<_> = self.shards.iter_mut().filter_map(|(_, segment)| segment.take()).collect();
        for segment in segments {
            self.history().put_segment(&segment).unwrap();
        }
    }

    fn cut(&mut self) -> Mark {
        self.upload();
        let shards = self.shards.iter().map(|(machine, _)| ShardMark {
            index: machine.applied().unwrap(),
            term: 1,
            checksum: machine.checksum(),
        });
        Mark {
            at_ms: START_MS + self.now_ms,
            previous_ms: self.previous_ms,
            topology: self.topology.clone(),
            shards: shards.collect(),
        }
    }

    fn back_up(&mut self) -> Mark {
        let mark = self.cut();
        let folder = self.now_ms.to_string();
        let mut files = Vec::new();
        for (shard, (machine, _)) in self.topology.shards.iter().zip(&self.shards) {
            let content = machine.snapshot().dump();
            let mut file = empty_file(shard, machine);
            file.add(&content);
            self.store.put(&format!("{folder}/{}", file.name()), &content).unwrap();
            files.push(file);
        }
        let manifest = Manifest::of(&self.topology, mark.at_ms, files).encode();
        self.store.put(&format!("{folder}/{MANIFEST}"), manifest.as_bytes()).unwrap();
        self.history().put_base(&Base { folder, mark: mark.clone() }).unwrap();
        mark
    }

    /// The time that a recovery reaches, and the keys of each shard.
    fn recover(&self, target: RecoveryTarget) -> Result<(u64, Vec<u64>), String> {
        let (_dir, into) = temporary_store();
        let replayed = materialize(&self.store, CLUSTER, target, &into).map_err(|error| error.to_string())?;
        Backup::open(&into, String::new()).unwrap().unwrap().verify().unwrap();
        let again = materialize(&self.store, CLUSTER, replayed.reached, &into).unwrap();
        assert_eq!(again.manifest, replayed.manifest);
        assert!(replayed.to_string().contains(&Timestamp(replayed.manifest.at_ms).to_string()));
        Ok((
            replayed.manifest.at_ms - START_MS,
            replayed.manifest.shards.iter().map(|file| file.keys).collect(),
        ))
    }

    #[track_caller]
    fn assert_fails(&self, target: RecoveryTarget, cause: &str, last_ms: u64) {
        let error = self.recover(target).unwrap_err();
        assert!(error.contains(cause), "{error}");
        assert!(error.contains(&format!("last recoverable time before it is {}", at(last_ms))), "{error}");
    }

    #[track_caller]
    fn assert_lists(&self, text: &str) {
        let listing = Timeline::read(&self.store, CLUSTER).unwrap().to_string();
        assert!(listing.contains(text), "{listing} lacks {text}");
    }

    fn segment_of_round(&self, group: u64, round: usize) -> String {
        self.history().segment_name(group, self.history().segments(group).unwrap()[round])
    }
}

#[test]
fn several_shards_stop_at_the_preceding_mark() {
    let mut cluster = Cluster::new(2);
    cluster.run(4);
    assert_eq!(cluster.recover(at(1999)), Ok((0, vec![0, 0])));
    assert_eq!(cluster.recover(at(5999)), Ok((4000, vec![2, 2])));
    assert_eq!(cluster.recover(at(6000)), Ok((6000, vec![3, 3])));
    assert_eq!(cluster.recover(RecoveryTarget::Latest), Ok((8000, vec![4, 4])));
    assert!(
        cluster.recover(RecoveryTarget::Time(START_MS - 1)).unwrap_err().contains("nothing is recoverable")
    );
    cluster.assert_fails(at(60_000), "does not cover", 8000);
}

#[test]
fn segments_are_downloaded_ahead_and_fail_only_when_needed() {
    let mut cluster = Cluster::new(1);
    cluster.run(3);
    cluster.store.put(&cluster.segment_of_round(1, 3), b"").unwrap();
    let history = cluster.history();
    let mut reader = reader::SegmentReader::new(&history, 1);
    reader.read(1, 3).unwrap();
    history.remove().unwrap();
    assert_eq!(reader.read(2, 3).unwrap().0.first, 2);
    assert!(reader.read(3, 3).unwrap_err().to_string().contains("is corrupt"));
}

#[test]
fn one_shard_stops_at_any_entry() {
    let mut cluster = Cluster::new(1);
    cluster.run(1);
    cluster.now_ms = 60_000;
    cluster.run(1);
    assert_eq!(cluster.recover(at(60_999)), Ok((60_999, vec![1])));
    assert_eq!(cluster.recover(at(61_000)), Ok((61_000, vec![2])));
    cluster.assert_lists(&format!("from {} to {}", at(0), at(62_000)));
}

#[test]
fn a_shard_whose_clock_is_ahead_reports_the_mark_that_it_reached() {
    let mut cluster = Cluster::new(1);
    for mark_ms in [2_000, 4_000] {
        cluster.now_ms = 7_200_000 + mark_ms;
        cluster.add_key(0);
        cluster.now_ms = mark_ms - 2_000;
        cluster.run(1);
    }
    assert_eq!(cluster.recover(at(3_500)), Ok((2_000, vec![2])));
}

#[test]
fn a_time_in_a_gap_is_rejected() {
    let mut cluster = Cluster::new(2);
    cluster.run(1);
    cluster.now_ms = 60_000;
    cluster.run(1);
    cluster.history().put_gap(&Gap { from_ms: START_MS + 62_000, reason: "purged".to_owned() }).unwrap();
    cluster.now_ms = 120_000;
    cluster.history_ms = 120_000;
    cluster.back_up();
    cluster.run(1);
    cluster.assert_fails(at(30_000), "does not cover", 2000);
    cluster.assert_fails(at(119_999), "does not cover", 62_000);
    assert_eq!(cluster.recover(RecoveryTarget::Latest), Ok((122_000, vec![3, 3])));
    cluster.assert_lists(&format!("to {}\n  Gap: no marks", at(2000)));
    cluster.assert_lists(&format!("to {}\n  Gap: purged\n  Recoverable from {}", at(62_000), at(120_000)));
}

#[test]
fn an_unusable_object_is_named_with_a_time_that_works() {
    let mut cluster = Cluster::new(2);
    cluster.run(6);
    let missing = cluster.segment_of_round(1, 5);
    cluster.store.remove_file(&missing).unwrap();
    cluster.assert_fails(RecoveryTarget::Latest, &format!("{missing} is missing"), 8000);
    cluster.assert_lists(&format!("to {}\n  Gap: {}", at(8000), cluster.store.location(&missing)));

    let corrupt = cluster.segment_of_round(2, 4);
    cluster.store.put(&corrupt, b"KvA\x01 other bytes").unwrap();
    cluster.assert_fails(RecoveryTarget::Latest, &missing, 6000);
    cluster.assert_fails(at(8000), &format!("{corrupt} is corrupt"), 6000);

    let mark = cluster.history().mark_name(START_MS + 6000);
    cluster.store.put(&mark, b"").unwrap();
    cluster.assert_fails(at(7000), &format!("{mark} is corrupt"), 4000);
    cluster.store.remove_file(&mark).unwrap();
    cluster.assert_fails(at(7000), &format!("{mark} is missing"), 4000);
}

#[test]
fn the_cursor_reveals_that_the_newest_mark_is_missing() {
    let mut cluster = Cluster::new(2);
    cluster.run(2);
    let cursor = json!({"history_ms": START_MS, "mark_ms": START_MS + 4000});
    cluster.store.put(&cursors::name(CLUSTER, 1), cursor.to_string().as_bytes()).unwrap();
    let mark = cluster.history().mark_name(START_MS + 4000);
    cluster.store.remove_file(&mark).unwrap();
    cluster.assert_fails(RecoveryTarget::Latest, &format!("{mark} is missing"), 2000);
}

#[test]
fn a_wrong_checksum_fails_the_replay() {
    for shards in [1, 2] {
        let mut cluster = Cluster::new(shards);
        cluster.run(1);
        let mut mark = cluster.cut();
        mark.shards[0].checksum ^= 1;
        cluster.history().put_mark(&mark).unwrap();
        cluster.assert_fails(at(if shards == 1 { 1500 } else { 2000 }), "does not match its checksum", 0);
    }
}

/// Brings these shards to the newest mark, and returns their keys.
fn follow(cluster: &Cluster, follower: &mut Follower, shards: &[u16]) -> Result<u64, String> {
    let id = newest_mark(&cluster.store, CLUSTER).unwrap().unwrap();
    let mark = read_mark(&cluster.store, &id, 3).unwrap();
    let wanted = shards.iter().copied().map(ShardId).collect();
    let target = NamedMark { id, mark: Arc::new(mark) };
    follower
        .reach(&cluster.store, &target, &wanted, OnHole::TryLaterBase)
        .map_err(|error| error.to_string())?;
    Ok(follower.keys())
}

#[test]
fn a_follower_keeps_its_shards_and_stops_at_the_mark() {
    let mut cluster = Cluster::new(2);
    let mut follower = Follower::new(u64::MAX);
    assert_eq!(follow(&cluster, &mut follower, &[0]), Ok(0));
    cluster.run(2);
    assert_eq!(follow(&cluster, &mut follower, &[0, 1]), Ok(4));
    cluster.store.remove("0").unwrap();
    cluster.run(1);
    cluster.now_ms += 1;
    cluster.add_key(1);
    cluster.upload();
    assert_eq!(follow(&cluster, &mut follower, &[1]), Ok(3));
}

#[test]
fn a_follower_loads_the_newest_base_after_a_gap_or_a_fault() {
    let mut cluster = Cluster::new(1);
    let mut follower = Follower::new(u64::MAX);
    cluster.run(1);
    assert_eq!(follow(&cluster, &mut follower, &[0]), Ok(1));
    cluster.run(1);
    let mut mark = cluster.cut();
    mark.shards[0].checksum ^= 1;
    cluster.history().put_mark(&mark).unwrap();
    assert!(follow(&cluster, &mut follower, &[0]).unwrap_err().contains("does not match its checksum"));
    cluster.run(1);
    cluster.back_up();
    assert_eq!(follow(&cluster, &mut follower, &[0]), Ok(3));

    cluster.run(1);
    cluster.upload();
    cluster.now_ms += 60_000;
    cluster.history_ms = cluster.now_ms;
    cluster.previous_ms = None;
    cluster.back_up();
    cluster.run(1);
    assert_eq!(follow(&cluster, &mut follower, &[0]), Ok(5));
}

#[test]
fn a_follower_stays_within_its_memory_limit_in_the_log_and_in_the_base() {
    let mut cluster = Cluster::new(2);
    let mut follower = Follower::new(150_000);
    for (shard, key) in [b"b", b"a"].into_iter().enumerate() {
        cluster.append(shard, |entry| entry.command(0, &packed(&[b"SET", key, &[0; 100_000]])));
    }
    cluster.run(1);
    for _ in ["log", "base"] {
        assert!(
            follow(&cluster, &mut follower, &[0, 1]).unwrap_err().contains("exceeds this server's memory")
        );
        cluster.back_up();
    }
    assert_eq!(follow(&cluster, &mut follower, &[1]), Ok(2));
}

#[test]
fn deleting_a_corrupt_base_selects_the_preceding_one() {
    let mut cluster = Cluster::new(2);
    cluster.run(2);
    cluster.back_up();
    cluster.run(1);
    cluster.store.put("4000/shard-1.snapshot", b"").unwrap();
    cluster.assert_fails(at(6000), "4000/shard-1.snapshot", 2000);
    cluster.store.remove("4000").unwrap();
    assert_eq!(cluster.recover(at(6000)), Ok((6000, vec![3, 3])));
}

#[test]
fn retention_keeps_what_its_base_needs_in_a_log_of_several_folders() {
    let mut cluster = Cluster::new(1);
    let mut bases = Vec::new();
    for _ in 0..3 {
        for _ in 0..12_000 {
            cluster.append(0, |entry| entry);
        }
        cluster.run(2);
        bases.push(cluster.back_up());
    }
    cluster.history().remove_before(&bases[1]).unwrap();
    assert_eq!(cluster.history().segments(1).unwrap()[0].first, bases[1].shards[0].index + 1);
    assert_eq!(cluster.recover(at(10_000)), Ok((10_000, vec![5])));
    cluster.assert_lists(&format!("from {} to {}", at(8000), at(12_000)));
}

#[test]
fn the_end_of_the_logs_stops_before_a_partly_archived_migration() {
    let mut cluster = Cluster::new(2);
    cluster.run(1);
    cluster.add_key(0);
    cluster.upload();
    assert_eq!(cluster.recover(RecoveryTarget::Latest), Ok((2000, vec![1, 1])));
    assert_eq!(cluster.recover(RecoveryTarget::EndOfLogs), Ok((2000, vec![2, 1])));

    let open = Step::Open { id: 1, slots: cluster.topology.shards[0].slots.clone() };
    cluster.append(0, |entry| entry.step(&open, &[]));
    let source = &cluster.shards[0].0;
    let release = Step::Release {
        attempt: source.applied().unwrap(),
        sequence: source.keyspace().sequence(),
        pieces: 0,
    };
    cluster.append(0, |entry| entry.step(&release, &[]));
    assert_eq!(cluster.shards[0].0.keyspace().len(0), 0);
    cluster.upload();
    assert_eq!(cluster.recover(RecoveryTarget::EndOfLogs), Ok((2000, vec![2, 1])));
}

#[test]
fn undoing_a_flush_keeps_every_earlier_write() {
    for (flushed_shards, rounds_between, rounds_after, expected) in
        [(2, 0, 1, [2, 2]), (2, 1, 1, [3, 4]), (2, 0, 0, [2, 2]), (1, 0, 1, [2, 2])]
    {
        let mut cluster = Cluster::new(2);
        cluster.run(1);
        cluster.add_key(0);
        cluster.add_key(1);
        for shard in 0..flushed_shards {
            cluster.run(rounds_between);
            cluster.append(shard, |entry| {
                entry.command(0, &packed(&[b"flushall-slots", b"0-16383", b"FLUSHALL"]))
            });
        }
        cluster.run(rounds_after);
        cluster.upload();
        cluster.assert_lists(&format!("(shards: {flushed_shards})"));
        let listing = Timeline::read(&cluster.store, CLUSTER).unwrap().to_string();
        let target = listing.split_once("--at ").unwrap().1.parse().unwrap();
        assert_eq!(cluster.recover(target).unwrap().1, expected);
        assert!(
            cluster.recover("before-flush-1-1-1".parse().unwrap()).unwrap_err().contains("no such flush")
        );
    }
}

#[test]
fn an_earlier_flush_of_one_shard_does_not_split_a_later_command() {
    let mut cluster = Cluster::new(2);
    for shards in [1..2, 0..2] {
        for shard in shards {
            cluster.append(shard, |entry| entry.command(0, &packed(&[b"FLUSHALL"])));
        }
        cluster.run(1);
    }
    let listing = Timeline::read(&cluster.store, CLUSTER).unwrap().to_string();
    let target = listing.rsplit_once("--at ").unwrap().1.parse().unwrap();
    assert_eq!(cluster.recover(target).unwrap().1, [1, 1]);
}

#[test]
fn undoing_a_flush_keeps_the_earlier_writes_of_its_entry() {
    let mut cluster = Cluster::new(1);
    let pipeline: [&[&[u8]]; 3] =
        [&[b"MSET", b"a", b"1", b"{a}", b"2"], &[b"FLUSHALL"], &[b"SET", b"b", b"3"]];
    cluster.append(0, |entry| entry.session(SessionPart::Open { token: 1 }));
    cluster.append(0, |entry| {
        let tag = BatchTag { session: 1, lane: 0, number: 1, is_resp3: false };
        entry.session(SessionPart::Batch { tag, parts: 3, options: BatchOptions::default() });
        pipeline.iter().fold(entry, |entry, words| entry.command(0, &packed(words)))
    });
    cluster.run(1);
    let listing = Timeline::read(&cluster.store, CLUSTER).unwrap().to_string();
    let target = listing.split_once("--at ").unwrap().1.parse().unwrap();
    assert_eq!(cluster.recover(target).unwrap().1, [2]);
}

#[test]
fn flushes_are_found_in_transactions_scripts_and_chunks() {
    let mut transaction = Transaction::default();
    transaction.push(lookup(b"flushdb").unwrap(), 0, &[b"FlushDB"]);
    let transaction = packed(&transaction.command().1);
    let effects = [&[0; 9][..], &packed(&[b"flushall"])].concat();
    let mut cluster = Cluster::new(1);
    cluster.now_ms = 100;
    cluster.append(0, |entry| entry.command(0, &transaction));
    cluster.now_ms = 200;
    cluster.append(0, |entry| entry.effects(&effects));
    for command in [transaction, packed(&[b"SET", b"key", b"flushall"])] {
        cluster.now_ms += 100;
        let (head, tail) = command.split_at(command.len() - 3);
        cluster.append(0, |entry| entry.chunk(0, command.len() as u64, head));
        cluster.append(0, |entry| entry.chunk(head.len() as u64, command.len() as u64, tail));
    }
    cluster.run(1);
    for (name, at_ms) in [("FLUSHDB of database 0", 100), ("FLUSHALL", 200), ("or script", 300)] {
        cluster.assert_lists(&format!(
            "{name} at {} (shards: 1); before it: --at before-flush-{}-1-",
            at(at_ms),
            START_MS + at_ms
        ));
    }
    assert_eq!(Timeline::read(&cluster.store, CLUSTER).unwrap().to_string().matches("--at").count(), 3);
}
