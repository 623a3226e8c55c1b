//! Moves the bytes of a connection, and limits how many of them may wait.

pub(super) mod arrivals;
pub(super) mod flow;
pub mod socket;
pub mod wire;
