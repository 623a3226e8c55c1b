//! The memory limits of the process, and how `server-memory` divides that memory.

pub(crate) mod budget;
pub(crate) mod kernel;
