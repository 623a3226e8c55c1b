//! Finds the end of a value in an RDB file or a dump, and keeps its bytes for RESTORE.
//!
//! A value is not decoded, except a short string and the head of a time series. Streams of Redis 8.8 become streams of Redis 8.6.

mod convert;
pub(super) mod forks;
pub(crate) mod kinds;
mod module;
pub(crate) mod rdb_type;

use std::io::{self, Read, Write};

use kvorum_keyspace::{ModuleKind, RdbLength, lzf_decompress};

use super::input::Input;
use super::payload::Payload;
use super::rdb::OF_VALKEY;
use super::{CRC, FormatError, ReadError};
pub(crate) use convert::RdbVersion;
use module::ModuleValue;
pub(crate) use module::{ModuleMetadata, SERIES_BELOW_LEVEL_3, SeriesMetadata, UNREADABLE_SERIES};
use rdb_type::{
    ARRAY, HASH, HASH_LISTPACK, HASH_LISTPACK_WITH_TTLS, HASH_OF_REDIS_7_4, HASH_OF_VALKEY, HASH_ZIPLIST,
    HASH_ZIPMAP, LIST, LIST_LISTPACKS, LIST_ZIPLISTS, MODULE, SET, SET_LISTPACK, SORTED_SET,
    SORTED_SET_LISTPACK, SORTED_SET_TEXT, STREAM_5_0, STREAM_7_0, STREAM_7_2, STREAM_8_6, STREAM_8_8, STRING,
};

/// The longest key, and the longest library of functions.
const MAX_NAME_BYTES: u64 = 8 << 20;
/// The longest value. With type and footer, it is the longest argument of RESTORE.
const MAX_VALUE_BYTES: u64 = (512 << 20) - 1 - DUMP_FOOTER_BYTES;
/// A longer string is treated like a collection, and so stays compressed on its way.
const MAX_TEXT_BYTES: u64 = 4 << 10;
/// The version and checksum after the value of a dump.
pub(crate) const DUMP_FOOTER_BYTES: u64 = 10;

/// The newest version of Redis's dumps that RESTORE accepts.
const NEWEST_RESTORABLE: u16 = 14;

/// The reason why a value above [`MAX_VALUE_BYTES`] is unsupported.
const OVERSIZED: &str = "values larger than 512 MiB";

/// Precedes a type when modules have attached data to the key.
pub(super) const KEY_META: u8 = 243;

/// Whether a reader keeps the bytes of values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Values {
    /// Short strings are decoded, because SET is faster than RESTORE.
    Keep,
    /// Strings stay as they are, too.
    Verbatim,
    Skip,
}

#[derive(Debug)]
pub(crate) enum Value {
    /// A short string.
    Text(Vec<u8>),
    /// Any other value. Its body is empty after [`Values::Skip`].
    Dump(Dump),
    /// A value that Kvorum cannot hold, with the name of its kind in the plural.
    Unsupported(String),
}

impl Value {
    /// The type of a JSON document or a probabilistic value.
    pub(crate) fn module_kind(&self) -> Option<ModuleKind> {
        if let Value::Dump(dump) = self { Some(dump.module?.kind) } else { None }
    }

    pub(crate) fn is_oversized(&self) -> bool {
        matches!(self, Value::Unsupported(kind) if kind == OVERSIZED)
    }

    pub(crate) fn series(&self) -> Option<&SeriesMetadata> {
        if let Value::Dump(dump) = self { dump.series.as_deref() } else { None }
    }

    pub(crate) fn series_mut(&mut self) -> Option<&mut SeriesMetadata> {
        if let Value::Dump(dump) = self { dump.series.as_deref_mut() } else { None }
    }

    /// Whether this is a time series, supported or not.
    pub(crate) fn is_series(&self) -> bool {
        self.series().is_some() || matches!(self, Value::Unsupported(kind) if kind == UNREADABLE_SERIES)
    }
}

/// The parts of an argument of RESTORE.
#[derive(Debug)]
pub(crate) struct Dump {
    pub(crate) kind: u8,
    /// The beginning of a time series, whose chunks are the body.
    pub(crate) series: Option<Box<SeriesMetadata>>,
    /// Describes a JSON document or a probabilistic value, whose body begins with its module ID.
    pub(crate) module: Option<ModuleMetadata>,
    pub(crate) body: Payload,
    pub(crate) version: u16,
}

