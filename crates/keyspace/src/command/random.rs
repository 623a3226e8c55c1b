//! Random elements of a collection: HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use super::number;
use crate::{Args, Error, Reader};
use kvorum_value::allocation::charge;
use std::collections::BTreeMap;

const OUT_OF_RANGE: Error = Error::new("ERR value is out of range");

/// Most bytes of a reply in which elements may repeat.
const REPEATED_BYTES: usize = 512 << 20;

/// Accounted bytes of an element in a reply, beside its content.
const ELEMENT_BYTES: usize = 32;

/// The rank of one element of `len`; `None` when there is none.
pub(super) fn one(reader: &Reader<'_>, len: usize) -> Option<usize> {
    (len > 0).then(|| draw(reader, len))
}

fn draw(reader: &Reader<'_>, below: usize) -> usize {
    (reader.draw() % below as u64) as usize
}

/// The count of HRANDFIELD and ZRANDMEMBER, and whether their only option follows.
pub(super) fn options(count: &[u8], options: Args<'_>, option: &str) -> Result<(i64, bool), Error> {
    let count = number::negatable(count)?;
    let is_on = match options {
        [] => false,
        [word] if word.eq_ignore_ascii_case(option.as_bytes()) => true,
        _ => return Err(Error::SYNTAX),
    };
    if is_on && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(OUT_OF_RANGE);
    }
    Ok((count, is_on))
}

/// `count` elements of `len`, each at most once; with a negative count, elements may repeat. `at` finds an element by its rank. The `bytes` of
/// the elements limit a reply with repeated ones. Each chosen element is charged `HELD_BYTES`.
pub(super) fn elements<T, const HELD_BYTES: usize>(
    reader: &Reader<'_>,
    (len, count): (usize, i64),
    at: impl Fn(usize) -> Option<T>,
    bytes: impl Fn(&T) -> usize,
) -> Result<Vec<T>, Error> {
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    let held_bytes = const { charge::<T>(HELD_BYTES) };
    if len == 0 || count >= 0 {
        let bytes = distinct_bytes(len, wanted) + wanted.min(len) * held_bytes;
        if bytes > reader.keyspace().result_bytes() {
            return Err(Error::OVER_SERVER_MEMORY);
        }
        reader.keyspace().hold(bytes)?;
        let mut chosen = Vec::with_capacity(wanted.min(len));
        chosen.extend(distinct(len, wanted, |below| draw(reader, below)).into_iter().filter_map(at));
        return Ok(chosen);
    }
    let mut room = REPEATED_BYTES.checked_sub(wanted.saturating_mul(ELEMENT_BYTES)).ok_or(OUT_OF_RANGE)?;
    reader.keyspace().admit_scratch(wanted, held_bytes)?;
    let counted = |element: T| {
        room = room.checked_sub(bytes(&element)).ok_or(OUT_OF_RANGE)?;
        Ok::<T, Error>(element)
    };
    let mut chosen = Vec::with_capacity(wanted);
    for element in (0..wanted).filter_map(|_| at(draw(reader, len))).map(counted) {
        chosen.push(element?);
    }
    Ok(chosen)
}

/// The memory that [`distinct`] needs.
pub(super) fn distinct_bytes(len: usize, wanted: usize) -> usize {
    if shuffles_all(len, wanted) { 8 * len } else { 40 * wanted }
}

fn shuffles_all(len: usize, wanted: usize) -> bool {
    wanted > len / 32
}

/// `wanted` different numbers below `len`; all of them in order when there are no more. These are the first steps of a shuffle (Knuth, The Art of
/// Computer Programming, volume 2, 3.4.2, algorithm P). For few numbers it keeps only the places which are not in order.
pub(super) fn distinct(len: usize, wanted: usize, mut draw: impl FnMut(usize) -> usize) -> Vec<usize> {
    if wanted >= len {
        return (0..len).collect();
    }
    if wanted == 1 {
        return vec![draw(len)];
    }
    if shuffles_all(len, wanted) {
        let mut all: Vec<usize> = (0..len).collect();
        (0..wanted).for_each(|place| all.swap(place, place + draw(len - place)));
        all.truncate(wanted);
        return all;
    }
    let mut moved = BTreeMap::new();
    (0..wanted)
        .map(|place| {
            let other = place + draw(len - place);
            let here = moved.get(&place).copied().unwrap_or(place);
            moved.insert(other, here).unwrap_or(other)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;
    use std::collections::BTreeSet;

    #[test]
    fn chosen_numbers_are_different_and_all_have_a_chance() {
        let mut random = SplitMix64::new(5);
        let mut seen = [0; 12];
        for _ in 0..6_000 {
            let chosen = distinct(12, 5, |below| (random.draw() % below as u64) as usize);
            assert_eq!(chosen.iter().collect::<BTreeSet<_>>().len(), 5, "{chosen:?}");
            chosen.into_iter().for_each(|number| seen[number] += 1);
        }
        assert!(seen.iter().all(|times| (2_250..2_750).contains(times)), "{seen:?}");
        assert_eq!(distinct(3, 9, |_| 0), [0, 1, 2]);
    }

    #[test]
    fn few_numbers_are_the_first_of_many() {
        let chosen = |wanted| {
            let mut random = SplitMix64::new(5);
            distinct(100_000, wanted, |below| (random.draw() % below as u64) as usize)
        };
        for few in [1, 3_000] {
            assert_eq!(chosen(few), chosen(50_000)[..few]);
        }
    }
}
