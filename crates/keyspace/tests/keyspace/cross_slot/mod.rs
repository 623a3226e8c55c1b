//! Requests across slots, on three keyspaces that stand for the shards of a cluster.

mod differential;
mod failures;
mod large;
mod requests;
mod shards;
