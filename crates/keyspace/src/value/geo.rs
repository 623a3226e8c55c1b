//! Places on the earth, stored as scores of sorted sets.
//!
//! A score has 52 bits, 26 for the latitude and 26 for the longitude, in turn: a [geohash](https://en.wikipedia.org/wiki/Geohash). So the places of
//! a square have scores in one range. A search visits the square of its centre and the eight around it.
//!
//! Contract: scores, results and their order are those of Redis, and equal on every replica. The earth is a sphere here. Sines come from the crate
//! `libm`, because the last bits of the platform's own functions differ between machines.

use crate::{Feature, FeatureLevel};
use std::ops::Range;

/// Bits of each coordinate in a score.
const STEPS: u32 = 26;
/// Metres; the quadratic mean of WGS 84.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// A degree in radians.
const DEGREE: f64 = std::f64::consts::PI / 180.0;
/// Half the width of the map, in metres.
const MAP_EDGE: f64 = 20_037_726.37;

/// One of the two coordinates, in degrees.
#[derive(Clone, Copy)]
struct Axis {
    lowest: f64,
    highest: f64,
}

const LONGITUDES: Axis = Axis { lowest: -180.0, highest: 180.0 };
/// The limits of the Mercator maps on the web (EPSG:3857).
const LATITUDES: Axis = Axis { lowest: -85.051_128_78, highest: 85.051_128_78 };

impl Axis {
    fn contains(self, value: f64) -> bool {
        (self.lowest..=self.highest).contains(&value)
    }

    /// The index of the part that a value is in when there are `2^steps` equal parts. The highest value is behind the last part.
    fn index(self, value: f64, steps: u32) -> u32 {
        ((value - self.lowest) / (self.highest - self.lowest) * (1u64 << steps) as f64) as u32
    }

    /// The two ends of a part.
    fn part(self, index: u32, steps: u32) -> (f64, f64) {
        let edge = |index: u32| {
            self.lowest + f64::from(index) / (1u64 << steps) as f64 * (self.highest - self.lowest)
        };
        (edge(index), edge(index.wrapping_add(1)))
    }

    /// The middle of one of the smallest parts.
    fn middle(self, index: u32) -> f64 {
        let (start, end) = self.part(index, STEPS);
        ((start + end) / 2.0).clamp(self.lowest, self.highest)
    }
}

/// Puts the bits at the even positions.
fn spread(bits: u32) -> u64 {
    const STEPS: [(u32, u64); 5] = [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ];
    STEPS.iter().fold(u64::from(bits), |bits, (shift, mask)| (bits | bits << shift) & mask)
}

/// The bits at the even positions.
fn gather(bits: u64) -> u32 {
    const STEPS: [(u32, u64); 6] = [
        (0, 0x5555_5555_5555_5555),
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ];
    STEPS.iter().fold(bits, |bits, (shift, mask)| (bits | bits >> shift) & mask) as u32
}

/// A place, in degrees.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Point {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

impl Point {
    /// Whether a score can stand for the place.
    pub(crate) fn is_valid(self) -> bool {
        LONGITUDES.contains(self.longitude) && LATITUDES.contains(self.latitude)
    }

    /// The score of a valid place.
    pub(crate) fn score(self) -> f64 {
        Square::of(self, STEPS).hash() as f64
    }

    /// The middle of the places that have this score. Any score gives a place.
    pub(crate) fn of_score(score: f64) -> Point {
        const HALF: f64 = (1u64 << 63) as f64;
        // As C converts floats on most machines.
        let bits = match score {
            _ if score < HALF => (score as i64).cast_unsigned(),
            _ if score < 2.0 * HALF => score as u64,
            _ => 0,
        };
        Point { longitude: LONGITUDES.middle(gather(bits >> 1)), latitude: LATITUDES.middle(gather(bits)) }
    }

    /// Metres on the surface, by the haversine formula.
    pub(crate) fn distance(self, other: Point) -> f64 {
        let half_sine = |from: f64, to: f64| libm::sin((to * DEGREE - from * DEGREE) / 2.0);
        let cosine = |latitude: f64| libm::cos(latitude * DEGREE);
        let (u, v) = (half_sine(self.latitude, other.latitude), half_sine(self.longitude, other.longitude));
        let squared = u * u + cosine(self.latitude) * cosine(other.latitude) * v * v;
        // Rounding may give a little more than 1 for opposite places.
        2.0 * EARTH_RADIUS * libm::asin(squared.sqrt().min(1.0))
    }

