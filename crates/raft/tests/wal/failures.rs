//! Failures while the log runs: failed syncs and writes, full disks, full queues, panicking callbacks.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use kvorum_raft::{
    Environment, TokioClock,
    disk::{Fault, MemoryDisk},
    wal::{GroupId, Purpose, SyncMode, Wal, WalConfig, WalError},
};
use kvorum_testkit::wait;
use parking_lot::Mutex;

use crate::support::{Ack, Sync, at, open, open_with, record, records, small};

const ONE: GroupId = GroupId(1);
const TWO: GroupId = GroupId(2);

#[test]
fn a_failed_sync_ends_the_log() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let (one, two) = (wal.group(ONE), wal.group(TWO));
    one.append_now(records(0..2, 1, 10)).unwrap();
    disk.inject(Fault::SyncFails { syncs: 0 });
    let error = one.append_now(records(2..3, 1, 10)).unwrap_err();
    assert!(error.to_string().contains("failed sync"), "{error}");
    assert!(wal.failed());
    // The disk would work again, but the log stays failed.
    assert!(one.append_now(records(3..4, 1, 10)).is_err());
    assert!(two.vote_now(b"v").is_err());
    assert!(two.truncate_now(None).is_err());
    assert!(one.purge_now(at(0, 1)).is_err());
    assert!(one.read(0..1, 100).is_err());
    assert!(wal.admit(Purpose::Upkeep, 1).is_err());
    assert!(one.when_room(Box::new(|| {})));
    drop(wal);

    // The kernel shows the bytes of the failed sync but will never write them. A start makes all data durable that it
    // can read.
    let restarted = disk.kill();
    let wal = open(&restarted);
    assert_eq!(wal.group(ONE).all().len(), 3);
    assert_eq!(open(&restarted.power_cut(0)).group(ONE).all().len(), 3);
}

/// The log of a simulated server fails as fast as that of a real one, without another write.
#[tokio::test(start_paused = true)]
async fn a_failed_late_sync_is_noticed_at_once() {
    let disk = MemoryDisk::default();
    let environment = Environment::simulated(Arc::new(TokioClock::new()), 1);
    let config = WalConfig { lazy_sync_interval: Duration::from_millis(300), ..small() };
    let (wal, _) = Wal::open_in(&environment, Arc::new(disk.clone()), "/wal".into(), config).unwrap();
    let log = wal.group(ONE);
    log.set_sync(SyncMode::Lazy);
    let (done, ack) = Ack::new();
    log.append(records(0..2, 1, 10), done);
    tokio::time::sleep(Duration::from_millis(1)).await;
    ack.wait().unwrap();
    disk.inject(Fault::SyncFails { syncs: 0 });
    tokio::time::sleep(Duration::from_millis(298)).await;
    assert!(!wal.failed(), "it is not due yet");
    tokio::time::sleep(Duration::from_millis(3)).await;
    assert!(wal.failed());
}

#[test]
fn a_log_reports_lost_acknowledged_entries_until_that_is_recorded() {
    let disk = MemoryDisk::default();
    let interval = Duration::from_millis(5);
    let (wal, _) = open_with(&disk, WalConfig { lazy_sync_interval: interval, ..small() }).unwrap();
    let log = wal.group(ONE);
    log.set_sync(SyncMode::Lazy);
    // The disk has no room for another byte.
    disk.set_capacity(0);
    disk.inject(Fault::SyncFails { syncs: 0 });
    log.append_now(records(0..3, 1, 10)).unwrap();
    wait::blocking("the sync that follows fails", || wal.failed()).unwrap();
    drop((log, wal));
    disk.set_capacity(u64::MAX);
    // The same machine keeps running, or it loses power.
    for disk in [disk.kill(), disk.power_cut(0)] {
        for _ in 0..2 {
            let (_, recovery) = open_with(&disk, small()).unwrap();
            let forgot = recovery.forgot.expect("said at each start");
            assert!(forgot.contains("failed sync"), "{forgot}");
        }
        let (wal, _) = open_with(&disk, small()).unwrap();
        wal.clear_forgot().unwrap();
        drop(wal);
        assert_eq!(open_with(&disk.power_cut(0), small()).unwrap().1.forgot, None);
    }
}

