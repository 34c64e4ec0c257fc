//! Points on the earth, and the cells that cover an area.
//!
//! Scores, distances and the order of cells are those of Redis, so that its data can be imported and its replies are
//! matched. The general-purpose crates differ in the range of latitudes and in the radius of the earth.

use serde::{Deserialize, Serialize};
use std::ops::Range;

const MAX_LONGITUDE: f64 = 180.0;
/// The limit of the Web Mercator projection.
const MAX_LATITUDE: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
/// The number of bits per coordinate in a score.
const MAX_STEP: u32 = 26;

/// A position in degrees.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub longitude: f64,
    pub latitude: f64,
}

impl Point {
    /// Returns whether the point can be stored.
    pub fn is_valid(self) -> bool {
        self.longitude.abs() <= MAX_LONGITUDE && self.latitude.abs() <= MAX_LATITUDE
    }

    /// Returns the score of a member at this point.
    pub fn score(self) -> f64 {
        Cell::containing(self, MAX_STEP, MAX_LATITUDE).bits() as f64
    }

    /// Returns the center of the cell that `score` stands for.
    pub(super) fn of_score(score: f64) -> Point {
        let bits = score as u64;
        let (low, high) = Cell { x: compact(bits >> 1), y: compact(bits), step: MAX_STEP }.corners();
        Point {
            longitude: ((low.longitude + high.longitude) / 2.0).clamp(-MAX_LONGITUDE, MAX_LONGITUDE),
            latitude: ((low.latitude + high.latitude) / 2.0).clamp(-MAX_LATITUDE, MAX_LATITUDE),
        }
    }

    /// Returns the standard geohash with 11 characters, of which the last is always `0`.
    pub(super) fn geohash(self) -> Vec<u8> {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = Cell::containing(self, MAX_STEP, 90.0).bits();
        (1..=10).map(|number| ALPHABET[(bits >> (52 - 5 * number)) as usize & 31]).chain(*b"0").collect()
    }

    /// Returns the great-circle distance in meters, by the haversine formula.
    pub(super) fn distance(self, other: Point) -> f64 {
        let from = self.latitude.to_radians();
        let to = other.latitude.to_radians();
        let across = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if across == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let along = ((to - from) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS * (along * along + from.cos() * to.cos() * across * across).sqrt().asin()
    }
}

/// An area around a point. Its lengths are in meters.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Shape {
    Circle { radius: f64 },
    Rectangle { width: f64, height: f64 },
}

impl Shape {
    /// Returns the distance from `center` to `point`, if the point is inside.
    pub(super) fn distance_within(self, center: Point, point: Point) -> Option<f64> {
        match self {
            Shape::Circle { radius } => Some(center.distance(point)).filter(|distance| *distance <= radius),
            Shape::Rectangle { width, height } => {
                let corner = Point { longitude: center.longitude, latitude: point.latitude };
                let is_inside =
                    corner.distance(center) <= height / 2.0 && point.distance(corner) <= width / 2.0;
                is_inside.then(|| center.distance(point))
            }
        }
    }

