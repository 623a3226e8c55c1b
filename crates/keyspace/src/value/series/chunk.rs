//! A run of samples as bits. `crates/keyspace/FORMATS.md`, "Time series", describes them; they are persisted and frozen.
//!
//! As in Gorilla, a timestamp is the difference of two differences, and a float is its XOR with the one before. Integers are differences, because
//! their XOR has more bits. Contract: any bytes decode without a panic, to at most [`SAMPLES`] samples.

use super::{MAX_TIME, Sample};
use crate::value::reserve;
use kvorum_value::defragment_fields;

/// Most samples of a chunk. A sample that is out of order rewrites its chunk, and a range decodes its first chunk from the start.
pub(super) const SAMPLES: usize = 512;
/// The encoding, and the number of samples.
const HEAD_BYTES: usize = 3;
/// A number keeps the width of the one before while that wastes at most this many bits.
const SPARE_BITS: u32 = 6;
/// Floats hold all integers up to this one.
const MAX_INTEGER: u64 = 1 << 53;

/// A chunk that takes more samples.
#[derive(Clone, Default, Debug)]
pub(super) struct Encoder {
    bytes: Vec<u8>,
    /// Unused bits of the last byte.
    free: u32,
    first: u64,
    before: Before,
}

/// The state against which the next sample is coded.
#[derive(Clone, Copy, Default, Debug)]
struct Before {
    sample: Sample,
    delta: u64,
    /// Of the last number for a timestamp, an integer and a float.
    widths: [u32; 3],
}

const TIME: usize = 0;
const INTEGER: usize = 1;
const FLOAT: usize = 2;

impl Encoder {
    pub(super) fn of(samples: &[Sample], is_plain: bool) -> Encoder {
        let mut encoder = Encoder::default();
        samples.iter().for_each(|sample| encoder.push(*sample, is_plain));
        encoder
    }

    /// The first timestamp and the bytes; `None` without a sample.
    pub(super) fn chunk(&self) -> Option<(u64, &[u8])> {
        (!self.bytes.is_empty()).then_some((self.first, &self.bytes))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Adds a sample behind the others. The first one decides whether the chunk is plain or compressed.
    pub(super) fn push(&mut self, sample: Sample, is_plain: bool) {
        if self.bytes.is_empty() {
            (self.bytes, self.first) = (vec![is_plain.into(), 0, 0], sample.time);
        }
        let count = len(&self.bytes) as u16 + 1;
        self.bytes[1..HEAD_BYTES].copy_from_slice(&count.to_le_bytes());
        if self.bytes[0] != 0 {
            self.bits(sample.time, 64);
            return self.bits(sample.value.to_bits(), 64);
        }
        let last = std::mem::replace(&mut self.before.sample, sample);
        let delta = sample.time - last.time;
        let change = delta.wrapping_sub(std::mem::replace(&mut self.before.delta, delta));
        self.bits((change != 0).into(), 1);
        if change != 0 {
            self.number(zigzag(change.cast_signed()), TIME);
        }
        match (last.value.to_bits() ^ sample.value.to_bits(), integer(last.value).zip(integer(sample.value)))
        {
            (0, _) => self.bits(0b01, 2),
            (_, Some((last, now))) => {
                self.bits(0, 1);
                self.number(zigzag(now - last), INTEGER);
            }
            (xor, None) => {
                self.bits(0b11 | u64::from(xor.trailing_zeros()) << 2, 8);
                self.number(xor >> xor.trailing_zeros(), FLOAT);
            }
        }
    }

    /// Writes a number above 0.
    fn number(&mut self, number: u64, kind: usize) {
        let needed = number.ilog2() + 1;
        if (needed..=needed + SPARE_BITS).contains(&self.before.widths[kind]) {
            self.bits(0, 1);
        } else {
            self.before.widths[kind] = needed;
            self.bits(1 | u64::from(needed - 1) << 1, 7);
        }
        self.bits(number, self.before.widths[kind]);
    }

    /// Writes the lowest bit first.
    fn bits(&mut self, mut bits: u64, mut count: u32) {
        while count > 0 {
            if self.free == 0 {
                let len = self.bytes.len() + 1;
                reserve(&mut self.bytes, len);
                self.bytes.push(0);
                self.free = 8;
            }
            let (taken, last) = (count.min(self.free), self.bytes.len() - 1);
            self.bytes[last] |= (bits << (8 - self.free)) as u8;
            (bits, count, self.free) = (bits >> taken, count - taken, self.free - taken);
        }
    }
}

/// Number of samples in a chunk.
pub(super) fn len(chunk: &[u8]) -> usize {
    chunk.first_chunk().map_or(0, |&[_, low, high]| u16::from_le_bytes([low, high]).into())
}

/// The samples of a chunk.
pub(super) fn decode(chunk: &[u8]) -> impl Iterator<Item = Sample> {
    #[cfg(test)]
    super::tests::DECODED_CHUNKS.with(|count| count.set(count.get() + 1));
    crate::interruption::check();
    let mut decoder = Decoder { chunk, at: 8 * HEAD_BYTES, before: Before::default() };
    (0..len(chunk).min(SAMPLES)).map(move |_| decoder.sample())
}

/// The encoder that has written exactly these bytes, and its last timestamp; `None` if none has.
pub(super) fn check(chunk: &[u8]) -> Option<(Encoder, u64)> {
    let samples: Vec<Sample> = decode(chunk).collect();
    let last = samples
        .last()
        .filter(|last| last.time <= MAX_TIME && samples.is_sorted_by(|a, b| a.time < b.time))?;
    Some((Encoder::of(&samples, chunk[0] != 0), last.time)).filter(|(encoder, _)| encoder.bytes == chunk)
}

struct Decoder<'a> {
    chunk: &'a [u8],
    /// The next bit.
    at: usize,
    before: Before,
}

