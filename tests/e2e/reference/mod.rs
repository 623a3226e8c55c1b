//! Replies compared with those of Redis, and behaviour at the documented limits.

mod connection_burst;
mod database_limits;
mod defrag;
mod differential;
pub(crate) mod eviction;
pub(crate) mod golden_scripts;
mod large_collections;
mod large_values;
mod value_types;
