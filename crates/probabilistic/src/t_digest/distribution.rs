//! Estimates from sorted centroids.
//!
//! The observations occupy the ranks from 0 to their number. A centroid of one observation is exact, and covers its whole unit of that
//! range. A heavier one stands at the middle of its ranks. Between centroids, values are interpolated linearly.

use super::centroid::{Centroid, interpolate};

/// A compressed, temporary copy of a t-digest that answers queries. No estimate is NaN.
#[derive(Debug)]
pub struct Distribution {
    /// Not empty.
    points: Vec<Point>,
    total: f64,
    min: f64,
    max: f64,
}

/// A centroid with its ranks, `start..end`.
#[derive(Clone, Copy, Debug)]
struct Point {
    mean: f64,
    start: f64,
    end: f64,
}

impl Point {
    /// How far interpolation reaches into the point's ranks from either side.
    fn inset(self) -> f64 {
        let weight = self.end - self.start;
        if weight > 1.0 { weight / 2.0 } else { 0.0 }
    }

    /// The first rank and the length of the interpolated range between two neighbours.
    fn gap(self, right: Point) -> (f64, f64) {
        (self.end - self.inset(), self.inset() + right.inset())
    }
}

impl Distribution {
    pub(super) fn new(centroids: &[Centroid], min: f64, max: f64) -> Distribution {
        let mut points = Vec::with_capacity(centroids.len());
        let mut total = 0.0;
        for centroid in centroids {
            let start = total;
            total += centroid.weight as f64;
            points.push(Point { mean: centroid.mean, start, end: total });
        }
        Distribution { points, total, min, max }
    }

    /// The value below which this fraction of the observations lies.
    pub fn quantile(&self, fraction: f64) -> f64 {
        self.value_at(fraction * self.total)
    }

    /// The value that has `rank` observations below it.
    pub fn value_at(&self, rank: f64) -> f64 {
        if rank < 1.0 {
            return self.min;
        }
        if rank >= self.total - 1.0 {
            return self.max;
        }
        let next = self.points.partition_point(|point| point.start + point.inset() <= rank);
        let left = self.points[next.saturating_sub(1)];
        let Some(&right) = self.points.get(next) else { return left.mean };
        let (start, len) = left.gap(right);
        if rank > start { interpolate(left.mean, right.mean, rank - start, len) } else { left.mean }
    }

    /// [`rank_of`](Self::rank_of) as a fraction of all observations.
    pub fn cdf(&self, value: f64) -> f64 {
        self.rank_of(value) / self.total
    }

    /// The number of observations below the value, plus half of those that equal it.
    pub fn rank_of(&self, value: f64) -> f64 {
        let below = self.points.partition_point(|point| point.mean < value);
        let up_to = self.points.partition_point(|point| point.mean <= value);
        if below < up_to {
            return (self.points[below].start + self.points[up_to - 1].end) / 2.0;
        }
        let Some(&left) = self.points[..below].last() else { return 0.0 };
        let Some(&right) = self.points.get(below) else { return self.total };
        let (start, len) = left.gap(right);
        let distance = right.mean - left.mean;
        if (len * distance).is_finite() {
            start + len * (value - left.mean) / distance
        } else {
            start + len * ((value / 2.0 - left.mean / 2.0) / (right.mean / 2.0 - left.mean / 2.0))
        }
    }

    /// The mean of the observations between two quantiles, where `0 <= low < high <= 1`.
    pub fn trimmed_mean(&self, low: f64, high: f64) -> f64 {
        let first = libm::floor(low * self.total);
        let end = libm::ceil(high * self.total);
        if first >= end {
            return self.value_at(first);
        }
        let sum = |divisor: f64| {
            self.points.iter().fold(0.0, |sum, point| {
                sum + point.mean * ((point.end.clamp(first, end) - point.start.clamp(first, end)) / divisor)
            })
        };
        let mean = sum(1.0) / (end - first);
        if mean.is_finite() { mean } else { sum(end - first).clamp(self.min, self.max) }
    }
}
