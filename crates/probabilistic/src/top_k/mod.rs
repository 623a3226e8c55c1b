//! Top-K by the HeavyKeeper algorithm (Gong et al., 2018), with RedisBloom's hash functions and layout.
//!
//! Each cell of a table counts one fingerprint. Other items that hash to the cell decay its count, and take it over at zero. A heap holds
//! the `k` items with the highest counts.

mod decay;
mod format;
mod heap;
#[cfg(test)]
mod tests;

use crate::murmur::murmur2;
use crate::pages::Pages;
use crate::sketch::{Grid, SketchError, check_memory, check_size, parameter};
use decay::Decay;
use heap::{Entry, Heap};
use std::cmp::Reverse;
use std::ops::Deref;

const MAX_K: u64 = 100_000;
const MAX_ITEM_BYTES: usize = 1 << 20;
const FINGERPRINT_SEED: u32 = 1919;
const CELL_BYTES: usize = 8;
/// Comparing this many bytes of two items is one step.
const COMPARED_BYTES: u64 = 16;
/// The work of sorting, for each entry.
const SORT_STEPS: u64 = 128;

/// Tracks the most frequent items of a stream.
#[derive(Clone, Debug)]
pub struct TopK {
    grid: Grid,
    decay: Decay,
    cells: Pages,
    heap: Heap,
}

kvorum_value::defragment_fields!(TopK: cells, heap);

impl TopK {
    /// An empty sketch that tracks `k` items. A collision decrements a count of `c` with probability `decay` to the power of `c`.
    ///
    /// # Errors
    /// When a parameter is out of range, or the sketch needs more than `max_bytes`.
    pub fn new(k: u64, width: u64, depth: u64, decay: f64, max_bytes: usize) -> Result<TopK, SketchError> {
        let mut top = TopK::without_entries(k, width, depth, decay, max_bytes)?;
        while !top.heap.is_complete() {
            top.heap.push(Entry::default());
        }
        Ok(top)
    }

    /// A sketch whose heap the caller must complete.
    fn without_entries(
        k: u64,
        width: u64,
        depth: u64,
        decay: f64,
        max_bytes: usize,
    ) -> Result<TopK, SketchError> {
        let heap = Heap::new(parameter("k", k, MAX_K)?);
        let grid = Grid::new(width, depth, CELL_BYTES)?;
        let decay = Decay::new(decay).ok_or(SketchError::InvalidParameter)?;
        let len = grid.cells() * CELL_BYTES;
        check_memory(Pages::allocated_for(len) + heap.allocated(), max_bytes)?;
        Ok(TopK { grid, decay, cells: Pages::zeroed(len), heap })
    }

    /// The number of items that it tracks.
    pub fn k(&self) -> u64 {
        self.heap.len() as u64
    }

    /// The cells in a row.
    pub fn width(&self) -> u64 {
        self.grid.width.into()
    }

    /// The number of rows.
    pub fn depth(&self) -> u64 {
        self.grid.depth.into()
    }

    /// The base of the decay probability.
    pub fn decay(&self) -> f64 {
        self.decay.base()
    }

    /// Checks that items of these lengths may be added. Returns the most that they can add to the accounted size.
    ///
    /// # Errors
    /// When an item is too long, or the sketch could outgrow its size limit.
    pub fn check_items(&self, lengths: impl IntoIterator<Item = usize>) -> Result<usize, SketchError> {
        let mut longest = 0;
        let mut bytes = 0;
        let mut allocated = 0;
        for len in lengths {
            if len > MAX_ITEM_BYTES {
                return Err(SketchError::Limit("item length"));
            }
            longest = longest.max(len);
            bytes += len;
            allocated += heap::allocated_for_item(len);
        }
        let k = self.heap.len();
        check_size(
            (self.cells.len() + self.heap.item_bytes() + bytes.min(k.saturating_mul(longest))) as u64,
        )?;
        Ok(allocated.min(k.saturating_mul(heap::allocated_for_item(longest))))
    }

