//! Errors and work limits that the `CMS.`, `TOPK.` and `TDIGEST.` commands share.

use crate::value::module::StoredModule;
use crate::{Error, Outcome, Reader};
use kvorum_probabilistic::{MAX_SKETCH_STEPS, SketchError};
use std::borrow::Cow;

/// The steps of a sketch that take as long as one element of a work estimate.
const ELEMENT_STEPS: u64 = 256;

impl From<SketchError> for Error {
    fn from(error: SketchError) -> Error {
        match error {
            SketchError::OutOfMemory => Error::OVER_SERVER_MEMORY,
            _ => Error::owned(format!("ERR {error}")),
        }
    }
}

/// Rejects a command that could exceed the work limit.
pub(super) fn admit_steps(steps: u64) -> Outcome {
    if steps <= MAX_SKETCH_STEPS {
        Ok(())
    } else {
        Err(SketchError::Limit("the work of this command").into())
    }
}

/// A sketch for a work estimate, which does not count as a use of the key.
pub(super) fn peek<'a, T: StoredModule>(reader: &'a Reader<'_>, key: &[u8]) -> Option<Cow<'a, T>> {
    reader.peek(key)?.value.module().ok()
}

/// Converts steps to a work estimate.
pub(super) fn elements(steps: u64) -> usize {
    (steps.min(MAX_SKETCH_STEPS) / ELEMENT_STEPS) as usize
}

/// The work estimate of a command on one sketch.
pub(super) fn estimate<T: StoredModule>(reader: &Reader<'_>, key: &[u8], steps: &dyn Fn(&T) -> u64) -> usize {
    peek::<T>(reader, key).map_or(0, |sketch| elements(steps(&sketch)))
}
