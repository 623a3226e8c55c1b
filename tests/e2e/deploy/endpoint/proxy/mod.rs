//! `kvorum proxy`: what it adds to the endpoint. Failovers of data commands are tested in `failover`.

mod access;
mod child;
mod delivery;
mod diagnostics;
mod leak;
mod lifecycle;
mod like_redis;
mod messages;
mod order;
mod shortcuts;
mod successor;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy};

/// Holds commands through any stall of the machine.
pub(super) const HOLD: &str = "--failover-hold-ms=30000";

/// With these, a proxy and its servers keep the subscribers that may have missed messages.
const KEEPS_SUBSCRIBERS: &str = "--pubsub-disconnect-on-gap=false";
const SERVER_KEEPS_SUBSCRIBERS: &str = "pubsub-disconnect-on-gap = false";

async fn log_in(proxy: &Proxy, credentials: &str) -> Result<Connection> {
    let mut connection = proxy.connect().await?;
    connection.expect(&format!("AUTH {credentials} => OK")).await?;
    Ok(connection)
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
    let reply = client.reply_to("CONFIG GET base-port").await?;
    cluster.numbers().find(|number| reply.contains(&cluster.base_port(*number).to_string())).context(reply)
}
