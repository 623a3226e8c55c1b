//! Centroids, and the pass that merges neighbours.

use std::f64::consts::TAU;

pub(super) const CENTROID_BYTES: usize = 16;

/// `weight` observations, represented by their mean. The mean is finite, and the weight positive.
#[derive(Clone, Copy, Debug)]
pub(super) struct Centroid {
    pub(super) mean: f64,
    pub(super) weight: u64,
}

impl Centroid {
    pub(super) fn from_bytes(bytes: &[u8; CENTROID_BYTES]) -> Centroid {
        let words = u128::from_le_bytes(*bytes);
        Centroid { mean: f64::from_bits(words as u64), weight: (words >> 64) as u64 }
    }

    pub(super) fn to_bytes(self) -> [u8; CENTROID_BYTES] {
        (u128::from(self.weight) << 64 | u128::from(self.mean.to_bits())).to_le_bytes()
    }

    /// Takes in the right neighbour.
    fn absorb(&mut self, right: Centroid) {
        self.weight += right.weight;
        let mean = self.mean + (right.mean - self.mean) * right.weight as f64 / self.weight as f64;
        self.mean = if mean.is_finite() {
            mean.clamp(self.mean, right.mean)
        } else {
            interpolate(self.mean, right.mean, right.weight as f64, self.weight as f64)
        };
    }
}

/// Sorts centroids and merges them into at most `max_len`, which must be 3 or more. The first and the last are never merged.
pub(super) fn compress(centroids: &mut Vec<Centroid>, compression: f64, max_len: usize) {
    // A stable sort by a total order has one possible result, whatever the standard library's algorithm.
    centroids.sort_by(|a, b| a.mean.total_cmp(&b.mean));
    let total = centroids.iter().map(|centroid| centroid.weight).sum::<u64>() as f64;
    let mut scale = compression / (TAU * total * libm::log(total));
    loop {
        let mut below = 0;
        centroids.dedup_by(|right, left| {
            let weight = left.weight + right.weight;
            let fits = [below, below + weight].into_iter().all(|edge| {
                let quantile = edge as f64 / total;
                weight as f64 * scale <= quantile * (1.0 - quantile)
            });
            if fits {
                left.absorb(*right);
            } else {
                below += left.weight;
            }
            fits
        });
        if centroids.len() <= max_len {
            return;
        }
        // Only a tiny compression with enormous weights needs another, coarser pass.
        scale /= 2.0;
    }
}

/// The value `part / whole` of the way from `low` up to `high`. It is finite even if their difference is not.
pub(super) fn interpolate(low: f64, high: f64, part: f64, whole: f64) -> f64 {
    let mut value = (low * (whole - part) + high * part) / whole;
    if !value.is_finite() {
        value = low * ((whole - part) / whole) + high * (part / whole);
    }
    value.clamp(low, high)
}