impl Dump {
    /// The bytes between the type and the body.
    pub(crate) fn head(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some(series) = &self.series {
            series.head.write(&mut bytes);
        }
        bytes
    }

    /// The argument of RESTORE, in memory.
    pub(crate) fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![self.kind];
        bytes.extend(self.head());
        bytes.reserve_exact((self.body.len() + DUMP_FOOTER_BYTES) as usize);
        self.body.pass(|piece| bytes.write_all(piece))?;
        bytes.extend(self.version.to_le_bytes());
        bytes.extend(CRC.checksum(&bytes).to_le_bytes());
        Ok(bytes)
    }

    pub(crate) fn of_text(text: &[u8]) -> Dump {
        let mut body = Vec::with_capacity(text.len() + 5);
        write_string(text, &mut body);
        Dump { kind: STRING, series: None, module: None, body: body.into(), version: 10 }
    }
}

pub(crate) fn write_string(text: &[u8], out: &mut Vec<u8>) {
    RdbLength::write(text.len() as u64, out);
    out.extend_from_slice(text);
}

/// Reads a reply to DUMP, which has `len` bytes.
pub(crate) fn read_dump<R: Read>(input: &mut Input<R>, len: u64) -> Result<Value, ReadError> {
    let end = input.offset().saturating_add(len);
    let mut kind = input.byte()?;
    if kind == KEY_META {
        Walker::skipping(input).key_metadata()?;
        kind = input.byte()?;
    }
    let mut value = match read(input, kind, 0, Values::Keep)? {
        Some(value) => value,
        None => {
            input.skip(end.saturating_sub(input.offset() + 10))?;
            Value::Unsupported(format!("values of unknown type {kind}"))
        }
    };
    let version = u16::from_le_bytes(input.array()?);
    input.skip(8)?;
    if let Value::Dump(dump) = &mut value {
        dump.version = restorable(version);
    } else if let Some(name) = forks::name(kind, version) {
        value = Value::Unsupported(name.to_owned());
    }
    if input.offset() == end { Ok(value) } else { Err(input.malformed(FormatError::TrailingBytes)) }
}

/// Reads a value of this type. Returns `None`, and takes nothing, when the type is unknown.
pub(super) fn read<R: Read>(
    input: &mut Input<R>,
    kind: u8,
    version: u16,
    values: Values,
) -> Result<Option<Value>, ReadError> {
    let start = input.offset();
    let mut walker = Walker { input, kept: Payload::default(), is_keeping: values != Values::Skip };
    let unsupported = |name: String| Ok(Some(Value::Unsupported(name)));
    let mut series = None;
    let mut module = None;
    match kind {
        STRING if values == Values::Keep => {
            if let Some(text) = walker.short_text()? {
                return Ok(Some(Value::Text(text)));
            }
        }
        STRING => walker.string()?,
        LIST | SET | LIST_ZIPLISTS => walker.each(Walker::string)?,
        // The three highest lengths stand for special numbers.
        SORTED_SET_TEXT => walker.each(|walker| {
            walker.string()?;
            let len = walker.input.byte()?;
            walker.keep(&[len])?;
            walker.bytes(if len < 253 { len.into() } else { 0 })
        })?,
        HASH => walker.each(|walker| walker.strings(2))?,
        SORTED_SET => walker.each(|walker| walker.string().and_then(|()| walker.bytes(8)))?,
        // Collections that are packed into one string.
        HASH_ZIPMAP..=HASH_ZIPLIST | HASH_LISTPACK | SORTED_SET_LISTPACK | SET_LISTPACK => walker.string()?,
        LIST_LISTPACKS => walker.each(|walker| walker.lens(1).and_then(|()| walker.string()))?,
        HASH_OF_VALKEY => walker.each(|walker| walker.strings(2).and_then(|()| walker.bytes(8)))?,
        // Hashes with deadlines in Redis, as a table and packed. Both begin with the earliest deadline.
        HASH_OF_REDIS_7_4 => {
            walker.bytes(8)?;
            walker.each(|walker| walker.lens(1).and_then(|()| walker.strings(2)))?;
        }
        HASH_LISTPACK_WITH_TTLS => walker.bytes(8).and_then(|()| walker.string())?,
        STREAM_5_0 | STREAM_7_0 | STREAM_7_2 | STREAM_8_6 | STREAM_8_8 => {
            if walker.stream(kind)? > 0 {
                return unsupported("streams with entries released by XNACK".to_owned());
            }
        }
        MODULE => match walker.module_value()? {
            ModuleValue::Series(metadata) => series = Some(metadata),
            ModuleValue::Verbatim(metadata) => module = Some(metadata),
            ModuleValue::Unsupported(name) => return unsupported(name),
        },
        ARRAY => {
            walker.is_keeping = false;
            walker.array()?;
            return unsupported("values of type array".to_owned());
        }
        _ => return Ok(None),
    }
    if walker.input.offset() - start > MAX_VALUE_BYTES {
        return unsupported(OVERSIZED.to_owned());
    }
    let kind = if kind == STREAM_8_8 { STREAM_8_6 } else { kind };
    Ok(Some(Value::Dump(Dump { kind, series, module, body: walker.kept, version: restorable(version) })))
}

