//! One fixed-size Bloom filter: its sizing, and the bits of an item.

use crate::filter::FilterError;
use crate::murmur::{murmur2, murmur64a};
use crate::pages::{MAX_VALUE_BYTES, Pages};
use std::f64::consts::LN_2;

/// ln² 2, to the 15 digits that the module uses. With the exact value, some error rates would get one hash fewer.
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
/// The number of hashes for the smallest positive error rate.
const MAX_HASHES: u32 = 1075;
/// Keeps sums of capacities from overflowing. A layer within the size limit is made for far fewer items.
const MAX_CAPACITY: u64 = 1 << 48;
/// An insertion reads this many bits before it writes any, so that their cache misses overlap.
const PROBE_BATCH: u32 = 16;

/// The parameters and the item count of a layer of a Bloom filter.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct BloomLayer {
    /// The length of the bitmap.
    pub bytes: u64,
    /// The bits of it that are in use.
    pub bits: u64,
    /// The number of items that changed it.
    pub items: u64,
    /// The probability of a false positive at full capacity.
    pub error_rate: f64,
    pub(super) bits_per_item: f64,
    /// The number of probes per item.
    pub hashes: u32,
    /// The limit on `items`.
    pub capacity: u64,
    /// If not 0, it overrides `bits`.
    pub(super) log2_bits: u8,
}

/// The probe sequence of an item, for double hashing.
#[derive(Clone, Copy)]
pub(super) struct ItemHash {
    start: u64,
    step: u64,
}

impl ItemHash {
    pub(super) fn wide(item: &[u8]) -> ItemHash {
        let start = murmur64a(item, 0xc6a4_a793_5bd1_e995);
        ItemHash { start, step: murmur64a(item, start) }
    }

    pub(super) fn narrow(item: &[u8]) -> ItemHash {
        let start = murmur2(item, 0x9747_b28c);
        ItemHash { start: start.into(), step: murmur2(item, start).into() }
    }
}

impl BloomLayer {
    /// An empty layer for an error rate up to 0.5. A rounded layer has a power of two of bits, and uses the surplus for more items.
    pub(super) fn new(
        mut capacity: u64,
        error_rate: f64,
        is_rounded: bool,
    ) -> Result<BloomLayer, FilterError> {
        if error_rate <= 0.0 {
            return Err(FilterError::ErrorRate);
        }
        let bits_per_item = -libm::log(error_rate) / LN_2_SQUARED;
        let needed_bits = capacity as f64 * bits_per_item;
        if needed_bits / 8.0 > MAX_VALUE_BYTES as f64 {
            return Err(FilterError::Size);
        }
        let mut bits = (needed_bits as u64).max(1);
        let mut log2_bits = 0;
        if is_rounded {
            log2_bits = bits.ilog2() as u8 + 1;
            bits = 1 << log2_bits;
            capacity += (libm::floor(bits as f64 - needed_bits) / bits_per_item) as u64;
        }
        let bits = bits.next_multiple_of(64);
        let hashes = libm::ceil(LN_2 * bits_per_item) as u32;
        Ok(BloomLayer {
            bytes: bits / 8,
            bits,
            items: 0,
            error_rate,
            bits_per_item,
            hashes,
            capacity,
            log2_bits,
        })
    }

    /// Whether a decoded layer is safe to use and to grow from.
    pub(super) fn is_valid(&self) -> bool {
        let bits = 1..=self.bytes.saturating_mul(8);
        self.log2_bits < 64
            && bits.contains(&self.bits)
            && bits.contains(&self.modulus())
            && (1..=MAX_HASHES).contains(&self.hashes)
            && (self.items.max(1)..=MAX_CAPACITY).contains(&self.capacity)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
            && self.bits_per_item > 0.0
            && self.bits_per_item.is_finite()
    }

    pub(super) fn free(&self) -> u64 {
        self.capacity - self.items
    }

    pub(super) fn contains(&self, bitmap: &Pages, hash: ItemHash) -> bool {
        (0..self.hashes).all(|probe| is_set(bitmap, self.bit(hash, probe)))
    }

    /// Sets the bits of an item, and returns whether any was clear.
    pub(super) fn insert(&mut self, bitmap: &mut Pages, hash: ItemHash) -> bool {
        let mut is_new = false;
        for first in (0..self.hashes).step_by(PROBE_BATCH as usize) {
            let mut clear = [0; PROBE_BATCH as usize];
            let mut count = 0;
            for probe in first..self.hashes.min(first + PROBE_BATCH) {
                let bit = self.bit(hash, probe);
                clear[count] = bit;
                count += usize::from(!is_set(bitmap, bit));
            }
            for bit in &clear[..count] {
                bitmap.tail_mut(bit / 8)[0] |= 1 << (bit % 8);
            }
            is_new |= count > 0;
        }
        self.items += u64::from(is_new);
        is_new
    }

    fn bit(&self, hash: ItemHash, probe: u32) -> usize {
        (hash.start.wrapping_add(hash.step.wrapping_mul(probe.into())) % self.modulus()) as usize
    }

    fn modulus(&self) -> u64 {
        if self.log2_bits == 0 { self.bits } else { 1 << self.log2_bits }
    }
}

fn is_set(bitmap: &Pages, bit: usize) -> bool {
    bitmap.tail(bit / 8)[0] & (1 << (bit % 8)) != 0
}