    /// The distance at a feature level. Along a meridian, Redis 8.6 uses a simpler formula, which rounds differently.
    pub(crate) fn distance_at(self, level: u16, other: Point) -> f64 {
        if level.supports(Feature::Redis86) && self.longitude * DEGREE == other.longitude * DEGREE {
            return EARTH_RADIUS * (other.latitude * DEGREE - self.latitude * DEGREE).abs();
        }
        self.distance(other)
    }

    /// The standard geohash with 11 letters. It covers the latitudes up to the poles, unlike a score.
    pub(crate) fn geohash(self) -> [u8; 11] {
        const LETTERS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        const POLES: Axis = Axis { lowest: -90.0, highest: 90.0 };
        let latitude = POLES.index(self.latitude, STEPS);
        let hash = spread(latitude) | spread(LONGITUDES.index(self.longitude, STEPS)) << 1;
        // Two bits are missing for the last letter, so it is always the first one, as in Redis.
        let mut letters = [LETTERS[0]; 11];
        for (n, letter) in letters[..10].iter_mut().enumerate() {
            *letter = LETTERS[(hash >> (47 - 5 * n)) as usize & 0x1f];
        }
        letters
    }
}

/// One of the squares in which both coordinates are cut into `2^steps` parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Square {
    longitude: u32,
    latitude: u32,
    steps: u32,
}

impl Square {
    fn of(place: Point, steps: u32) -> Square {
        Square {
            longitude: LONGITUDES.index(place.longitude, steps),
            latitude: LATITUDES.index(place.latitude, steps),
            steps,
        }
    }

    fn hash(self) -> u64 {
        spread(self.latitude) | spread(self.longitude) << 1
    }

    /// The scores of its places.
    fn scores(self) -> Range<f64> {
        let shift = 2 * (STEPS - self.steps);
        (self.hash() << shift) as f64..((self.hash() + 1) << shift) as f64
    }
}

/// The form of a searched area; in metres.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A searched area.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Area {
    pub(crate) centre: Point,
    pub(crate) shape: Shape,
}

impl Area {
    /// The distance from the centre to a place inside; `None` for a place outside.
    pub(crate) fn distance_inside(&self, level: u16, place: Point) -> Option<f64> {
        let distance = self.centre.distance_at(level, place);
        let is_inside = match self.shape {
            Shape::Circle { radius } => distance <= radius,
            Shape::Box { width, height } => {
                let beside = Point { longitude: self.centre.longitude, ..place };
                let below = Point { latitude: self.centre.latitude, ..place };
                place.distance(beside) <= width / 2.0 && place.distance_at(level, below) <= height / 2.0
            }
        };
        is_inside.then_some(distance)
    }

    /// Metres from the centre to the eastern edge, to the northern edge, and to the farthest point.
    fn reach(&self) -> [f64; 3] {
        match self.shape {
            Shape::Circle { radius } => [radius; 3],
            Shape::Box { width, height } => {
                let [east, north] = [width / 2.0, height / 2.0];
                [east, north, (east * east + north * north).sqrt()]
            }
        }
    }

