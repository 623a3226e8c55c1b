//! A scalable Bloom filter with the hashes, sizes and formats of RedisBloom.
//!
//! Items go into the newest layer. When that reaches its capacity, a larger one with half the error rate is added, so that the rates sum
//! to less than the requested one (Almeida et al., *Scalable Bloom Filters*).

mod format;
mod layer;
#[cfg(test)]
mod tests;

use crate::filter::{Filter, FilterError, Footprint, Insertion, Layers, admit_probes};
use crate::pages::Pages;
use kvorum_value::allocation::{block, charge, reserve};
use kvorum_value::{DecodeError, DefragStep, Defragment};
pub use layer::BloomLayer;
use layer::ItemHash;
use std::ops::ControlFlow;

/// Layer sizes are not rounded up to a power of two. Only filters from early versions of the module lack this flag.
const UNROUNDED: u32 = 1;
/// Items are hashed to 64 bits instead of 32. The same holds for this flag.
const WIDE_HASH: u32 = 4;
const NON_SCALING: u32 = 8;

const SHAPE_BYTES: usize = charge::<BloomLayer>(56);

/// A Bloom filter.
#[derive(Clone, PartialEq, Debug)]
pub struct BloomFilter {
    /// One for each bitmap; never empty.
    shapes: Vec<BloomLayer>,
    bitmaps: Layers,
    flags: u32,
    expansion: u32,
}

/// The parameters of a new Bloom filter.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct BloomOptions {
    /// The probability of a false positive; positive. It is capped at [`MAX_ERROR_RATE`](Self::MAX_ERROR_RATE).
    pub error_rate: f64,
    /// The number of items in the first layer; at least 1.
    pub capacity: u64,
    /// The factor between the capacities of two layers; 0 implies `non_scaling`.
    pub expansion: u16,
    /// Whether the filter rejects items beyond its capacity.
    pub non_scaling: bool,
}

impl BloomOptions {
    /// The highest error rate of a new filter.
    pub const MAX_ERROR_RATE: f64 = 0.25;
}

impl BloomFilter {
    /// An empty filter.
    ///
    /// # Errors
    /// When it would exceed a limit or `max_bytes`.
    pub fn new(options: BloomOptions, max_bytes: usize) -> Result<BloomFilter, FilterError> {
        let mut filter = BloomFilter::without_layers(UNROUNDED | WIDE_HASH, options.expansion.into());
        let mut error_rate = options.error_rate.min(BloomOptions::MAX_ERROR_RATE);
        if options.non_scaling || options.expansion == 0 {
            filter.flags |= NON_SCALING;
        } else {
            error_rate /= 2.0;
        }
        filter.push_layer(BloomLayer::new(options.capacity, error_rate, false)?, max_bytes)?;
        Ok(filter)
    }

    fn without_layers(flags: u32, expansion: u32) -> BloomFilter {
        BloomFilter { shapes: Vec::new(), bitmaps: Layers::default(), flags, expansion }
    }

    /// The number of items that changed the filter.
    pub fn items(&self) -> u64 {
        self.shapes.iter().map(|layer| layer.items).sum()
    }

    /// The number of items that fit without another layer.
    pub fn capacity(&self) -> u64 {
        self.shapes.iter().map(|layer| layer.capacity).sum()
    }

    /// The factor between the capacities of two layers; `None` for a non-scaling filter.
    pub fn expansion(&self) -> Option<u32> {
        (self.flags & NON_SCALING == 0 && self.expansion > 0).then_some(self.expansion)
    }

    /// The width of the item hash in bits.
    pub fn hash_bits(&self) -> u32 {
        if self.flags & WIDE_HASH == 0 { 32 } else { 64 }
    }

    /// The parameters of the layers, oldest first.
    pub fn shapes(&self) -> &[BloomLayer] {
        &self.shapes
    }

    /// Adds an item.
    ///
    /// # Errors
    /// When a new layer would exceed a limit, or take more than `max_growth` bytes.
    pub fn insert(&mut self, item: &[u8], max_growth: usize) -> Result<Insertion, FilterError> {
        let hash = self.hash(item);
        // Writing to the newest layer also tells whether it has the item.
        let target = self.shapes.len() - usize::from(self.newest().free() > 0);
        if self.is_in_oldest(target, hash) {
            return Ok(Insertion::Present);
        }
        if target == self.shapes.len() {
            if self.expansion().is_none() {
                return Ok(Insertion::Full);
            }
            self.push_layer(self.successor(self.newest())?, self.max_bytes(max_growth))?;
        }
        let is_new = self.shapes[target].insert(&mut self.bitmaps.all_mut()[target], hash);
        Ok(if is_new { Insertion::Added } else { Insertion::Present })
    }

