//! The memory of one server: the [`budget`] for its data, the [`pool`] for everything else, and the pool's
//! consumers that all replicas share.

pub(crate) mod budget;
pub(crate) mod copies;
pub(crate) mod defrag;
pub(crate) mod large_writes;
pub(crate) mod scratch;
pub(crate) mod staging;
pub(crate) mod state_lock;
