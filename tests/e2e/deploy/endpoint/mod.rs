//! The endpoint and `kvorum proxy`: one address for all shards, and failovers that plain clients do not notice.
//!
//! This module is the fixture. Tests use [`kvorum_testkit::Connection`], which never retries, reconnects or follows a redirect.

mod caches;
mod confined_users;
mod connections;
mod cross_slot;
mod databases;
mod events;
mod failover;
mod large_replies;
mod libraries;
mod links;
mod module_types;
mod one_keyspace;
mod one_redis;
mod ordering;
mod planned;
mod proxy;
mod rejections;
mod rounds;
mod state;

use anyhow::Result;
use kvorum_testkit::{Cluster, Network, Shape};

/// Three servers with three shards.
async fn sharded(settings: &[&str]) -> Result<Cluster> {
    start(Shape { network: Network::Proxied, ..Shape::default() }, settings).await
}

/// Three servers in standalone mode.
async fn standalone(settings: &[&str]) -> Result<Cluster> {
    start(Shape { network: Network::Proxied, ..Shape::standalone(3, "quorum-fsync") }, settings).await
}

/// Starts a cluster with an endpoint port and a unix socket on each server. Unless `settings` override it,
/// leaders stay where a test puts them, and commands are held through any stall of the machine.
async fn start(mut shape: Shape, settings: &[&str]) -> Result<Cluster> {
    shape.settings.extend(settings.iter().map(ToString::to_string));
    for (name, value) in [("leader-balance", "false"), ("failover-hold-ms", "30000")] {
        if !shape.settings.iter().any(|line| line.starts_with(name)) {
            shape.settings.push(format!("{name} = {value}"));
        }
    }
    Cluster::start(shape.with_leader_endpoints()).await
}
