//! DUMP and RESTORE: values as bytes that Redis can read, and that RESTORE accepts from Redis.

use super::number;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    rdb::{self, DumpError, DumpFormat},
    value::{ModuleKind, ValueRef},
};

/// About the most that a sample takes in the format of RedisTimeSeries, which compresses less than Kvorum.
const DUMPED_SAMPLE_BYTES: usize = 20;

const BAD_FORMAT: Error = Error::new("ERR Bad data format");

pub(super) fn dump(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let rules = &reader.keyspace().rules;
    let format = DumpFormat::of_key(rules, args[1]);
    let Some(record) = reader.get(args[1]) else {
        out.null();
        return Ok(());
    };
    // A growing buffer briefly takes three times its content, so a large value is measured first.
    let most_bytes = reader.keyspace().result_bytes();
    let mut len = 0;
    let size = match record.value {
        ValueRef::Series(series) if rules.follows_8_6() => {
            series.size() + series.samples.len() * DUMPED_SAMPLE_BYTES
        }
        _ => record.content.size(),
    };
    if let ValueRef::Module(value) = record.value {
        // A field is assembled, compressed into a second buffer, and appended.
        reader.keyspace().admit_scratch(3, value.rdb_bytes())?;
    } else if size > most_bytes / 4 {
        // A string is compressed into a second buffer.
        let copy_bytes = if let ValueRef::String(string) = record.value { string.len() } else { 0 };
        len = if copy_bytes > 0 { copy_bytes } else { rdb::dumped_len(record.value, record.form, format) };
        if len + copy_bytes > most_bytes {
            return Err(Error::OVER_SERVER_MEMORY);
        }
        reader.keyspace().hold(len + copy_bytes)?;
    } else {
        reader.keyspace().hold(4 * size)?;
    }
    out.bulk(&rdb::dump(record.value, record.form, format, len));
    Ok(())
}

pub(super) fn restore(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = RestoreOptions::parse(&args[4..])?;
    let key = writer.key(args[1]);
    if !options.replace && writer.contains(key) {
        return Err(Error::new("BUSYKEY Target key name already exists."));
    }
    let ttl = number::integer(args[2])?;
    if ttl < 0 {
        return Err(Error::new("ERR Invalid TTL value, must be >= 0"));
    }
    let decoded = writer.context().decoded.and_then(|decoded| decoded.take(writer.keyspace()));
    let (form, value) = decoded
        .unwrap_or_else(|| rdb::restore(args[3], writer.rules(), writer.keyspace().scratch_bytes()))
        .map_err(|error| match error {
            DumpError::Footer => Error::new("ERR DUMP payload version or checksum are wrong"),
            DumpError::Value => BAD_FORMAT,
            DumpError::TooLarge => Error::OVER_SERVER_MEMORY,
        })?;
    writer.admit_result(args[1], value.content().size_at(writer.rules().level))?;
    let deadline = match ttl {
        0 => None,
        ttl if options.absolute => Some(writer.keyspace().clock_offset().to_shard_signed(ttl)),
        // A time that is too large wraps into the past, as in Redis.
        ttl => Some(ttl.wrapping_add_unsigned(writer.now_ms())),
    };
    // When the deadline has passed, the old value is removed and nothing is stored.
    let deadline = deadline.map(|deadline| u64::try_from(deadline).unwrap_or(0));
    writer.named("restore").put_restored(key, (form, value), args[3], deadline);
    match (writer.rules().limits.policy(writer.db()).counts_uses(), options.idle, options.frequency) {
        (false, Some(seconds), _) => writer.set_idle(key, seconds),
        (true, _, Some(counter)) => writer.set_frequency(key, counter),
        _ => {}
    }
    out.ok();
    Ok(())
}

/// RESTORE-CHUNKS: replaces a list of snapshot chunks with their value, and keeps the TTL. A large value can so arrive in small commands.
pub(super) fn restore_chunks(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let kind =
        ModuleKind::named(args[2]).ok_or_else(|| Error::quoting("ERR unknown type name '", args[2], "'"))?;
    writer.keyspace().admit_scratch(1, writer.size_of(writer.db(), args[1]))?;
    let key = writer.key(args[1]);
    let record = writer.get(key).ok_or(Error::NO_SUCH_KEY)?;
    let deadline_ms = record.deadline_ms;
    let mut builder = kind.builder();
    for chunk in record.value.list()?.iter(0) {
        builder.push(&chunk).map_err(|_| BAD_FORMAT)?;
    }
    let value = builder.finish().map_err(|_| BAD_FORMAT)?;
    writer.admit_result(args[1], value.content().allocated())?;
    // The checksum already covers the chunks.
    writer.named("restore").put_restored(key, (kind.encoding(), value), args[2], deadline_ms);
    out.ok();
    Ok(())
}

#[derive(Default)]
struct RestoreOptions {
    replace: bool,
    absolute: bool,
    /// Seconds since the value was last used.
    idle: Option<u64>,
    /// The counter of its uses.
    frequency: Option<u8>,
}

impl RestoreOptions {
    fn parse(mut options: Args<'_>) -> Result<RestoreOptions, Error> {
        let mut parsed = RestoreOptions::default();
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"replace", _) => parsed.replace = true,
                (b"absttl", _) => parsed.absolute = true,
                (b"idletime", [seconds, rest @ ..]) if parsed.frequency.is_none() => {
                    let seconds = u64::try_from(number::integer(seconds)?)
                        .map_err(|_| Error::new("ERR Invalid IDLETIME value, must be >= 0"))?;
                    parsed.idle = Some(seconds);
                    options = rest;
                }
                (b"freq", [frequency, rest @ ..]) if parsed.idle.is_none() => {
                    let frequency = u8::try_from(number::integer(frequency)?)
                        .map_err(|_| Error::new("ERR Invalid FREQ value, must be >= 0 and <= 255"))?;
                    parsed.frequency = Some(frequency);
                    options = rest;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(parsed)
    }
}
