//! CLUSTERSCAN: one scan over all shards, in slot order.
//!
//! A cursor is `fingerprint-{tag}-position`. Its hash tag routes it like a key to the current owner of its slot. A
//! step never passes a slot that the shard does not own, and all shards order keys by the same hash. So a scan
//! neither misses nor repeats a key across slot migrations and failovers.

use super::scan::{Cursor, ScanOptions, Scanned, scan_keys};
use crate::command::listing::{Listing, reply_strings};
use crate::command::{Command, Work, integer, key, read};
use crate::slot::hash_tag;
use crate::value::TYPE_NAMES;
use crate::{ArgVec, Args, Error, Feature, Outcome, Reader, SLOTS, Sink, Slot, slot_of};
use std::iter::successors;
use std::ops::Range;
use std::sync::LazyLock;

pub(super) const CLUSTERSCAN: Command = read("clusterscan", -2, clusterscan)
    .requires(Feature::Redis86)
    .keys(&[key(1, "not_key")])
    .keys_by(|args| if args.get(1).is_some_and(|cursor| *cursor != START) { 1..2 } else { 0..0 })
    .categories("keyspace")
    .tips("nondeterministic_output request_policy:special response_policy:special")
    .work(Work::SCANNED_KEYS)
    .usage("cursor:string [MATCH pattern] [COUNT count] [TYPE type] [SLOT slot]")
    .about("cluster", "9.1.0", "Scans the keys of all shards with a cursor");

/// The first and the last cursor. Every node answers it.
const START: &[u8] = b"0";
const POSITION_SHIFT: u32 = u64::BITS - Cursor::LONG_BITS;

/// The shortest alphanumeric hash tag of each slot.
static TAGS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let digits: Vec<u8> = (b'0'..=b'z').filter(u8::is_ascii_alphanumeric).collect();
    let base = digits.len();
    let mut tags = vec![Vec::new(); SLOTS.into()];
    for (skipped, count) in [(2, base), (1, base.pow(2)), (0, base.pow(3))] {
        for number in 0..count {
            let tag = [digits[number / base / base], digits[number / base % base], digits[number % base]];
            let known = &mut tags[slot_of(&tag[skipped..]).index()];
            if known.is_empty() {
                known.extend(&tag[skipped..]);
            }
        }
    }
    tags
});

fn clusterscan(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let owns = reader.context().owns.ok_or(Error::new("ERR This instance has cluster support disabled"))?;
    let (only_slot, options) = split_options(&args[2..])?;
    let options = ScanOptions::parse(&options, Scanned::Keys, reader.context())?;
    let slots = slot_range(only_slot, options.pattern.and_then(pattern_slot));
    let fingerprint = format!("{:08x}", reader.keyspace().hash.of(b"clusterscan") >> 32);
    let cursor = match args[1] {
        START => None,
        text => Some(parse_cursor(text, &fingerprint).ok_or(Error::new("ERR Invalid cursor"))?),
    };
    if cursor.zip(only_slot).is_some_and(|(cursor, slot)| cursor.slot != slot.number()) {
        return Err(Error::new("ERR Cursor slot mismatch with SLOT argument"));
    }
    let step = |found: &mut Listing<'_>| {
        let Some(cursor) = cursor.filter(|cursor| cursor.slot >= slots.start) else {
            return Some(Cursor { slot: slots.start, hash: 0 });
        };
        // Ownership is checked only as far as COUNT keys can reach.
        let mut occupied =
            successors(reader.next_slot(cursor.slot), |slot| reader.next_slot(slot.number() + 1));
        let end = occupied.nth(options.count).map_or(SLOTS, Slot::number).min(slots.end);
        let foreign = (cursor.slot..end).find(|slot| !Slot::new(*slot).is_some_and(owns));
        let next =
            scan_keys(reader, cursor, foreign.unwrap_or(end), Cursor::LONG_BITS, &options, &mut |key| {
                found.push(key)
            });
        (next != 0)
            .then_some(Cursor { slot: (next >> Cursor::LONG_BITS) as u16, hash: next << POSITION_SHIFT })
    };
    let search = |found: &mut Listing<'_>| {
        let next = step(found).filter(|next| slots.contains(&next.slot));
        Some(next.map_or_else(|| "0".to_owned(), |next| format_cursor(next, &fingerprint)))
    };
    reply_strings(search, out);
    Ok(())
}

