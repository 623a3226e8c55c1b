//! LZF, the compression of strings in Redis's dumps.
//!
//! A stream is a sequence of runs. A first byte below 32 means that one byte more than its value follows literally.
//! Any other first byte begins a reference: three bits of length and 13 bits of distance, with a further byte of
//! length between them when the three bits are all set. The compressor makes the same choices as Redis's, so the dumps
//! are equal byte for byte.

const MAX_LITERAL: usize = 1 << 5;
const MAX_DISTANCE: usize = 1 << 13;
const MAX_LENGTH: usize = (1 << 8) + (1 << 3);
const SHORT_RUN: usize = 16;
const HASH_BITS: u32 = 16;

/// Compresses the input; `None` when the result would have more than `limit` bytes.
pub(crate) fn compress(input: &[u8], limit: usize) -> Option<Vec<u8>> {
    if input.is_empty() || limit == 0 {
        return None;
    }
    let mut out = Runs { bytes: Vec::with_capacity(limit.min(input.len()) + 1), literals: 0 };
    out.bytes.push(0);
    let mut seen = Seen::new(input);
    let mut at = 0;
    while at + 2 < input.len() {
        let before = seen.replace(at);
        let distance = at - before;
        if before == 0 || distance > MAX_DISTANCE || input[before..before + 3] != input[at..at + 3] {
            if out.bytes.len() >= limit {
                return None;
            }
            out.literal(input[at]);
            at += 1;
            continue;
        }
        if out.bytes.len() - usize::from(out.literals == 0) + 4 >= limit {
            return None;
        }
        let len = match_len(&input[before..], &input[at..]);
        out.reference(distance - 1, len);
        at += len;
        if at + 2 >= input.len() {
            break;
        }
        // Later matches can also begin at the last two positions inside this match.
        for inside in at - 2..at {
            seen.replace(inside);
        }
    }
    // Like Redis, gives up when three more bytes would exceed the limit.
    if out.bytes.len() + 3 > limit {
        return None;
    }
    input[at..].iter().for_each(|byte| out.literal(*byte));
    Some(out.finish())
}

/// Length of a match, at least three bytes. A match normally ends two bytes before the end of the input. But when more
/// than 16 bytes are left, Redis compares the first 19 bytes without checking that limit.
fn match_len(before: &[u8], here: &[u8]) -> usize {
    const UNASKED: usize = 19;
    let most = (here.len() - 2).min(MAX_LENGTH);
    let least = if most > UNASKED - 3 { UNASKED } else { 3 };
    let most = most.max(least);
    let same = before.iter().zip(&here[..most]).take_while(|(a, b)| a == b).count();
    same.max(3)
}

/// The last position of each hash of three bytes; 0 means none. A short input has a short table with linear probing, because clearing a place
/// for each hash would take much longer than compressing it.
struct Seen<'a> {
    input: &'a [u8],
    positions: Vec<u32>,
}

impl Seen<'_> {
    fn new(input: &[u8]) -> Seen<'_> {
        const SHORT_BYTES: usize = 512;
        let places =
            if input.len() <= SHORT_BYTES { 4 * input.len().next_power_of_two() } else { 1 << HASH_BITS };
        Seen { input, positions: vec![0; places] }
    }

    /// Notes a position, and returns the last one with the same hash.
    #[inline]
    fn replace(&mut self, at: usize) -> usize {
        let (slot, places) = (slot_of(&self.input[at..]), self.positions.len());
        let is_other = |position: u32| position != 0 && slot_of(&self.input[position as usize..]) != slot;
        let mut place = slot & (places - 1);
        while places < 1 << HASH_BITS && is_other(self.positions[place]) {
            place = (place + 1) & (places - 1);
        }
        std::mem::replace(&mut self.positions[place], at as u32) as usize
    }
}

fn slot_of(bytes: &[u8]) -> usize {
    let hash = u32::from(bytes[0]) << 16 | u32::from(bytes[1]) << 8 | u32::from(bytes[2]);
    (hash >> (24 - HASH_BITS)).wrapping_sub(hash.wrapping_mul(5)) as usize & ((1 << HASH_BITS) - 1)
}

/// The output so far. Its last run is an open run of literals; the byte before them is reserved for their number.
struct Runs {
    bytes: Vec<u8>,
    literals: usize,
}

impl Runs {
    fn literal(&mut self, byte: u8) {
        self.bytes.push(byte);
        self.literals += 1;
        if self.literals == MAX_LITERAL {
            self.close();
            self.bytes.push(0);
        }
    }

    fn reference(&mut self, distance: usize, len: usize) {
        self.close();
        let (high, low) = ((distance >> 8) as u8, distance as u8);
        match len - 2 {
            short @ ..7 => self.bytes.push((short as u8) << 5 | high),
            long => self.bytes.extend([7 << 5 | high, (long - 7) as u8]),
        }
        self.bytes.extend([low, 0]);
    }

