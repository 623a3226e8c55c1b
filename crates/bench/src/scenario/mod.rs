//! What clients notice of one another, and of work in the background.

pub(crate) mod connections;
pub(crate) mod console;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod waiting;
