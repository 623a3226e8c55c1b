//! What a server's Sentinel port monitors: every shard is a master, and the answers come from Raft.
//!
//! [`scene`] is the view of the cluster in Sentinel's terms. Events come from the node's failover timeline.

pub(crate) mod config;
pub(crate) mod internal;
pub(crate) mod monitored;
pub(crate) mod replies;
pub(crate) mod scene;
pub(crate) mod shards;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
