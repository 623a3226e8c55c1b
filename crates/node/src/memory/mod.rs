//! The memory of one server: the [`pool`] for everything beside the data, and the consumers that all replicas share.

pub(crate) mod copies;
pub(crate) mod defrag;
pub(crate) mod large_writes;
pub(crate) mod pool;
pub(crate) mod scratch;
pub(crate) mod staging;
pub(crate) mod state_lock;
