//! Tests of the pure cluster through its public interface, as the node and the server use it.

#![expect(clippy::unwrap_used, reason = "helpers of tests, which the lint does not take for tests")]

mod balance;
mod blocked;
mod budget;
mod databases;
mod describe;
mod determinism;
mod entry;
mod epochs;
mod failover;
mod level;
mod liveness;
mod meta;
mod module_types;
mod moves;
mod plan;
mod ports;
mod rounds;
mod route;
mod sessions;
mod shard;
mod shards;
mod snapshot;
mod streams;
mod support;
mod topology;
mod trial;
mod watch;
