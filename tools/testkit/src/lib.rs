//! Building blocks of Kvorum's end-to-end tests and measurements.
//!
//! | module | content |
//! |---|---|
//! | [`os::binary`] | finds or builds the `kvorum` program under test |
//! | [`cluster`] | real server processes in a temporary directory: start, kill, freeze, restart, wait |
//! | [`client::addresses`] | the addresses of the servers, and their view of the cluster |
//! | [`fault`] | faults that a cluster under test can suffer |
//! | [`fault::proxy`], [`fault::namespaces`] | networks that can be cut: without privileges, and as root |
//! | [`fault::disk`] | file systems that run full or lose data, as root |
//! | [`cluster::compose`], [`cluster::image`] | the cluster in containers |
//! | [`cluster::dev`] | `kvorum dev` as a user runs it |
//! | [`cluster::proxy`] | `kvorum proxy` in front of a cluster |
//! | [`fault::reshard`] | continuous slot migrations |
//! | [`client::connection`] | one connection that speaks RESP |
//! | [`client::reply`], [`client::blocking`] | replies with their exact types, and a blocking connection that reads them |
//! | [`redis::oracle`] | a real redis-server |
//! | [`redis::replicated`] | a Redis Cluster, and a Redis with Sentinels, that can suffer faults |
//! | [`client::http`] | a client of HTTP ports, and Prometheus's text format |
//! | [`golden`] | golden scripts |
//! | [`workload::storm`] | very many connections |
//! | [`differential`] | random commands, compared between two servers |
//! | [`client`] | a cluster-aware client that reports for each command whether it ran, did not run, or may have run |
//! | [`workload`] | concurrent writers and register clients |
//! | [`workload::flood`] | writes as fast as the cluster accepts them |
//! | [`loadgen`] | load for measurements: closed and open loops, durations in buckets |
//! | [`training`] | the workload of profile-guided optimisation |
//! | [`os::process`] | memory and processor time of a process |
//! | [`workload::mixed`], [`workload::trial`] | a mixed load, and the conditions that must hold during and after a fault |
//! | [`check::history`] | a record of operations and their outcomes |
//! | [`check`] | checks of recorded histories, each tested with the anomaly that it looks for |
//! | [`random`] | a seeded random generator, and the seed of a run |
//! | [`wait`] | polls a condition until it holds |
//! | [`fault::wal`] | the frames of a write-ahead log, for tests that damage one |
//!
//! The crate depends on no crate of the product, on purpose. Hash slots, classes of replies and the frames of the
//! log are implemented here a second time, from their descriptions, so that one misunderstanding cannot be in both.

pub mod check;
pub mod client;
pub mod cluster;
pub mod differential;
pub mod fault;
pub mod golden;
pub mod loadgen;
pub mod os;
pub mod random;
pub mod redis;
pub mod training;
pub mod wait;
pub mod workload;

pub use client::connection::{Connection, Value};
pub use client::{Client, Outcome};
pub use cluster::proxy::{Proxy, ProxyProgram, Via};
pub use cluster::{Cluster, Disks, Network, Shape};
pub use fault::{Fault, Nemesis};

/// The size of a slow test: `gate` by default, and `full` with `KVORUM_FULL=1`, which `cargo xtask test` sets.
pub fn by_stage<T>(gate: T, full: T) -> T {
    if std::env::var_os("KVORUM_FULL").is_some_and(|value| value == "1") { full } else { gate }
}

/// The number of repetitions of a test, or its size: `ci` by default, and `soak` with `KVORUM_SOAK=1`.
pub fn repetitions<T>(ci: T, soak: T) -> T {
    if std::env::var_os("KVORUM_SOAK").is_some_and(|value| value == "1") { soak } else { ci }
}
