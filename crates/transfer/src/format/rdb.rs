//! Reads and writes RDB files: the frame around the values.

use std::io::{self, Read, Write};

use super::input::{Input, ReadError};
use super::value::{self, Dump, HASH_OF_VALKEY, KEY_METADATA, Value, Values, Walker};
use super::{CRC, Checksum, number};
use crate::report::quoted;

/// The version of Redis 8.8.
const NEWEST_OF_REDIS: u16 = 14;
/// The version of Valkey 9.
pub(crate) const OF_VALKEY: u16 = 80;
const FIRST_WITH_CHECKSUM: u16 = 5;

const SLOT_SIZES: u8 = 244;
const LIBRARY: u8 = 245;
const MODULE_DATA: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const DEADLINE_MS: u8 = 252;
const DEADLINE_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

#[derive(Debug)]
pub(crate) enum Record {
    Key(Entry),
    /// The source of a library of functions.
    Library(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) db: u32,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Value,
    pub(crate) deadline_ms: Option<i64>,
    pub(crate) usage: Option<Usage>,
}

/// The figure by which Redis evicts a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    IdleSeconds(u64),
    Frequency(u8),
}

/// Whether a file with this beginning is an RDB file, or has one as its preamble.
pub(crate) fn begins(file: &[u8]) -> bool {
    file.starts_with(b"REDIS") || file.starts_with(b"VALKEY")
}

/// The end of a file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ending {
    /// The file was written with `rdbchecksum no`, or by a very old version.
    pub(crate) lacks_checksum: bool,
    /// The checksum of the bytes before the stored one.
    pub(crate) checksum: u64,
    /// The database in which the replication stream goes on.
    pub(crate) stream_db: u32,
}

pub(crate) struct Reader<'a, R> {
    input: &'a mut Input<R>,
    values: Values,
    db: u32,
    pub(crate) version: u16,
    /// Complete when [`next`](Self::next) has returned `None`.
    pub(crate) ending: Ending,
}