/// The version to send to RESTORE. A new version of Redis adds types, and leaves the known ones unchanged.
fn restorable(version: u16) -> u16 {
    if version == OF_VALKEY { version } else { version.min(NEWEST_RESTORABLE) }
}

/// The number of entries in a block of a stream, which is the first element of its listpack.
fn entries_in(block: &[u8]) -> Option<u64> {
    const HEADER_BYTES: usize = 6;
    let little_endian = match *block.get(HEADER_BYTES..)? {
        [low @ ..0x80, ..] => [low, 0, 0, 0],
        [high @ 0xc0..0xd0, low, ..] => [low, high & 0x0f, 0, 0],
        [0xf1, low, high, ..] => [low, high, 0, 0],
        [0xf2, low, middle, high, ..] => [low, middle, high, 0],
        _ => return None,
    };
    Some(u32::from_le_bytes(little_endian).into())
}

/// The beginning of a string.
#[derive(Clone, Copy)]
enum Head {
    Plain(u64),
    /// An integer with this number of bytes.
    Integer(u8),
    Compressed,
}

/// Takes the elements of the format from an input, and keeps their bytes if it is told to.
pub(super) struct Walker<'a, R> {
    input: &'a mut Input<R>,
    kept: Payload,
    is_keeping: bool,
}

