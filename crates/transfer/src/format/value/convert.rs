//! Converts the values that Kvorum dumps to the encodings of another RDB version.
//!
//! Kvorum writes those of Redis 7.0 where they suffice. Redis 6 gets plain encodings instead of listpacks, and packs them itself when it
//! loads them. Conversion holds one element or listpack in memory at a time.

use std::io::Read;

use kvorum_keyspace::{RdbLength, listpack_decode};

use super::rdb_type::{
    HASH, HASH_LISTPACK, HASH_LISTPACK_WITH_TTLS, HASH_OF_REDIS_7_4, HASH_OF_VALKEY, HASH_ZIPMAP, LIST,
    LIST_LISTPACKS, MODULE, SET_LISTPACK, SORTED_SET, SORTED_SET_LISTPACK, STREAM_5_0, STREAM_7_0,
    STREAM_7_2, STREAM_8_6, STRING,
};
use super::{Dump, Head, Value, Walker};
use crate::error::{Error, Result, SourceError};
use crate::format::input::Input;
use crate::format::payload::Payload;
use crate::format::rdb::Record;
use crate::format::{FormatError, ReadError, number};

/// An RDB version that can be exported. A later one can hold all data of an earlier one, except Valkey's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub(crate) enum RdbVersion {
    /// Redis 6 and later, and Valkey; no functions or field TTLs
    #[value(name = "9")]
    Redis6 = 9,
    /// Redis 7.0 and later, and Valkey; no field TTLs
    #[value(name = "10")]
    Redis7 = 10,
    /// Redis 7.4 and later
    #[value(name = "12")]
    Redis7_4 = 12,
    /// Redis 8.6 and later; keeps the state of idempotent XADD
    #[value(name = "13")]
    Redis8_6 = 13,
    /// Valkey 9
    #[value(name = "80")]
    Valkey9 = 80,
}

impl RdbVersion {
    pub(crate) fn product(self) -> &'static str {
        match self {
            RdbVersion::Redis6 => "Redis 6",
            RdbVersion::Redis7 => "Redis 7.0",
            RdbVersion::Redis7_4 => "Redis 7.4",
            RdbVersion::Redis8_6 => "Redis 8.6",
            RdbVersion::Valkey9 => "Valkey 9",
        }
    }

    /// The oldest version that keeps everything in the record.
    pub(crate) fn needed_for(record: &Record) -> Result<RdbVersion> {
        let Record::Key(entry) = record else { return Ok(RdbVersion::Redis7) };
        Ok(match &entry.value {
            Value::Dump(dump) if dump.kind == STREAM_8_6 => RdbVersion::Redis8_6,
            Value::Dump(dump) if earliest_field_expiry(dump)?.is_some() => RdbVersion::Redis7_4,
            Value::Dump(dump)
                if dump.kind == STREAM_7_0
                    && walker(&mut input(dump)?, false).stream_entries(STREAM_5_0)? =>
            {
                RdbVersion::Redis7
            }
            _ => RdbVersion::Redis6,
        })
    }

    /// Names, in the plural, what [`convert`](Self::convert) would leave out of the record.
    pub(crate) fn loss(self, record: &Record) -> Result<Option<String>> {
        let Record::Key(entry) = record else {
            return Ok(
                (self < RdbVersion::Redis7).then(|| "function libraries (require Redis 7.0)".to_owned())
            );
        };
        Ok(match &entry.value {
            Value::Dump(dump) if dump.kind == STREAM_8_6 && self != RdbVersion::Redis8_6 => {
                Some("idempotency states of streams (require Redis 8.6)".to_owned())
            }
            Value::Unsupported(kind) => Some(kind.clone()),
            Value::Dump(dump) if self < RdbVersion::Redis7_4 && earliest_field_expiry(dump)?.is_some() => {
                Some("hash field TTLs (require Redis 7.4 or Valkey 9)".to_owned())
            }
            _ => None,
        })
    }

    fn has_type(self, kind: u8) -> bool {
        match kind {
            STRING..=SORTED_SET | MODULE | HASH_ZIPMAP..=STREAM_5_0 => true,
            HASH_LISTPACK..=STREAM_7_0 => self >= RdbVersion::Redis7,
            SET_LISTPACK | STREAM_7_2 => self >= RdbVersion::Redis7_4,
            HASH_OF_VALKEY => self == RdbVersion::Valkey9,
            HASH_OF_REDIS_7_4 | HASH_LISTPACK_WITH_TTLS => {
                matches!(self, RdbVersion::Redis7_4 | RdbVersion::Redis8_6)
            }
            STREAM_8_6 => self == RdbVersion::Redis8_6,
            _ => false,
        }
    }

    /// As much of the record as this version can hold. Fails for a type that it lacks and that has no conversion.
    pub(crate) fn convert(self, record: Record) -> Result<Option<Record>> {
        let Record::Key(mut entry) = record else {
            return Ok((self >= RdbVersion::Redis7).then_some(record));
        };
        let dump = match entry.value {
            // RESTORE takes an absolute TTL in every version; SET only since Redis 6.2.
            Value::Text(text) => Dump::of_text(&text),
            Value::Dump(dump) => dump,
            Value::Unsupported(_) => return Ok(None),
        };
        let (kind, body) = match (dump.kind, self) {
            (HASH_OF_VALKEY | HASH_OF_REDIS_7_4, _) => convert_fields(&dump, self)?,
            (HASH_LISTPACK_WITH_TTLS, RdbVersion::Redis6 | RdbVersion::Redis7) => {
                (HASH, unpack_fields(&dump, HASH)?)
            }
            (HASH_LISTPACK_WITH_TTLS, RdbVersion::Valkey9) => {
                (HASH_OF_VALKEY, unpack_fields(&dump, HASH_OF_VALKEY)?)
            }
            (HASH_LISTPACK, RdbVersion::Redis6) => (HASH, unpack_pairs(&dump)?),
            (SORTED_SET_LISTPACK, RdbVersion::Redis6) => (SORTED_SET, unpack_pairs(&dump)?),
            (LIST_LISTPACKS, RdbVersion::Redis6) => (LIST, unpack_list(&dump)?),
            (STREAM_7_0 | STREAM_8_6, RdbVersion::Redis6) => (STREAM_5_0, convert_stream(&dump, STREAM_5_0)?),
            (STREAM_8_6, _) if self != RdbVersion::Redis8_6 => {
                (STREAM_7_0, convert_stream(&dump, STREAM_7_0)?)
            }
            (kind, _) if self.has_type(kind) => (kind, dump.body),
            (kind, _) => {
                let error = SourceError::Unconvertible { kind, product: self.product() };
                return Err(Error::from(error).at_key(Some(entry.key)));
            }
        };
        entry.value = Value::Dump(Dump { kind, body, version: self as u16, ..dump });
        Ok(Some(Record::Key(entry)))
    }
}

