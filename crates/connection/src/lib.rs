//! What a server and a proxy have in common: a client's connection, its session, and the state of its port.
//!
//! A connection decodes requests. Its session answers them, or they join a batch for the port's replica or a round for
//! all shards. Replies leave in request order. This crate knows neither the node nor Raft. A program supplies a
//! [`Role`](command::role::Role) for each connection, and a [`Backend`](port::backend::Backend) for each port.
//!
//! Each module imports only those in the rows below it:
//!
//! | Modules | Responsibility |
//! |---|---|
//! | `process` | loads settings and certificates; opens listeners; notices stalls |
//! | `sentinel` | the connections of a Sentinel port |
//! | `connection` | sockets, pipelining and batching |
//! | `command` | sessions, the table of commands, and the trait for roles |
//! | `executor` | runs a batch of data commands, from any entrance |
//! | `port` | the state of a port and of the process; the replica behind a port |
//! | `client` | the state of a connection that others can see; logins, subscriptions and tracking |
//! | `acl` | permissions |
//! | `stats` | counters, latency and the slow log |
//! | `limits` | limits on connections and on their memory |
//! | `route` | redirections, and the server addresses that a client sees |
//! | `adaptations` | the table of behaviour for particular client libraries |

#![expect(
    missing_docs,
    reason = "an item is public only because a server or a proxy uses it; most names say enough"
)]

pub mod acl;
pub mod adaptations;
pub mod client;
pub mod command;
pub mod connection;
pub mod executor;
pub mod limits;
pub mod port;
pub mod process;
pub mod route;
pub mod sentinel;
pub mod stats;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
