//! Listing keys: KEYS, RANDOMKEY and SCAN.

use super::number;
use crate::command::listing::{Listing, reply_strings};
use crate::command::routed::SlotFilter;
use crate::reply::error::until_zero;
use crate::{
    Args, Context, Error, Feature, FeatureLevel, Outcome, Reader, Record, SLOTS, Sink, Slot, value::ScanStep,
};
use std::ops::ControlFlow;

pub(super) fn keys(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    keys_in(reader, args[1], &|_| true, out);
    Ok(())
}

/// KEYS for the slots that `wants` accepts.
pub(in crate::command) fn keys_in(
    reader: &Reader<'_>,
    pattern: &[u8],
    wants: &dyn Fn(Slot) -> bool,
    out: &mut dyn Sink,
) {
    let search = |found: &mut Listing<'_>| {
        let mut from = 0;
        while let Some(slot) = reader.next_slot(from) {
            from = slot.number() + 1;
            if wants(slot) {
                reader.visit_matches(slot, pattern, &mut |key| found.push(key));
            }
        }
        None::<u64>
    };
    reply_strings(search, out);
}

pub(super) fn randomkey(reader: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.bulk_or_null(reader.random_key().as_deref());
    Ok(())
}

/// The highest cursor that a signed integer of 32 bits holds.
const SHORT: u64 = i32::MAX as u64;

/// A short cursor of a collection has the first bits of a hash, and then this byte. So nearly all cursors of level 1, which are whole hashes,
/// keep their meaning after an upgrade.
const MARK: u8 = 0xa5;
const IGNORED_BITS: u32 = u8::BITS + 1;

/// Whether cursors are at most [`SHORT`]. Scripts in logs of level 1 depend on the longer ones.
fn has_short_cursors(reader: &Reader<'_>) -> bool {
    reader.keyspace().rules.level.supports(Feature::ShortCursors)
}

/// HSCAN, SSCAN and ZSCAN; `of` decides about the options. `scan` adds the elements of a step, and returns the hash of the next one.
pub(in crate::command) fn scan_elements<'a, C: Copy>(
    (reader, args, of): (&'a Reader<'_>, Args<'_>, Scanned),
    collection: impl FnOnce(Record<'a>) -> Result<C, Error>,
    out: &mut dyn Sink,
    scan: impl Fn(C, ScanStep, &ScanOptions<'_>, &mut Listing<'_>) -> u64,
) -> Outcome {
    let cursor = cursor_number(cursor_text(reader, args[2]))?;
    let Some(collection) = reader.get(args[1]).map(collection).transpose()? else {
        reply_strings(|_| Some(0), out);
        return Ok(());
    };
    let options = options(reader, &args[3..], of)?;
    let is_short = has_short_cursors(reader);
    let from = match is_short && cursor <= SHORT && cursor as u8 == MARK {
        true => cursor >> u8::BITS << IGNORED_BITS,
        false => cursor,
    };
    let ignored_bits = if is_short { IGNORED_BITS } else { 0 };
    let search = |found: &mut Listing<'_>| {
        let next = scan(collection, ScanStep { from, count: options.count, ignored_bits }, &options, found);
        Some(if is_short && next != 0 { next >> IGNORED_BITS << u8::BITS | u64::from(MARK) } else { next })
    };
    reply_strings(search, out);
    Ok(())
}

pub(super) fn scan(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    scan_in(reader, args, None, out)
}

/// The slot at which a SCAN cursor continues; `None` for an invalid cursor, or one behind the last slot.
pub fn cursor_slot(cursor: &[u8]) -> Option<Slot> {
    Slot::new(Cursor::parse(without_indent(cursor), Cursor::SHORT_BITS).ok()?.slot)
}

/// SCAN, which stops at the first slot that the filter lacks.
pub(in crate::command) fn scan_in(
    reader: &Reader<'_>,
    args: Args<'_>,
    filter: Option<&SlotFilter>,
    out: &mut dyn Sink,
) -> Outcome {
    let bits = if has_short_cursors(reader) { Cursor::SHORT_BITS } else { Cursor::LONG_BITS };
    let cursor = Cursor::parse(cursor_text(reader, args[1]), bits)?;
    let options = options(reader, &args[2..], Scanned::Keys)?;
    let end_slot = filter.map_or(SLOTS, |filter| filter.end_from(cursor.slot));
    reply_strings(
        |found| Some(scan_keys(reader, cursor, end_slot, bits, &options, &mut |key| found.push(key))),
        out,
    );
    Ok(())
}

