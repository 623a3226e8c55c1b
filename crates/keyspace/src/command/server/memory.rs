//! MEMORY USAGE: the memory of a key.

use super::{Command, Work, key, number, read};
use crate::{Args, Error, Outcome, Reader, Sink};

/// MEMORY USAGE.
pub const USAGE: Command = read("memory|usage", -3, usage)
    .keys(&[key(2, "RO")])
    .work(Work::Constant)
    .usage("key [SAMPLES count]")
    .about("server", "4.0.0", "Returns a key's size in bytes");

/// The bytes that the key adds to the accounted memory, the same on every replica.
fn usage(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut options = &args[3..];
    while let [option, rest @ ..] = options {
        let [samples, rest @ ..] = rest else { return Err(Error::SYNTAX) };
        if !option.eq_ignore_ascii_case(b"samples") {
            return Err(Error::SYNTAX);
        }
        // A string has no elements to sample, so the number is only checked.
        if number::integer(samples)? < 0 {
            return Err(Error::SYNTAX);
        }
        options = rest;
    }
    match reader.peek(args[2]) {
        Some(record) => out.int(
            i64::try_from(record.used_memory(args[2], reader.keyspace().rules.level)).unwrap_or(i64::MAX),
        ),
        None => out.null(),
    }
    Ok(())
}
