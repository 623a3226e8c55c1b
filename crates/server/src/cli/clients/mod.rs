//! `kvorum clients`: shows the clients of a cluster, and finds those that seem to leak connections.
//!
//! Sends CLIENT LIST to every node, twice, with a short pause between. [`report`] evaluates the replies without any IO. The
//! commands also work on a real Redis.

mod report;

use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use tokio::time::timeout;

use self::report::{Node, Report, ReportLimits};
use super::resp::{Reply, RespClient};
use kvorum_cluster::Address;

/// Arguments of `kvorum clients`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Nodes to ask, by host and client port; the other nodes of their cluster are found and asked, too
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:7100")]
    connect: Vec<String>,
    /// The password of the nodes [default: KVORUM_REQUIREPASS or REDISCLI_AUTH in the environment]
    #[arg(long, value_name = "PASSWORD")]
    pass: Option<String>,
    /// Ask the named nodes only
    #[arg(long)]
    only: bool,
    /// How long to measure commands per second, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    measure_ms: u64,
    /// How long a node may take to answer, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    timeout_ms: u64,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
}

/// Asks all nodes and prints the report. Fails when a node did not answer.
pub(crate) fn run(args: &Args) -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting tokio")?;
    let password = args.pass.clone().or_else(|| {
        ["KVORUM_REQUIREPASS", "REDISCLI_AUTH"].into_iter().find_map(|name| std::env::var(name).ok())
    });
    let report =
        runtime.block_on(ask_all(args, password.as_deref().filter(|password| !password.is_empty())))?;
    let text = if args.json { serde_json::to_string_pretty(&report)? + "\n" } else { report.text() };
    std::io::stdout().write_all(text.as_bytes()).context("writing to standard output")?;
    match report.silent() {
        0 => Ok(()),
        silent => bail!("{silent} of {} nodes did not answer", report.nodes()),
    }
}

async fn ask_all(args: &Args, password: Option<&str>) -> Result<Report> {
    let time_limit = Duration::from_millis(args.timeout_ms);
    let addresses =
        if args.only { args.connect.clone() } else { members(&args.connect, password, time_limit).await? };
    let measure = Duration::from_millis(args.measure_ms);
    let asked = addresses.iter().map(|address| async move {
        let answer = ask(address, password, measure, time_limit).await;
        (address.clone(), answer.map_err(|error| format!("{error:#}")))
    });
    Ok(Report::new(join_all(asked).await))
}

/// Returns the addresses of all nodes of the clusters that the named nodes belong to.
async fn members(named: &[String], password: Option<&str>, time_limit: Duration) -> Result<Vec<String>> {
    let mut addresses: Vec<String> = Vec::new();
    let mut last = None;
    for address in named {
        let asked = timeout(time_limit, async {
            RespClient::connect(address, password).await?.ask(&["CLUSTER", "NODES"]).await
        });
        let named: Address = address.parse()?;
        let found = match asked.await {
            Ok(Ok(Reply::Text(nodes))) => report::addresses(&nodes, named.host()),
            // Not a cluster: only this node.
            Ok(Ok(Reply::Error(error))) if error.contains("cluster support disabled") => {
                vec![address.clone()]
            }
            Ok(Ok(Reply::Error(error))) => {
                last = Some(format!("CLUSTER NODES is answered with {error}"));
                continue;
            }
            Ok(Ok(other)) => {
                last = Some(format!("CLUSTER NODES is answered with {other:?}"));
                continue;
            }
            Ok(Err(error)) => {
                last = Some(format!("{error:#}"));
                continue;
            }
            Err(_) => {
                last = Some(format!("no answer within {time_limit:?}"));
                continue;
            }
        };
        for address in found {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
    match last {
        Some(why) if addresses.is_empty() => bail!("{}: {why}", named.join(", ")),
        _ => Ok(addresses),
    }
}

async fn ask(address: &str, password: Option<&str>, measure: Duration, time_limit: Duration) -> Result<Node> {
    let late = || format!("no answer within {time_limit:?}");
    let connected = timeout(time_limit, RespClient::connect(address, password));
    let mut client = connected.await.with_context(late)??;
    let limits = ["CONFIG", "GET", "maxclients", "maxclients-per-name", "maxclients-per-address"];
    let limits = match timeout(time_limit, client.ask(&limits)).await.with_context(late)?? {
        Reply::Array(pairs) => ReportLimits::from(&pairs),
        _ => ReportLimits::default(),
    };
    let list = ["CLIENT", "LIST"];
    let start = Instant::now();
    let before = timeout(time_limit, client.text(&list)).await.with_context(late)??;
    tokio::time::sleep(measure).await;
    let now = timeout(time_limit, client.text(&list)).await.with_context(late)??;
    let me = timeout(time_limit, client.text(&["CLIENT", "ID"])).await.with_context(late)??;
    Ok(Node::new(limits, &before, &now, start.elapsed(), me.parse().unwrap_or(0)))
}
