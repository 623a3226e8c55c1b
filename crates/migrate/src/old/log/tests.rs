//! Handmade logs of several segments, which would be too large as recorded files.

use super::*;
use crate::old::GroupCopy;
use kvorum_raft::Reached;
use tempfile::TempDir;

/// A record of group 1.
fn record(kind: u8, numbers: &[u64]) -> Vec<u8> {
    [kind].into_iter().chain([1].iter().chain(numbers).flat_map(|number| number.to_le_bytes())).collect()
}

fn entry(index: u64, term: u64) -> Vec<u8> {
    [record(ENTRY, &[index, term, 0]), vec![0]].concat()
}

fn path(dir: &TempDir, segment: u64) -> PathBuf {
    dir.path().join(format!("segment-{segment:016x}.wal"))
}

/// Writes segments from 1 on, with one frame for each record. Each frame says that the one before it is on disk.
fn write(segments: &[&[Vec<u8>]]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut sequence = 0u64;
    for (id, records) in (1..).zip(segments) {
        let mut bytes = Vec::new();
        for record in *records {
            let (offset, len) = (bytes.len() as u64, record.len() as u32);
            let numbers = [sequence + 1, sequence].map(u64::to_le_bytes);
            let header =
                [b"KvW\x01", &(len + 8).to_le_bytes()[..], numbers.as_flattened(), &[1, 0, 0, 0]].concat();
            let record = [&len.to_le_bytes()[..], record].concat();
            let crcs = [crc_at(id, offset, &header), crc_at(id, offset + 32, &record)].map(u32::to_le_bytes);
            bytes.extend([&header, crcs.as_flattened(), &record].concat());
            bytes.resize(bytes.len().next_multiple_of(FRAME_ALIGN), 0);
            sequence += 1;
        }
        let file = File::create(path(&dir, id)).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        file.set_len(SEGMENT_BYTES).unwrap();
    }
    dir
}

fn overwrite(dir: &TempDir, segment: u64, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(path(dir, segment)).unwrap().write_all_at(bytes, offset).unwrap();
}

/// Index and term of each entry.
fn entries(dir: &TempDir) -> Vec<(u64, u64)> {
    let log = Log::open(dir.path(), false).unwrap();
    let entries = &log.group(1).unwrap().entries;
    let check = |_, payload: &[u8]| (payload == [0]).then_some(()).ok_or_else(|| invalid("another payload"));
    log.read(entries.iter(), check).unwrap();
    entries.iter().map(|(index, entry)| (*index, entry.term)).collect()
}

fn refusal(dir: &TempDir, is_clean: bool) -> String {
    Log::open(dir.path(), is_clean).err().unwrap().to_string()
}

#[test]
fn records_replace_and_remove_entries() {
    let three = [entry(0, 1), entry(1, 1), entry(2, 1)];
    let after = |more: &[Vec<u8>]| entries(&write(&[&three, more]));
    assert_eq!(after(&[]), [(0, 1), (1, 1), (2, 1)], "a segment that was created and not written");
    assert_eq!(after(&[entry(1, 2)]), [(0, 1), (1, 2)]);
    assert_eq!(after(&[record(PURGE, &[1, 1, 0])]), [(2, 1)]);
    assert_eq!(after(&[record(FORGET, &[]), entry(0, 5)]), [(0, 5)]);
    let truncate = |keeps: u8| [record(TRUNCATE, &[]), vec![keeps], 1u64.to_le_bytes().to_vec()].concat();
    assert_eq!(after(&[truncate(1)]), [(0, 1), (1, 1)]);
    assert_eq!(after(&[truncate(0)]), []);
}

#[test]
fn the_log_begins_at_the_oldest_segment_that_it_names() {
    let copy = [record(COPY, &[0, 1, 0]), vec![0]].concat();
    let dir = write(&[&[entry(0, 1)], &[entry(1, 1)], &[copy, record(OLDEST, &[2])]]);
    overwrite(&dir, 1, 0, b"left over");
    assert_eq!(entries(&dir), [(0, 1), (1, 1)]);
    std::fs::remove_file(path(&dir, 1)).unwrap();
    assert_eq!(entries(&dir), [(0, 1), (1, 1)]);
    std::fs::remove_file(path(&dir, 2)).unwrap();
    assert!(refusal(&dir, false).contains("0002.wal is corrupt: file not found"));
}

#[test]
fn only_the_last_write_of_a_killed_server_may_be_incomplete() {
    const FRAME_BYTES: u64 = 80;
    let two_segments = || write(&[&[entry(0, 1), entry(1, 1)], &[entry(2, 1), entry(3, 1)]]);
    let dir = two_segments();
    overwrite(&dir, 2, FRAME_BYTES + 50, b"torn");
    assert_eq!(entries(&dir), [(0, 1), (1, 1), (2, 1)]);
    assert!(refusal(&dir, true).contains("0002.wal is corrupt: the log ends at offset 80"));
    for (segment, offset) in [(1, FRAME_BYTES), (2, 0)] {
        let dir = two_segments();
        overwrite(&dir, segment, offset + 50, b"damage");
        let refusal = refusal(&dir, false);
        assert!(
            refusal.contains(&format!("{segment}.wal is corrupt: invalid frame at offset {offset} ")),
            "{refusal}"
        );
    }
}

#[test]
fn missing_entries_are_damage() {
    assert!(refusal(&write(&[&[entry(0, 1), entry(2, 1)]]), false).contains("entry 1 of group 1 is missing"));
    let dir = write(&[&[entry(0, 1), entry(1, 1), record(PURGE, &[0, 1, 0])]]);
    let log = Log::open(dir.path(), false).unwrap();
    let refusal = GroupCopy::find(1, &log, dir.path()).err().unwrap().to_string();
    assert!(
        refusal.contains("0001 is corrupt: the snapshot of the entries before 1 is missing"),
        "{refusal}"
    );
}

#[test]
fn a_log_that_contradicts_the_snapshot_is_obsolete() {
    let reached = |index: u64, term: u64| {
        let dir = write(&[&[entry(0, 1), entry(1, 1), entry(2, 1)]]);
        let fields = [1, 7, index, term].map(u64::to_le_bytes);
        let mut file = [&b"KvF\x01\x3d\0\0\0"[..], fields.as_flattened(), &[0; 17]].concat();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        file.extend(crc_at(7, 61, &[0; 24]).to_le_bytes().into_iter().chain([0; 24]));
        let folder = dir.path().join("group-0000000000000001");
        std::fs::create_dir(&folder).unwrap();
        std::fs::write(folder.join(format!("snapshot-{index:016x}-7.kvs")), file).unwrap();
        let log = Log::open(dir.path(), false).unwrap();
        let Reached { index, term } = GroupCopy::find(1, &log, dir.path()).unwrap().unwrap().reached;
        (index, term)
    };
    assert_eq!(reached(1, 1), (2, 1));
    assert_eq!(reached(1, 2), (1, 2));
    assert_eq!(reached(5, 1), (5, 1));
}