fn input(dump: &Dump) -> Result<Input<impl Read>> {
    Ok(Input::with_len(dump.body.reader()?, dump.body.len()))
}

fn walker<R>(input: &mut Input<R>, is_keeping: bool) -> Walker<'_, R> {
    Walker { input, kept: Payload::default(), is_keeping }
}

fn unpack_pairs(dump: &Dump) -> Result<Payload> {
    let mut input = input(dump)?;
    let mut walker = walker(&mut input, true);
    let elements = walker.listpack()?;
    let (pairs, _) = elements.as_chunks::<2>();
    walker.keep_head(Head::Plain(pairs.len() as u64))?;
    for [name, value] in pairs {
        walker.keep_text(name)?;
        if dump.kind == HASH_LISTPACK {
            walker.keep_text(value)?;
        } else {
            let score: f64 =
                number(value).ok_or_else(|| walker.input.malformed(FormatError::InvalidListpack))?;
            walker.keep(&score.to_le_bytes())?;
        }
    }
    Ok(walker.kept)
}

/// Converts a `listpackex` hash to a plain one or to Valkey's. Its fields without a TTL have the time 0.
fn unpack_fields(dump: &Dump, kind: u8) -> Result<Payload> {
    let mut input = input(dump)?;
    let _earliest: [u8; 8] = input.array()?;
    let mut walker = walker(&mut input, true);
    let elements = walker.listpack()?;
    let (fields, _) = elements.as_chunks::<3>();
    walker.keep_head(Head::Plain(fields.len() as u64))?;
    for [name, value, expiry] in fields {
        walker.keep_text(name)?;
        walker.keep_text(value)?;
        if kind == HASH_OF_VALKEY {
            let expiry: i64 =
                number(expiry).ok_or_else(|| walker.input.malformed(FormatError::InvalidListpack))?;
            let expiry = if expiry == 0 { -1 } else { expiry };
            walker.keep(&expiry.to_le_bytes())?;
        }
    }
    Ok(walker.kept)
}

fn unpack_list(dump: &Dump) -> Result<Payload> {
    let mut input = input(dump)?;
    let mut walker = walker(&mut input, true);
    let mut len = 0;
    for _ in 0..walker.read_len()? {
        // The kind of the node. Kvorum packs all of them.
        walker.read_len()?;
        for element in walker.listpack()? {
            walker.keep_text(&element)?;
            len += 1;
        }
    }
    let mut head = Vec::new();
    RdbLength::write(len, &mut head);
    let mut body = Payload::from(head);
    walker.kept.pass(|piece| body.push(piece))?;
    Ok(body)
}

/// Keeps the fields that a stream of Redis 5.0 or 7.0 has.
fn convert_stream(dump: &Dump, kind: u8) -> Result<Payload> {
    let mut input = input(dump)?;
    let mut walker = walker(&mut input, true);
    walker.stream_entries(kind)?;
    walker.each(|group| {
        group.string()?;
        group.lens(2)?;
        let _entries_read = group.stream_counter(kind)?;
        group.each(|pending| pending.bytes(16 + 8).and_then(|()| pending.lens(1)))?;
        group.each(|consumer| {
            consumer.string()?;
            consumer.bytes(8)?;
            if dump.kind == STREAM_8_6 {
                let _active_time: [u8; 8] = consumer.input.array()?;
            }
            consumer.each(|id| id.bytes(16))
        })
    })?;
    Ok(walker.kept)
}

