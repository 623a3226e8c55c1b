//! Texts in one run of bytes, each after its length (unsigned LEB128): the form of small collections.

use crate::argv::{put_varint, take_varint};
use std::ops::Range;

/// The texts of a run that [`push`] has written.
pub(crate) fn texts(run: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    let mut rest = run;
    std::iter::from_fn(move || take(&mut rest))
}

/// Takes a text off the front; `None` at the end.
#[inline]
pub(crate) fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(rest).ok()?).ok()?;
    let (text, more) = rest.split_at_checked(len)?;
    *rest = more;
    Some(text)
}

/// Appends a text.
pub(crate) fn push(run: &mut Vec<u8>, text: &[u8]) {
    put_varint(run, text.len() as u64);
    run.extend_from_slice(text);
}

/// Bytes that a text takes.
pub(crate) fn size(text: &[u8]) -> usize {
    text.len() + (usize::BITS - (text.len() | 1).leading_zeros()).div_ceil(7) as usize
}

/// Replaces the bytes between two offsets by these texts.
pub(crate) fn splice(run: &mut Vec<u8>, from: usize, to: usize, texts: &[&[u8]]) {
    let (end, len) = (from + texts.iter().map(|text| size(text)).sum::<usize>(), run.len());
    if end != to {
        run.resize(len.max(end + len - to), 0);
        run.copy_within(to..len, end);
        run.truncate(end + len - to);
    }
    let mut at = from;
    for text in texts {
        let text_at = at + size(text) - text.len();
        for (n, byte) in run[at..text_at].iter_mut().enumerate() {
            *byte = (text.len() >> (7 * n)) as u8 | 0x80;
        }
        run[text_at - 1] &= 0x7f;
        at = text_at + text.len();
        run[text_at..at].copy_from_slice(text);
    }
}

/// Removes the texts with these indexes, which exist and ascend.
pub(crate) fn remove(run: &mut Vec<u8>, indexes: &[usize]) {
    let (mut at, mut next) = (0, 0);
    for &index in indexes {
        let place = place(&run[at..], index - next);
        run.drain(at + place.start..at + place.end);
        (at, next) = (at + place.start, index + 1);
    }
}

/// In a run of names and values in turn: the bytes of the pair with this name, and its value.
#[inline]
pub(crate) fn find_pair<'a>(run: &'a [u8], name: &[u8]) -> Option<(Range<usize>, &'a [u8])> {
    let mut rest = run;
    loop {
        let start = run.len() - rest.len();
        let (other, value) = (take(&mut rest)?, take(&mut rest)?);
        if is_same(other, name) {
            return Some((start..run.len() - rest.len(), value));
        }
    }
}

/// Whether two texts are equal. Most names differ in their last byte, which saves the call that compares all.
#[inline]
pub(crate) fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.last() == b.last() && a == b
}

/// The bytes of the text with this index; none at the end.
pub(crate) fn place(run: &[u8], index: usize) -> Range<usize> {
    let mut rest = run;
    (0..index).for_each(|_| _ = take(&mut rest));
    let start = run.len() - rest.len();
    take(&mut rest);
    start..run.len() - rest.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_replaced_in_place() {
        let long = vec![b'l'; 300];
        let mut run = Vec::new();
        for text in [&b"a"[..], b"", &long, b"d"] {
            push(&mut run, text);
        }
        assert_eq!(run.len(), [&b"a"[..], b"", &long, b"d"].iter().map(|text| size(text)).sum::<usize>());
        let ends: Vec<usize> = texts(&run)
            .scan(0, |end, text| {
                *end += size(text);
                Some(*end)
            })
            .collect();
        let mut shorter = run.clone();
        splice(&mut shorter, ends[1], ends[2], &[b"x", b"yz"]);
        assert!(texts(&shorter).eq([&b"a"[..], b"", b"x", b"yz", b"d"]));
        splice(&mut shorter, 0, 2, &[&long]);
        assert!(texts(&shorter).eq([&long[..], b"", b"x", b"yz", b"d"]));
        splice(&mut run, 0, ends[3], &[]);
        assert!(run.is_empty());
    }
}
