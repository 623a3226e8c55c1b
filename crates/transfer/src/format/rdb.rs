//! Reads and writes RDB files: the frame around the values.

use std::io::{self, Read, Write};

use kvorum_keyspace::RdbLength;

use super::input::Input;
use super::value::rdb_type::{HASH_OF_VALKEY, HASHES_WITH_TTLS};
use super::value::{self, Dump, KEY_META, Value, Values, Walker};
use super::{CRC, Checksum, FormatError, ReadError, number};

/// The version of Redis 8.10.
const NEWEST_OF_REDIS: u16 = 15;
/// The version of Valkey 9.
pub(crate) const OF_VALKEY: u16 = 80;
const FIRST_WITH_CHECKSUM: u16 = 5;

/// Lower numbers are value types, which a key follows.
const FIRST_OPCODE: u8 = 100;

// Opcodes, named as in the RDB format.
const SLOT_INFO: u8 = 244;
const FUNCTION2: u8 = 245;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQ: u8 = 249;
const AUX: u8 = 250;
const RESIZEDB: u8 = 251;
const EXPIRETIME_MS: u8 = 252;
const EXPIRETIME: u8 = 253;
const SELECTDB: u8 = 254;
const EOF: u8 = 255;
// Hints of Redis Enterprise, each with one number.
const RAM_LRU: u8 = 107;
const SLOT_NUM: u8 = 121;
/// Dragonfly's flags of the next key: 1 exempts it from eviction, and 2 adds four bytes of Memcached flags.
const DRAGONFLY_FLAGS: u8 = 220;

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

impl Entry {
    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        self.deadline_ms.is_some_and(|deadline| u64::try_from(deadline).unwrap_or(0) <= now_ms)
    }

    /// Also true for any hash with field TTLs, which disappears with its last field.
    pub(crate) fn may_expire_by(&self, now_ms: u64) -> bool {
        self.has_expired(now_ms)
            || matches!(&self.value, Value::Dump(dump) if HASHES_WITH_TTLS.contains(&dump.kind))
    }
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
    pub(crate) has_search_indexes: bool,
    pub(crate) has_dragonfly_flags: bool,
}

pub(crate) struct Reader<'a, R> {
    input: &'a mut Input<R>,
    values: Values,
    db: u32,
    is_of_dragonfly: bool,
    /// A series that an auxiliary field has named, and that is the next record.
    omitted_series: Option<Vec<u8>>,
    pub(crate) version: u16,
    /// Complete when [`next`](Self::next) has returned `None`.
    pub(crate) ending: Ending,
    /// The key whose value [`next`](Self::next) has failed to read.
    pub(crate) failed_key: Option<Vec<u8>>,
}

impl<'a, R: Read> Reader<'a, R> {
    /// Reads the header. The input must compute a checksum.
    pub(crate) fn open(input: &'a mut Input<R>, values: Values) -> Result<Reader<'a, R>, ReadError> {
        let header: [u8; 9] = input.array()?;
        let version = match header.strip_prefix(b"REDIS") {
            Some(digits) => number(digits).filter(|version| (1..=NEWEST_OF_REDIS).contains(version)),
            None => (&header == b"VALKEY080").then_some(OF_VALKEY),
        };
        let version = version.ok_or_else(|| input.malformed(FormatError::UnsupportedHeader(header)))?;
        Ok(Reader {
            input,
            values,
            db: 0,
            is_of_dragonfly: false,
            omitted_series: None,
            version,
            ending: Ending::default(),
            failed_key: None,
        })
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
            if let Some(key) = self.omitted_series.take() {
                let value = Value::Unsupported(value::SERIES_BELOW_LEVEL_3.to_owned());
                return Ok(Some(Record::Key(Entry { db: self.db, key, value, deadline_ms, usage })));
            }
            let kind = self.input.byte()?;
            let mut walker = Walker::skipping(self.input);
            match kind {
                EOF => return self.finish().map(|()| None),
                SELECTDB => {
                    let db = u32::try_from(walker.len()?);
                    self.db = db.map_err(|_| self.input.malformed(FormatError::InvalidDatabase))?;
                }
                EXPIRETIME_MS => deadline_ms = Some(i64::from_le_bytes(self.input.array()?)),
                EXPIRETIME => {
                    deadline_ms = Some(i64::from(i32::from_le_bytes(self.input.array()?)) * 1000);
                }
                IDLE => usage = Some(Usage::IdleSeconds(walker.len()?)),
                FREQ => usage = Some(Usage::Frequency(self.input.byte()?)),
                RAM_LRU | SLOT_NUM => walker.lens(1)?,
                RESIZEDB => walker.lens(2)?,
                SLOT_INFO => walker.lens(3)?,
                AUX => _ = self.auxiliary_field()?,
                DRAGONFLY_FLAGS => {
                    let flags = u32::from_le_bytes(self.input.array()?);
                    self.input.skip(if flags & 2 == 0 { 0 } else { 4 })?;
                    self.ending.has_dragonfly_flags = true;
                }
                MODULE_AUX => self.ending.has_search_indexes |= walker.module_aux()?,
                FUNCTION2 => return Ok(Some(Record::Library(walker.name()?))),
                // Valkey gives this number to a slot migration in progress.
                KEY_META if is_valkey => {
                    return Err(self.input.malformed(FormatError::SlotMigration));
                }
                KEY_META => walker.key_metadata()?,
                _ => {
                    let (key, mut value) = self.key_and_value(kind)?;
                    // KeyDB writes the TTLs of members after their key.
                    while self.omitted_series.is_none() && self.input.peek()?.first() == Some(&AUX) {
                        self.input.byte()?;
                        if self.auxiliary_field()? == b"keydb-subexpire-key" {
                            value = Value::Unsupported("keys with KeyDB's member TTLs".to_owned());
                        }
                    }
                    return Ok(Some(Record::Key(Entry { db: self.db, key, value, deadline_ms, usage })));
                }
            }
        }
    }

