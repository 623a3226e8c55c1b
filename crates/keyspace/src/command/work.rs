//! Estimates how long a command will take, before it runs.
//!
//! The server runs a long command aside, so that other shards go on. That costs some tens of microseconds, which is too much for every command.
//! Work is counted in elements. An estimate may be too high; it never changes a reply or the data.

use super::{Command, number};
use crate::{
    Args, Feature, FeatureLevel, Reader,
    value::{Content, Fields, ValueRef},
};

/// Work that takes a few milliseconds at most. More than this is long.
pub const SHORT: usize = 10_000;

/// Copying this many bytes takes about as long as the work on one element.
pub const BYTES: usize = 256;

/// The quantity that the time of a command grows with, beside the number of its arguments.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// Nothing else. The default with the flag `fast`.
    Constant,
    /// All elements of its keys. The default of other commands.
    Values,
    /// For each key, the number of elements that the function finds in the value and the arguments; all of them for `None`.
    Part(fn(ValueRef<'_>, Args<'_>) -> Option<usize>),
    /// The result of the function.
    Other(fn(&Reader<'_>, Args<'_>) -> usize),
}

impl Command {
    /// The work of the command on these data. `args` must fit its arity. `reader` is called only when the work depends on the data.
    #[inline]
    pub fn estimate<'a>(&self, args: Args<'_>, reader: impl FnOnce() -> Reader<'a>) -> usize {
        match self.work {
            _ if args.len() > SHORT => args.len(),
            Work::Constant => 0,
            _ => self.estimate_on(&reader(), args),
        }
    }

    /// The part of the work that depends on the data.
    pub(super) fn estimate_on(&self, reader: &Reader<'_>, args: Args<'_>) -> usize {
        let part = match self.work {
            Work::Constant => return 0,
            Work::Other(estimate) => return estimate(reader, args),
            Work::Values => |_: ValueRef<'_>, _: Args<'_>| None,
            Work::Part(part) => part,
        };
        let mut work = 0;
        self.for_each_key(args, &mut |key| work += of_key(reader, key, |value| part(value, args)));
        work
    }
}

/// The work on a part of a key's value. Long elements count several times.
fn of_key(reader: &Reader<'_>, key: &[u8], part: impl FnOnce(ValueRef<'_>) -> Option<usize>) -> usize {
    let Some(record) = reader.peek(key) else { return 0 };
    let of_bytes = record.content.size() / BYTES;
    let len = match record.content {
        Content::Flat(_) => return of_bytes,
        Content::LeafHash(leaf) => leaf.len().max(1),
        Content::Large(large) => large.len().max(1),
    };
    part(record.value).map_or(len, |part| part.min(len)) * (1 + of_bytes / len)
}

/// About the size of a key's string, or of an average element of its collection.
pub fn element_bytes(reader: &Reader<'_>, key: &[u8]) -> usize {
    of_key(reader, key, |_| Some(1)) * BYTES
}

impl Work {
    /// The command is always long.
    pub(super) const LONG: Work = Work::Other(|_, _| usize::MAX);

    /// As many elements as the argument behind the key says, or one. They may repeat.
    pub(super) const COUNT_BEHIND_KEY: Work =
        Work::Other(|_, args| args.get(2).and_then(|count| magnitude(count)).unwrap_or(0));

    /// As many elements as the argument behind the key says, or one. Only a large number makes it necessary to look at the value.
    pub(super) const POPPED: Work =
        Work::Other(|reader, args| match args.get(2).and_then(|count| magnitude(count)) {
            Some(count) if count > SHORT => of_key(reader, args[1], |_| Some(count)),
            count => count.unwrap_or(0),
        });

    /// As many fields as the argument behind the key says, and all expired ones.
    pub(super) const RANDOM_FIELDS: Work = Work::Other(|reader, args| {
        let expired =
            reader.peek(args[1]).and_then(|record| record.value.hash().ok()).map_or(0, Fields::expired);
        expired.saturating_add(args.get(2).and_then(|count| magnitude(count)).unwrap_or(0))
    });

    /// The expired keys, which the command may have to skip.
    pub(super) const EXPIRED_KEYS: Work = Work::Other(|reader, _| reader.expired_keys(SHORT + 1));

    /// As many keys as the option COUNT says. Below the level at which expired ones count there, those too.
    pub(super) const SCANNED_KEYS: Work = Work::Other(|reader, args| {
        let counts_expired = reader.keyspace().rules.level.supports(Feature::ScanCountsExpired);
        let skipped = if counts_expired { 0 } else { reader.expired_keys(SHORT + 1) };
        skipped + count_option(args).unwrap_or(0).min(reader.len())
    });

    /// As many elements as the option COUNT says, or a few.
    pub(super) const COUNT_OR_FEW: Work = Work::Part(|_, args| count_option(args).or(Some(0)));

    /// As many elements as the option COUNT says, or all.
    pub(super) const COUNT_OR_ALL: Work = Work::Part(|_, args| count_option(args).filter(|count| *count > 0));
}

/// The work of extending the string under a key to `end` bytes.
pub(super) fn of_extension(reader: &Reader<'_>, key: &[u8], end: Option<usize>) -> usize {
    /// For a shorter string, the look-up would cost more than the work.
    const SHORT_BYTES: usize = 64 << 10;
    let end = end.filter(|end| *end > SHORT_BYTES);
    end.map_or(0, |end| end.saturating_sub(reader.keyspace().size_of(reader.db(), key)) / BYTES)
}

/// The number behind the word COUNT.
pub(super) fn count_option(args: Args<'_>) -> Option<usize> {
    args.windows(2)
        .filter(|pair| pair[0].eq_ignore_ascii_case(b"count"))
        .filter_map(|pair| magnitude(pair[1]))
        .max()
}

pub(super) fn magnitude(text: &[u8]) -> Option<usize> {
    usize::try_from(number::parse(text)?.unsigned_abs()).ok()
}
