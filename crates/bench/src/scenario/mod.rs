//! Measurements of the delays that other clients and background work cause.

pub(crate) mod connections;
pub(crate) mod console;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod waiting;