impl Decoder<'_> {
    #[inline]
    fn sample(&mut self) -> Sample {
        if self.chunk[0] != 0 {
            return Sample { time: self.bits(64), value: f64::from_bits(self.bits(64)) };
        }
        if self.bit() {
            self.before.delta = self.before.delta.wrapping_add_signed(unzigzag(self.number(TIME)));
        }
        let Sample { time, mut value } = self.before.sample;
        if !self.bit() {
            value = (value as i64).wrapping_add(unzigzag(self.number(INTEGER))) as f64;
        } else if self.bit() {
            let zeros = self.bits(6);
            value = f64::from_bits(value.to_bits() ^ self.number(FLOAT) << zeros);
        }
        self.before.sample = Sample { time: time.wrapping_add(self.before.delta), value };
        self.before.sample
    }

    #[inline]
    fn number(&mut self, kind: usize) -> u64 {
        if self.bit() {
            self.before.widths[kind] = self.bits(6) as u32 + 1;
        }
        self.bits(self.before.widths[kind])
    }

    #[inline]
    fn bit(&mut self) -> bool {
        let bit = self.chunk.get(self.at / 8).is_some_and(|byte| byte >> (self.at % 8) & 1 != 0);
        self.at += 1;
        bit
    }

    /// Bits behind the end are zeros.
    #[inline]
    fn bits(&mut self, count: u32) -> u64 {
        let rest = self.chunk.get(self.at / 8..).unwrap_or_default();
        let window = match rest.first_chunk() {
            Some(bytes) => u128::from_le_bytes(*bytes),
            None => rest.iter().rfold(0, |window, byte| window << 8 | u128::from(*byte)),
        };
        let bits = window >> (self.at % 8) & ((1 << count) - 1);
        self.at += count as usize;
        bits as u64
    }
}

/// The integer that has exactly the bits of this float.
pub(crate) fn integer(value: f64) -> Option<i64> {
    Some(value as i64).filter(|number| {
        (*number as f64).to_bits() == value.to_bits() && number.unsigned_abs() <= MAX_INTEGER
    })
}

fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63).cast_unsigned()
}

fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

defragment_fields!(Encoder: bytes);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SplitMix64;

    #[test]
    fn the_bits_are_frozen() {
        let samples = [(1, 1.0), (2, 1.0), (3, 1.5)].map(|(time, value)| Sample { time, value });
        assert_eq!(Encoder::of(&samples, false).bytes, [0, 3, 0, 0x07, 0x1a, 0x28, 0xcf, 0x81]);
    }

    #[test]
    fn any_samples_come_back_and_damaged_chunks_are_other_samples_or_none() {
        let mut random = SplitMix64::new(1);
        let bits = |sample: Sample| (sample.time, sample.value.to_bits());
        for round in 0..3000 {
            let mut number = || random.draw() >> (random.draw() % 64);
            let times: std::collections::BTreeSet<u64> =
                (0..=round % 40).map(|_| number().min(MAX_TIME)).collect();
            let mut value = |time: u64| {
                [number() as f64, -(number() as f64), f64::from_bits(!number())][time as usize % 3]
            };
            let samples: Vec<Sample> =
                times.into_iter().map(|time| Sample { time, value: value(time) }).collect();
            let mut bytes = Encoder::of(&samples, round % 7 == 0).bytes;
            assert!(
                check(&bytes).is_some() && decode(&bytes).map(bits).eq(samples.iter().copied().map(bits))
            );
            let at = random.draw() as usize % bytes.len();
            assert!(check(&bytes[..at]).is_none());
            bytes[at] ^= 1 << (round % 8);
            assert!(check(&bytes).is_none() || decode(&bytes).map(bits).ne(samples.into_iter().map(bits)));
        }
    }
}
