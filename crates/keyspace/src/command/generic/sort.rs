//! SORT and SORT_RO.

use super::{COMMANDS, number};
use crate::command::options::{Keyword, apply_all, assign, keyword};
use crate::value::HELD_MEMBER_BYTES;
use crate::value::collect_within;
use crate::{
    Args, Error, Outcome, Reader, Sink, Writer,
    command::{Command, partial_sort::sort_first, work::SHORT},
    reply::error::until_zero,
    slot::{hash_tag, slot_of},
    value::{
        Encoding, Member, Rules, ValueRef, big_endian, double, list, list_encoding,
        sorted_set::{self, ordered},
    },
};
use std::ops::Range;

/// Memory for each element while it is sorted: the element, its weight and its rank.
const SORTED_BYTES: usize = 2 * HELD_MEMBER_BYTES + 16;

/// The options of SORT.
#[derive(Default)]
struct Options<'a> {
    by: Option<&'a [u8]>,
    /// Whether a pattern of BY has no `*`: then the elements are not sorted.
    keeps_order: bool,
    limit: (i64, i64),
    get: Vec<&'a [u8]>,
    is_descending: bool,
    /// Whether texts are compared, not numbers.
    is_alphabetical: bool,
    can_store: bool,
    destination: Option<&'a [u8]>,
    /// Whether a script gets the result, which it may store.
    is_for_script: bool,
}

impl<'a> Options<'a> {
    const KEYWORDS: &'a [Keyword<'a, Self>] = &[
        keyword("alpha", 0, |it, _| assign(&mut it.is_alphabetical, true)),
        keyword("asc", 0, |it, _| assign(&mut it.is_descending, false)),
        keyword("by", 1, |it, pattern| {
            it.keeps_order |= !matches!(Pattern::parse(pattern[0]), Pattern::Key { .. });
            assign(&mut it.by, pattern[0])
        }),
        keyword("desc", 0, |it, _| assign(&mut it.is_descending, true)),
        keyword("get", 1, |it, pattern| {
            it.get.extend(pattern);
            Ok(())
        }),
        keyword("limit", 2, |it, values| assign(&mut it.limit, number::offset_and_count(values)?)),
        keyword::<Self>("store", 1, |it, key| assign(&mut it.destination, key[0])).when(|it| it.can_store),
    ];

    fn parse(args: Args<'a>, can_store: bool) -> Result<Options<'a>, Error> {
        apply_all(Self::KEYWORDS, Options { limit: (0, -1), can_store, ..Options::default() }, args)
    }
}

/// A pattern of BY or GET: where the value of an element is.
enum Pattern<'a> {
    /// The element itself.
    Element,
    /// No value.
    Nothing,
    /// Under the key that is the element between two texts, perhaps in a field of a hash.
    Key { before: &'a [u8], behind: &'a [u8], field: Option<&'a [u8]> },
}

impl<'a> Pattern<'a> {
    fn parse(text: &'a [u8]) -> Pattern<'a> {
        if text == b"#" {
            return Pattern::Element;
        }
        let Some(star) = text.iter().position(|byte| *byte == b'*') else { return Pattern::Nothing };
        let (before, rest) = (&text[..star], &text[star + 1..]);
        match rest.windows(2).position(|two| two == b"->").filter(|arrow| arrow + 2 < rest.len()) {
            Some(arrow) => Pattern::Key { before, behind: &rest[..arrow], field: Some(&rest[arrow + 2..]) },
            None => Pattern::Key { before, behind: rest, field: None },
        }
    }

    fn value<'v>(&self, reader: &'v Reader<'_>, element: &Member<'v>) -> Option<Member<'v>> {
        match self {
            Pattern::Element => Some(element.clone()),
            Pattern::Nothing => None,
            Pattern::Key { before, behind, field } => {
                let value = reader.get(&[before, &**element, behind].concat())?.value;
                let found = match field {
                    Some(field) => value.hash().ok()?.get(field),
                    None => value.string().ok(),
                };
                found.map(Member::Text)
            }
        }
    }

    /// Whether each key of the pattern has the slot of `key`: both have the same hash tag, which the element can't change.
    fn keeps_to_slot_of(&self, key: &[u8]) -> bool {
        match self {
            Pattern::Element | Pattern::Nothing => true,
            Pattern::Key { before, .. } => {
                hash_tag(before).len() < before.len() && slot_of(before) == slot_of(key)
            }
        }
    }
}