/// `None` unless the value is a hash with a field TTL.
fn earliest_field_expiry(dump: &Dump) -> Result<Option<u64>> {
    match dump.kind {
        HASH_OF_REDIS_7_4 | HASH_LISTPACK_WITH_TTLS => Ok(Some(u64::from_le_bytes(input(dump)?.array()?))),
        HASH_OF_VALKEY => {
            let mut earliest = None;
            walker(&mut input(dump)?, false).each(|field| {
                field.strings(2)?;
                earliest = field.valkey_expiry()?.into_iter().chain(earliest).min();
                Ok(())
            })?;
            Ok(earliest)
        }
        _ => Ok(None),
    }
}

/// Valkey puts an absolute time after each field. Redis puts an offset from the earliest time before it, plus one.
fn convert_fields(dump: &Dump, version: RdbVersion) -> Result<(u8, Payload)> {
    let earliest = earliest_field_expiry(dump)?;
    let kind = match (earliest, version) {
        (Some(_), RdbVersion::Redis7_4 | RdbVersion::Redis8_6) => HASH_OF_REDIS_7_4,
        (Some(_), RdbVersion::Valkey9) => HASH_OF_VALKEY,
        _ => HASH,
    };
    let earliest = earliest.unwrap_or(0);
    let mut input = input(dump)?;
    if dump.kind == HASH_OF_REDIS_7_4 {
        input.skip(8)?;
    }
    let mut walker = walker(&mut input, true);
    if kind == HASH_OF_REDIS_7_4 {
        walker.keep(&earliest.to_le_bytes())?;
    }
    for _ in 0..walker.len()? {
        let mut expiry = None;
        if dump.kind == HASH_OF_REDIS_7_4 {
            expiry = walker.read_len()?.checked_sub(1).map(|offset| earliest.saturating_add(offset));
        }
        let name = walker.text()?;
        let value = walker.text()?;
        if dump.kind == HASH_OF_VALKEY {
            expiry = walker.valkey_expiry()?;
        }
        if kind == HASH_OF_REDIS_7_4 {
            walker.keep_head(Head::Plain(expiry.map_or(0, |at| at - earliest + 1)))?;
        }
        walker.keep_text(&name)?;
        walker.keep_text(&value)?;
        if kind == HASH_OF_VALKEY {
            walker.keep(&expiry.map_or(-1, u64::cast_signed).to_le_bytes())?;
        }
    }
    Ok((kind, walker.kept))
}

impl<R: Read> Walker<'_, R> {
    fn listpack(&mut self) -> Result<Vec<Vec<u8>>, ReadError> {
        listpack_decode(&self.text()?, usize::MAX)
            .ok_or_else(|| self.input.malformed(FormatError::InvalidListpack))
    }

    fn valkey_expiry(&mut self) -> Result<Option<u64>, ReadError> {
        Ok(i64::from_le_bytes(self.input.array()?).try_into().ok())
    }

    fn keep_text(&mut self, text: &[u8]) -> Result<(), ReadError> {
        self.keep_head(Head::Plain(text.len() as u64))?;
        self.keep(text)
    }

    /// Takes a counter that Redis 7.0 added, and keeps it if a stream of this type has it.
    fn stream_counter(&mut self, kind: u8) -> Result<u64, ReadError> {
        if kind == STREAM_5_0 { self.read_len() } else { self.len() }
    }

    /// Takes a stream up to its groups, and keeps what a stream of this type has. Returns whether entries were
    /// removed, in which case a reader cannot derive the counters.
    fn stream_entries(&mut self, kind: u8) -> Result<bool, ReadError> {
        self.each(|block| block.strings(2))?;
        let len = self.len()?;
        // The last ID, then the first ID and the highest deleted ID.
        self.lens(2)?;
        for _ in 0..4 {
            self.stream_counter(kind)?;
        }
        let entries_added = self.stream_counter(kind)?;
        Ok(entries_added != len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::rdb::Entry;

    #[test]
    fn a_type_without_a_conversion_is_rejected() {
        let convert = |version: RdbVersion, kind| {
            let value = Value::Dump(Dump { kind, ..Dump::of_text(b"") });
            version.convert(Record::Key(Entry {
                db: 0,
                key: "k".into(),
                value,
                deadline_ms: None,
                usage: None,
            }))
        };
        assert!(convert(RdbVersion::Redis7_4, SET_LISTPACK).is_ok());
        for (version, kind) in
            [(RdbVersion::Redis7, SET_LISTPACK), (RdbVersion::Redis6, STREAM_7_2), (RdbVersion::Valkey9, 99)]
        {
            let message = convert(version, kind).unwrap_err().to_string();
            assert!(message.contains(&format!("RDB type {kind}")) && message.contains("\"k\""), "{message}");
        }
    }
}