#[test]
fn a_log_without_frames_that_were_on_disk_when_it_failed_is_refused() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.append_now(records(0..2, 1, 10)).unwrap();
    disk.inject(Fault::SyncFailsLate { syncs: 0 });
    log.append_now(records(2..3, 1, 10)).expect("the disk says that it is synced");
    log.append_now(records(3..4, 1, 10)).unwrap_err();
    drop((log, wal));
    // As long as the machine runs, the lost pages can be read, and the next start writes them again.
    assert_eq!(open(&disk.kill()).group(ONE).all().len(), 4);
    let refused = open_with(&disk.power_cut(0), small()).map(|(_, recovery)| recovery).unwrap_err();
    assert!(refused.is_loss() && refused.to_string().contains("was on disk"), "{refused}");
}

#[test]
fn pages_that_were_lost_after_the_process_had_died_are_told_of_once_and_remembered() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.set_sync(SyncMode::Lazy);
    log.append_now(records(0..3, 1, 10)).unwrap();
    let disk = disk.kill();
    disk.inject(Fault::SyncFails { syncs: 0 });
    assert!(matches!(open_with(&disk, small()), Err(WalError::Io { .. })));
    assert!(open_with(&disk, small()).unwrap().1.forgot.is_some());
}

#[test]
fn a_failed_write_ends_the_log() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.set_sync(SyncMode::Never);
    disk.inject(Fault::Halt { operations: 0 });
    assert!(log.append_now(records(0..1, 1, 10)).is_err());
    assert!(wal.failure().unwrap().contains("lost power"));
}

#[test]
fn lazy_appends_are_synced_by_themselves() {
    let disk = MemoryDisk::default();
    let interval = Duration::from_millis(20);
    let (wal, _) = open_with(&disk, WalConfig { lazy_sync_interval: interval, ..small() }).unwrap();
    let log = wal.group(ONE);
    log.set_sync(SyncMode::Lazy);
    log.append_now(records(0..3, 1, 10)).unwrap();
    log.save_committed(b"2");
    wait::blocking("the append is synced", || {
        open(&disk.power_cut(0)).group(ONE).state().last == Some(at(2, 1))
    })
    .unwrap();
    // The committed position is written even if no other request follows.
    wait::blocking("the committed position is written", || {
        open(&disk.kill()).group(ONE).state().committed.is_some()
    })
    .unwrap();
}

#[test]
fn much_that_waits_for_a_lazy_sync_does_not_wait_for_long() {
    for mode in [SyncMode::Lazy, SyncMode::Never] {
        let disk = MemoryDisk::default();
        let config = WalConfig { segment_bytes: 16 << 20, batch_bytes: 8 << 20, ..small() };
        let (wal, _) = open_with(&disk, config.clone()).unwrap();
        let log = wal.group(ONE);
        log.set_sync(mode);
        log.append_now(records(0..3, 1, 1 << 20)).unwrap();
        assert_eq!(log.frames().1, 1, "only the first frame is synced");
        log.append_now(records(3..6, 1, 1 << 20)).unwrap();
        wait::blocking("the appends are synced", || log.frames().1 == log.frames().0).unwrap();
        drop((log, wal));
        let (wal, _) = open_with(&disk.power_cut(0), config).unwrap();
        assert_eq!(wal.group(ONE).state().last, Some(at(5, 1)));
    }
}

#[test]
fn lazy_and_never_do_not_sync_each_append() {
    for mode in [SyncMode::Lazy, SyncMode::Never] {
        let disk = MemoryDisk::default();
        let (wal, _) = open_with(&disk, WalConfig { segment_bytes: 1 << 20, ..small() }).unwrap();
        let log = wal.group(ONE);
        log.set_sync(mode);
        let before = disk.syncs();
        for index in 0..50 {
            log.append_now(vec![record(index, 1, 10)]).unwrap();
        }
        assert_eq!(disk.syncs(), before, "{mode:?}");
        log.vote_now(b"v").unwrap();
        assert_eq!(disk.syncs(), before + 1, "{mode:?}");
    }
}