    /// Returns the field's name.
    fn auxiliary_field(&mut self) -> Result<Vec<u8>, ReadError> {
        let mut walker = Walker::skipping(self.input);
        let name = walker.name()?;
        let value = walker.name()?;
        match &name[..] {
            b"kvorum-series" => self.omitted_series = Some(value),
            b"repl-stream-db" => self.ending.stream_db = number(&value).unwrap_or(0),
            b"df-ver" => self.is_of_dragonfly = true,
            b"search-index" => self.ending.has_search_indexes = true,
            _ => {}
        }
        Ok(name)
    }

    fn key_and_value(&mut self, kind: u8) -> Result<(Vec<u8>, Value), ReadError> {
        let offset = self.input.offset() - 1;
        let problem =
            if self.is_of_dragonfly { FormatError::DragonflyExtension } else { FormatError::UnknownType };
        let unknown = || ReadError::Malformed { offset, problem: problem(kind) };
        if kind >= FIRST_OPCODE {
            return Err(unknown());
        }
        let key = Walker::skipping(self.input).name()?;
        let value = match value::forks::name(kind, self.version) {
            Some(name) => Walker::skipping(self.input)
                .fork_value(kind)
                .map(|()| Some(Value::Unsupported(name.to_owned()))),
            None if kind == HASH_OF_VALKEY && self.version != OF_VALKEY => Ok(None),
            None => value::read(self.input, kind, self.version, self.values),
        };
        match value.and_then(|value| value.ok_or_else(unknown)) {
            Ok(value) => Ok((key, value)),
            Err(error) => {
                self.failed_key = Some(key);
                Err(error)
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
            return Err(ReadError::Malformed { offset, problem: FormatError::ChecksumMismatch });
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
    /// Writes the header of this RDB version.
    pub(crate) fn open(out: W, version: u16) -> io::Result<Writer<W>> {
        let mut writer = Writer { out, checksum: CRC.digest(), db: None };
        let header =
            if version == OF_VALKEY { format!("VALKEY{version:03}") } else { format!("REDIS{version:04}") };
        writer.put(header.as_bytes())?;
        Ok(writer)
    }

    pub(crate) fn library(&mut self, source: &[u8]) -> io::Result<()> {
        let mut bytes = vec![FUNCTION2];
        value::write_string(source, &mut bytes);
        self.put(&bytes)
    }

    /// Writes a key. The caller must skip unsupported values.
    pub(crate) fn key(&mut self, entry: Entry) -> io::Result<()> {
        let dump = match entry.value {
            Value::Text(text) => Dump::of_text(&text),
            Value::Dump(dump) => dump,
            Value::Unsupported(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        let mut head = Vec::new();
        if self.db.replace(entry.db) != Some(entry.db) {
            head.push(SELECTDB);
            RdbLength::write(entry.db.into(), &mut head);
        }
        if let Some(deadline_ms) = entry.deadline_ms {
            head.push(EXPIRETIME_MS);
            head.extend(deadline_ms.to_le_bytes());
        }
        match entry.usage {
            Some(Usage::IdleSeconds(seconds)) => {
                head.push(IDLE);
                RdbLength::write(seconds, &mut head);
            }
            Some(Usage::Frequency(frequency)) => head.extend([FREQ, frequency]),
            None => {}
        }
        head.push(dump.kind);
        value::write_string(&entry.key, &mut head);
        head.extend(dump.head());
        self.put(&head)?;
        dump.body.pass(|piece| self.put(piece))
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.put(&[EOF])?;
        self.out.write_all(&self.checksum.finalize().to_le_bytes())?;
        self.out.flush()
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}
