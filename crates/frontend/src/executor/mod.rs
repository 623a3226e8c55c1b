//! The ways of running a batch that need a [`Shard`](kvorum_node::Shard).

pub(crate) mod forwarded;
pub(crate) mod large_replies;
pub(crate) mod submission;
