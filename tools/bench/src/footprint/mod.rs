//! Memory, idle processor time, and the time of a start.

pub(crate) mod capacity;
pub(crate) mod elements;
pub(crate) mod idle;
pub(crate) mod memory;
pub(crate) mod restart;
pub(crate) mod scale;
