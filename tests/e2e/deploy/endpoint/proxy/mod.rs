//! `kvorum proxy`: what it adds to the endpoint. Failovers of data commands are tested in `failover`.

mod access;
mod delivery;
mod diagnostics;
mod leak;
mod lifecycle;
mod like_redis;
mod messages;
mod order;
mod successor;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy};

use super::call;

/// Holds commands through any stall of the machine.
pub(super) const HOLD: &str = "--failover-hold-ms=30000";

/// With these, a proxy and its servers keep the subscribers that may have missed messages.
const KEEPS_SUBSCRIBERS: &str = "--pubsub-disconnect-on-gap=false";
const SERVER_KEEPS_SUBSCRIBERS: &str = "pubsub-disconnect-on-gap = false";

/// Runs lines of the form `COMMAND => part of the reply`.
async fn expect(connection: &mut Connection, script: &str) -> Result<()> {
    for line in script.lines().map(str::trim) {
        let (command, expected) = line.split_once(" => ").context("a line needs an expected reply")?;
        let reply = call(connection, command).await?;
        ensure!(reply.to_string().contains(expected), "{line}: got {reply}");
    }
    Ok(())
}

async fn log_in(proxy: &Proxy, credentials: &str) -> Result<Connection> {
    let mut connection = proxy.connect().await?;
    expect(&mut connection, &format!("AUTH {credentials} => OK")).await?;
    Ok(connection)
}

/// The next reply or message.
async fn next(connection: &mut Connection) -> Result<String> {
    Ok(connection.receive_within(TIMEOUT).await?.context("nothing arrived")?.to_string())
}

async fn expect_closed(connection: &mut Connection) -> Result<()> {
    let received = connection.receive_within(TIMEOUT).await;
    ensure!(received.is_err(), "the connection is still open: {received:?}");
    Ok(())
}

/// Waits until the proxy's HTTP port answers with this status and text.
async fn await_http(proxy: &Proxy, path: &str, status: u16, text: &str) -> Result<()> {
    wait::until(text, async || {
        let response = http::get(&proxy.http_addr(), path).await?;
        ensure!(response.status == status && response.body.contains(text), "{path}: {}", response.body);
        Ok(())
    })
    .await
}

/// The server that runs this client's administrative commands and carries its messages.
pub(super) async fn home_server(cluster: &Cluster, client: &mut Connection) -> Result<u16> {
    let reply = call(client, "CONFIG GET base-port").await?.to_string();
    cluster.numbers().find(|number| reply.contains(&cluster.base_port(*number).to_string())).context(reply)
}
