//! Commands on whole databases, restricted to a set of slots.

use super::checked_inner;
use crate::command::{generic, server::check_flush_mode};
use crate::{Args, Command, Error, Flags, Outcome, Reader, SLOTS, Sink, Slot, Writer, placement_slot};
use std::ops::Range;

/// Whether a command finds its keys itself, so that its result on one of several shards is partial.
pub fn covers_all_keys(command: &Command) -> bool {
    command.flags.has(Flags::SEARCHES) || command.flags.has(Flags::ALL_KEYS)
}

/// Ascending, disjoint ranges of slot numbers.
pub(in crate::command) struct SlotFilter(Vec<Range<u16>>);

impl SlotFilter {
    fn parse(text: &[u8]) -> Result<SlotFilter, Error> {
        const INVALID: Error = Error::new("ERR invalid slot filter");
        let number = |text: &str| text.parse::<u16>().ok().filter(|number| *number < SLOTS).ok_or(INVALID);
        let mut ranges: Vec<Range<u16>> = Vec::new();
        for word in std::str::from_utf8(text).map_err(|_| INVALID)?.split_ascii_whitespace() {
            let (first, last) = word.split_once('-').unwrap_or((word, word));
            let range = number(first)?..number(last)? + 1;
            if range.is_empty() || ranges.last().is_some_and(|before| before.end > range.start) {
                return Err(INVALID);
            }
            ranges.push(range);
        }
        Ok(SlotFilter(ranges))
    }

    /// The end of the range that has this slot number, or the number itself if none has it.
    pub(in crate::command) fn end_from(&self, number: u16) -> u16 {
        let range = self.0.get(self.0.partition_point(|range| range.end <= number));
        range.filter(|range| range.start <= number).map_or(number, |range| range.end)
    }

    fn contains(&self, slot: Slot) -> bool {
        self.end_from(slot.number()) > slot.number()
    }
}

pub(super) fn dbsize(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    checked_inner(args)?;
    let slots = SlotFilter::parse(args[1])?.0.into_iter().flatten().filter_map(Slot::new);
    out.count(slots.map(|slot| reader.keyspace().count_in_slot(reader.db(), slot)).sum());
    Ok(())
}

pub(super) fn keys(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let filter = SlotFilter::parse(args[1])?;
    generic::keys_in(reader, checked_inner(args)?[1], &|slot| filter.contains(slot), out);
    Ok(())
}

pub(super) fn scan(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    generic::scan_in(reader, checked_inner(args)?, Some(&SlotFilter::parse(args[1])?), out)
}

pub(super) fn randomkey(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    checked_inner(args)?;
    let key = reader.random_key();
    out.array(3);
    out.bulk_or_null(key.as_deref());
    out.count(key.map_or(0, |_| reader.len()));
    out.int((reader.draw() >> 1).cast_signed());
    Ok(())
}

pub(super) fn flushdb(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let db = writer.db();
    flush(writer, db..db + 1, args, out)
}

pub(super) fn flushall(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let databases = writer.databases();
    flush(writer, 0..databases, args, out)
}

fn flush(writer: &mut Writer<'_>, databases: Range<u16>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_flush_mode(checked_inner(args)?)?;
    let filter = SlotFilter::parse(args[1])?;
    let event = if databases == (writer.db()..writer.db() + 1) { "flushdb" } else { "flushall" };
    for db in databases {
        writer.flush_slots(db, &|slot| filter.contains(placement_slot(db, slot)));
    }
    writer.notify(event, b"");
    out.ok();
    Ok(())
}
