//! The reads that only the coordinator sends. They have no rows, so nothing but an overlay can run them.

use super::slot_queries::SlotQuery;
use super::workspace::Workspace;
use crate::command::integer;
use crate::command::sorted_set::combine::{member_count, narrowed};
use crate::cross_slot::call::{Fault, Reply};
use crate::cross_slot::copies::{Copies, PLACEHOLDER, export, import_bytes, stored};
use crate::cross_slot::recording::Recorder;
use crate::value::{ValueRef, portable};
use crate::{Args, Reader, Seen, Sink, Watched, lookup};

/// `watch-check watched`: replies with 1 if the [packed](Watched::pack) key is unchanged, and otherwise with 0.
pub(in crate::cross_slot) const CHECK_WATCH: &[u8] = b"watch-check";
/// `value-fetch key`: replies with the [portable] value, or with null.
pub(in crate::cross_slot) const FETCH: &[u8] = b"value-fetch";
/// `value-probe key`: replies with 1 if the key exists, and otherwise with 0.
pub(in crate::cross_slot) const PROBE: &[u8] = b"value-probe";
/// `value-copy key max-bytes`: replies with a [`Copied`]. This query and the next two are from level 5.
pub(in crate::cross_slot) const COPY: &[u8] = b"value-copy";
/// `value-narrow key length value`: replies with a portable [part](narrowed) of a set or sorted set, or with the
/// placeholder for any other type.
pub(in crate::cross_slot) const NARROW: &[u8] = b"value-narrow";
/// `value-run key count [key value]… command…`: [evaluates](Copies::evaluate) the command on the first key and on so
/// many copies of others.
pub(in crate::cross_slot) const RUN: &[u8] = b"value-run";

/// Encoding this many bytes of a value takes about as long as the work on one element.
const BYTES_PER_WORK: usize = 32;

pub(super) enum Query<'a> {
    CheckWatch(Watched),
    Fetch(&'a [u8]),
    Probe(&'a [u8]),
    Copy {
        key: &'a [u8],
        max_bytes: usize,
    },
    Narrow {
        key: &'a [u8],
        len: usize,
        other: &'a [u8],
    },
    /// The command begins at the argument `command_at`.
    Run {
        key: &'a [u8],
        command_at: usize,
    },
    Slots(SlotQuery),
}

/// What a key's owner tells about it.
pub(in crate::cross_slot) struct Copied<'a> {
    /// The time of its slot.
    pub(in crate::cross_slot) wall_ms: u64,
    /// 0 if it is absent.
    pub(in crate::cross_slot) bytes: usize,
    /// 0 unless it is a set or a sorted set.
    pub(in crate::cross_slot) members: usize,
    /// `None` if it is absent or too large.
    pub(in crate::cross_slot) value: Option<&'a [u8]>,
}

