//! Splits a multi-key command by slot, and builds a command's reply from those of its parts.
//!
//! Splitting by shard would corrupt a slot migration, which assigns a write to the slot of its first key.

use super::Shards;
use super::reply::{self, Reply};
use kvorum_keyspace::cross_slot::KeyArgs;
use kvorum_keyspace::{Args, Command, Error, Flags, SLOTS, Slot};
use kvorum_resp::BufferMeter;
use std::time::Duration;
use tokio::time::Instant;

/// After this many attempts, the coordinator runs a split read.
const SPLIT_ATTEMPTS: u8 = 2;
/// A leader's clock may run faster than this one by one part in so many.
const CLOCK_RATE_MARGIN: u32 = 8;

/// Whether a command with keys in several slots may run as one part for each slot.
pub(super) fn is_splittable(command: &Command, args: Args<'_>) -> bool {
    let is_condition = |option: &&[u8]| {
        option
            .get(..2)
            .is_some_and(|start| start.eq_ignore_ascii_case(b"nx") || start.eq_ignore_ascii_case(b"xx"))
    };
    match command.name {
        "mget" | "mset" | "del" | "unlink" | "exists" | "touch" | "json.mget" | "json.mset" => true,
        // NX and XX concern all keys, so no part could decide them alone.
        "msetex" => KeyArgs::of(command, args).is_some_and(|keys| !keys.tail().iter().any(is_condition)),
        _ => false,
    }
}

