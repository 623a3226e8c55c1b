//! The bytes on disk, as `crates/raft/FORMATS.md` describes them. These tests do not use the log's own code to decode
//! them.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use kvorum_raft::{
    Environment, TokioClock,
    disk::{Disk, Fault, MemoryDisk},
    wal::{Done, GroupId, SyncMode, Wal, WalConfig, WalError},
};
use tokio::{sync::oneshot, time::sleep};

use crate::support::{DIR, Sync, at, open, open_with, record, records, segments, small};

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

/// The head of the log.
fn head(disk: &MemoryDisk) -> Vec<u8> {
    let mut bytes = vec![0; 8192];
    disk.open(&Path::new(DIR).join("head")).unwrap().read_at(&mut bytes, 0).unwrap();
    bytes
}

/// The log's random number and a segment id.
type Salt = (u64, u64);

fn salt(disk: &MemoryDisk, segment: u64) -> Salt {
    (number(&head(disk)[16..24]), segment)
}

fn crc((log, segment): Salt, offset: usize, bytes: &[u8]) -> u64 {
    let salted = [log, segment, offset as u64].map(u64::to_le_bytes).concat();
    crc32c::crc32c(&[&salted, bytes].concat()).into()
}

/// Sequence, synced, and for each record its kind, group and content.
type Frame = (u64, u64, Vec<(u8, u64, Vec<u8>)>);

fn frames(salt: Salt, bytes: &[u8]) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut offset = 0;
    while bytes[offset..offset + 4] == *b"KvW\x01" {
        let header = &bytes[offset..offset + 32];
        assert_eq!(number(&header[28..]), crc(salt, offset, &header[..28]));
        let mut at = offset + 32;
        let end = at + number(&header[4..8]) as usize;
        let mut records = Vec::new();
        while at < end {
            let size = 8 + number(&bytes[at + 4..at + 8]) as usize;
            let record = &bytes[at..at + size];
            assert_eq!(number(&record[..4]), crc(salt, at, &record[4..]));
            records.push((record[8], number(&record[9..17]), record[17..].to_vec()));
            at += size;
        }
        assert_eq!((at, records.len() as u64), (end, number(&header[24..28])));
        frames.push((number(&header[8..16]), number(&header[16..24]), records));
        offset = end.next_multiple_of(8);
    }
    // A clean end is a header of zeros.
    assert!(bytes[offset..].iter().take(32).all(|&byte| byte == 0));
    frames
}