impl<'a> Copied<'a> {
    pub(in crate::cross_slot) fn of(reply: &'a Reply) -> Result<Copied<'a>, Fault> {
        let mut items = reply.items()?;
        Ok(Copied {
            wall_ms: items.number()?,
            bytes: items.count()?,
            members: items.count()?,
            value: items.text_or_null()?,
        })
    }
}

impl<'a> Query<'a> {
    pub(super) fn parse(args: &[&'a [u8]]) -> Option<Query<'a>> {
        let number = |text: &[u8]| usize::try_from(integer(text).ok()?).ok();
        match *args {
            [CHECK_WATCH, mut packed] => Watched::unpack(&mut packed).ok().map(Query::CheckWatch),
            [FETCH, key] => Some(Query::Fetch(key)),
            [PROBE, key] => Some(Query::Probe(key)),
            [COPY, key, max_bytes] => Some(Query::Copy { key, max_bytes: number(max_bytes)? }),
            [NARROW, key, len, other] => Some(Query::Narrow { key, len: number(len)?, other }),
            [RUN, key, count, ..] => {
                let command_at =
                    number(count)?.checked_mul(2)?.checked_add(3).filter(|at| *at < args.len())?;
                Some(Query::Run { key, command_at })
            }
            _ => SlotQuery::parse(args).map(Query::Slots),
        }
    }

    pub(super) fn key(&self) -> Option<&'a [u8]> {
        match *self {
            Query::Fetch(key)
            | Query::Probe(key)
            | Query::Copy { key, .. }
            | Query::Narrow { key, .. }
            | Query::Run { key, .. } => Some(key),
            Query::CheckWatch(_) | Query::Slots(_) => None,
        }
    }

    /// Like [`Command::estimate`](crate::Command::estimate).
    pub(super) fn estimate(&self, args: Args<'_>, reader: &Reader<'_>) -> usize {
        let bytes = self.key().map_or(0, |key| reader.keyspace().size_of(0, key));
        match *self {
            Query::Fetch(_) => bytes / BYTES_PER_WORK,
            Query::Copy { max_bytes, .. } if bytes <= max_bytes => bytes / BYTES_PER_WORK,
            Query::Narrow { len, .. } => len,
            Query::Run { command_at, .. } => {
                let input_bytes: usize = args[..command_at].iter().map(|arg| arg.len()).sum();
                let inner = &args[command_at..];
                let Some(command) = lookup(inner[0]).filter(|row| row.check_arity(inner).is_ok()) else {
                    return 0;
                };
                let moved_bytes = if command.acl_categories().any(|it| it == "keyspace") { bytes } else { 0 };
                command
                    .estimate(inner, || reader.keyspace().reader(0, reader.now_ms(), reader.now_ms()))
                    .saturating_add((input_bytes + moved_bytes) / BYTES_PER_WORK)
            }
            _ => 0,
        }
    }

    /// `reader` reads the keyspace of the `workspace`.
    pub(super) fn answer(
        &self,
        args: Args<'_>,
        reader: &Reader<'_>,
        workspace: &Workspace,
        out: &mut Recorder,
    ) -> Result<(), Fault> {
        let keyspace = reader.keyspace();
        let memory = &workspace.memory;
        match *self {
            Query::CheckWatch(Watched { ref key, seen, .. }) => {
                // The keyspace itself has only the tombstones of the epoch.
                let at = keyspace.locate(key);
                let has_existed = matches!(seen, Seen::Absent(then)
                    if keyspace.tables(0).slot_deleted(at.slot) > then && workspace.tombstones.may_have(at.hash, then));
                out.int((!has_existed && reader.is_unchanged(key, seen)).into());
            }
            Query::Probe(key) => out.int(reader.peek(key).is_some().into()),
            Query::Fetch(key) => match stored(reader, key) {
                Some(record) => out.bulk(&export(reader, key, &record, memory)?.0),
                None => out.null(),
            },
            Query::Copy { key, max_bytes } => {
                let record = stored(reader, key);
                let bytes = record.as_ref().map_or(0, |record| record.content.size().max(1));
                out.int(keyspace.clock_offset().to_wall(reader.now_ms()).cast_signed());
                // The exact size of a small value may differ between its copies.
                out.count(if bytes <= max_bytes { bytes.min(1) } else { bytes });
                out.count(record.as_ref().map_or(0, |record| member_count(record.value)));
                match record.filter(|_| bytes <= max_bytes) {
                    Some(record) => out.bulk(&export(reader, key, &record, memory)?.0),
                    None => out.null(),
                }
            }
            Query::Narrow { key, len, other } => {
                let record = stored(reader, key).ok_or_else(Fault::malformed)?;
                let member_bytes = record.content.allocated() / member_count(record.value).max(1);
                /// The part exists as a list of members, as a value, and in its portable form.
                const COPIES: usize = 4;
                let part_bytes = len.min(member_count(record.value)) * member_bytes + import_bytes(other);
                let _held = memory.hold(COPIES * part_bytes)?;
                let other = portable::import(other, &keyspace.rules);
                let other = other.as_ref().map(|other| ValueRef::of(other.form, other.data.content()));
                match narrowed(record.value, other, len, &keyspace.rules) {
                    Some((form, data)) => {
                        out.bulk(&portable::encode(form, ValueRef::of(form, data.content()), None))
                    }
                    None => out.bulk(PLACEHOLDER),
                }
            }
            Query::Run { key, command_at } => {
                let inner = &args[command_at..];
                let command = lookup(inner[0]).ok_or_else(Fault::malformed)?.resolve(inner)?;
                command.check_arity(inner)?;
                let mut copies = Copies::new(keyspace, command, inner, memory);
                copies.share(reader, key)?;
                for input in args[3..command_at].chunks(2) {
                    copies.import(input[0], input[1])?;
                }
                copies.evaluate(out)?;
            }
            Query::Slots(_) => return Err(Fault::malformed()),
        }
        Ok(())
    }
}
