//! The connections of a Sentinel port, on which clients of Redis Sentinel ask for the address of a master.
//!
//! What the port monitors is up to the program: see [`Monitored`](connection::Monitored). For a server, every shard is a
//! master. A proxy names itself.
//!
//! SENTINEL has a port of its own. A data port answers it with an error, because clients treat a server that answers it
//! as a Sentinel and nothing else.
//!
//! Left out: the tasks of a Redis Sentinel. This port does not add, remove or watch masters, does not vote, and runs no
//! scripts, because Raft elects the leaders.

pub mod connection;
mod listener;
pub mod replies;
pub mod session;
pub mod table;

pub use listener::SentinelPort;
pub use listener::open;
pub use table::table;
