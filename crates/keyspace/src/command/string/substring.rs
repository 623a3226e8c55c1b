//! Parts of strings: SETRANGE, GETRANGE and SUBSTR; and LCS, the longest common subsequence of two strings.

use super::{STRING_TOO_LONG, number};
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    value::{
        Encoding, MAX_STRING_BYTES, extend_to,
        lcs::{Lcs, Match},
    },
};

pub(super) fn setrange(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let offset = number::integer(args[2])?;
    let offset = u64::try_from(offset).map_err(|_| Error::new("ERR offset is out of range"))?;
    let value = args[3];
    let key = writer.key(args[1]);
    let len = match writer.get(key) {
        Some(record) => record.value.string()?.len(),
        None => 0,
    };
    if value.is_empty() {
        out.count(len);
        return Ok(());
    }
    let end = offset.checked_add(value.len() as u64).and_then(|end| usize::try_from(end).ok());
    let end = end.filter(|end| *end <= MAX_STRING_BYTES).ok_or(STRING_TOO_LONG)?;
    writer.keyspace().admit_extension(len, end)?;
    let start = end - value.len();
    writer.will_patch(key, std::iter::once(start..end));
    writer.change(key, "setrange", &[&start.to_le_bytes(), value], |old, _| {
        let old = old.flat_mut();
        extend_to(old, end);
        old[start..end].copy_from_slice(value);
        Encoding::Edited
    });
    out.count(end.max(len));
    Ok(())
}

pub(super) fn getrange(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (start, end) = (number::integer(args[2])?, number::integer(args[3])?);
    let value = match reader.get(args[1]) {
        Some(record) => record.value.string()?,
        None => b"",
    };
    out.bulk(part(value, start, end));
    Ok(())
}

/// The bytes from `start` to `end`, both included; negative ones count from the end of the string.
fn part(value: &[u8], start: i64, end: i64) -> &[u8] {
    // Negative positions in the wrong order give an empty result, even when both would be cut to the start of
    // the string.
    if start < 0 && end < 0 && start > end {
        return b"";
    }
    let from_end =
        |index: i64| usize::try_from(index.unsigned_abs()).map_or(0, |back| value.len().saturating_sub(back));
    let position = |index: i64| match usize::try_from(index) {
        Ok(index) => index.min(value.len()),
        Err(_) => from_end(index),
    };
    value.get(position(start)..position(end).saturating_add(1).min(value.len())).unwrap_or(b"")
}

/// LCS compares each byte of one string with each of the other.
pub(super) fn lcs_work(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let [a, b] = [args[1], args[2]].map(|key| reader.keyspace().size_of(reader.db(), key));
    a.saturating_mul(b) / crate::command::work::BYTES
}

pub(super) fn lcs(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let string = |key: &[u8]| match reader.get(key) {
        Some(record) => {
            record.value.string().map_err(|_| Error::new("ERR The specified keys must contain string values"))
        }
        None => Ok(&b""[..]),
    };
    // Both keys are looked up before either can fail.
    let [a, b] = [args[1], args[2]].map(string);
    let (a, b) = (a?, b?);
    let options = LcsOptions::parse(&args[3..])?;
    // It keeps two rows of numbers.
    reader.keyspace().admit_scratch(b.len(), 2 * size_of::<u32>())?;
    let too_long = if reader.keyspace().rules.follows_8_6() {
        "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"
    } else {
        "ERR Insufficient memory, failed allocating transient memory for LCS"
    };
    reader.keyspace().hold(Lcs::peak_bytes(a.len(), b.len(), !options.len).ok_or(Error::new(too_long))?)?;
    let common = Lcs::of(a, b, !options.len).ok_or(Error::new(too_long))?;
    if options.idx {
        let matches: Vec<&Match> =
            common.matches.iter().filter(|found| found.len() >= options.least).collect();
        out.map(2);
        out.bulk(b"matches");
        out.array(matches.len());
        for found in matches {
            out.array(if options.with_len { 3 } else { 2 });
            for range in [&found.a, &found.b] {
                out.array(2);
                out.count(*range.start());
                out.count(*range.end());
            }
            if options.with_len {
                out.count(found.len());
            }
        }
        out.bulk(b"len");
        out.count(common.len);
    } else if options.len {
        out.count(common.len);
    } else {
        out.bulk(&common.bytes);
    }
    Ok(())
}

#[derive(Default)]
struct LcsOptions {
    len: bool,
    idx: bool,
    with_len: bool,
    least: usize,
}

impl LcsOptions {
    fn parse(mut options: Args<'_>) -> Result<LcsOptions, Error> {
        let mut parsed = LcsOptions::default();
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"len", _) => parsed.len = true,
                (b"idx", _) => parsed.idx = true,
                (b"withmatchlen", _) => parsed.with_len = true,
                (b"minmatchlen", [least, rest @ ..]) => {
                    // A negative minimum has no effect, like zero.
                    parsed.least = usize::try_from(number::integer(least)?).unwrap_or(0);
                    options = rest;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        if parsed.len && parsed.idx {
            return Err(Error::new("ERR If you want both the length and indexes, please just use IDX."));
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::part;

    #[test]
    fn ends_of_parts() {
        let value = b"hello";
        for (start, end, expected) in [
            (0, -1, "hello"),
            (1, 3, "ell"),
            (-3, -1, "llo"),
            (-100, 100, "hello"),
            (3, 1, ""),
            (-1, -3, ""),
            (-6, -7, ""),
            (5, 10, ""),
            (4, i64::MAX, "o"),
            (i64::MIN, i64::MIN, "h"),
            (i64::MIN, i64::MAX, "hello"),
            (i64::MAX, i64::MAX, ""),
        ] {
            assert_eq!(part(value, start, end), expected.as_bytes(), "{start} {end}");
        }
        assert_eq!(part(b"", 0, -1), b"");
        assert_eq!(part(b"", -5, -3), b"");
    }
}
