//! A whole keyspace as an RDB file, for SYNC.
//!
//! Contract: Redis 7.0 loads the file, unless fields of hashes have deadlines; then it has the format of Redis 7.4. Writing holds one value
//! at a time. Left out: keys that have expired, scripts of EVAL, and the times and counters of uses. Redis cannot load a time series, so a
//! property, which Redis skips, names its key.

use super::{HASH_DEADLINES_REDIS, LIBRARY, VERSION, crc64, encode, write, write_len};
use crate::value::{EncodingLimits, ValueRef};
use crate::{Keyspace, Record};
use std::io::{self, Write};

/// The RDB version of Redis 7.4, the first one with deadlines of fields.
const VERSION_FIELD_DEADLINES: u16 = 12;

const PROPERTY: u8 = 250;
const SIZES: u8 = 251;
const DEADLINE_MS: u8 = 252;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// Bytes that are collected before they are written.
const CHUNK_BYTES: usize = 64 << 10;

impl Keyspace {
    /// Writes the functions and, if `with_keys`, the keys that have not expired at `now_ms`. Equal arguments give equal bytes.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write_rdb(&self, now_ms: u64, with_keys: bool, out: &mut dyn Write) -> io::Result<()> {
        let databases: Vec<u16> = (0..self.databases()).filter(|db| with_keys && self.len(*db) > 0).collect();
        let has_field_deadlines = databases.iter().any(|db| self.with_expiring_fields(*db) > 0);
        let version = if has_field_deadlines { VERSION_FIELD_DEADLINES } else { VERSION };
        let mut file = File { bytes: format!("REDIS{version:04}").into_bytes(), crc: 0, out };
        for library in self.scripts.libraries().values() {
            file.bytes.push(LIBRARY);
            write(&library.source, &mut file.bytes);
        }
        for db in databases {
            file.bytes.push(DATABASE);
            write_len(db.into(), &mut file.bytes);
            file.bytes.push(SIZES);
            write_len(self.len(db), &mut file.bytes);
            write_len(self.expiring(db), &mut file.bytes);
            let (reader, mut written) = (self.reader(db, now_ms, now_ms), Ok(()));
            for slot in self.tables(db).slots() {
                reader.visit_slot(slot, 0, &mut |_, key, record| {
                    write_key(key, record, self.limits(), &mut file.bytes);
                    written = file.pass_on(CHUNK_BYTES);
                    written.is_ok()
                });
                std::mem::replace(&mut written, Ok(()))?;
            }
        }
        file.bytes.push(END);
        file.pass_on(0)?;
        file.out.write_all(&file.crc.to_le_bytes())
    }
}

/// The bytes that are not written yet, and the checksum of the others.
struct File<'a> {
    bytes: Vec<u8>,
    crc: u64,
    out: &'a mut dyn Write,
}

impl File<'_> {
    /// Writes the collected bytes if there are at least this many.
    fn pass_on(&mut self, least: usize) -> io::Result<()> {
        if self.bytes.len() >= least {
            self.crc = crc64(self.crc, &self.bytes);
            self.out.write_all(&self.bytes)?;
            self.bytes.clear();
        }
        Ok(())
    }
}

fn write_key(key: &[u8], record: Record<'_>, limits: &EncodingLimits, out: &mut Vec<u8>) {
    if let ValueRef::Series(_) = record.value {
        out.push(PROPERTY);
        write(b"kvorum-series", out);
        return write(key, out);
    }
    if let Some(deadline_ms) = record.deadline_ms {
        out.push(DEADLINE_MS);
        out.extend_from_slice(&deadline_ms.to_le_bytes());
    }
    let (kind, value) =
        with_field_deadlines(record.value).unwrap_or_else(|| encode(record.value, record.form, limits));
    out.push(kind);
    write(key, out);
    out.extend_from_slice(&value);
}

/// A hash whose fields have deadlines, in the form of Redis 7.4. DUMP has that of Valkey.
fn with_field_deadlines(value: ValueRef<'_>) -> Option<(u8, Vec<u8>)> {
    let ValueRef::Hash(fields) = value else { return None };
    let first = fields.with_deadlines()?.filter_map(|(_, field)| field.deadline_ms).min()?;
    let mut out = first.to_le_bytes().to_vec();
    write_len(fields.len(), &mut out);
    for (name, field) in fields.with_deadlines()? {
        write_len(field.deadline_ms.map_or(0, |deadline| (deadline - first + 1) as usize), &mut out);
        write(name, &mut out);
        write(field.value, &mut out);
    }
    Some((HASH_DEADLINES_REDIS, out))
}
