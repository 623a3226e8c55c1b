//! The node behind a server's ports.

pub(crate) mod node;
pub(crate) mod vacancy;
