//! The merging t-digest (Dunning and Ertl, 2019), with RedisBloom's scale function and capacity.
//!
//! Observations are appended to a buffer, which is merged into the sorted centroids when it is full. Unlike in the module, only writes do
//! that. A query compresses a temporary copy, so reads and snapshots do not affect later estimates.

mod centroid;
mod distribution;
mod format;
#[cfg(test)]
mod tests;

use crate::pages::Pages;
use crate::sketch::{SketchError, check_memory, parameter};
use centroid::{CENTROID_BYTES, Centroid};
pub use distribution::Distribution;

const MAX_COMPRESSION: u64 = 100_000;
/// Up to here, doubles represent all weights and ranks exactly.
const MAX_OBSERVATIONS: u64 = 1 << 53;
/// The work of a compression for each centroid.
const CENTROID_STEPS: u64 = 128;

/// Estimates the quantiles of a stream of numbers.
#[derive(Clone, Debug)]
pub struct TDigest {
    compression: usize,
    /// The merged centroids in order, then the buffer. The remaining bytes are not part of the state.
    centroids: Pages,
    merged: CentroidCount,
    unmerged: CentroidCount,
    compressions: u64,
    /// In an empty digest, `f64::MAX` and `f64::MIN`.
    min: f64,
    max: f64,
}

kvorum_value::defragment_fields!(TDigest: centroids);

/// The size of one part of a t-digest.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct CentroidCount {
    /// The number of centroids.
    pub len: usize,
    /// The number of observations in them.
    pub weight: u64,
}

impl TDigest {
    /// An empty digest. A higher compression keeps more centroids.
    ///
    /// # Errors
    /// When the compression is zero or too high, or the digest needs more than `max_bytes`.
    pub fn new(compression: u64, max_bytes: usize) -> Result<TDigest, SketchError> {
        let compression = parameter("compression", compression, MAX_COMPRESSION)?;
        let len = capacity(compression) * CENTROID_BYTES;
        check_memory(Pages::allocated_for(len), max_bytes)?;
        Ok(TDigest {
            compression,
            centroids: Pages::zeroed(len),
            merged: CentroidCount::default(),
            unmerged: CentroidCount::default(),
            compressions: 0,
            min: f64::MAX,
            max: f64::MIN,
        })
    }

    /// The compression parameter.
    pub fn compression(&self) -> u64 {
        self.compression as u64
    }

    /// The number of centroids that it has room for.
    pub fn capacity(&self) -> usize {
        capacity(self.compression)
    }

    /// The result of the last compression.
    pub fn merged(&self) -> CentroidCount {
        self.merged
    }

    /// What was added since the last compression.
    pub fn unmerged(&self) -> CentroidCount {
        self.unmerged
    }

    /// How often the buffer was merged.
    pub fn compressions(&self) -> u64 {
        self.compressions
    }

    /// The number of observations.
    pub fn observations(&self) -> u64 {
        self.merged.weight + self.unmerged.weight
    }

    /// The smallest and the largest observation.
    pub fn range(&self) -> Option<(f64, f64)> {
        (self.len() > 0).then_some((self.min, self.max))
    }

    /// Adds all of the observations, or none.
    ///
    /// # Errors
    /// When one is not finite, or the digest would have more than 2^53.
    pub fn add(&mut self, values: &[f64]) -> Result<(), SketchError> {
        if !values.iter().all(|value| value.is_finite()) {
            return Err(SketchError::InvalidParameter);
        }
        self.check_weight(values.len() as u64)?;
        for &mean in values {
            self.widen(mean, mean);
            self.insert(Centroid { mean, weight: 1 });
        }
        Ok(())
    }

    /// Adds the observations of another digest.
    ///
    /// # Errors
    /// When the digest would have more than 2^53 observations.
    pub fn merge(&mut self, source: &TDigest) -> Result<(), SketchError> {
        self.check_weight(source.observations())?;
        if self.is_compressible() {
            self.compress();
        }
        self.widen(source.min, source.max);
        for centroid in source.sorted() {
            self.insert(centroid);
        }
        Ok(())
    }

    /// Prepares for queries; `None` without observations.
    pub fn distribution(&self) -> Option<Distribution> {
        self.range().map(|(min, max)| Distribution::new(&self.sorted(), min, max))
    }

    /// The work of [`distribution`](Self::distribution).
    pub fn query_steps(&self) -> u64 {
        self.len() as u64 * CENTROID_STEPS
    }

    /// The peak temporary memory of a query or a compression, after adding this many observations.
    pub fn scratch_bytes(&self, added: usize) -> usize {
        self.capacity().min(self.len() + added) * 3 * CENTROID_BYTES
    }

    /// The work of adding this many observations.
    pub fn add_steps(&self, count: usize) -> u64 {
        let compresses = self.len() + count >= self.capacity();
        2 * count as u64 * CENTROID_STEPS + if compresses { self.query_steps() } else { 0 }
    }

    /// The work of merging these sources, one by one, into an empty digest.
    pub fn merge_steps(compression: u64, sources: &[TDigest]) -> u64 {
        let mut added = 0;
        let mut steps = 0;
        for source in sources {
            // Each source also compresses the result so far.
            steps += 2 * source.query_steps() + compression.min(added) * CENTROID_STEPS;
            added += source.len() as u64;
        }
        steps
    }

    fn len(&self) -> usize {
        self.merged.len + self.unmerged.len
    }

    fn check_weight(&self, added: u64) -> Result<(), SketchError> {
        if added <= MAX_OBSERVATIONS - self.observations() { Ok(()) } else { Err(SketchError::Overflow) }
    }

    /// Avoids `f64::min` and `f64::max`, which may return either of two zeros.
    fn widen(&mut self, min: f64, max: f64) {
        if min < self.min {
            self.min = min;
        }
        if max > self.max {
            self.max = max;
        }
    }

    fn insert(&mut self, centroid: Centroid) {
        if self.len() + 1 >= self.capacity() {
            self.compress();
        }
        self.append(centroid, false);
    }

    fn append(&mut self, centroid: Centroid, is_merged: bool) {
        self.centroids.write(self.len() * CENTROID_BYTES, &centroid.to_bytes());
        let part = if is_merged { &mut self.merged } else { &mut self.unmerged };
        part.len += 1;
        part.weight += centroid.weight;
    }

    fn is_compressible(&self) -> bool {
        self.unmerged.len > 0 && self.observations() > 1
    }

    fn compress(&mut self) {
        let centroids = self.compressed();
        self.merged = CentroidCount::default();
        self.unmerged = CentroidCount::default();
        self.compressions = self.compressions.saturating_add(1);
        for centroid in centroids {
            self.append(centroid, true);
        }
    }

    /// The centroids as they would be with the buffer merged.
    fn sorted(&self) -> Vec<Centroid> {
        if self.is_compressible() { self.compressed() } else { self.stored() }
    }

    fn compressed(&self) -> Vec<Centroid> {
        let mut centroids = self.stored();
        centroid::compress(&mut centroids, self.compression as f64, self.capacity() - 2);
        centroids
    }

    fn stored(&self) -> Vec<Centroid> {
        let bytes = self.centroids.read(0..self.len() * CENTROID_BYTES);
        bytes.as_chunks().0.iter().map(Centroid::from_bytes).collect()
    }
}

fn capacity(compression: usize) -> usize {
    6 * compression + 10
}
