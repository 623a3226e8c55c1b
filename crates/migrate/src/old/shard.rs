//! An old shard: the content of its snapshot, and the entries of its log, feature levels 1 to 5.
//!
//! Left out, because the release had no use for them or clients cannot see them:
//!
//! - The flag for full memory. No leader set it.
//! - The ownership of slots. Slots never moved, and a leader proposed only keys of its own.
//! - Ticks. A key is absent as soon as the clock has reached its deadline.
//! - Change sequences, checksums and their notes.

use super::commands;
use super::fields::{Fields, invalid};
use super::group::Machine;
use super::strings::{Strings, Value};
use kvorum_keyspace::{SLOTS, argv};
use serde::Deserialize;
use std::io::{self, Read};

const LEVEL_MAX: u16 = 5;
/// From this level on, a snapshot ends with the chunks of a write.
const CHUNK_LEVEL: u16 = 3;
/// In a snapshot, this is added to the form of a key with a deadline.
const HAS_DEADLINE: u8 = 0x10;

const COMMAND: u8 = 1;
const CONFIGURE: u8 = 2;
const TICK: u8 = 3;
const CHECK: u8 = 4;
const CHUNK: u8 = 5;
const ASSEMBLED: u8 = 6;

/// The state of a replica.
#[derive(Default)]
pub(crate) struct Shard {
    /// The data; without databases until the log configures the shard.
    pub(crate) strings: Strings,
    /// The cluster's hash seed in hex digits, once the shard is configured.
    pub(crate) hash_seed: Option<String>,
    term: u64,
    chunks: Option<Chunks>,
}

/// The part of a large write that has arrived.
struct Chunks {
    total: u64,
    bytes: Vec<u8>,
}

#[derive(Deserialize)]
struct Configure {
    databases: u16,
    hash_seed: String,
}

impl Machine for Shard {
    fn restore(&mut self, content: &mut impl Read) -> io::Result<()> {
        let (magic, level) = (content.array()?, content.u16()?);
        if magic != *b"KvS\x01" || level > LEVEL_MAX {
            return Err(invalid("unknown content format"));
        }
        let _last_index: [u8; 9] = content.array()?;
        (self.term, self.strings.clock_ms) = (content.u64()?, content.u64()?);
        for _ in 0..content.number()? {
            let _note: [u8; 16] = content.array()?;
        }
        let configure = content.text()?;
        if !configure.is_empty() {
            self.configure(&configure)?;
            let (_sequence, _expired_keys, _checksum) =
                (content.number()?, content.number()?, content.u64()?);
            if content.number()? != u64::from(self.strings.databases()) {
                return Err(invalid("database count does not match the shard"));
            }
            (0..self.strings.databases()).try_for_each(|db| self.restore_database(db, content))?;
        }
        let total = if level >= CHUNK_LEVEL { content.number()? } else { 0 };
        if total > 0 {
            self.chunks = Some(Chunks { total, bytes: content.text()? });
        }
        Ok(())
    }

    fn apply(&mut self, term: u64, proposed: Option<&[u8]>) -> io::Result<()> {
        if std::mem::replace(&mut self.term, term) < term {
            self.chunks = None;
        }
        let Some(mut entry) = proposed else { return Ok(()) };
        let (format, flags, level) = (entry.u8()?, entry.u8()?, entry.u16()?);
        if (format, flags) != (1, 0) || level > LEVEL_MAX {
            return Err(invalid("unknown format"));
        }
        let (clock_ms, _seed) = (entry.u64()?, entry.u64()?);
        self.strings.clock_ms = self.strings.clock_ms.max(clock_ms);
        while !entry.is_empty() {
            self.apply_part(&mut entry)?;
        }
        Ok(())
    }
}

impl Shard {
    fn restore_database(&mut self, db: u16, content: &mut impl Read) -> io::Result<()> {
        let _last_flush = content.number()?;
        while content.u16()? != SLOTS {
            let _last_deletion = content.number()?;
            for _ in 0..content.number()? {
                let (kind, _sequence) = (content.u8()?, content.number()?);
                let form = Value::FORMS.get(usize::from(kind & !HAS_DEADLINE));
                let form = *form.ok_or_else(|| invalid("unknown value type"))?;
                let deadline_ms = (kind & HAS_DEADLINE != 0).then(|| content.number()).transpose()?;
                let key = content.text()?;
                self.strings.put(db, &key, Value { bytes: content.text()?, form, deadline_ms });
            }
        }
        let (_keys, _keys_with_deadline) = (content.number()?, content.number()?);
        Ok(())
    }

    fn apply_part(&mut self, entry: &mut &[u8]) -> io::Result<()> {
        match entry.u8()? {
            COMMAND => {
                let db = entry.number()?;
                self.run(db, entry)?;
            }
            CONFIGURE => self.configure(&entry.text()?)?,
            TICK => _ = entry.number()?,
            CHECK => {}
            CHUNK => {
                let (offset, total, bytes) = (entry.number()?, entry.number()?, entry.text()?);
                let before = self.chunks.take().filter(|chunks| chunks.are(offset, total));
                self.chunks = if offset == 0 { Some(Chunks { total, bytes: Vec::new() }) } else { before };
                self.chunks.take_if(|chunks| chunks.total == 0);
                self.chunks.iter_mut().for_each(|chunks| chunks.bytes.extend_from_slice(&bytes));
            }
            ASSEMBLED => {
                let (db, total) = (entry.number()?, entry.number()?);
                if let Some(chunks) = self.chunks.take().filter(|chunks| chunks.are(total, total)) {
                    self.run(db, &mut chunks.bytes.as_slice())?;
                }
            }
            kind => return Err(invalid(format!("unknown part type {kind}"))),
        }
        Ok(())
    }