fn content(disk: &MemoryDisk, segment: usize) -> Vec<u8> {
    let file = disk.open(&segments(disk, Path::new(DIR))[segment]).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// A frame takes a committed position along that has waited for a tenth of this. The tests end before it is over.
const INTERVAL: Duration = Duration::from_secs(5);

fn open_simulated(disk: &MemoryDisk) -> Wal {
    let environment = Environment::simulated(Arc::new(TokioClock::new()), 1);
    let config = WalConfig { lazy_sync_interval: INTERVAL, ..small() };
    Wal::open_in(&environment, Arc::new(disk.clone()), DIR.into(), config).unwrap().0
}

/// Makes a request and waits for its callback.
async fn acked(request: impl FnOnce(Done)) {
    let (sender, receiver) = oneshot::channel();
    request(Box::new(move |result| sender.send(result).unwrap()));
    receiver.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_format_is_the_documented_one() {
    let disk = MemoryDisk::default();
    let wal = open_simulated(&disk);
    let log = wal.group(GroupId(0x0102));
    acked(|done| log.save_vote(Bytes::from_static(b"vote"), done)).await;
    acked(|done| log.append(vec![record(0, 1, 5), record(1, 1, 0)], done)).await;
    acked(|done| log.truncate_after(Some(0), done)).await;
    acked(|done| log.truncate_after(None, done)).await;
    acked(|done| log.purge_to(at(7, 2), done)).await;
    log.save_committed(b"committed");
    acked(|done| log.append(vec![record(8, 3, 2)], done)).await;
    sleep(INTERVAL / 9).await;
    acked(|done| log.append(vec![record(9, 3, 2)], done)).await;
    let other = wal.group(GroupId(9));
    other.forget();
    drop((log, other, wal));
    // The writer task finishes before the paused clock advances.
    sleep(Duration::from_millis(1)).await;

    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    let entry = |index, term, bytes: usize| {
        [&words(&[index, term, term % 3])[..], &record(index, term, bytes).payload].concat()
    };
    let group = 0x0102;
    let expected: Vec<Frame> = vec![
        (1, 0, vec![(8, 0, words(&[1]))]),
        (2, 1, vec![(3, group, b"vote".to_vec())]),
        (3, 2, vec![(1, group, entry(0, 1, 5)), (1, group, entry(1, 1, 0))]),
        (4, 3, vec![(5, group, [&[1][..], &words(&[0])].concat())]),
        (5, 4, vec![(5, group, [&[0][..], &words(&[0])].concat())]),
        (6, 5, vec![(6, group, words(&[7, 2, 2]))]),
        (7, 6, vec![(1, group, entry(8, 3, 2))]),
        (8, 7, vec![(1, group, entry(9, 3, 2)), (4, group, b"committed".to_vec())]),
        (9, 8, vec![(7, 9, vec![])]),
        (10, 9, vec![]),
    ];
    assert_eq!(frames(salt(&disk, 1), &content(&disk, 0)), expected);
}

#[test]
fn the_head_has_two_copies_of_which_the_newer_counts() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    let group = wal.group(GroupId(1));
    let newest = |bytes: &[u8]| {
        let copies: Vec<_> = bytes.chunks(4096).collect();
        for copy in &copies {
            assert_eq!(
                (&copy[..4], number(&copy[4..8])),
                (&b"KvH\x01"[..], crc32c::crc32c(&copy[8..]).into())
            );
            assert_eq!(number(&copy[16..24]), number(&copies[0][16..24]), "the random number stays");
        }
        let newer = copies.iter().max_by_key(|copy| number(&copy[8..16])).unwrap();
        (number(&newer[24..32]), newer[32], newer[34..440].to_vec(), number(&newer[440..448]))
    };
    assert_eq!(newest(&head(&disk)), (1, 0, vec![0; 406], 0));
    group.append_now(records(0..9, 1, 1000)).unwrap();
    assert_eq!(newest(&head(&disk)).0, 2);
    group.set_sync(SyncMode::Lazy);
    disk.inject(Fault::SyncFails { syncs: 0 });
    group.vote_now(b"v").unwrap_err();
    let (segment, forgot, why, synced) = newest(&head(&disk));
    assert_eq!((segment, forgot, synced), (2, 1, wal.stats().synced_frame));
    assert!(why.starts_with(b"a sync of the log failed: "));
    // Another log has another number.
    let other = MemoryDisk::default();
    drop(open(&other));
    assert_ne!(salt(&disk, 1), salt(&other, 1));
}

#[tokio::test(start_paused = true)]
async fn a_new_segment_begins_with_all_there_is_beside_entries() {
    let disk = MemoryDisk::default();
    let wal = open_simulated(&disk);
    let (one, two) = (wal.group(GroupId(1)), wal.group(GroupId(2)));
    acked(|done| one.save_vote(Bytes::from_static(b"v1"), done)).await;
    acked(|done| two.append(records(0..4, 1, 1000), done)).await;
    acked(|done| two.purge_to(at(1, 1), done)).await;
    two.save_committed(b"c");
    sleep(INTERVAL / 9).await;
    acked(|done| two.append(records(4..6, 1, 1000), done)).await;
    acked(|done| two.append(records(6..9, 1, 1000), done)).await;
    let position: Vec<_> = [1_u64, 1, 1].iter().flat_map(|word| word.to_le_bytes()).collect();
    let first = frames(salt(&disk, 2), &content(&disk, 1)).swap_remove(0);
    let beside = vec![
        (8, 0, 1_u64.to_le_bytes().to_vec()),
        (3, 1, b"v1".to_vec()),
        (6, 2, position),
        (4, 2, b"c".to_vec()),
    ];
    assert_eq!(first.2, beside);
}

#[test]
fn frames_of_a_later_version_are_refused_not_cut() {
    let disk = MemoryDisk::default();
    let wal = open(&disk);
    wal.group(GroupId(1)).append_now(records(0..3, 1, 10)).unwrap();
    let offset = wal.stats().bytes as usize;
    let disk = disk.kill();
    let path = segments(&disk, Path::new(DIR)).pop().unwrap();
    let salt = salt(&disk, 1);
    disk.update(&path, |bytes| {
        let header =
            [&b"KvW\x02"[..], &0_u32.to_le_bytes(), &3_u64.to_le_bytes(), &2_u64.to_le_bytes(), &[0; 4]]
                .concat();
        let crc = crc(salt, offset, &header) as u32;
        bytes[offset..offset + 28].copy_from_slice(&header);
        bytes[offset + 28..offset + 32].copy_from_slice(&crc.to_le_bytes());
    });
    match open_with(&disk, small()) {
        Err(WalError::Corrupt { offset: refused, reason, .. }) => {
            assert_eq!(refused as usize, offset);
            assert!(reason.contains("version"), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn stale_frames_behind_a_cut_are_destroyed() {
    let config = WalConfig { segment_bytes: 64 << 10, batch_bytes: 64 << 10, ..small() };
    let disk = MemoryDisk::default();
    let (wal, _) = open_with(&disk, config.clone()).unwrap();
    let log = wal.group(GroupId(1));
    log.set_sync(SyncMode::Lazy);
    log.append_now(records(0..1, 1, 10)).unwrap();
    let lost = wal.stats().bytes as usize;
    // The first block of the second append is lost. The third append, some blocks later, has survived.
    log.append_now(records(1..2, 1, 10_000)).unwrap();
    log.append_now(records(2..3, 1, 10_000)).unwrap();
    let disk = disk.kill();
    let path = segments(&disk, Path::new(DIR)).pop().unwrap();
    disk.update(&path, |bytes| bytes[lost..4096].fill(0));
    let (wal, recovery) = open_with(&disk, config.clone()).unwrap();
    assert_eq!(recovery.repaired.map(|repair| repair.offset as usize), Some(lost));
    let forgot = recovery.forgot.expect("the entry may have been acknowledged");
    assert_eq!(forgot, "frame 3 of the log is lost, and frame 4 exists");
    wal.group(GroupId(1)).append_now(records(1..2, 2, 10)).unwrap();
    let left = disk.kill();
    drop(wal);
    for disk in [disk, left] {
        let (wal, recovery) = open_with(&disk, config.clone()).unwrap();
        assert_eq!(recovery.repaired, None);
        assert_eq!(recovery.forgot.as_ref(), Some(&forgot), "each start says it");
        assert_eq!(wal.group(GroupId(1)).state().last, Some(at(1, 2)));
        wal.clear_forgot().unwrap();
        let (_, recovery) = open_with(&disk.power_cut(0), config.clone()).unwrap();
        assert_eq!(recovery.forgot, None, "until the owner has noted it");
    }
}

#[test]
fn large_payloads_are_part_of_their_frames_single_write() {
    let disk = MemoryDisk::default();
    let (wal, _) = open_with(&disk, WalConfig { segment_bytes: 64 << 10, ..small() }).unwrap();
    let sizes = [5001, 0, 2047, 2048, 10, 3003];
    let appended: Vec<_> = (0..).zip(sizes).map(|(index, bytes)| record(index, 1, bytes)).collect();
    let before = disk.operations();
    wal.group(GroupId(1)).append_now(appended.clone()).unwrap();
    assert_eq!(disk.operations() - before, 2, "one write and one sync");
    let (_, _, stored) = frames(salt(&disk, 1), &content(&disk, 0)).pop().unwrap();
    let payloads = stored.iter().map(|(_, _, content)| &content[24..]);
    assert!(payloads.eq(appended.iter().map(|record| &record.payload[..])));
}

#[tokio::test(start_paused = true)]
async fn a_committed_position_that_overflows_the_segment_does_not_make_the_caller_sync() {
    let disk = MemoryDisk::default();
    let wal = open_simulated(&disk);
    let log = wal.group(GroupId(1));
    log.set_sync(SyncMode::Never);
    acked(|done| log.append(vec![record(0, 1, 7000)], done)).await;
    log.save_committed(&[1; 2000]);
    sleep(INTERVAL / 9).await;
    let before = disk.syncs();
    acked(|done| {
        log.append(vec![record(1, 1, 10)], done);
        assert_eq!(disk.syncs(), before);
    })
    .await;
    assert_eq!(wal.stats().segments, 2);
}
