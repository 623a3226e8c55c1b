//! The Count-Min sketch (Cormode and Muthukrishnan, 2005), with RedisBloom's hash function and layout.

mod format;
#[cfg(test)]
mod tests;

use crate::pages::Pages;
use crate::sketch::{Grid, SketchError, check_memory};

const COUNTER_BYTES: usize = 4;
/// The work of a merge for each counter that it reads or writes.
const MERGE_STEPS: u64 = 2;

/// Estimates how often each item was counted. An estimate is never too low, until it saturates at `u32::MAX`.
#[derive(Clone, Debug)]
pub struct CountMinSketch {
    grid: Grid,
    total: u64,
    /// Little-endian `u32` counters.
    counters: Pages,
}

kvorum_value::defragment_fields!(CountMinSketch: counters);

impl CountMinSketch {
    /// An empty sketch of `depth` rows with `width` counters each.
    ///
    /// # Errors
    /// When a dimension is zero or too large, or the sketch needs more than `max_bytes`.
    pub fn new(width: u64, depth: u64, max_bytes: usize) -> Result<CountMinSketch, SketchError> {
        let grid = Grid::new(width, depth, COUNTER_BYTES)?;
        let len = grid.cells() * COUNTER_BYTES;
        check_memory(Pages::allocated_for(len), max_bytes)?;
        Ok(CountMinSketch { grid, total: 0, counters: Pages::zeroed(len) })
    }

    /// The width and depth at which an estimate exceeds the count by `error` times the total with at most this probability.
    pub fn dimensions(error: f64, probability: f64) -> (u64, u64) {
        // Single precision, as in the module: only sketches of equal depth can be merged.
        let probability = (probability as f32).max(f32::from_bits(1));
        let depth = libm::ceilf(libm::log10f(probability) / libm::log10f(0.5)) as u64;
        (libm::ceil(2.0 / error) as u64, depth.max(1))
    }

    /// The counters in a row.
    pub fn width(&self) -> u64 {
        self.grid.width.into()
    }

    /// The number of rows.
    pub fn depth(&self) -> u64 {
        self.grid.depth.into()
    }

    /// The sum of all increments.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Counts an item `increment` times, and returns its new estimate.
    pub fn add(&mut self, item: &[u8], increment: u64) -> u32 {
        self.total = self.total.saturating_add(increment);
        let increment = u32::try_from(increment).unwrap_or(u32::MAX);
        let mut estimate = u32::MAX;
        for index in self.grid.cells_of(item) {
            let counter = self.counters.get_mut(index);
            let count = u32::from_le_bytes(*counter).saturating_add(increment);
            *counter = count.to_le_bytes();
            estimate = estimate.min(count);
        }
        estimate
    }

    /// The estimated count of an item.
    pub fn count(&self, item: &[u8]) -> u32 {
        self.grid
            .cells_of(item)
            .map(|index| u32::from_le_bytes(self.counters.get(index)))
            .fold(u32::MAX, u32::min)
    }

    /// The work of [`add`](Self::add) or [`count`](Self::count).
    pub fn item_steps(&self, item: &[u8]) -> u64 {
        self.grid.steps(item)
    }

    /// The weighted sum of the sources, which must have the dimensions of this sketch.
    ///
    /// # Errors
    /// When the dimensions differ, or a sum is negative or too large.
    pub fn merged_from(&self, sources: &[(CountMinSketch, i64)]) -> Result<CountMinSketch, SketchError> {
        let mut total = 0_i128;
        for (source, weight) in sources {
            if source.grid != self.grid {
                return Err(SketchError::DimensionMismatch);
            }
            total = total
                .checked_add(i128::from(source.total) * i128::from(*weight))
                .ok_or(SketchError::Overflow)?;
        }
        let total = u64::try_from(total).map_err(|_| SketchError::Overflow)?;

        let mut counters = Pages::zeroed(self.counters.len());
        let mut sums = Vec::new();
        let mut page = Vec::new();
        let mut offset = 0;
        while offset < counters.len() {
            sums.resize(counters.tail(offset).len() / COUNTER_BYTES, 0_i128);
            for (source, weight) in sources {
                for (sum, counter) in sums.iter_mut().zip(source.counters.tail(offset).as_chunks().0) {
                    *sum += i128::from(u32::from_le_bytes(*counter)) * i128::from(*weight);
                }
            }
            page.clear();
            for sum in sums.drain(..) {
                page.extend(u32::try_from(sum).map_err(|_| SketchError::Overflow)?.to_le_bytes());
            }
            counters.write(offset, &page);
            offset += page.len();
        }
        Ok(CountMinSketch { grid: self.grid, total, counters })
    }

    /// The work of merging this many sources.
    pub fn merge_steps(&self, sources: usize) -> u64 {
        (self.grid.cells() as u64 * MERGE_STEPS).saturating_mul(sources as u64 + 1)
    }
}
