//! A replica without Raft, whose writes compete with copies on real threads.

use super::*;
use crate::memory::state_lock::StateLock;
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::{FEATURE_LEVEL, NullSink, Run, lookup};
use kvorum_memory::{MemoryPool, MemoryUse, PoolLimits};
use kvorum_raft::disk::{Disk, MemoryDisk};
use std::io;
use std::sync::Arc;

const LIMIT: u64 = 1 << 20;
/// A write looks at the limit after each 64 KiB.
const BOUND: u64 = LIMIT + (80 << 10);
const KEYS: usize = 4000;

struct Replica {
    pool: MemoryPool,
    disk: MemoryDisk,
    machine: Arc<StateLock<ShardMachine>>,
    copies: Arc<ReplicaCopies>,
}

impl Replica {
    /// Has as much data as it may, which is eight times the limit of its copies.
    fn full(tag: &str) -> Replica {
        let pool = MemoryPool::default();
        let disk = MemoryDisk::with_capacity(1 << 30);
        disk.create_dir_all("/data".as_ref()).unwrap();
        let ledger =
            CopyLedger::new(pool.clone(), SpillDirectory::new(Arc::new(disk.clone()), "/data".into()));
        let machine = Arc::default();
        let replica =
            Replica { pool, disk, copies: ReplicaCopies::new(ledger, Arc::clone(&machine)), machine };
        replica.entry(&sets(tag, "a"));
        replica.limit_to_present_data();
        replica
    }

    fn limit_to_present_data(&self) {
        self.pool.set_limits(PoolLimits { data: self.data_bytes(), copies: LIMIT, ..PoolLimits::NONE });
    }

    fn data_bytes(&self) -> u64 {
        self.machine.read().keyspace().used_memory_at(FEATURE_LEVEL)
    }

    /// Applies commands under one hold of the lock. Returns the most bytes by which data and copies exceeded the limit for data.
    fn entry(&self, lines: &[String]) -> u64 {
        self.copies.before_entry();
        let mut machine = self.machine.write();
        let mut peak = 0;
        for line in lines {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let command = lookup(args[0]).unwrap();
            let Run::Write(run) = command.run else { panic!("{line}") };
            machine.outlet().writer(0, 1, 0).run((command, run), &args, &mut NullSink).unwrap();
            self.copies.ledger.delays_write();
            peak = peak
                .max(machine.keyspace().used_memory_at(FEATURE_LEVEL) + self.pool.used(MemoryUse::Copies));
        }
        self.copies.after_entry(&machine);
        peak.saturating_sub(self.pool.data_limit())
    }

    /// A stream, and the bytes that it has to produce.
    fn stream(&self) -> (CopyStream, Vec<u8>) {
        let lease = self.copies.lease(CopyKind::Stream { bytes: self.data_bytes() });
        let machine = self.machine.read();
        let mut snapshot = machine.keyspace().snapshot();
        let expected = snapshot.dump();
        snapshot.stream_from(machine.keyspace(), lease.clone());
        (CopyStream::spawn(lease, None, move |sink| sink.buffered(|out| snapshot.write(out))), expected)
    }
}

fn sets(tag: &str, letter: &str) -> Vec<String> {
    (0..KEYS).map(|n| format!("SET {tag}{n} {}", letter.repeat(2000))).collect()
}

async fn read(mut stream: CopyStream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(piece) = stream.next_piece().await? {
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

/// Runs the commands while nobody reads two streams.
async fn assert_bounded(replica: &Replica, lines: &[String], entry_len: usize) {
    let streams = [replica.stream(), replica.stream()];
    let peak = lines.chunks(entry_len).map(|entry| replica.entry(entry)).max().unwrap();
    assert!(peak <= BOUND, "{peak}");
    for (stream, expected) in streams {
        assert!(read(stream).await.unwrap() == expected);
    }
    assert_eq!(replica.pool.used(MemoryUse::Copies), 0);
    assert!(replica.disk.operations() > 10 && replica.disk.paths().is_empty(), "spill files have no names");
}

#[tokio::test]
async fn stalled_receivers_get_their_copies_while_all_keys_are_rewritten() {
    for tag in ["key", "{slot}"] {
        for entry_len in [10, KEYS] {
            assert_bounded(&Replica::full(tag), &sets(tag, "b"), entry_len).await;
        }
    }
}

#[tokio::test]
async fn a_refill_waits_for_the_flushed_keys() {
    for tag in ["key", "{slot}"] {
        let replica = Replica::full(tag);
        let (stream, expected) = replica.stream();
        let peak = replica.entry(&[vec!["FLUSHALL".to_owned()], sets(tag, "b")].concat());
        assert!(peak <= BOUND, "{peak}");
        assert!(read(stream).await.unwrap() == expected);
    }
}

#[tokio::test]
async fn a_large_value_is_not_duplicated_without_room() {
    let hset = |letter: &str| {
        let fields: String = (0..KEYS).map(|n| format!(" {n} {}", letter.repeat(1000))).collect();
        format!("HSET large{fields}")
    };
    for [create, change] in
        [["SETRANGE large 4000000 a", "SETRANGE large 0 b"].map(String::from), ["a", "b"].map(hset)]
    {
        let replica = Replica::full("key");
        replica.entry(&["FLUSHALL".to_owned(), create]);
        replica.limit_to_present_data();
        assert_bounded(&replica, &[change], 1).await;
    }
}

#[tokio::test]
async fn a_full_disk_aborts_the_stream_and_not_the_writes() {
    let replica = Replica::full("key");
    replica.disk.set_capacity(1 << 20);
    let (stream, _) = replica.stream();
    assert!(replica.entry(&sets("key", "b")) <= BOUND);
    assert_eq!(read(stream).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[tokio::test]
async fn a_stream_fails_when_the_state_is_replaced() {
    let replica = Replica::full("key");
    let (stream, _) = replica.stream();
    *replica.machine.write() = ShardMachine::new();
    assert!(read(stream).await.unwrap_err().to_string().contains("replaced"));
}

#[test]
fn a_script_that_keeps_writes_waiting_is_stopped() {
    let replica = Replica::full("key");
    let frozen = replica.copies.freeze(&replica.machine.read(), CopyKind::Script);
    let script = std::thread::spawn(move || {
        while !frozen.lease.must_stop() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        drop(frozen);
    });
    let peak = sets("key", "b").chunks(10).map(|entry| replica.entry(entry)).max().unwrap();
    assert!((LIMIT / 2..=LIMIT).contains(&peak), "{peak}");
    script.join().unwrap();
}

#[test]
fn entries_go_on_as_a_snapshot_advances_even_if_it_frees_nothing() {
    let replica = Replica::full("key");
    let lease = replica.copies.lease(CopyKind::Stream { bytes: 1000 });
    let _metered = replica.machine.read().keyspace().meter_frozen(lease.clone());
    let lines = sets("key", "b");
    let mut entries = lines.chunks(1);
    assert!(!replica.copies.snapshot_must_hurry());
    for _ in 0..10 {
        assert!(!replica.copies.ledger.delays_entry(true));
        while !replica.copies.ledger.delays_entry(true) {
            replica.entry(entries.next().unwrap());
        }
        assert!(replica.copies.snapshot_must_hurry());
        assert!(!replica.copies.ledger.delays_entry(false), "other shards go on");
        lease.advance(100);
    }
}
