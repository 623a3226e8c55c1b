//! Changes that depend on the value of the key: SET's comparing options, DELEX, DIGEST and DELIFEQ.
//!
//! DELIFEQ comes from Valkey 9, the others from Redis 8.4.

use crate::argv::lowercase;
use crate::{Args, Error, Outcome, Reader, Record, Sink, Writer};
use twox_hash::XxHash3_64;

/// A value, or the digest of a value, to compare a key's value with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison<'a> {
    with: &'a [u8],
    digest: bool,
    /// The change is made when they differ.
    negated: bool,
}

impl<'a> Comparison<'a> {
    pub(super) fn is_option(name: &[u8]) -> bool {
        Comparison::of_option(name, b"").is_some()
    }

    /// The comparison that an option asks for.
    pub(super) fn of_option(name: &[u8], with: &'a [u8]) -> Option<Comparison<'a>> {
        let (digest, negated) = match lowercase(name).as_slice() {
            b"ifeq" => (false, false),
            b"ifne" => (false, true),
            b"ifdeq" => (true, false),
            b"ifdne" => (true, true),
            _ => return None,
        };
        Some(Comparison { with, digest, negated })
    }

    /// Whether both come from the same option.
    pub(super) fn has_kind_of(&self, other: &Comparison<'_>) -> bool {
        (self.digest, self.negated) == (other.digest, other.negated)
    }

    /// Whether the change is to be made. An absent key has no value: it equals nothing and differs from everything.
    pub(super) fn holds(&self, record: Option<&Record<'_>>) -> Result<bool, Error> {
        let Some(record) = record else { return Ok(self.negated) };
        let value = record.value.string()?;
        let equal = if self.digest {
            if self.with.len() != DIGEST_LEN {
                return Err(Error::new("ERR must be exactly 16 hexadecimal characters"));
            }
            digest_of(value).as_bytes().eq_ignore_ascii_case(self.with)
        } else {
            value == self.with
        };
        Ok(equal != self.negated)
    }
}

const DIGEST_LEN: usize = 16;

/// XXH3 with 64 bits, in hexadecimal digits.
fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", XxHash3_64::oneshot(value))
}

pub(super) fn digest(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    match reader.get(args[1]) {
        Some(record) => out.bulk(digest_of(record.value.string()?).as_bytes()),
        None => out.null(),
    }
    Ok(())
}

pub(super) fn delex_access(args: Args<'_>) -> &'static str {
    if args.iter().skip(2).any(|option| Comparison::is_option(option)) { "RW delete" } else { "RM delete" }
}

pub(super) fn delex(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let follows_8_6 = writer.rules().follows_8_6();
    let removed = match *args {
        [_, _] => writer.remove(key),
        [_, _, option, with] => match writer.read(key) {
            None => false,
            Some(record) if follows_8_6 && record.value.string().is_err() => {
                return Err(Error::new("ERR Key should be of string type if conditions are specified"));
            }
            Some(record) => {
                let comparison = Comparison::of_option(option, with)
                    .ok_or(Error::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?;
                comparison.holds(Some(&record))? && writer.remove(key)
            }
        },
        _ => return Err(Error::wrong_arity("delex")),
    };
    out.int(i64::from(removed));
    Ok(())
}

pub(super) fn delifeq(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let equal = match writer.get(key) {
        Some(record) => record.value.string()? == args[2],
        None => false,
    };
    out.int(i64::from(equal && writer.remove(key)));
    Ok(())
}
