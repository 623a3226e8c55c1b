//! The commands of RedisBloom, with its replies and error texts. Like the module, they send no keyspace notifications.

pub(super) mod bloom;
pub(super) mod count_min;
pub(super) mod cuckoo;
mod filter;
mod sketch;
pub(super) mod t_digest;
pub(super) mod top_k;

use super::modules::Family;
use super::series::{unsigned, wrong_arity};
use super::{Command, ReadFn, WriteFn};
use crate::{Error, Sink};

const TOO_LARGE: Error = Error::new("ERR value would exceed the size limit of 500 MiB");

const fn reads(family: Family, name: &'static str, arity: i8, run: ReadFn, summary: &'static str) -> Command {
    family.read(name, arity, run, summary).flags("terse_keys")
}

const fn writes(
    family: Family,
    name: &'static str,
    arity: i8,
    run: WriteFn,
    summary: &'static str,
) -> Command {
    family.write(name, arity, run, summary).flags("terse_keys")
}

/// Replies with a counter, which saturates at the largest RESP integer.
fn count(out: &mut dyn Sink, count: u64) {
    out.int(i64::try_from(count).unwrap_or(i64::MAX));
}

/// Replies with a map of counters.
fn info(out: &mut dyn Sink, fields: &[(&str, u64)]) {
    out.map(fields.len());
    for (name, value) in fields {
        out.simple(name);
        count(out, *value);
    }
}