    /// Ranges of scores that have all places of the area.
    ///
    /// The grid and the order of its squares decide the order of unsorted results, and which ones `COUNT … ANY` stores. So their
    /// constants are those of Redis (see `LICENSE-REDIS`).
    pub(crate) fn scores(&self) -> Vec<Range<f64>> {
        const NEIGHBOURS: [(i32, i32); 8] =
            [(0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        /// Beyond each of these latitudes, a square counts as half as wide.
        const NARROWINGS: [f64; 2] = [66.0, 80.0];
        let Point { longitude, latitude } = self.centre;
        let [east, north, farthest] = self.reach();
        let rows = Extent { axis: LATITUDES, centre: latitude, reach: north / EARTH_RADIUS / DEGREE };
        // The edge that is nearer to the pole is the longer one in degrees.
        let shrinkage = libm::cos((latitude.abs() + rows.reach) * DEGREE);
        let columns =
            Extent { axis: LONGITUDES, centre: longitude, reach: east / EARTH_RADIUS / shrinkage / DEGREE };

        let narrowings = NARROWINGS.iter().filter(|&&limit| latitude.abs() > limit).count();
        let half_side = |steps: u32| MAP_EDGE / f64::from(1 << steps << narrowings);
        let steps = match (2..=STEPS).rfind(|&steps| half_side(steps) > farthest) {
            Some(finest) if rows.is_within_neighbours(finest) && columns.is_within_neighbours(finest) => {
                finest
            }
            Some(finest) => finest - 1,
            None => 1,
        };

        let touched = |(x, y): (i32, i32)| {
            Some(Square { longitude: columns.touched(x, steps)?, latitude: rows.touched(y, steps)?, steps })
        };
        let mut neighbours: Vec<Square> = NEIGHBOURS.into_iter().filter_map(touched).collect();
        // With the largest squares, the neighbours on two sides are the same.
        neighbours.dedup();
        [Square::of(self.centre, steps)].into_iter().chain(neighbours).map(Square::scores).collect()
    }
}

/// An area along one axis, in degrees. Near a pole the area can exceed it, but the squares are still chosen by it.
struct Extent {
    axis: Axis,
    centre: f64,
    reach: f64,
}

impl Extent {
    /// The index of the centre's part for side 0, and of its neighbours for -1 and 1. These wrap around the map.
    fn index(&self, side: i32, steps: u32) -> u32 {
        let own = self.axis.index(self.centre, steps);
        if side == 0 { own } else { own.wrapping_add_signed(side) % (1 << steps) }
    }

    /// How far the part with this index goes beyond the extent on one side.
    fn margin(&self, index: u32, side: i32, steps: u32) -> f64 {
        let (start, end) = self.axis.part(index, steps);
        if side < 0 { (self.centre - self.reach) - start } else { end - (self.centre + self.reach) }
    }

    fn is_within_neighbours(&self, steps: u32) -> bool {
        [-1, 1].into_iter().all(|side| self.margin(self.index(side, steps), side, steps) >= 0.0)
    }

    /// The [index](Self::index) for a side, unless the extent ends before that part. The coarsest grid is searched whole.
    fn touched(&self, side: i32, steps: u32) -> Option<u32> {
        let ends_before = side != 0 && steps > 1 && self.margin(self.index(0, steps), side, steps) > 0.0;
        (!ends_before).then(|| self.index(side, steps))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LINZ: Point = Point { longitude: 14.28583, latitude: 48.30694 };
    const GRAZ: Point = Point { longitude: 15.4395, latitude: 47.07071 };

    #[test]
    fn scores_and_distances_are_those_of_redis() {
        assert_eq!(LINZ.score(), 3672939402217194.0);
        assert_eq!(GRAZ.score(), 3669962478111246.0);
        let (linz, graz) = (Point::of_score(LINZ.score()), Point::of_score(GRAZ.score()));
        assert_eq!(format!("{:.4}", linz.distance(graz)), "162377.2089");
        assert_eq!(&linz.geohash(), b"u2d4v4487f0");
    }

    /// These bits must never change: they decide on every replica which members are found.
    #[test]
    fn distances_are_equal_on_every_machine() {
        let far = Point { longitude: -179.9, latitude: -84.0 };
        let bits = [GRAZ, far].map(|place| LINZ.distance(place).to_bits());
        assert_eq!(bits, [4_684_819_251_689_113_259, 4_714_866_377_650_821_050]);
    }

    fn place() -> impl Strategy<Value = Point> {
        let edges = prop_oneof![8 => -1.0..=1.0f64, 1 => Just(1.0), 1 => Just(-1.0)];
        (edges.clone(), edges)
            .prop_map(|(x, y)| Point { longitude: 180.0 * x, latitude: LATITUDES.highest * y })
    }

    proptest! {
        #[test]
        fn a_score_keeps_its_place(place in place()) {
            prop_assert!(place.is_valid());
            let again = Point::of_score(place.score());
            prop_assert!((again.longitude - place.longitude).abs() < 1e-5, "{:?}", again);
            prop_assert!((again.latitude - place.latitude).abs() < 1e-5, "{:?}", again);
        }

        /// Far from the poles, the ranges have every place of a small area, and each place once.
        #[test]
        fn the_ranges_cover_the_area(centre in place(), x in -1.0..1.0f64, y in -1.0..1.0f64, size in 1.0..5e5f64, is_circle: bool) {
            let centre = Point { latitude: centre.latitude * 0.7, longitude: centre.longitude * 0.9 };
            let shape = if is_circle { Shape::Circle { radius: size } } else { Shape::Box { width: size, height: 2.0 * size } };
            let area = Area { centre, shape };
            let place = Point { longitude: centre.longitude + 15.0 * x, latitude: centre.latitude + 10.0 * y };
            let place = Point::of_score(place.score());
            let ranges = area.scores();
            let found = ranges.iter().filter(|range| range.contains(&place.score())).count();
            prop_assert!(found == 1 || found == 0 && area.distance_inside(crate::FEATURE_LEVEL, place).is_none());
        }

        #[test]
        fn any_score_is_a_place(bits: u64) {
            let score = f64::from_bits(bits);
            if !score.is_nan() {
                prop_assert!(Point::of_score(score).is_valid());
            }
        }
    }
}