/// Adds the keys of one step of SCAN. Returns the number of the next cursor, with this many `bits` of the hash.
pub(super) fn scan_keys(
    reader: &Reader<'_>,
    cursor: Cursor,
    end_slot: u16,
    bits: u32,
    options: &ScanOptions<'_>,
    found: &mut dyn FnMut(&[u8]),
) -> u64 {
    let next_slot = |from| reader.next_slot(from).filter(|slot| slot.number() < end_slot);
    let counts_expired = reader.keyspace().rules.level.supports(Feature::ScanCountsExpired);
    let mut examined = 0usize;
    let mut next = None;
    let mut from = cursor;
    while let Some(slot) = next_slot(from.slot) {
        let first = if slot.number() == from.slot { from.hash } else { 0 };
        // Keys with the same prefix are returned together, because the cursor cannot point between them.
        let mut last_prefix = None;
        reader.visit_slot(slot, first, &mut |hash, key, record| {
            if record.is_none() && !counts_expired {
                return true;
            }
            let prefix = hash >> (u64::BITS - bits);
            if examined >= options.count && last_prefix != Some(prefix) {
                next = Some(Cursor { slot: slot.number(), hash });
                return false;
            }
            last_prefix = Some(prefix);
            examined += 1;
            if record.is_some_and(|record| options.accepts(key, record)) {
                found(key);
            }
            true
        });
        if next.is_some() {
            break;
        }
        from = Cursor { slot: slot.number() + 1, hash: 0 };
        if examined >= options.count {
            next = next_slot(from.slot).map(|slot| Cursor { slot: slot.number(), hash: 0 });
            break;
        }
    }
    let elsewhere = (end_slot < SLOTS).then_some(Cursor { slot: end_slot, hash: 0 });
    next.or(elsewhere).map_or(0, |next| next.number(bits))
}

/// One step of SCAN that visits its slots one by one.
pub(crate) struct SlotScan<'a> {
    cursor: Cursor,
    options: ScanOptions<'a>,
}

impl<'a> SlotScan<'a> {
    /// Parses the arguments of SCAN.
    pub(crate) fn parse(args: Args<'a>) -> Result<SlotScan<'a>, Error> {
        let cursor = Cursor::parse(without_indent(args[1]), Cursor::SHORT_BITS)?;
        let options = ScanOptions::parse(&args[2..], Scanned::Keys, Context::default())?;
        Ok(SlotScan { cursor, options })
    }

    /// `None` if the cursor is behind the last slot.
    pub(crate) fn first_slot(&self) -> Option<Slot> {
        Slot::new(self.cursor.slot)
    }

    pub(crate) fn pattern(&self) -> Option<&'a [u8]> {
        self.options.pattern
    }

    /// The number of keys that it has yet to examine.
    pub(crate) fn count(&self) -> usize {
        self.options.count
    }

    /// Replaces COUNT.
    pub(crate) fn set_count(&mut self, count: usize) {
        self.options.count = count;
    }

    /// Examines a slot, which must not precede the cursor. Breaks when the step is complete.
    pub(crate) fn visit(
        &mut self,
        reader: &Reader<'_>,
        slot: Slot,
        found: &mut dyn FnMut(&[u8]),
    ) -> ControlFlow<()> {
        let hash = if slot.number() == self.cursor.slot { self.cursor.hash } else { 0 };
        let from = Cursor { slot: slot.number(), hash };
        let next = scan_keys(reader, from, slot.number() + 1, Cursor::SHORT_BITS, &self.options, found);
        self.cursor = Cursor::of_number(next, Cursor::SHORT_BITS);
        // A step that stops inside the slot has examined all the keys that it may, and the slot has more.
        self.options.count =
            self.options.count.saturating_sub(reader.keyspace().count_in_slot(reader.db(), slot));
        if self.options.count == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// The cursor behind the visited slots.
    pub(crate) fn next_cursor(&self) -> u64 {
        self.cursor.number(Cursor::SHORT_BITS)
    }
}

/// A position in (slot, hash) order: all keys before it have been returned, the others have not.
///
/// The order depends only on the keys and the cluster's seed, so a cursor stays valid while tables grow and after a
/// failover. Its number consists of the slot and the first bits of the hash. Zero is the start and, in a reply, the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Cursor {
    pub(super) slot: u16,
    pub(super) hash: u64,
}

impl Cursor {
    /// Bits of the hash in a number that is at most [`SHORT`].
    const SHORT_BITS: u32 = SHORT.count_ones() - SLOTS.ilog2();
    /// Bits of the hash in a number that a double holds exactly.
    pub(super) const LONG_BITS: u32 = f64::MANTISSA_DIGITS - SLOTS.ilog2();

