//! The surroundings of a running command: its view of the keyspace, its context, and its budget of memory.

pub(crate) mod budget;
pub(crate) mod context;
pub mod interruption;
pub(crate) mod last_change;
pub(crate) mod misses;
pub(crate) mod module;
pub(crate) mod random;
pub(crate) mod reader;
mod speculation;
pub(crate) mod supervisor;
mod undo;
pub(crate) mod writer;
