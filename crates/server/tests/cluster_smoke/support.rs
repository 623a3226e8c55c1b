//! Starts the clusters, and checks replies.

use std::path::Path;

use anyhow::{Result, ensure};
use kvorum_testkit::client::Timeouts;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Client, Cluster, Connection, Shape, wait};

/// Leaders change only when a test asks for it, also with an unoptimised binary on a busy machine.
const SETTINGS: [&str; 2] = ["election-timeout-max-ms = 3000", "leader-balance = false"];

/// The number of keys that [`fill`] writes.
const KEYS: usize = 50;

/// Three servers with two shards.
pub(crate) fn sharded() -> Shape {
    Shape { shards: 2, ..Shape::default() }
}

/// Three servers that look like one Redis.
pub(crate) fn standalone() -> Shape {
    Shape::standalone(3, "quorum-fsync")
}

pub(crate) fn prepare(mut shape: Shape) -> Result<Cluster> {
    shape.settings.extend(SETTINGS.map(str::to_owned));
    Cluster::prepare(Path::new(env!("CARGO_BIN_EXE_kvorum")), shape)
}

pub(crate) async fn start(shape: Shape) -> Result<Cluster> {
    let mut cluster = prepare(shape)?;
    cluster.bring_up().await?;
    Ok(cluster)
}

pub(crate) fn client(cluster: &Cluster) -> Client {
    cluster.client().with_timeouts(Timeouts { reply: wait::TIMEOUT, command: wait::TIMEOUT })
}

/// Runs a subcommand of the binary against a running server.
pub(crate) fn admin(cluster: &Cluster, line: &str) -> Result<String> {
    let server = cluster.peer_addr(cluster.running()[0]);
    succeed(cluster.kvorum(&[]).args(line.split(' ')).args(["--server", &server]).current_dir(cluster.dir()))
}

/// A connection to the leader of shard 0.
pub(crate) async fn leader(cluster: &Cluster) -> Result<Connection> {
    Ok(Connection::open(&cluster.leader(0).await?).await?)
}

/// Kills the leader of shard 0, and waits for its successor. Returns the number of the killed server.
pub(crate) async fn kill_leader(cluster: &mut Cluster) -> Result<u16> {
    let killed = cluster.server_of(&cluster.leader(0).await?);
    cluster.kill(killed)?;
    cluster.ready().await?;
    Ok(killed)
}

/// The reply to a command, as text.
pub(crate) async fn call(connection: &mut Connection, line: &str) -> Result<String> {
    Ok(connection.call_within(wait::TIMEOUT, &words(line)).await?.to_string())
}

/// Sends each command, and compares its reply.
pub(crate) async fn expect(connection: &mut Connection, exchanges: &[(&str, &str)]) -> Result<()> {
    for (line, expected) in exchanges {
        let reply = call(connection, line).await?;
        ensure!(reply == *expected, "{line}: expected {expected}, got {reply}");
    }
    Ok(())
}

/// Writes keys to all shards.
pub(crate) async fn fill(cluster: &Cluster) {
    let mut client = client(cluster);
    for n in 0..KEYS {
        assert_eq!(client.call(&words(&format!("SET key:{n} {n}"))).await.to_string(), "OK");
    }
}

/// Checks that the keys of [`fill`] are there.
pub(crate) async fn assert_filled(cluster: &Cluster) {
    let mut client = client(cluster);
    for n in 0..KEYS {
        let value = client.call(&words(&format!("GET key:{n}"))).await.expect_ok();
        assert_eq!(value.text(), Some(n.to_string()), "key:{n}");
    }
}