    /// Returns up to nine disjoint ranges of scores that cover the area: the cell of `center`, and its neighbors.
    pub(super) fn score_ranges(self, center: Point) -> Vec<Range<f64>> {
        let (half_width, half_height, radius) = match self {
            Shape::Circle { radius } => (radius, radius, radius),
            Shape::Rectangle { width, height } => {
                (width / 2.0, height / 2.0, (width / 2.0).hypot(height / 2.0))
            }
        };
        let up = (half_height / EARTH_RADIUS_METERS).to_degrees();
        // The area spans the most degrees on the side that faces the pole.
        let right =
            (half_width / EARTH_RADIUS_METERS / (center.latitude.abs() + up).to_radians().cos()).to_degrees();
        let west = center.longitude - right;
        let east = center.longitude + right;
        let south = center.latitude - up;
        let north = center.latitude + up;

        let mut cell = Cell::containing(center, estimate_step(radius, center.latitude), MAX_LATITUDE);
        let low = cell.moved(-1, -1).corners().0;
        let high = cell.moved(1, 1).corners().1;
        let is_too_small =
            high.latitude < north || low.latitude > south || high.longitude < east || low.longitude > west;
        if is_too_small && cell.step > 1 {
            cell = Cell::containing(center, cell.step - 1, MAX_LATITUDE);
        }
        let (low, high) = cell.corners();
        let is_needed = |(x, y): (i32, i32)| {
            let is_outside = y < 0 && low.latitude < south
                || y > 0 && high.latitude > north
                || x < 0 && low.longitude < west
                || x > 0 && high.longitude > east;
            cell.step == 1 || !is_outside
        };
        let moves = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let shift = 2 * (MAX_STEP - cell.step);
        let mut ranges = Vec::new();
        for (x, y) in moves.into_iter().filter(|offset| is_needed(*offset)) {
            let bits = if (x, y) == (0, 0) { cell.bits() } else { cell.moved(x, y).bits() };
            let range = (bits << shift) as f64..((bits + 1) << shift) as f64;
            if !ranges.contains(&range) {
                ranges.push(range);
            }
        }
        ranges
    }
}

/// Returns the step at which a cell and its neighbors usually cover `radius` meters.
fn estimate_step(radius: f64, latitude: f64) -> u32 {
    if radius == 0.0 {
        return MAX_STEP;
    }
    let doublings =
        (0..64).take_while(|count| radius * 2f64.powi(*count) < HALF_EQUATOR_METERS).count() as u32;
    let near_pole = u32::from(latitude.abs() > 66.0) + u32::from(latitude.abs() > 80.0);
    doublings.saturating_sub(1 + near_pole).clamp(1, MAX_STEP)
}

/// A cell of the grid that has `2^step` columns and rows.
#[derive(Debug, Clone, Copy)]
struct Cell {
    x: u32,
    y: u32,
    step: u32,
}

impl Cell {
    fn containing(point: Point, step: u32, max_latitude: f64) -> Cell {
        let index = |degrees: f64, max: f64| ((degrees + max) / (2.0 * max) * f64::from(1 << step)) as u32;
        Cell { x: index(point.longitude, MAX_LONGITUDE), y: index(point.latitude, max_latitude), step }
    }

    /// Interleaves the bits of the column and the row.
    fn bits(self) -> u64 {
        spread(self.x) << 1 | spread(self.y)
    }

    /// Returns another cell, wrapping around at the edges of the grid.
    fn moved(self, x: i32, y: i32) -> Cell {
        let add = |index: u32, offset| index.wrapping_add_signed(offset) % (1 << self.step);
        Cell { x: add(self.x, x), y: add(self.y, y), ..self }
    }

    /// Returns the south-western and the north-eastern corner.
    fn corners(self) -> (Point, Point) {
        let corner = |offset: f64| {
            let degrees = |index: u32, max: f64| {
                (f64::from(index) + offset) / f64::from(1 << self.step) * (2.0 * max) - max
            };
            Point { longitude: degrees(self.x, MAX_LONGITUDE), latitude: degrees(self.y, MAX_LATITUDE) }
        };
        (corner(0.0), corner(1.0))
    }
}

/// `MASKS[n]` selects runs of `2^n` bits, with gaps of the same length.
const MASKS: [u64; 6] = [
    0x5555_5555_5555_5555,
    0x3333_3333_3333_3333,
    0x0f0f_0f0f_0f0f_0f0f,
    0x00ff_00ff_00ff_00ff,
    0x0000_ffff_0000_ffff,
    0x0000_0000_ffff_ffff,
];

/// Moves bit `n` to bit `2n`.
fn spread(index: u32) -> u64 {
    (0..5).rev().fold(index.into(), |bits: u64, level| (bits | bits << (1 << level)) & MASKS[level])
}

/// The inverse of [`spread`]. It ignores the odd bits.
fn compact(bits: u64) -> u32 {
    (0..5).fold(bits & MASKS[0], |bits, level| (bits | bits >> (1 << level)) & MASKS[level + 1]) as u32
}
