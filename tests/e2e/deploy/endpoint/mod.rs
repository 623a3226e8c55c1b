//! The endpoint and `kvorum proxy`: one address for all shards, and failovers that plain clients do not notice.
//!
//! This module is the fixture. Tests use [`Connection`], which never retries, reconnects or follows a redirect.

mod caches;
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

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Network, Shape, Value};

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

/// Sends a command whose arguments are separated by spaces, and returns its reply.
pub(crate) async fn call(connection: &mut Connection, command: &str) -> Result<Value> {
    connection.call_within(TIMEOUT, &words(command)).await.with_context(|| command.to_owned())
}

/// Runs lines of the form `COMMAND; COMMAND => part of the last reply`. Within an argument, `~` stands for a space.
pub(crate) async fn expect(client: &mut Connection, script: &str) -> Result<()> {
    for line in script.trim().lines().map(str::trim) {
        let (commands, expected) = line.split_once(" => ").context("a line needs an expected reply")?;
        let mut reply = Value::Null;
        for command in commands.split("; ") {
            ensure!(reply.error().is_none(), "{line}: got {reply}");
            let args: Vec<_> =
                command.split(' ').map(|it| it.replace('~', " ").replace("\\n", "\n")).collect();
            reply = client.call_within(TIMEOUT, &args).await?;
        }
        ensure!(reply.to_string().contains(expected), "{line}: got {reply}");
    }
    Ok(())
}

pub(crate) async fn next(client: &mut Connection) -> Result<String> {
    Ok(client.receive_within(TIMEOUT).await?.context("nothing arrived")?.to_string())
}
