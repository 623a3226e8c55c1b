//! What the Count-Min sketch, Top-K and t-digest share: errors, the unit of work, and the table of hashed counters.

use crate::murmur::murmur2;
use crate::pages::MAX_VALUE_BYTES;
use kvorum_value::DecodeError;

/// The work limit of a command on sketches. A step is about the cost of hashing one byte.
///
/// The `*_steps` methods bound the work of an operation from replicated state alone, so all replicas reject the same commands.
pub const MAX_SKETCH_STEPS: u64 = 1 << 30;

const MAX_DEPTH: u64 = 65_535;
/// Reaching a counter, which is often a cache miss.
const ROW_STEPS: u64 = 64;

/// Why an operation on a sketch was rejected. The sketch is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SketchError {
    /// A dimension is zero, or a probability is out of range.
    #[error("invalid sketch parameter")]
    InvalidParameter,
    /// The named quantity would exceed its limit.
    #[error("{0} exceeds the limit")]
    Limit(&'static str),
    /// The sketch needs more memory than the caller allows.
    #[error("not enough memory for the sketch")]
    OutOfMemory,
    /// The sketches of a merge differ in width or depth.
    #[error("the sketches have different dimensions")]
    DimensionMismatch,
    /// A counter would leave its range.
    #[error("counter overflow")]
    Overflow,
}

impl From<SketchError> for DecodeError {
    fn from(error: SketchError) -> DecodeError {
        match error {
            SketchError::Limit(quantity) => DecodeError::Limit(quantity),
            SketchError::OutOfMemory => DecodeError::OutOfMemory,
            _ => DecodeError::Malformed,
        }
    }
}

/// Checks that a parameter is in `1..=max`.
pub(crate) fn parameter(name: &'static str, value: u64, max: u64) -> Result<usize, SketchError> {
    match value {
        0 => Err(SketchError::InvalidParameter),
        _ if value > max => Err(SketchError::Limit(name)),
        _ => Ok(value as usize),
    }
}

/// Checks the size of a sketch's content.
pub(crate) fn check_size(bytes: u64) -> Result<(), SketchError> {
    if bytes <= MAX_VALUE_BYTES as u64 { Ok(()) } else { Err(SketchError::Limit("sketch size")) }
}

pub(crate) fn check_memory(bytes: usize, max_bytes: usize) -> Result<(), SketchError> {
    if bytes <= max_bytes { Ok(()) } else { Err(SketchError::OutOfMemory) }
}

/// The shape of a row-major table in which an item hashes to one cell of each row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Grid {
    pub(crate) width: u32,
    pub(crate) depth: u32,
}

impl Grid {
    pub(crate) fn new(width: u64, depth: u64, cell_bytes: usize) -> Result<Grid, SketchError> {
        parameter("sketch depth", depth, MAX_DEPTH)?;
        check_size(width.saturating_mul(depth * cell_bytes as u64))?;
        if width == 0 {
            return Err(SketchError::InvalidParameter);
        }
        Ok(Grid { width: width as u32, depth: depth as u32 })
    }

    pub(crate) fn cells(self) -> usize {
        self.width as usize * self.depth as usize
    }

    /// The indexes of an item's cells.
    #[inline]
    pub(crate) fn cells_of(self, item: &[u8]) -> impl Iterator<Item = usize> {
        (0..self.depth).map(move |row| (row * self.width + murmur2(item, row) % self.width) as usize)
    }

    /// The work of visiting an item's cells.
    pub(crate) fn steps(self, item: &[u8]) -> u64 {
        u64::from(self.depth) * (ROW_STEPS + item.len() as u64)
    }
}