    /// Adds items, up to the first that finds the filter [full](Insertion::Full).
    ///
    /// # Errors
    /// When the items could exceed a limit, or add more than `max_growth` bytes. Then none is added.
    pub fn insert_all(&mut self, items: &[&[u8]], max_growth: usize) -> Result<Vec<Insertion>, FilterError> {
        self.admit_insertions(items, max_growth)?;
        let mut results = Vec::with_capacity(items.len());
        for item in items {
            let result = self.insert(item, usize::MAX).expect("the layers were admitted");
            results.push(result);
            if result == Insertion::Full {
                break;
            }
        }
        Ok(results)
    }

    /// Checks the limits for the worst case, in which all absent items are distinct.
    fn admit_insertions(&self, items: &[&[u8]], max_growth: usize) -> Result<(), FilterError> {
        self.admit_lookups(items.len())?;
        let mut layer = *self.newest();
        if self.expansion().is_none() || items.len() as u64 <= layer.free() {
            return Ok(());
        }
        let mut absent = items.iter().filter(|item| !self.contains(item)).count() as u64;
        let mut footprint = self.bitmaps.footprint();
        let mut probes = self.lookup_probes();
        while absent > layer.free() {
            absent -= layer.free();
            layer = self.successor(&layer)?;
            footprint = footprint.with_layer(layer.bytes)?;
            probes += layer.hashes as usize;
        }
        admit_probes(items.len(), probes)?;
        admit_memory(footprint, self.max_bytes(max_growth))
    }

    fn hash(&self, item: &[u8]) -> ItemHash {
        if self.flags & WIDE_HASH == 0 { ItemHash::narrow(item) } else { ItemHash::wide(item) }
    }

    fn is_in_oldest(&self, layers: usize, hash: ItemHash) -> bool {
        // Newer layers hold more items.
        (0..layers).rev().any(|layer| self.shapes[layer].contains(&self.bitmaps.all()[layer], hash))
    }

    fn newest(&self) -> &BloomLayer {
        self.shapes.last().expect("a filter has a layer")
    }

    fn successor(&self, layer: &BloomLayer) -> Result<BloomLayer, FilterError> {
        let capacity = layer.capacity.saturating_mul(self.expansion.into());
        BloomLayer::new(capacity, layer.error_rate / 2.0, self.flags & UNROUNDED == 0)
    }

    fn max_bytes(&self, max_growth: usize) -> usize {
        allocated(self.bitmaps.footprint()).saturating_add(max_growth)
    }

    fn push_layer(&mut self, layer: BloomLayer, max_bytes: usize) -> Result<&mut Pages, FilterError> {
        let footprint = self.bitmaps.footprint().with_layer(layer.bytes)?;
        admit_memory(footprint, max_bytes)?;
        let bitmap = self.bitmaps.push(layer.bytes)?;
        reserve(&mut self.shapes, footprint.layers);
        self.shapes.push(layer);
        Ok(bitmap)
    }
}

#[inline]
fn allocated(footprint: Footprint) -> usize {
    footprint.allocated() + block(footprint.layers * SHAPE_BYTES)
}

fn admit_memory(footprint: Footprint, max_bytes: usize) -> Result<(), FilterError> {
    if allocated(footprint) <= max_bytes { Ok(()) } else { Err(FilterError::OutOfMemory) }
}

impl Filter for BloomFilter {
    fn contains(&self, item: &[u8]) -> bool {
        self.is_in_oldest(self.shapes.len(), self.hash(item))
    }

    fn lookup_probes(&self) -> usize {
        self.shapes.iter().map(|layer| layer.hashes as usize).sum()
    }

    fn header(&self) -> Vec<u8> {
        format::write_header(self)
    }

    fn from_header(header: &[u8], max_bytes: usize) -> Result<BloomFilter, DecodeError> {
        format::read_header(header, max_bytes)
    }

    fn layers(&self) -> &Layers {
        &self.bitmaps
    }

    fn layers_mut(&mut self) -> &mut Layers {
        &mut self.bitmaps
    }
}

impl Defragment for BloomFilter {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.buffer(&mut self.shapes);
        self.bitmaps.defragment(step)
    }
}