/// Why a cluster refuses the command: it could need keys of other shards.
pub(super) fn refused(args: Args<'_>) -> Option<Error> {
    let options = Options::parse(&args[2..], true).ok()?;
    let strays = |pattern: &&[u8]| !Pattern::parse(pattern).keeps_to_slot_of(args[1]);
    if options.by.as_ref().is_some_and(strays) {
        return Some(Error::new(
            "ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.",
        ));
    }
    options.get.iter().any(strays).then_some(Error::new(
        "ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.",
    ))
}

/// Whether BY or GET reads other keys.
pub(crate) fn reads_patterns(args: Args<'_>) -> bool {
    let names_keys = |pattern: &&[u8]| matches!(Pattern::parse(pattern), Pattern::Key { .. });
    Options::parse(&args[2..], true)
        .is_ok_and(|options| options.by.iter().chain(&options.get).any(names_keys))
}

/// The key after the last STORE.
pub(super) fn destination(args: Args<'_>) -> Option<(usize, &'static str)> {
    let (mut index, mut found) = (2, None);
    while let Some(option) = args.get(index) {
        index += match option.to_ascii_lowercase().as_slice() {
            b"limit" => 3,
            b"get" | b"by" => 2,
            b"store" if index + 1 < args.len() => {
                found = Some((index + 1, "OW update"));
                2
            }
            _ => 1,
        };
    }
    found
}

/// Without STORE, SORT changes nothing.
pub(super) fn reads_as(args: Args<'_>) -> Option<&'static Command> {
    destination(args).is_none().then(|| COMMANDS.iter().find(|row| row.name == "sort_ro")).flatten()
}

/// The elements of a collection, sorted and cut, and for each one the values that the client wants.
fn sorted<'a>(
    reader: &'a Reader<'_>,
    key: &[u8],
    options: &Options<'_>,
) -> Result<Vec<Option<Member<'a>>>, Error> {
    let Some(record) = reader.get(key) else { return Ok(Vec::new()) };
    let (start, count) = options.limit;
    let start = usize::try_from(start).unwrap_or(0);
    let wanted = start..start.saturating_add(usize::try_from(count).unwrap_or(usize::MAX));
    // A set has no order of its own that would be worth storing.
    let needs_order = record.value.set().is_ok() && (options.destination.is_some() || options.is_for_script);
    if !options.keeps_order || needs_order || wanted.len() > SHORT {
        reader.keyspace().admit_scratch(record.value.texts(), SORTED_BYTES)?;
    }
    let elements = if options.keeps_order && !needs_order {
        reader.keyspace().hold(wanted.len().min(record.value.texts()) * HELD_MEMBER_BYTES)?;
        elements(record.value, wanted, options.is_descending)?
    } else {
        let all = elements(record.value, 0..usize::MAX, false)?;
        let by = options.by.filter(|_| !options.keeps_order).map(Pattern::parse);
        let weights: Option<Vec<_>> =
            by.map(|by| all.iter().map(|element| by.value(reader, element)).collect());
        let weight = |n: usize| weights.as_ref().map_or(Some(&*all[n]), |weights| weights[n].as_deref());
        let order = if options.is_alphabetical || options.keeps_order {
            let is_limited = wanted.start > 0 || wanted.end < all.len();
            let is_stable = !(weights.is_some() && is_limited && reader.keyspace().rules.follows_8_6());
            arrange(abbreviated((0..all.len()).map(weight)), weight, wanted, options, is_stable)
        } else {
            let parse = |text| parse(text, &reader.keyspace().rules);
            let mut numbers = Vec::with_capacity(all.len());
            for n in 0..all.len() {
                numbers.push((ordered(weight(n).map_or(Ok(0.0), parse)?), n));
            }
            arrange(numbers, |n| &*all[n], wanted, options, true)
        };
        // The result takes their share of the scratch space.
        drop(weights);
        order.into_iter().map(|(_, n)| all[n].clone()).collect()
    };
    if options.get.is_empty() {
        return Ok(elements.into_iter().map(Some).collect());
    }
    let get: Vec<Pattern<'_>> = options.get.iter().map(|pattern| Pattern::parse(pattern)).collect();
    let count = elements.len().saturating_mul(get.len());
    reader.keyspace().admit_scratch(count, HELD_MEMBER_BYTES)?;
    reader.keyspace().hold((elements.len() + count) * HELD_MEMBER_BYTES)?;
    let mut values = Vec::with_capacity(count);
    values.extend(elements.iter().flat_map(|element| get.iter().map(move |get| get.value(reader, element))));
    Ok(values)
}