/// Separates SLOT from the options of SCAN, and checks TYPE.
fn split_options(options: Args<'_>) -> Result<(Option<Slot>, ArgVec<'_>), Error> {
    let mut slot = None;
    let mut others = ArgVec::new();
    for option in options.chunks(2) {
        let is = |name: &str| option[0].eq_ignore_ascii_case(name.as_bytes());
        match option {
            [_, _] if is("slot") && slot.is_some() => {
                return Err(Error::new("ERR SLOT option can only be specified once"));
            }
            [_, number] if is("slot") => {
                let parsed = integer(number).ok().and_then(|number| Slot::new(number.try_into().ok()?));
                slot = Some(parsed.ok_or(Error::new("ERR Invalid or out of range slot"))?);
            }
            [_, name]
                if is("type") && !TYPE_NAMES.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes())) =>
            {
                return Err(Error::quoting("ERR unknown type name '", name, "'"));
            }
            _ => others.extend(option),
        }
    }
    Ok((slot, others))
}

/// The slot of all keys that match a pattern, if they have only one.
pub(crate) fn pattern_slot(pattern: &[u8]) -> Option<Slot> {
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next()?;
    (literal == pattern || hash_tag(literal) != literal).then(|| slot_of(literal))
}

fn slot_range(of_option: Option<Slot>, of_pattern: Option<Slot>) -> Range<u16> {
    match (of_option, of_pattern) {
        (Some(one), Some(other)) if one != other => 0..0,
        (Some(slot), _) | (_, Some(slot)) => slot.number()..slot.number() + 1,
        (None, None) => 0..SLOTS,
    }
}

/// A cursor of a cluster with another key order restarts its slot.
fn parse_cursor(text: &[u8], fingerprint: &str) -> Option<Cursor> {
    let (origin, rest) = std::str::from_utf8(text).ok()?.split_once("-{")?;
    let position: u64 = rest.split_once("}-")?.1.parse().ok()?;
    let hash = if origin == fingerprint { position.checked_mul(1 << POSITION_SHIFT)? } else { 0 };
    Some(Cursor { slot: slot_of(text).number(), hash })
}

fn format_cursor(cursor: Cursor, fingerprint: &str) -> String {
    let tag = TAGS[usize::from(cursor.slot)].escape_ascii();
    match cursor.hash >> POSITION_SHIFT {
        0 => format!("0-{{{tag}}}-0"),
        position => format!("{fingerprint}-{{{tag}}}-{position}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cursor_routes_to_its_slot_and_keeps_its_position_in_its_own_cluster() {
        for slot in 0..SLOTS {
            let cursor = Cursor { slot, hash: u64::MAX << POSITION_SHIFT };
            let text = format_cursor(cursor, "ours");
            assert_eq!(parse_cursor(text.as_bytes(), "ours"), Some(cursor));
            assert_eq!(parse_cursor(text.as_bytes(), "theirs"), Some(Cursor { slot, hash: 0 }));
        }
    }

    #[test]
    fn only_a_literal_hash_tag_or_key_restricts_a_pattern_to_a_slot() {
        for pattern in ["b", "{b}*", "a{b}?{c}"] {
            assert_eq!(pattern_slot(pattern.as_bytes()), Some(slot_of(b"b")), "{pattern}");
        }
        for pattern in ["b*", "*{b}", "{b*}", "{}{b}*", "{[ab]}", "\\{b}"] {
            assert_eq!(pattern_slot(pattern.as_bytes()), None, "{pattern}");
        }
    }
}
