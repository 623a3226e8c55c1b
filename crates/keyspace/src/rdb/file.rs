//! A whole keyspace as an RDB file, for SYNC.
//!
//! Contract: Redis 7.0 loads the file, unless fields of hashes have deadlines; then it has the format of Redis 7.4. Writing holds one element
//! at a time. Left out: keys that have expired, scripts of EVAL, and the times and counters of uses. Time series, JSON and the
//! probabilistic types need their modules. Below level 3, only a property, which Redis skips, names the key of each time series.

use super::{
    Audience, COMPRESSED_BYTES, DumpFormat, FUNCTION2, RDB_CRC, RdbChecksum, VERSION,
    VERSION_FIELD_DEADLINES, encode_into, kind_of, write, write_len,
};
use crate::copies::KeySource;
use crate::value::{Moment, Rules, ValueRef};
use crate::{CopyHost, Keyspace, Record};
use std::io::{self, Write};
use std::sync::Arc;

const AUX: u8 = 250;
const RESIZEDB: u8 = 251;
const EXPIRETIME_MS: u8 = 252;
const SELECTDB: u8 = 254;
const EOF: u8 = 255;

/// Bytes that are collected before they are written.
const CHUNK_BYTES: usize = 64 << 10;

/// The RDB file of one moment. Its keys are [streamed](crate::Snapshot::stream_from) from the keyspace.
#[derive(Debug)]
pub struct RdbFile {
    /// The version and the functions.
    head: Vec<u8>,
    /// Each database with keys: its number, its keys, and those with a TTL.
    databases: Vec<(u16, usize, usize)>,
    keys: KeySource,
    rules: Rules,
    now_ms: u64,
}

impl Keyspace {
    /// The functions and, if `with_keys`, the keys that have not expired at `now_ms`. Equal arguments give equal bytes.
    /// Without a host, the file shares the tables of the keyspace.
    pub fn rdb_file(&self, now_ms: u64, with_keys: bool, host: Option<Arc<dyn CopyHost>>) -> RdbFile {
        let databases = (0..self.databases()).filter(|db| with_keys && self.len(*db) > 0);
        let has_field_deadlines = databases.clone().any(|db| self.with_expiring_fields(db) > 0);
        let version = if has_field_deadlines { VERSION_FIELD_DEADLINES } else { VERSION };
        let mut head = format!("REDIS{version:04}").into_bytes();
        for library in self.scripts.libraries().values() {
            head.push(FUNCTION2);
            write(&library.source, &mut head);
        }
        RdbFile {
            head,
            databases: databases.map(|db| (db, self.len(db), self.expiring(db))).collect(),
            keys: KeySource::of(self, if with_keys { None } else { Some(&[]) }, host),
            rules: self.rules.clone(),
            now_ms,
        }
    }
}

impl RdbFile {
    /// Writes the file.
    ///
    /// # Errors
    /// Those of `out`, or the keyspace was dropped.
    pub fn write(self, out: &mut dyn Write) -> io::Result<()> {
        let mut bytes = self.head;
        let mut file = File { crc: RDB_CRC.digest(), out, outcome: Ok(()) };
        let mut walk = self.keys.walk();
        for (db, keys, expiring) in self.databases {
            bytes.push(SELECTDB);
            write_len(db.into(), &mut bytes);
            bytes.push(RESIZEDB);
            write_len(keys, &mut bytes);
            write_len(expiring, &mut bytes);
            for slot in self.keys.slots(db) {
                walk.visit(&slot, &mut |key, record| {
                    let expiry_ms = self.rules.expiry_ms(db, key, self.now_ms);
                    let record = record.as_of(Moment::of_entry(expiry_ms));
                    if !record.value.is_gone()
                        && record.deadline_ms.is_none_or(|deadline| deadline > expiry_ms)
                    {
                        write_key(key, record, &self.rules, &mut bytes, &mut file);
                    }
                    file.drain(&mut bytes);
                    std::mem::replace(&mut file.outcome, Ok(()))
                })?;
            }
        }
        bytes.push(EOF);
        file.append(&bytes);
        file.outcome?;
        file.out.write_all(&file.crc.finalize().to_le_bytes())
    }
}

/// The output with its checksum. After an error it writes nothing more.
struct File<'a> {
    crc: RdbChecksum,
    out: &'a mut dyn Write,
    outcome: io::Result<()>,
}

impl File<'_> {
    fn append(&mut self, bytes: &[u8]) {
        if self.outcome.is_ok() {
            self.crc.update(bytes);
            self.outcome = self.out.write_all(bytes);
        }
    }

    /// Writes and clears the collected bytes if there are enough of them.
    fn drain(&mut self, bytes: &mut Vec<u8>) {
        if bytes.len() >= CHUNK_BYTES {
            self.append(bytes);
            bytes.clear();
        }
    }
}

fn write_key(key: &[u8], record: Record<'_>, rules: &Rules, out: &mut Vec<u8>, file: &mut File<'_>) {
    if matches!(record.value, ValueRef::Series(_)) && !rules.follows_8_6() {
        out.push(AUX);
        write(b"kvorum-series", out);
        return write(key, out);
    }
    if let Some(deadline_ms) = record.deadline_ms {
        out.push(EXPIRETIME_MS);
        out.extend_from_slice(&rules.limits.clock_offset.to_wall(deadline_ms).to_le_bytes());
    }
    let format = DumpFormat { rules, audience: Audience::File(key) };
    out.push(kind_of(record.value, record.form, format));
    write(key, out);
    match record.value {
        ValueRef::String(text) if text.len() > COMPRESSED_BYTES => {
            write_len(text.len(), out);
            file.append(&std::mem::take(out));
            file.append(text);
        }
        value => encode_into(value, record.form, format, out, &mut |out| file.drain(out)),
    }
}