/// Calls `part` with the command for each slot. Keys of one slot keep their order, duplicates included.
///
/// The command is WATCH or [splittable](is_splittable).
pub(super) fn by_slot(
    command: &Command,
    args: Args<'_>,
    mut part: impl FnMut(Slot, Args<'_>),
) -> Result<Merge, Error> {
    /// Each part repeats the options, so their size is limited. Valid ones are much shorter.
    const MAX_OPTION_BYTES: usize = 256;
    /// A JSON path can be long, so its copies in all parts share a limit.
    const MAX_REPEATED_BYTES: usize = MAX_OPTION_BYTES * SLOTS as usize;
    let keys = KeyArgs::of(command, args).ok_or_else(|| Error::wrong_arity(command.name))?;
    let option_bytes: usize = keys.tail().iter().map(|option| 1 + option.len()).sum();
    if command.name == "msetex" && option_bytes > MAX_OPTION_BYTES {
        return Err(Error::SYNTAX);
    }
    let positions = keys.by_slot();
    let groups = || positions.chunk_by(|a, b| a.slot == b.slot);
    if option_bytes > MAX_OPTION_BYTES && option_bytes > MAX_REPEATED_BYTES / groups().count().max(1) {
        return Err(Error::new("ERR the path length times the number of slots exceeds 4 MiB"));
    }
    let mut merge = match command.name {
        "mget" | "json.mget" => Merge::Interleave(vec![0; positions.len()]),
        "mset" | "msetex" => Merge::Same,
        "json.mset" => Merge::AllOk,
        _ if command.flags.has(Flags::WATCHES) => Merge::Same,
        _ => Merge::Sum,
    };
    for (number, group) in (0..).zip(groups()) {
        if let Merge::Interleave(sources) = &mut merge {
            for key in group {
                sources[key.index] = number;
            }
        }
        keys.with_subset(group, |args| part(group[0].slot, args));
    }
    Ok(merge)
}

/// How the replies to the parts of a command become one.
#[derive(Debug)]
pub(super) enum Merge {
    /// There is one part.
    Whole,
    /// All are equal.
    Same,
    /// OK if all are, otherwise the first other reply.
    AllOk,
    Sum,
    /// For each element of the result, the part whose next element it is.
    Interleave(Vec<u16>),
    /// There is one part, a transaction. These replies replace its elements with these indexes.
    Splice(Vec<(usize, Vec<u8>)>),
    /// The replies count only if they cannot show part of a transaction. An unused last part is the whole command.
    Validated(Box<SplitRead>),
}

/// The attempts of a split read below level 5, while `cross-slot` is on.
///
/// An attempt is valid if no part's slot has had a multi-slot write since the first part was sent. Then every
/// transaction that one part has seen was committed before any part ran.
#[derive(Debug)]
pub(super) struct SplitRead {
    merge: Merge,
    /// When the first part of this attempt was sent.
    started: Option<Instant>,
    is_disturbed: bool,
    failed_attempts: u8,
}

impl SplitRead {
    pub(super) fn on_send(&mut self) {
        self.started.get_or_insert_with(Instant::now);
    }

    pub(super) fn on_reply(&mut self, quiet_us: u64, now: Instant) {
        let elapsed = now - self.started.unwrap_or(now);
        self.is_disturbed |= Duration::from_micros(quiet_us) <= elapsed + elapsed / CLOCK_RATE_MARGIN;
    }

    pub(super) fn is_disturbed(&self) -> bool {
        self.is_disturbed
    }

    /// Discards this attempt. Returns whether the next one may be split too.
    pub(super) fn restart(&mut self) -> bool {
        self.failed_attempts += u8::from(self.started.take().is_some());
        self.is_disturbed = false;
        self.failed_attempts < SPLIT_ATTEMPTS
    }
}

impl Merge {
    /// Whether the command has a part for each slot.
    pub(super) fn is_split(&self) -> bool {
        !matches!(self, Merge::Whole | Merge::Splice(_))
    }

    /// The same merge, for a read that has to be validated.
    pub(super) fn validated(self) -> Merge {
        Merge::Validated(Box::new(SplitRead {
            merge: self,
            started: None,
            is_disturbed: false,
            failed_attempts: 0,
        }))
    }

    /// The reply to the whole command.
    pub(super) fn apply(&self, command: &Command, parts: &[Reply], shards: &impl Shards) -> Reply {
        reply::combine(parts, command.is_write(), |parts| match self {
            Merge::Whole | Merge::Same => reply::first(parts),
            Merge::AllOk => parts.iter().find(|part| part.encoded != "+OK\r\n").or(parts.first()).cloned(),
            Merge::Sum => reply::sum(parts),
            Merge::Interleave(sources) => interleave(sources, parts, shards.meter()),
            Merge::Validated(read) => Some(read.merge.apply(command, parts, shards)),
            // An aborted transaction has no elements.
            Merge::Splice(kept) => {
                splice(kept, &parts.first()?.encoded, shards.meter()).or_else(|| reply::first(parts))
            }
        })
    }

    /// Its memory.
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Merge::Whole | Merge::Same | Merge::AllOk | Merge::Sum => 0,
            Merge::Interleave(sources) => size_of_val(&sources[..]),
            Merge::Splice(kept) => kept.iter().map(|item| size_of_val(item) + item.1.len()).sum(),
            Merge::Validated(read) => size_of::<SplitRead>() + read.merge.size_bytes(),
        }
    }
}

fn interleave(sources: &[u16], parts: &[Reply], meter: Box<dyn BufferMeter>) -> Option<Reply> {
    let mut arrays: Vec<_> =
        parts.iter().map(|part| reply::elements(&part.encoded)).collect::<Option<_>>()?;
    let elements = sources.iter().map(|source| arrays[usize::from(*source)].next());
    reply::assemble(format!("*{}\r\n", sources.len()).as_bytes(), elements, reply::size_bytes(parts), meter)
}

fn splice(kept: &[(usize, Vec<u8>)], array: &[u8], meter: Box<dyn BufferMeter>) -> Option<Reply> {
    let head = format!("*{}\r\n", reply::header(b'*', array)?.0);
    let bytes = kept.iter().fold(array.len(), |bytes, (_, reply)| bytes + reply.len());
    let mut kept = kept.iter().peekable();
    let elements = reply::elements(array)?.enumerate().map(|(index, element)| {
        Some(kept.next_if(|(at, _)| *at == index).map_or(element, |(_, reply)| reply))
    });
    // The transaction has run, so its error must not be a definite one.
    reply::assemble(head.as_bytes(), elements, bytes, meter)
        .map(|reply| if reply.ran { reply } else { Reply::too_large() })
}