impl<'a, R: Read> Reader<'a, R> {
    /// Reads the header. The input must compute a checksum.
    pub(crate) fn open(input: &'a mut Input<R>, values: Values) -> Result<Reader<'a, R>, ReadError> {
        let header: [u8; 9] = input.array()?;
        let version = match header.strip_prefix(b"REDIS") {
            Some(digits) => number(digits).filter(|version| (1..=NEWEST_OF_REDIS).contains(version)),
            None => (&header == b"VALKEY080").then_some(OF_VALKEY),
        };
        let unknown = || {
            let header = header.escape_ascii();
            input.malformed(format!("{header} is not the header of Redis up to 8.8 or of Valkey up to 9"))
        };
        let version = version.ok_or_else(unknown)?;
        Ok(Reader { input, values, db: 0, version, ending: Ending::default() })
    }

    /// The offset behind the last record.
    pub(crate) fn offset(&self) -> u64 {
        self.input.offset()
    }

    /// The next record, or `None` behind the last one when the checksum is right.
    pub(crate) fn next(&mut self) -> Result<Option<Record>, ReadError> {
        let (mut deadline_ms, mut usage) = (None, None);
        let is_valkey = self.version == OF_VALKEY;
        loop {
            let kind = self.input.byte()?;
            let mut walker = Walker::skipping(self.input);
            match kind {
                END => return self.finish().map(|()| None),
                DATABASE => {
                    let db = u32::try_from(walker.len()?);
                    self.db = db.map_err(|_| self.input.malformed("the number of a database is damaged"))?;
                }
                DEADLINE_MS => deadline_ms = Some(i64::from_le_bytes(self.input.array()?)),
                DEADLINE_SECONDS => {
                    deadline_ms = Some(i64::from(i32::from_le_bytes(self.input.array()?)) * 1000);
                }
                IDLE => usage = Some(Usage::IdleSeconds(walker.len()?)),
                FREQUENCY => usage = Some(Usage::Frequency(self.input.byte()?)),
                DATABASE_SIZES => walker.lens(2)?,
                SLOT_SIZES => walker.lens(3)?,
                PROPERTY => {
                    let (name, value) = (walker.name()?, walker.name()?);
                    if name == b"kvorum-series" {
                        let (key, value) = (value, Value::Unsupported("time series".to_owned()));
                        return Ok(Some(Record::Key(Entry { db: self.db, key, value, deadline_ms, usage })));
                    }
                    if name == b"repl-stream-db" {
                        self.ending.stream_db = number(&value).unwrap_or(0);
                    }
                }
                MODULE_DATA => walker.lens(1).and_then(|()| walker.module_data())?,
                LIBRARY => return Ok(Some(Record::Library(walker.name()?))),
                // Valkey gives this number to a slot migration in progress.
                KEY_METADATA if is_valkey => {
                    return Err(self.input.malformed("the file was written while slots were moving"));
                }
                KEY_METADATA => walker.key_metadata()?,
                _ => {
                    let offset = self.input.offset() - 1;
                    let key = Walker::skipping(self.input).name()?;
                    let value = match kind {
                        HASH_OF_VALKEY if !is_valkey => None,
                        _ => value::read(self.input, kind, self.version, self.values)?,
                    };
                    let unknown =
                        || ReadError::Malformed { offset, problem: format!("{kind} is no known type") };
                    let value = value.ok_or_else(unknown)?;
                    return Ok(Some(Record::Key(Entry { db: self.db, key, value, deadline_ms, usage })));
                }
            }
        }
    }

    fn finish(&mut self) -> Result<(), ReadError> {
        let (computed, offset) = (self.input.checksum(), self.input.offset());
        let stored = match self.version {
            ..FIRST_WITH_CHECKSUM => 0,
            _ => u64::from_le_bytes(self.input.array()?),
        };
        (self.ending.checksum, self.ending.lacks_checksum) = (computed, stored == 0);
        if stored != 0 && stored != computed {
            let problem = "the checksum is wrong, so the bytes before it are damaged".to_owned();
            return Err(ReadError::Malformed { offset, problem });
        }
        Ok(())
    }
}

pub(crate) struct Writer<W> {
    out: W,
    checksum: Checksum,
    db: Option<u32>,
}

impl<W: Write> Writer<W> {
    /// Writes the header of this version of Redis.
    pub(crate) fn open(out: W, version: u16) -> io::Result<Writer<W>> {
        let mut writer = Writer { out, checksum: CRC.digest(), db: None };
        writer.put(format!("REDIS{version:04}").as_bytes())?;
        Ok(writer)
    }

    pub(crate) fn library(&mut self, source: &[u8]) -> io::Result<()> {
        let mut bytes = vec![LIBRARY];
        value::write_string(source, &mut bytes);
        self.put(&bytes)
    }

    pub(crate) fn key(&mut self, entry: Entry) -> io::Result<()> {
        let dump = match entry.value {
            Value::Text(text) => Dump::of_text(&text),
            Value::Dump(dump) => dump,
            Value::Unsupported(kind) => {
                return Err(io::Error::other(format!(
                    "the key {}: {kind} cannot be exported",
                    quoted(&entry.key)
                )));
            }
        };
        let mut head = Vec::new();
        if self.db.replace(entry.db) != Some(entry.db) {
            head.push(DATABASE);
            value::write_len(entry.db.into(), &mut head);
        }
        if let Some(deadline_ms) = entry.deadline_ms {
            head.push(DEADLINE_MS);
            head.extend(deadline_ms.to_le_bytes());
        }
        match entry.usage {
            Some(Usage::IdleSeconds(seconds)) => {
                head.push(IDLE);
                value::write_len(seconds, &mut head);
            }
            Some(Usage::Frequency(frequency)) => head.extend([FREQUENCY, frequency]),
            None => {}
        }
        head.push(dump.kind);
        value::write_string(&entry.key, &mut head);
        self.put(&head)?;
        dump.body.pass(|piece| self.put(piece))
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.put(&[END])?;
        self.out.write_all(&self.checksum.finalize().to_le_bytes())?;
        self.out.flush()
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}
