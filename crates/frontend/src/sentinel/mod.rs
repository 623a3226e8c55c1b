//! The Sentinel port: to clients of Redis Sentinel, every server is a Sentinel, and every shard is a master that it monitors.
//!
//! Such a client asks any Sentinel for the master's address, connects there, and subscribes to events about a new
//! master. Here the answers come from Raft: [`SentinelView`] is this server's current view of the cluster in Sentinel's terms,
//! and [`Session`](session::Session) answers commands from it, without IO. Events come from the node's failover timeline.
//!
//! A proxy can have such a port too, on which it names itself as the master.
//!
//! SENTINEL has a port of its own. A data port answers it with an error, because clients treat a server that answers it
//! as a Sentinel and nothing else.
//!
//! Left out: the tasks of a Redis Sentinel. This port does not add, remove or watch masters, does not vote, and runs no
//! scripts. The masters are the cluster's shards, and Raft elects their leaders.

mod config;
mod connection;
mod internal;
mod listener;
mod proxy;
mod replies;
mod scene;
mod session;
mod shards;
mod table;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

pub(crate) use connection::Monitored;
pub(crate) use listener::{SentinelPort, open};
pub(crate) use proxy::ProxyFacts;
pub(crate) use table::table;
