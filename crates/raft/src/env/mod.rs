//! The environment of a group: time, randomness, threads and the disk. A simulation replaces each of them.

pub(crate) mod clock;
pub mod disk;
pub(crate) mod future_set;
pub(crate) mod runtime;
pub(crate) mod threads;
