//! Turns the strings of an old shard into a replica of this version.
//!
//! The strings go through the content of a snapshot of level 1 (`crates/cluster/FORMATS.md`, "Snapshot content"). That format is
//! frozen, every later version reads it, and its reader checks everything. Each key is freed as soon as it is read.

use crate::old::{Strings, Value};
use kvorum_cluster::{Configure, RestoreError, ShardMachine};
use kvorum_keyspace::argv::put_varint;
use kvorum_keyspace::{SLOTS, slot_of};
use kvorum_raft::Reached;
use siphasher::sip::SipHasher13;
use std::io::{self, Cursor, Read};
use std::iter::once;

/// The change sequence of the shard and of each key. Only a connection can remember an older one, and none is left.
const SEQUENCE: u8 = 1;

/// The replica that has these strings after the entry at `at`.
pub(crate) fn replica(
    mut strings: Strings,
    configure: &Configure,
    at: Reached,
) -> Result<ShardMachine, RestoreError> {
    let mut head = b"KvS\x01\x01\x00\x01".to_vec();
    head.extend([at.index, at.term, strings.clock_ms].map(u64::to_le_bytes).as_flattened());
    head.push(0); // Checksum notes.
    put_text(&mut head, &serde_json::to_vec(configure).expect("a configuration is plain data"));
    head.extend([SEQUENCE, 0]); // The change sequence, and the number of expired keys.
    head.extend([0; 8]); // The checksum.
    head.extend([0; 5]); // The numbers of scripts, libraries and waiting commands.
    put_varint(&mut head, configure.databases.into());
    let hasher = SipHasher13::new_with_key(&configure.hash_seed);
    let databases = (0..configure.databases).flat_map(|db| database(strings.drain(db).collect(), hasher));
    let no_chunks = vec![0];
    let pieces = once(head).chain(databases).chain(once(no_chunks));
    ShardMachine::restore(&mut Pieces { pieces, piece: Cursor::default() })
}

/// Approximate size of the snapshot of these strings.
pub(crate) fn snapshot_bytes(strings: &Strings) -> u64 {
    /// The type, the change sequence, the deadline and two lengths.
    const KEY_OVERHEAD_BYTES: usize = 12;
    strings.keys().map(|(key, value)| (key.len() + value.bytes.len() + KEY_OVERHEAD_BYTES) as u64).sum()
}

/// The bytes of a database, in pieces.
fn database(mut keys: Vec<(Box<[u8]>, Value)>, hasher: SipHasher13) -> impl Iterator<Item = Vec<u8>> {
    keys.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    // This sort is stable, so keys with equal hashes stay in the order of their bytes.
    keys.sort_by_cached_key(|(key, _)| (slot_of(key), hasher.hash(key)));
    let slots = keys.chunk_by(|one, other| slot_of(&one.0) == slot_of(&other.0));
    let mut counts = slots.map(<[_]>::len).collect::<Vec<_>>().into_iter();
    let mut end = SLOTS.to_le_bytes().to_vec();
    put_varint(&mut end, keys.len() as u64);
    put_varint(&mut end, keys.iter().filter(|(_, value)| value.deadline_ms.is_some()).count() as u64);

    let mut last_slot = None;
    let keys = keys.into_iter().flat_map(move |(key, Value { bytes, form, deadline_ms })| {
        let (mut piece, slot) = (Vec::new(), slot_of(&key));
        if last_slot.replace(slot) != Some(slot) {
            piece.extend(slot.number().to_le_bytes());
            piece.push(0); // The last deletion.
            put_varint(&mut piece, counts.next().expect("each slot was counted") as u64);
        }
        piece.extend([form as u8 + if deadline_ms.is_some() { 16 } else { 0 }, SEQUENCE]);
        deadline_ms.into_iter().for_each(|deadline_ms| put_varint(&mut piece, deadline_ms));
        put_text(&mut piece, &key);
        put_varint(&mut piece, bytes.len() as u64);
        [piece, bytes]
    });
    let never_flushed = vec![0];
    once(never_flushed).chain(keys).chain(once(end))
}

fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_varint(out, text.len() as u64);
    out.extend_from_slice(text);
}

/// Reads pieces of bytes as one stream.
struct Pieces<I> {
    pieces: I,
    piece: Cursor<Vec<u8>>,
}

impl<I: Iterator<Item = Vec<u8>>> Read for Pieces<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.position() == self.piece.get_ref().len() as u64 {
            let Some(next) = self.pieces.next() else { break };
            self.piece = Cursor::new(next);
        }
        self.piece.read(buffer)
    }
}