    /// Only the first configuration matters, because a later one cannot change these fields.
    fn configure(&mut self, json: &[u8]) -> io::Result<()> {
        let Configure { databases, hash_seed } = serde_json::from_slice(json)?;
        if self.hash_seed.is_none() {
            self.hash_seed = Some(hash_seed);
            self.strings.create_databases(databases);
        }
        Ok(())
    }

    /// Takes a packed command from the front of `packed`, and runs it.
    fn run(&mut self, db: u64, packed: &mut &[u8]) -> io::Result<()> {
        let args = argv::unpack(packed).map_err(invalid)?;
        if self.hash_seed.is_none() {
            return Ok(());
        }
        let db = u16::try_from(db).ok().filter(|db| *db < self.strings.databases());
        commands::run(&mut self.strings, db.ok_or_else(|| invalid("database index out of range"))?, &args)
    }
}

impl Chunks {
    /// Whether these are the first `len` bytes of a write of `total` bytes.
    fn are(&self, len: u64, total: u64) -> bool {
        (self.bytes.len() as u64, self.total) == (len, total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The packed command `SET k v`.
    const SET: &[u8] = b"\x03\x03SET\x01k\x01v";
    const FIRST_CHUNK: &[u8] = b"\x05\x00\x09\x04\x03\x03SE";
    const SECOND_CHUNK: &[u8] = b"\x05\x04\x09\x05T\x01k\x01v";
    const RUN_CHUNKS: &[u8] = b"\x06\x00\x09";
    const CONFIGURATION: &[u8] = b"\x1e{\"databases\":1,\"hash_seed\":\"\"}";

    fn entry(clock_ms: u64, parts: &[u8]) -> Vec<u8> {
        [&[1, 0, 3, 0][..], &clock_ms.to_le_bytes(), &[0; 8], parts].concat()
    }

    /// Whether the key exists after these parts, each in an entry of the given term.
    fn sets_the_key(mut shard: Shard, parts: &[(u64, &[u8])]) -> bool {
        shard.apply(1, Some(&entry(1, &[&[CONFIGURE], CONFIGURATION].concat()))).unwrap();
        for (term, part) in parts {
            shard.apply(*term, Some(&entry(1, part))).unwrap();
        }
        shard.strings.get(0, b"k").is_some()
    }

    #[test]
    fn chunks_run_only_when_all_arrived_in_one_term() {
        let sets = |parts: &[(u64, &[u8])]| sets_the_key(Shard::default(), parts);
        assert!(sets(&[(1, FIRST_CHUNK), (1, &[CHECK]), (1, SECOND_CHUNK), (1, RUN_CHUNKS)]));
        assert!(!sets(&[(1, FIRST_CHUNK), (1, SECOND_CHUNK), (2, RUN_CHUNKS)]));
        assert!(!sets(&[(1, FIRST_CHUNK), (1, RUN_CHUNKS)]));
        assert!(!sets(&[(1, FIRST_CHUNK), (1, SECOND_CHUNK), (1, SECOND_CHUNK), (1, RUN_CHUNKS)]));
        assert!(!sets(&[(1, FIRST_CHUNK), (1, b"\x05\0\0\0"), (1, SECOND_CHUNK), (1, RUN_CHUNKS)]));
    }

    #[test]
    fn chunks_continue_behind_a_snapshot() {
        let head = [&b"KvS\x01\x03\x00"[..], &[0; 9], &1u64.to_le_bytes(), &[0; 8], b"\0\0"].concat();
        let mut shard = Shard::default();
        shard.restore(&mut [&head, &FIRST_CHUNK[2..]].concat().as_slice()).unwrap();
        assert!(sets_the_key(shard, &[(1, SECOND_CHUNK), (1, RUN_CHUNKS)]));
    }

    #[test]
    fn the_clock_never_goes_back_and_an_unconfigured_shard_refuses_writes() {
        let mut shard = Shard::default();
        shard.apply(1, Some(&entry(9, &[&[COMMAND, 0], SET].concat()))).unwrap();
        shard.apply(1, Some(&entry(5, &[]))).unwrap();
        assert_eq!(shard.strings.clock_ms, 9);
        assert!(!sets_the_key(shard, &[]));
    }

    #[test]
    fn data_that_the_release_never_wrote_are_an_error() {
        let mut shard = Shard::default();
        shard.apply(1, Some(&entry(1, &[&[CONFIGURE], CONFIGURATION].concat()))).unwrap();
        let mut memory_full = entry(1, &[]);
        memory_full[1] = 1;
        let other_database = entry(1, &[&[COMMAND, 1], SET].concat());
        for entry in [memory_full, other_database, entry(1, &[7]), entry(1, b"\x01\0\x02\x04LPOP\x01k")] {
            assert!(shard.apply(1, Some(&entry)).is_err(), "{entry:?}");
        }
    }
}