/// Settings with four segments in reserve.
fn with_reserve() -> WalConfig {
    WalConfig { reserve_bytes: 32 << 10, ..small() }
}

#[test]
fn a_full_disk_stops_growth_and_nothing_else() {
    let disk = MemoryDisk::with_capacity(100 << 10);
    let (wal, _) = open_with(&disk, with_reserve()).unwrap();
    let (one, two) = (wal.group(ONE), wal.group(TWO));
    let mut next = 0;
    let mut fill = |purpose, bytes| {
        let before = next;
        while wal.admit(purpose, 100 + bytes as u64).is_ok() {
            one.append_now(vec![record(next, 1, bytes)]).unwrap();
            next += 1;
            assert!(next < 1000, "the disk of 100 KiB never fills up");
        }
        next - before
    };
    let grown = fill(Purpose::Growth, 500);
    assert!(grown > 80, "refused after {grown} entries of 500 bytes already");
    assert!(wal.is_disk_full());
    assert_eq!(wal.admit(Purpose::Growth, 1).unwrap_err().kind(), io::ErrorKind::StorageFull);
    // Another program takes the free space. The reserve is already allocated.
    disk.set_capacity(0);
    let deleted = fill(Purpose::Upkeep, 20);
    assert!(deleted > 80, "refused after {deleted} small entries already");
    // Followers accept the entries of leaders whose disks are as full, and all replicas can vote.
    assert!(one.can_follow(1000));
    for _ in 0..50 {
        two.vote_now(b"a vote").unwrap();
    }
    // Dropped segments return to the reserve, and a larger disk has room for more.
    one.purge_now(at(next - 5, 1)).unwrap();
    wait::blocking("segments are dropped", || wal.stats().dropped_segments > 0).unwrap();
    wait::blocking("there is a reserve", || wal.admit(Purpose::Upkeep, 100).is_ok()).unwrap();
    disk.set_capacity(200 << 10);
    wait::blocking("there is room", || wal.admit(Purpose::Growth, 500).is_ok()).unwrap();
    drop((one, two, wal));
    assert_eq!(open(&disk).group(ONE).all().len(), 4);
}

#[test]
fn dropped_segments_are_kept_for_reuse_only_while_there_is_plenty_of_room() {
    use kvorum_raft::disk::Disk;
    let disk = MemoryDisk::with_capacity(1 << 20);
    let (wal, _) = open_with(&disk, with_reserve()).unwrap();
    let spares = || {
        disk.list(crate::support::DIR.as_ref())
            .unwrap()
            .iter()
            .filter(|name| name.starts_with("spare"))
            .count()
    };
    let log = wal.group(ONE);
    (0..100).for_each(|index| log.append_now(vec![record(index, 1, 500)]).unwrap());
    log.purge_now(at(99, 1)).unwrap();
    wait::blocking("twice the reserve is kept", || spares() == 8).unwrap();
    disk.set_capacity(200 << 10);
    wait::blocking("only the reserve is left", || spares() == 4).unwrap();
}

#[test]
fn the_reserve_is_refilled_after_a_failed_attempt() {
    let disk = MemoryDisk::with_capacity(100 << 10);
    let (wal, _) = open_with(&disk, with_reserve()).unwrap();
    let log = wal.group(ONE);
    disk.set_capacity(0);
    let mut next = 0;
    while wal.admit(Purpose::Upkeep, 500).is_ok() {
        log.append_now(records(next..next + 1, 1, 500)).unwrap();
        next += 1;
    }
    wait::blocking("the reserve is in use", || wal.is_disk_full()).unwrap();
    disk.inject(Fault::SyncFails { syncs: 0 });
    let syncs = disk.syncs();
    disk.set_capacity(1 << 20);
    wait::blocking("there is room", || wal.admit(Purpose::Growth, 500).is_ok()).unwrap();
    assert!(disk.syncs() > syncs + 1, "no attempt has failed");
    assert!(!wal.failed());
}