    /// Counts an item `increment` times, and returns the item that it expels from the top `k`. The item must have passed
    /// [`check_items`](Self::check_items). `random` yields uniformly distributed numbers.
    pub fn add(
        &mut self,
        item: &[u8],
        increment: u32,
        random: &mut dyn FnMut() -> u64,
    ) -> Option<impl Deref<Target = [u8]> + use<>> {
        let fingerprint = murmur2(item, FINGERPRINT_SEED);
        let mut count = 0;
        for index in self.grid.cells_of(item) {
            let bytes = self.cells.get_mut(index);
            let mut cell = Cell::from_bytes(*bytes);
            if cell.count == 0 || cell.fingerprint == fingerprint {
                cell = Cell { fingerprint, count: cell.count.saturating_add(increment) };
            } else if let Some(count) = self.decay.collide(&mut cell.count, increment, random) {
                cell = Cell { fingerprint, count };
            }
            if cell.fingerprint == fingerprint {
                count = count.max(cell.count);
            }
            *bytes = cell.to_bytes();
        }
        self.heap.offer(item, fingerprint, count)
    }

    /// Whether the item is among the top `k`.
    pub fn contains(&self, item: &[u8]) -> bool {
        self.heap.position(item, murmur2(item, FINGERPRINT_SEED)).is_some()
    }

    /// The estimated count of an item. As in the module, it is 0 for a listed item whose cells have all decayed below the list's minimum.
    pub fn count(&self, item: &[u8]) -> u32 {
        let fingerprint = murmur2(item, FINGERPRINT_SEED);
        let cells = self.grid.cells_of(item).map(|index| Cell::from_bytes(self.cells.get(index)));
        let count = cells.filter(|cell| cell.fingerprint == fingerprint).map(|cell| cell.count).max();
        count.filter(|count| *count >= self.heap.threshold() || !self.contains(item)).unwrap_or(0)
    }

    /// The top items with their counts, highest first. Ties are in heap order.
    pub fn list(&self) -> Vec<(&[u8], u32)> {
        let counted = self.heap.entries().filter(|entry| entry.count > 0);
        let mut items: Vec<_> = counted.map(|entry| (entry.item(), entry.count)).collect();
        items.sort_by_key(|(_, count)| Reverse(*count));
        items
    }

    /// The work of [`list`](Self::list), and of copying its items.
    pub fn list_steps(&self) -> u64 {
        self.k() * SORT_STEPS + self.heap.item_bytes() as u64
    }

    /// Whether any `count` of the tracked items are sure to fit in `max_bytes`.
    pub fn items_fit(&self, count: usize, max_bytes: usize) -> bool {
        self.heap.item_bytes() <= max_bytes
            || self.heap.entries().all(|entry| entry.item().len().saturating_mul(count) <= max_bytes)
    }

    /// The most work that [`add`](Self::add) takes. With an increment of 0, also that of a lookup.
    pub fn item_steps(&self, item: &[u8], increment: u32) -> u64 {
        // Fingerprints can be made to collide, so the search may have to compare the item with every entry.
        let search = self.k() * (1 + item.len() as u64 / COMPARED_BYTES);
        self.grid.steps(item) + self.depth() * self.decay.steps(increment) + search
    }
}

/// A counter, and the fingerprint of the item that owns it.
#[derive(Clone, Copy)]
struct Cell {
    fingerprint: u32,
    count: u32,
}

impl Cell {
    fn from_bytes(bytes: [u8; CELL_BYTES]) -> Cell {
        let word = u64::from_le_bytes(bytes);
        Cell { fingerprint: word as u32, count: (word >> 32) as u32 }
    }

    fn to_bytes(self) -> [u8; CELL_BYTES] {
        (u64::from(self.count) << 32 | u64::from(self.fingerprint)).to_le_bytes()
    }
}