    fn number(self, bits: u32) -> u64 {
        u64::from(self.slot) << bits | self.hash >> (u64::BITS - bits)
    }

    /// A slot number that is too high stands for a position after the last key.
    fn parse(text: &[u8], bits: u32) -> Result<Cursor, Error> {
        let number = cursor_number(text)?;
        // The scan may have begun before an upgrade.
        let bits = if number > SHORT { Cursor::LONG_BITS } else { bits };
        Ok(Cursor::of_number(number, bits))
    }

    fn of_number(number: u64, bits: u32) -> Cursor {
        Cursor { slot: u16::try_from(number >> bits).unwrap_or(u16::MAX), hash: number << (u64::BITS - bits) }
    }
}

/// A cursor argument, which may begin with whitespace from level 3 on.
fn cursor_text<'a>(reader: &Reader<'_>, text: &'a [u8]) -> &'a [u8] {
    if reader.keyspace().rules.follows_8_6() { without_indent(text) } else { text }
}

/// Whitespace alone stays, because an empty cursor is valid.
fn without_indent(text: &[u8]) -> &[u8] {
    Some(text.trim_ascii_start()).filter(|rest| !rest.is_empty()).unwrap_or(text)
}

/// Reads the number of a cursor as C's `strtoul` does, because that is what Redis accepts.
fn cursor_number(text: &[u8]) -> Result<u64, Error> {
    const INVALID: Error = Error::new("ERR invalid cursor");
    // `strtoul` stops at a zero byte and ignores the rest.
    let text = until_zero(text);
    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if !digits.iter().all(u8::is_ascii_digit) || digits.is_empty() && !text.is_empty() {
        return Err(INVALID);
    }
    let number = digits
        .iter()
        .try_fold(0u64, |number, digit| number.checked_mul(10)?.checked_add(u64::from(digit - b'0')))
        .ok_or(INVALID)?;
    Ok(if negative { number.wrapping_neg() } else { number })
}

/// The things that a command scans; some options depend on them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::command) enum Scanned {
    Keys,
    Fields,
    Members,
}

const NOVALUES: Error = Error::new("ERR NOVALUES option can only be used in HSCAN");

/// Parses the options, with the errors of the shard's level.
fn options<'a>(reader: &Reader<'a>, args: Args<'a>, of: Scanned) -> Result<ScanOptions<'a>, Error> {
    match ScanOptions::parse(args, of, reader.context()) {
        Err(error) if error == NOVALUES && !reader.keyspace().rules.follows_8_6() => Err(Error::SYNTAX),
        parsed => parsed,
    }
}

/// Options of SCAN, HSCAN, SSCAN and ZSCAN.
pub(in crate::command) struct ScanOptions<'a> {
    pub(in crate::command) count: usize,
    /// Whether the client wants fields without their values.
    pub(in crate::command) no_values: bool,
    pub(super) pattern: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
    context: Context<'a>,
}

impl<'a> ScanOptions<'a> {
    pub(super) fn parse(
        mut options: Args<'a>,
        of: Scanned,
        context: Context<'a>,
    ) -> Result<ScanOptions<'a>, Error> {
        let mut parsed = ScanOptions { count: 10, no_values: false, pattern: None, kind: None, context };
        while let [name, rest @ ..] = options {
            let is = |option: &str| name.eq_ignore_ascii_case(option.as_bytes());
            if is("novalues") {
                if of != Scanned::Fields {
                    return Err(NOVALUES);
                }
                parsed.no_values = true;
                options = rest;
                continue;
            }
            let [value, rest @ ..] = rest else { return Err(Error::SYNTAX) };
            if is("count") {
                let count = number::integer(value)?;
                parsed.count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(Error::SYNTAX)?;
            } else if is("match") {
                parsed.pattern = Some(*value).filter(|pattern| *pattern != b"*");
            } else if of == Scanned::Keys && is("type") {
                parsed.kind = Some(value);
            } else {
                return Err(Error::SYNTAX);
            }
            options = rest;
        }
        Ok(parsed)
    }

    pub(in crate::command) fn matches(&self, text: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| self.context.matches(pattern, text))
    }

    fn accepts(&self, key: &[u8], record: Record<'_>) -> bool {
        self.matches(key)
            && self.kind.is_none_or(|kind| record.value.type_name().as_bytes().eq_ignore_ascii_case(kind))
    }
}