/// The elements with these ranks in the collection's own order. That of a set is never reversed.
fn elements(value: ValueRef<'_>, ranks: Range<usize>, is_reversed: bool) -> Result<Vec<Member<'_>>, Error> {
    let (skipped, most) = (ranks.start, ranks.len());
    let take = |left: usize, all: &mut dyn Iterator<Item = _>| {
        collect_within(most.min(left), all.take(most.min(left)))
    };
    Ok(match value {
        ValueRef::List(list) => {
            let left = list.len().saturating_sub(skipped);
            match is_reversed {
                true => take(left, &mut list.iter_back(left)),
                false => take(left, &mut list.iter(skipped)),
            }
        }
        ValueRef::SortedSet(scored) => {
            let left = scored.len().saturating_sub(skipped);
            let entries = if is_reversed { scored.iter_back(left) } else { scored.iter(skipped) };
            take(left, &mut entries.map(|(member, _)| Member::Text(member)))
        }
        ValueRef::Set(members) => {
            take(members.len().saturating_sub(skipped), &mut members.iter().skip(skipped))
        }
        _ => return Err(Error::WRONG_TYPE),
    })
}

/// For each text its index, after a number that decides most comparisons: the first eight bytes behind those that all texts share.
fn abbreviated<'a>(texts: impl Iterator<Item = Option<&'a [u8]>> + Clone) -> Vec<(u64, usize)> {
    let shared =
        texts.clone().flatten().reduce(|a, b| &a[..a.iter().zip(b).take_while(|(a, b)| a == b).count()]);
    let shared = shared.map_or(0, <[u8]>::len);
    texts.map(|text| text.map_or(0, |text| big_endian(&text[shared..]))).zip(0..).collect()
}

/// Sorts indexes by their numbers, then by `tie`, and keeps the `wanted` ranks. With `is_stable`, equal ones stay in their order.
fn arrange<T: Ord>(
    mut items: Vec<(u64, usize)>,
    tie: impl Fn(usize) -> T,
    wanted: Range<usize>,
    options: &Options<'_>,
    is_stable: bool,
) -> Vec<(u64, usize)> {
    let compare = |a: &(u64, usize), b: &(u64, usize)| {
        let order = a.0.cmp(&b.0).then_with(|| tie(a.1).cmp(&tie(b.1)));
        if options.is_descending { order.reverse() } else { order }
    };
    let end = wanted.end.min(items.len());
    if is_stable {
        let compare = |a: &(u64, usize), b: &(u64, usize)| compare(a, b).then(a.1.cmp(&b.1));
        if end < items.len() {
            items.select_nth_unstable_by(end, compare);
        }
        items[..end].sort_unstable_by(compare);
    } else {
        sort_first(&mut items, end, compare);
    }
    items.truncate(end);
    items.drain(..wanted.start.min(items.len()));
    items
}

fn parse(text: &[u8], rules: &Rules) -> Result<f64, Error> {
    // Redis takes the text for a C string, which ends at a zero byte.
    let text = until_zero(text);
    let number = if text.is_empty() || rules.follows_8_6() {
        double::parse_any(text)
    } else {
        double::parse(text.trim_ascii_start())
    };
    number.ok_or(Error::new("ERR One or more scores can't be converted into double"))
}

pub(super) fn sort_ro(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let is_for_script = out.is_script() && reader.keyspace().rules.follows_8_6();
    let found = sorted(reader, args[1], &Options { is_for_script, ..Options::parse(&args[2..], false)? })?;
    out.array(found.len());
    found.iter().for_each(|value| out.bulk_or_null(value.as_deref()));
    Ok(())
}

pub(super) fn sort(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = Options::parse(&args[2..], true)?;
    let Some(destination) = options.destination else { return sort_ro(&writer.reader(), args, out) };
    let (len, mut data) = {
        let reader = writer.reader();
        let found = sorted(&reader, args[1], &options)?;
        let texts = || found.iter().map(|value| value.as_deref().unwrap_or_default());
        writer.admit_collection(
            destination,
            Encoding::List,
            texts().map(<[u8]>::len),
            found.len() * HELD_MEMBER_BYTES,
        )?;
        (found.len(), list::build(texts()))
    };
    // Redis sorts only skiplists. Without STORE, the command is a read, which cannot convert its source.
    if writer.rules().follows_8_6()
        && writer.reader().peek(args[1]).is_some_and(|record| record.form == Encoding::SmallSortedSet)
    {
        writer.reencode(writer.key(args[1]), sorted_set::make_large);
    }
    let key = writer.key(destination);
    let form = list_encoding::built(&mut data, writer.rules());
    writer.named("sortstore").put_result(key, form, data);
    out.count(len);
    Ok(())
}
