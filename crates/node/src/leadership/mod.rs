//! The leaders of shards: who they are, planned changes, and the record of all changes. Elections belong to the crate `raft`.

pub(crate) mod balance;
pub(crate) mod follow;
pub(crate) mod full_disk;
pub(crate) mod timeline;
pub(crate) mod transfer;