#[test]
fn a_log_is_opened_and_votes_on_a_full_disk() {
    let disk = MemoryDisk::default();
    let (wal, _) = open_with(&disk, with_reserve()).unwrap();
    wal.group(ONE).append_now(records(0..100, 1, 100)).unwrap();
    // One log is killed, the other one is stopped cleanly.
    let killed = disk.kill();
    drop(wal);
    for disk in [disk, killed] {
        disk.set_capacity(0);
        for term in 2..10 {
            let (wal, _) = open_with(&disk, with_reserve()).unwrap();
            let log = wal.group(ONE);
            log.vote_now(b"another").unwrap();
            log.append_now(records(98 + term..99 + term, term, 10)).unwrap();
            assert_eq!(log.all().len() as u64, 99 + term);
            assert!(wal.admit(Purpose::Growth, 1).is_err());
        }
    }
}

#[test]
fn a_required_write_waits_for_room_when_there_is_no_reserve() {
    let disk = MemoryDisk::with_capacity(20 << 10);
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.append_now(records(0..14, 1, 500)).unwrap();
    let acks = [14, 28].map(|from| {
        let (done, ack) = Ack::new();
        log.append(records(from..from + 14, 1, 500), done);
        ack
    });
    thread::sleep(Duration::from_millis(300));
    assert!(!wal.failed());
    assert_eq!(log.all().len(), 42, "reads go on");
    disk.set_capacity(100 << 10);
    acks.into_iter().for_each(|ack| ack.wait().unwrap());
    drop((log, wal));
    assert_eq!(open(&disk).group(ONE).all().len(), 42);
}

/// Holds the writer thread in a callback until the sender is dropped.
fn hold_the_writer(log: &kvorum_raft::wal::GroupLog) -> mpsc::Sender<()> {
    let (release, held) = mpsc::channel::<()>();
    let (entered, inside) = mpsc::channel();
    let hold = move |_| {
        entered.send(()).unwrap();
        assert!(held.recv().is_err(), "released by the drop of the sender");
    };
    log.save_vote(Bytes::new(), Box::new(hold));
    inside.recv().unwrap();
    release
}

#[test]
fn a_full_queue_makes_appends_wait() {
    let disk = MemoryDisk::default();
    let (wal, _) = open_with(&disk, WalConfig { queue_bytes: 2000, ..small() }).unwrap();
    let log = wal.group(ONE);
    let release = hold_the_writer(&log);
    assert!(log.when_room(Box::new(|| panic!("there was room"))));
    for index in 0..4 {
        log.append(vec![record(index, 1, 500)], Box::new(|result| result.unwrap()));
    }
    let (woken, wait_for_room) = mpsc::channel();
    assert!(!log.when_room(Box::new(move || woken.send(()).unwrap())));
    let appended = Arc::new(AtomicBool::new(false));
    let waiting = thread::spawn({
        let (log, appended) = (log.clone(), appended.clone());
        move || {
            log.append_now(vec![record(4, 1, 500)]).unwrap();
            appended.store(true, Ordering::SeqCst);
        }
    });
    // Small requests do not wait for room.
    let (done, ack) = Ack::new();
    log.save_vote(Bytes::from_static(b"v"), done);
    thread::sleep(Duration::from_millis(50));
    assert!(!appended.load(Ordering::SeqCst));
    assert_eq!(log.state().last.map(|last| last.index), Some(3), "the append that waits changed nothing yet");
    drop(release);
    waiting.join().unwrap();
    ack.wait().unwrap();
    wait_for_room.recv_timeout(wait::TIMEOUT).unwrap();
    assert_eq!(log.state().last.map(|last| last.index), Some(4));
}

