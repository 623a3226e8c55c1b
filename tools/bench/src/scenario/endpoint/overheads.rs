//! The costs of an endpoint other than CPU time: log bytes for replies, and latency for ordered rounds.

use anyhow::{Result, bail};
use kvorum_testkit::client::Request;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::workload::session_store::WebSession;
use kvorum_testkit::{Cluster, Connection, Value};

use super::{Args, LEADER};
use crate::harness::figures::{Rounds, Spread, digits};
use crate::harness::report::Table;

const REPETITIONS: u32 = 300;

/// Log bytes for a page view of ASP.NET. Its lock script returns the session, and that reply is logged.
pub(super) async fn session_log_bytes(cluster: &Cluster) -> Result<Table> {
    let mut table = Table::new(["Log bytes per saved page", "data port", "endpoint"]);
    for bytes in [1_000, 20_000] {
        let session = WebSession(bytes);
        let page_view = [[session.lock("owner")], [session.save("owner", &"x".repeat(bytes))]];
        let mut cells = vec![format!("session of {bytes} bytes")];
        for mut client in [cluster.connect(LEADER, 0).await?, cluster.connect_endpoint(LEADER).await?] {
            let before = log_bytes(cluster).await?;
            for request in (0..REPETITIONS).flat_map(|_| &page_view) {
                exchange(&mut client, request).await?;
            }
            cells.push(digits((log_bytes(cluster).await? - before) / f64::from(REPETITIONS)));
        }
        table.row(cells);
    }
    Ok(table)
}

/// The latency of two pipelined writes. A push that follows a write to another shard needs a second round.
pub(super) async fn round_latency(cluster: &Cluster, args: &Args) -> Result<Table> {
    let set = format!("SET {} x", cluster.key_on(0, "data").await?);
    let cases = [
        ("SET and LPUSH on one shard", format!("LPUSH {} x", cluster.key_on(0, "queue").await?)),
        ("SET and SET on two shards", format!("SET {} x", cluster.key_on(1, "data").await?)),
        ("SET and LPUSH on two shards", format!("LPUSH {} x", cluster.key_on(1, "queue").await?)),
    ];
    let mut client = cluster.connect_endpoint(LEADER).await?;
    let mut latency_ms = Rounds::new(cases.len(), 1);
    for _ in 0..args.rounds {
        for (row, (_, second)) in cases.iter().enumerate() {
            let requests = [words(&set), words(second)];
            let samples = args.length.sample_ms(async || exchange(&mut client, &requests).await).await?;
            latency_ms.push(row, 0, Spread::of(&samples).middle);
        }
    }
    let mut table = Table::new(["Pipeline of one client", "median latency, ms"]);
    for (row, (name, _)) in cases.iter().enumerate() {
        table.row([(*name).to_owned(), latency_ms.spread(row, 0).to_string()]);
    }
    Ok(table)
}

async fn exchange(client: &mut Connection, requests: &[Request]) -> Result<()> {
    match client.pipeline(requests).await?.iter().find_map(Value::error) {
        Some(error) => bail!("a request failed: {error}"),
        None => Ok(()),
    }
}

async fn log_bytes(cluster: &Cluster) -> Result<f64> {
    let metrics = http::get(&cluster.http_addr(LEADER), "/metrics").await?;
    Ok(Exposition::parse(&metrics.body)?.value("kvorum_wal_written_bytes_total", &[]))
}
