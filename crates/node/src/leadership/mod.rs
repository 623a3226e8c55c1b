//! Planned changes of leaders, and the record of all changes. Elections belong to the crate `raft`.

mod balance;
pub(crate) mod timeline;
pub(crate) mod transfer;