    /// Ends the run of literals; an empty run is removed.
    fn close(&mut self) {
        if self.literals == 0 {
            self.bytes.pop();
        } else {
            let at = self.bytes.len() - self.literals - 1;
            self.bytes[at] = (self.literals - 1) as u8;
        }
        self.literals = 0;
    }

    fn finish(mut self) -> Vec<u8> {
        self.close();
        self.bytes
    }
}

/// Decompresses LZF input that gives exactly `len` bytes; `None` for any other input. Takes no more memory than `input`
/// can give.
pub fn decompress(input: &[u8], len: u64) -> Option<Vec<u8>> {
    let len = usize::try_from(len).ok()?;
    // Three input bytes give at most MAX_LENGTH bytes.
    if len > input.len().checked_mul(MAX_LENGTH)? {
        return None;
    }
    // The input may give less than `len` bytes, so most of the memory is allocated as they come.
    let mut out = Vec::with_capacity(len.min(input.len().saturating_mul(4)) + MAX_LITERAL);
    // Most runs are short. Copying a fixed number of bytes and dropping some is faster than copying a number that varies.
    let mut rest = input;
    while let Some((&first, more)) = rest.split_first() {
        rest = more;
        if usize::from(first) < MAX_LITERAL {
            let (literals, more) = rest.split_at_checked(usize::from(first) + 1)?;
            let end = Some(out.len() + literals.len()).filter(|end| *end <= len)?;
            match rest.first_chunk::<MAX_LITERAL>() {
                Some(enough) => out.extend_from_slice(enough),
                None => out.extend_from_slice(literals),
            }
            out.truncate(end);
            rest = more;
            continue;
        }
        let mut size = usize::from(first >> 5) + 2;
        if first >> 5 == 7 {
            let (&more_size, more) = rest.split_first()?;
            size += usize::from(more_size);
            rest = more;
        }
        let (&low, more) = rest.split_first()?;
        rest = more;
        let distance = (usize::from(first & 0x1f) << 8 | usize::from(low)) + 1;
        let from = out.len().checked_sub(distance)?;
        let end = Some(out.len() + size).filter(|end| *end <= len)?;
        if size <= SHORT_RUN && distance >= SHORT_RUN {
            out.extend_from_within(from..from + SHORT_RUN);
            out.truncate(end);
        } else if distance >= size {
            out.extend_from_within(from..from + size);
        } else {
            // A reference can overlap its own output, so the bytes are copied one by one.
            (0..size).for_each(|n| out.push(out[from + n]));
        }
    }
    (out.len() == len).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    /// Texts with many repetitions: few letters, repeated parts.
    fn text() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![
            vec(0..3u8, 1..40),
            vec(any::<u8>(), 1..40),
            (any::<u8>(), 1..400usize).prop_map(|(byte, n)| vec![byte; n])
        ];
        vec(part, 1..12).prop_flat_map(|parts| {
            vec(0..parts.len(), 1..40)
                .prop_map(move |order| order.iter().flat_map(|n| parts[*n].clone()).collect())
        })
    }

    #[test]
    fn known_streams() {
        assert_eq!(decompress(b"\x01ab\x40\x01", 6).unwrap(), b"ababab");
        assert_eq!(compress(&[b'a'; 30], 26).unwrap(), [1, b'a', b'a', 0xe0, 17, 0, 1, b'a', b'a']);
        assert_eq!(compress(b"no two parts of it are alike", 24), None);
        assert_eq!(decompress(&[0, b'a', 0xe0, 0xff, 0], 265).unwrap(), [b'a'; 265]);
        for wrong in [
            &b""[..],
            &[0],
            &[0x20, 0],
            &[0, b'a', 0x20],
            &[0, b'a', 0x20, 1],
            &[0, b'a', 0xe0, 0],
            &[1, b'a'],
        ] {
            assert_eq!(decompress(wrong, 3), None, "{wrong:?}");
        }
        assert_eq!(decompress(&[0, b'a', 0xe0, 0xff, 0], 264), None);
        assert_eq!(decompress(&[0, b'a', 0xe0, 0xff, 0], 266), None);
        assert_eq!(decompress(&[0, b'a'], u64::MAX), None);
    }

    proptest! {
        #[test]
        fn compressed_bytes_come_back(text in text()) {
            if let Some(small) = compress(&text, text.len().saturating_sub(4)) {
                prop_assert!(small.len() < text.len());
                prop_assert_eq!(decompress(&small, text.len() as u64), Some(text));
            }
        }

        #[test]
        fn any_bytes_decompress_or_not(input in vec(any::<u8>(), 0..60), len in 0..3000u64) {
            if let Some(out) = decompress(&input, len) {
                prop_assert_eq!(out.len() as u64, len);
            }
        }

        #[test]
        fn one_byte_wrong_never_panics(text in text(), at: prop::sample::Index, byte: u8) {
            if let Some(mut small) = compress(&text, text.len()) {
                let at = at.index(small.len());
                small[at] = byte;
                let _ = decompress(&small, text.len() as u64);
            }
        }
    }
}
