//! KEYS, SCAN, DBSIZE, RANDOMKEY and FLUSHDB, as calls on ranges of slots.

use super::run_without_keys;
use crate::command::generic::{SlotScan, pattern_slot};
use crate::command::routed;
use crate::cross_slot::Stop;
use crate::cross_slot::call::{Fault, Options, Reply};
use crate::cross_slot::caller::Caller;
use crate::cross_slot::overlay::slot_queries::{COUNT, KEYS, RANDOM, RandomKey, SCAN};
use crate::cross_slot::recording::{Item, Items};
use crate::cross_slot::refusals::{NEEDS_UPGRADE, unsupported};
use crate::{ArgVec, Args, Command, NullSink, Sink, Slot};
use std::ops::RangeInclusive;

/// A call of KEYS covers at most so many slots, which keeps its answer and its time small.
const SLOTS_PER_CALL: u16 = 256;
/// Each SCAN of a script costs a round trip, so its COUNT doubles up to this.
const SCRIPT_SCAN_COUNT: usize = 1000;

pub(super) fn run(
    caller: &mut Caller<'_>,
    command: &Command,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Result<(), Fault> {
    if !caller.has_new_queries() {
        return Err(Fault::fatal(NEEDS_UPGRADE));
    }
    run_without_keys(caller, command, args, &mut NullSink)?;
    if routed::KEYS.serves(command) {
        keys(caller, args[1], out)
    } else if routed::SCAN.serves(command) {
        scan(caller, args, out)
    } else if routed::DBSIZE.serves(command) {
        count_keys(caller, out)
    } else if routed::RANDOMKEY.serves(command) {
        random_key(caller, out)
    } else if routed::FLUSHDB.serves(command) {
        flush(caller, args, out)
    } else {
        Err(Fault::Command(unsupported(command)))
    }
}

/// The slots that may have keys with this pattern, in ranges that each have one owner.
fn ranges(caller: &Caller<'_>, pattern: Option<&[u8]>) -> Vec<RangeInclusive<Slot>> {
    match pattern.and_then(pattern_slot) {
        Some(slot) => vec![slot..=slot],
        None => caller.participants.slot_ranges(),
    }
}

fn ask(
    caller: &mut Caller<'_>,
    ranges: &[RangeInclusive<Slot>],
    query: Args<'_>,
) -> Result<Vec<Reply>, Fault> {
    caller.exchange(ranges.len(), |caller, index| {
        caller.call_on_slots(ranges[index].clone(), Options::NONE, query)
    })
}

fn ask_all(caller: &mut Caller<'_>, query: Args<'_>) -> Result<Vec<Reply>, Fault> {
    let ranges = ranges(caller, None);
    ask(caller, &ranges, query)
}

fn count_keys(caller: &mut Caller<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
    let replies = ask_all(caller, &[COUNT])?;
    out.count(replies.iter().map(|reply| reply.items()?.count()).sum::<Result<_, _>>()?);
    Ok(())
}

fn keys(caller: &mut Caller<'_>, pattern: &[u8], out: &mut dyn Sink) -> Result<(), Fault> {
    let mut pieces = Vec::new();
    for range in ranges(caller, Some(pattern)) {
        let last = range.end().number();
        for first in (range.start().number()..=last).step_by(SLOTS_PER_CALL.into()) {
            let ends = Slot::new(first).zip(Slot::new(last.min(first + SLOTS_PER_CALL - 1)));
            pieces.extend(ends.map(|(first, last)| first..=last));
        }
    }
    let replies = ask(caller, &pieces, &[KEYS, pattern])?;
    reply_with_names(caller, &replies, out)
}

fn scan(caller: &mut Caller<'_>, args: Args<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
    let scan = SlotScan::parse(args)?;
    let mut count = scan.count();
    if out.is_script() {
        count = count.max(caller.scan_count.saturating_mul(2).min(SCRIPT_SCAN_COUNT));
        caller.scan_count = count;
    }
    let mut replies = Vec::new();
    let mut cursor = 0;
    for range in ranges(caller, scan.pattern()) {
        let Some(first) = scan.first_slot().filter(|first| first <= range.end()) else { continue };
        let mut number = itoa::Buffer::new();
        let mut query = ArgVec::from(&[SCAN, number.format(count).as_bytes()]);
        query.extend(args);
        let call = caller.call_on_slots(first.max(*range.start())..=*range.end(), Options::NONE, &query);
        let [reply] = caller.exchange_all([call])?;
        let mut items = reply.items()?;
        while matches!(Items(items.0).next(), Some(Item::Bulk(_))) {
            items.next();
        }
        count = items.count()?;
        if count == 0 {
            cursor = items.number()?;
        }
        replies.push(reply);
        if count == 0 {
            break;
        }
    }
    out.array(2);
    out.bulk(itoa::Buffer::new().format(cursor).as_bytes());
    reply_with_names(caller, &replies, out)
}

/// Writes the bulk strings of all replies as one array.
fn reply_with_names(caller: &mut Caller<'_>, replies: &[Reply], out: &mut dyn Sink) -> Result<(), Fault> {
    let recordings: Vec<&[u8]> = replies.iter().map(Reply::recording).collect::<Result<_, _>>()?;
    let names = || {
        recordings.iter().flat_map(|recording| {
            let mut items = Items(recording);
            std::iter::from_fn(move || items.next_text())
        })
    };
    if let Some(mirror) = caller.mirror.as_mut().filter(|_| out.is_script()) {
        mirror.expect(|expected| names().for_each(|name| expected.bulk(name)));
    }
    out.array(names().count());
    names().for_each(|name| out.bulk(name));
    Ok(())
}

fn random_key(caller: &mut Caller<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
    let mut choice = RandomKey::new(caller.random.draw());
    for reply in ask_all(caller, &[RANDOM])? {
        let mut items = reply.items()?;
        let count = items.count()?;
        let key = items.text_or_null()?;
        choice.add(count, |_| key.map(<[u8]>::to_vec));
    }
    out.bulk_or_null(choice.chosen.as_deref());
    Ok(())
}

fn flush(caller: &mut Caller<'_>, args: Args<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
    // An overlay's flush leaves no trace for the WATCH of a later request.
    if !caller.terms.is_long {
        return Err(Fault::Stop(Stop::Outgrown));
    }
    let ranges = ranges(caller, None);
    let call = |caller: &mut Caller<'_>, index: usize| {
        let range = ranges[index].clone();
        let filter = format!("{}-{}", range.start(), range.end());
        caller.call_on_slots(range, Options::NONE, &routed::FLUSHDB.args(filter.as_bytes(), args))
    };
    caller.exchange_each(ranges.len(), call, |reply| reply.recording().map(drop).map_err(Fault::escalate))?;
    out.ok();
    Ok(())
}