#[test]
fn groups_are_served_in_turn_and_callbacks_come_in_order() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let (one, two) = (wal.group(ONE), wal.group(TWO));
    let release = hold_the_writer(&one);
    let order = Arc::new(Mutex::new(Vec::new()));
    let note = |name: &'static str, number: u64| {
        let order = order.clone();
        Box::new(move |result: io::Result<()>| order.lock().push((result.is_ok(), name, number)))
    };
    // 100 kB of one group are queued before a few bytes of the other one.
    for index in 0..200 {
        one.append(vec![record(index, 1, 500)], note("busy", index));
    }
    for index in 0..3 {
        two.append(vec![record(index, 1, 10)], note("quiet", index));
    }
    drop(release);
    drop(wal);
    let order = order.lock();
    assert_eq!(order.len(), 203);
    assert!(order.iter().all(|(ok, ..)| *ok));
    for (name, count) in [("busy", 200), ("quiet", 3)] {
        let numbers: Vec<_> =
            order.iter().filter(|(_, of, _)| *of == name).map(|(.., number)| *number).collect();
        assert_eq!(numbers, (0..count).collect::<Vec<_>>(), "{name}");
    }
    let quiet_done = order.iter().rposition(|(_, name, _)| *name == "quiet").unwrap();
    assert!(quiet_done < 20, "the quiet group waited for {quiet_done} callbacks");
}

#[test]
fn one_sync_serves_all_waiting_requests() {
    let disk = MemoryDisk::default();
    let (wal, _) =
        open_with(&disk, WalConfig { segment_bytes: 1 << 20, batch_bytes: 1 << 20, ..small() }).unwrap();
    let logs: Vec<_> = (1..20).map(|id| wal.group(GroupId(id))).collect();
    let release = hold_the_writer(&logs[0]);
    let before = disk.syncs();
    let acks: Vec<_> = logs
        .iter()
        .map(|log| {
            let (done, ack) = Ack::new();
            log.append(records(0..3, 1, 100), done);
            ack
        })
        .collect();
    drop(release);
    acks.into_iter().for_each(|ack| ack.wait().unwrap());
    assert_eq!(disk.syncs(), before + 1);
}

#[test]
fn senseless_calls_are_refused_and_change_nothing() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.append_now(records(0..10, 1, 10)).unwrap();
    log.purge_now(at(4, 1)).unwrap();
    let before = log.state();
    let kind = |result: io::Result<()>| result.unwrap_err().kind();
    assert_eq!(kind(log.append_now(records(12..13, 1, 10))), io::ErrorKind::InvalidInput, "a hole");
    assert_eq!(kind(log.append_now(records(4..6, 1, 10))), io::ErrorKind::InvalidInput, "purged");
    let gap = vec![record(10, 1, 10), record(12, 1, 10)];
    assert_eq!(kind(log.append_now(gap)), io::ErrorKind::InvalidInput, "a gap inside");
    assert_eq!(
        kind(log.append_now(vec![record(u64::MAX, 1, 1)])),
        io::ErrorKind::InvalidInput,
        "the last index"
    );
    // A purge does not go back, but is acknowledged.
    log.purge_now(at(2, 1)).unwrap();
    assert_eq!(log.state(), before);
    assert!(!wal.failed());
}

#[test]
fn calls_after_the_end_fail_at_once() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    wal.close();
    assert!(log.append_now(records(0..1, 1, 10)).is_err());
    assert!(log.vote_now(b"v").is_err());
    assert!(!wal.failed(), "a closed log has not failed");
}

#[test]
fn a_callback_that_panics_fails_the_log_instead_of_hanging_it() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.save_vote(Bytes::new(), Box::new(|_| panic!("a bug in a callback, on purpose")));
    wait::blocking("the log fails", || wal.failed()).unwrap();
    assert!(log.append_now(records(0..1, 1, 10)).is_err());
}

#[test]
fn an_entry_larger_than_a_segment_gets_one_of_its_own() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let log = wal.group(ONE);
    log.append_now(vec![record(0, 1, 10), record(1, 1, 50_000)]).unwrap();
    log.append_now(vec![record(2, 1, 10)]).unwrap();
    drop((log, wal));
    let wal = open(&disk);
    let sizes: Vec<_> = wal.group(ONE).all().iter().map(|record| record.payload.len()).collect();
    assert_eq!(sizes, [10, 50_000, 10]);
}