impl<'a, R: Read> Walker<'a, R> {
    pub(super) fn skipping(input: &'a mut Input<R>) -> Walker<'a, R> {
        Walker { input, kept: Payload::default(), is_keeping: false }
    }

    /// A key, a library, or another string that is needed in clear.
    pub(super) fn name(&mut self) -> Result<Vec<u8>, ReadError> {
        self.text_up_to(MAX_NAME_BYTES, FormatError::NameTooLong)
    }

    /// A string inside a value, decompressed.
    fn text(&mut self) -> Result<Vec<u8>, ReadError> {
        self.text_up_to(MAX_VALUE_BYTES, FormatError::InvalidLength)
    }

    fn text_up_to(&mut self, max_bytes: u64, too_long: FormatError) -> Result<Vec<u8>, ReadError> {
        let head = self.head()?;
        let (stored, len) = self.lengths(head)?;
        if stored.max(len) > max_bytes {
            return Err(self.input.malformed(too_long));
        }
        self.decode(head, stored, len)
    }

    /// Decodes a short string, and keeps the bytes of a long one.
    fn short_text(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let head = self.head()?;
        let (stored, len) = self.lengths(head)?;
        if stored.max(len) <= MAX_TEXT_BYTES {
            return self.decode(head, stored, len).map(Some);
        }
        self.keep_string(head, stored, len).map(|()| None)
    }

    fn decode(&mut self, head: Head, stored: u64, len: u64) -> Result<Vec<u8>, ReadError> {
        let number = match head {
            Head::Integer(1) => i8::from_le_bytes(self.input.array()?).into(),
            Head::Integer(2) => i16::from_le_bytes(self.input.array()?).into(),
            Head::Integer(_) => i32::from_le_bytes(self.input.array()?),
            Head::Plain(_) | Head::Compressed => {
                let mut bytes = Vec::new();
                self.input.append(stored, &mut bytes)?;
                let text =
                    if let Head::Compressed = head { lzf_decompress(&bytes, len) } else { Some(bytes) };
                return text.ok_or_else(|| self.input.malformed(FormatError::InvalidLzf));
            }
        };
        Ok(number.to_string().into_bytes())
    }

    pub(super) fn len(&mut self) -> Result<u64, ReadError> {
        let len = self.read_len()?;
        self.keep_head(Head::Plain(len)).map(|()| len)
    }

    pub(super) fn lens(&mut self, count: usize) -> Result<(), ReadError> {
        (0..count).try_for_each(|_| self.len().map(drop))
    }

    pub(super) fn key_metadata(&mut self) -> Result<(), ReadError> {
        self.each(|walker| walker.bytes(4).and_then(|()| walker.module_data()).map(drop))
    }

    /// Returns the number of pending entries that have no consumer.
    fn stream(&mut self, kind: u8) -> Result<u64, ReadError> {
        let is_keeping = self.is_keeping;
        let mut released = 0u64;
        let mut counted = Some(0u64);
        self.each(|block| {
            block.string()?;
            counted = counted.zip(block.stream_block()?).map(|(sum, entries)| sum.saturating_add(entries));
            Ok(())
        })?;
        // Redis loads a stream whose stored length is wrong, and RESTORE does not.
        let stored = self.read_len()?;
        self.keep_head(Head::Plain(counted.unwrap_or(stored)))?;
        // The last id; since 7.0 also the first id, the highest deleted one, and the number of additions.
        self.lens(if kind == STREAM_5_0 { 2 } else { 7 })?;
        self.each(|group| {
            group.string()?;
            group.lens(if kind == STREAM_5_0 { 2 } else { 3 })?;
            group.each(|pending| pending.bytes(16 + 8).and_then(|()| pending.lens(1)))?;
            group.each(|consumer| {
                consumer.string()?;
                consumer.bytes(if kind >= STREAM_7_2 { 16 } else { 8 })?;
                consumer.each(|id| id.bytes(16))
            })?;
            if kind == STREAM_8_8 {
                group.is_keeping = false;
                group.each(|id| id.bytes(16).map(|()| released += 1))?;
                group.is_keeping = is_keeping;
            }
            Ok(())
        })?;
        if kind >= STREAM_8_6 {
            // Two settings of IDMP, the ids of each producer, and two counters.
            self.lens(2)?;
            self.each(|producer| {
                producer.string()?;
                producer.each(|id| id.string().and_then(|()| id.lens(2)))
            })?;
            self.lens(2)?;
        }
        Ok(released)
    }

    /// Returns the number of the block's entries, unless the block is skipped, corrupt or too large to buffer.
    fn stream_block(&mut self) -> Result<Option<u64>, ReadError> {
        let head = self.head()?;
        let (stored, len) = self.lengths(head)?;
        if !self.is_keeping || stored.max(len) > MAX_NAME_BYTES {
            return self.keep_string(head, stored, len).map(|()| None);
        }
        let mut bytes = Vec::new();
        self.input.append(stored, &mut bytes)?;
        self.keep_lengths(head, stored, len)?;
        self.keep(&bytes)?;
        let block = if let Head::Compressed = head { lzf_decompress(&bytes, len) } else { Some(bytes) };
        Ok(block.and_then(|block| entries_in(&block)))
    }

    fn array(&mut self) -> Result<(), ReadError> {
        let (elements, has_cursor) = (self.len()?, self.len()? != 0);
        self.lens(has_cursor.into())?;
        (0..elements).try_for_each(|_| match (self.len()?, self.len()?) {
            (_, 0 | 3) => self.string(),
            (_, 1 | 2) => self.bytes(8),
            _ => Err(self.input.malformed(FormatError::InvalidArrayElement)),
        })
    }

    /// A count, and that many elements.
    fn each(&mut self, mut element: impl FnMut(&mut Self) -> Result<(), ReadError>) -> Result<(), ReadError> {
        (0..self.len()?).try_for_each(|_| element(self))
    }

    fn strings(&mut self, count: usize) -> Result<(), ReadError> {
        (0..count).try_for_each(|_| self.string())
    }

    fn string(&mut self) -> Result<(), ReadError> {
        let head = self.head()?;
        let (stored, len) = self.lengths(head)?;
        self.keep_string(head, stored, len)
    }

    fn keep_string(&mut self, head: Head, stored: u64, len: u64) -> Result<(), ReadError> {
        self.keep_lengths(head, stored, len)?;
        self.bytes(stored)
    }

    fn keep_lengths(&mut self, head: Head, stored: u64, len: u64) -> Result<(), ReadError> {
        self.keep_head(head)?;
        if let Head::Compressed = head {
            self.keep_head(Head::Plain(stored))?;
            self.keep_head(Head::Plain(len))?;
        }
        Ok(())
    }

    /// The number of bytes that a string has in the file, and after decompression.
    fn lengths(&mut self, head: Head) -> Result<(u64, u64), ReadError> {
        Ok(match head {
            Head::Plain(len) => (len, len),
            Head::Integer(bytes) => (bytes.into(), bytes.into()),
            Head::Compressed => (self.read_len()?, self.read_len()?),
        })
    }

    fn read_len(&mut self) -> Result<u64, ReadError> {
        match self.head()? {
            Head::Plain(len) => Ok(len),
            _ => Err(self.input.malformed(FormatError::InvalidLength)),
        }
    }

    fn head(&mut self) -> Result<Head, ReadError> {
        Ok(match RdbLength::read(|| self.input.byte())? {
            Some(RdbLength::Plain(len)) => Head::Plain(len),
            Some(RdbLength::Encoded(width @ 0..=2)) => Head::Integer(1 << width),
            Some(RdbLength::Encoded(3)) => Head::Compressed,
            _ => return Err(self.input.malformed(FormatError::InvalidLength)),
        })
    }

    fn keep_head(&mut self, head: Head) -> Result<(), ReadError> {
        match head {
            _ if !self.is_keeping => Ok(()),
            Head::Plain(len @ 0..0x40) => self.keep(&[len as u8]),
            Head::Plain(len) => {
                let mut bytes = Vec::new();
                RdbLength::write(len, &mut bytes);
                self.keep(&bytes)
            }
            Head::Integer(bytes) => self.keep(&[0xc0 | bytes >> 1]),
            Head::Compressed => self.keep(&[0xc3]),
        }
    }

    fn keep(&mut self, bytes: &[u8]) -> Result<(), ReadError> {
        let kept = if self.is_keeping { self.kept.push(bytes) } else { Ok(()) };
        kept.map_err(|source| ReadError::Io { offset: self.input.offset(), source })
    }

    fn bytes(&mut self, len: u64) -> Result<(), ReadError> {
        let Walker { input, kept, is_keeping } = self;
        input.pass(len, |piece| if *is_keeping { kept.push(piece) } else { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The types that only old versions write. The files in `tests/data` have the others.
    #[test]
    fn values_of_old_versions_are_kept_byte_for_byte() {
        let stream = [&b"\0\0\x05\0\x01\x01g\x05\0\0\x01\x01c"[..], &[7; 8], b"\0"].concat();
        let values = [
            (1, &b"\x03\x01a\xc0\x07\xc2\x01\x02\x03\x04"[..]),
            (3, b"\x02\x01a\x031.5\x01b\xfe"),
            (10, b"\xc3\x05\x0b\x00a\xe0\x01\x00"),
            (14, b"\x02\x01a\x01b"),
            (STREAM_5_0, &stream),
        ];
        for (kind, bytes) in values {
            let mut input = Input::new(bytes);
            let value = read(&mut input, kind, 9, Values::Keep).unwrap();
            let Some(Value::Dump(dump)) = value else { panic!("{value:?}") };
            assert_eq!((dump.kind, dump.body.in_memory()), (kind, Some(bytes)));
        }
    }

    #[test]
    fn lengths_of_all_sizes_come_back() {
        for len in [0, 63, 64, 16_383, 16_384, u32::MAX.into(), 1 << 32, u64::MAX] {
            let mut bytes = Vec::new();
            RdbLength::write(len, &mut bytes);
            assert_eq!(Walker::skipping(&mut Input::new(&bytes[..])).len().unwrap(), len);
        }
    }

    #[test]
    fn a_value_beyond_the_limit_is_named() {
        let head = &b"\x80\x20\0\0\0"[..];
        let mut input = Input::new(head.chain(std::fs::File::open("/dev/zero").unwrap()));
        let value = read(&mut input, STRING, 10, Values::Skip).unwrap();
        assert!(matches!(value, Some(Value::Unsupported(kind)) if kind.contains("512 MiB")));
    }

    #[test]
    fn a_dump_of_an_unknown_type_is_passed_over() {
        let dump = [&[99, 1, 2, 3][..], &[0; 10], b"next"].concat();
        let mut input = Input::new(&dump[..]);
        assert!(matches!(read_dump(&mut input, 14).unwrap(), Value::Unsupported(_)));
        assert_eq!(input.peek().unwrap(), b"next");
    }
}
