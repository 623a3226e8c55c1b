//! `kvorum clients`: shows the clients of a cluster, and finds those that seem to leak connections.
//!
//! Sends CLIENT LIST to every node, twice, with a short pause between. [`report`] evaluates the replies without any IO. The
//! commands also work on a real Redis.

mod report;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::join_all;
use kvorum_resp::client::{Client, ClientError, ErrorCode, Reply};
use tokio::time::timeout;

use self::report::{Node, Report, ReportLimits};
use super::access::{ClientAccess, ClientArgs};
use kvorum_cluster::Address;

/// Arguments of `kvorum clients`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Client addresses of the nodes to query; the rest of the cluster is discovered automatically
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', default_value = "127.0.0.1:7100")]
    connect: Vec<String>,
    /// Query only the nodes given with --connect
    #[arg(long)]
    only: bool,
    /// Sampling interval for the command rate, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    measure_ms: u64,
    /// Response timeout in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    timeout_ms: u64,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    credentials: ClientArgs,
}

/// Asks all nodes and prints the report. Fails when a node did not answer.
pub(crate) fn run(args: &Args) -> Result<()> {
    let runtime = super::process::runtime()?;
    let report = runtime.block_on(ask_all(args, &args.credentials.load()?))?;
    let text = if args.json { serde_json::to_string_pretty(&report)? + "\n" } else { report.text() };
    std::io::stdout().write_all(text.as_bytes()).context("writing to standard output")?;
    match report.silent() {
        0 => Ok(()),
        silent => bail!("{silent} of {} nodes did not respond", report.nodes()),
    }
}

async fn ask_all(args: &Args, access: &ClientAccess) -> Result<Report> {
    let time_limit = Duration::from_millis(args.timeout_ms);
    let addresses =
        if args.only { args.connect.clone() } else { members(&args.connect, access, time_limit).await? };
    let measure = Duration::from_millis(args.measure_ms);
    // Every node lists the clients of all endpoints, so only the first one that responds is asked.
    let wants_endpoints = &Cell::new(true);
    let asked = addresses.iter().map(|address| async move {
        (address.clone(), ask(address, access, measure, time_limit, wants_endpoints).await)
    });
    let (mut nodes, mut other_ports) = (Vec::new(), BTreeMap::new());
    for (address, answer) in join_all(asked).await {
        let answer = answer.map(|(node, list, endpoints)| {
            // An endpoint or proxy lists the clients of all others as its own, so `--only` keeps them.
            let endpoints = endpoints.into_iter().filter(|_| !args.only || node.is_endpoint);
            other_ports.extend(endpoints.map(|(name, endpoint)| (name, Ok(endpoint))));
            // All ports of a server show the same Sentinel port.
            if let (Some((port, sentinel)), Ok(own)) = (node.sentinel(&list), address.parse::<Address>()) {
                other_ports.insert(String::from(Address::new(own.host(), port)), Ok(sentinel));
            }
            node
        });
        nodes.push((address, answer.map_err(|error| format!("{error:#}"))));
    }
    nodes.extend(other_ports);
    Ok(Report::new(nodes))
}

/// Returns the addresses of all nodes of the clusters that the named nodes belong to.
async fn members(named: &[String], access: &ClientAccess, time_limit: Duration) -> Result<Vec<String>> {
    let mut addresses: Vec<String> = Vec::new();
    let mut last = None;
    for address in named {
        let host = address.parse::<Address>()?.host().to_owned();
        let found = match timeout(time_limit, cluster_nodes(address, &host, access)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                last = Some(format!("{error:#}"));
                continue;
            }
            Err(_) => {
                last = Some(format!("timed out after {time_limit:?}"));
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

/// Returns the addresses in a node's CLUSTER NODES, or only its own if it is not in cluster mode.
async fn cluster_nodes(address: &str, host: &str, access: &ClientAccess) -> Result<Vec<String>> {
    match access.connect(address).await?.call(&["CLUSTER", "NODES"]).await {
        Ok(nodes @ Reply::String(_)) => Ok(report::addresses(&nodes.text(), host)),
        Ok(other) => bail!("unexpected reply to CLUSTER NODES: {other:?}"),
        Err(ClientError::Rejected(reply)) if reply.code() == ErrorCode::ClusterDisabled => {
            Ok(vec![address.to_owned()])
        }
        Err(error) => Err(error).context("CLUSTER NODES failed"),
    }
}

/// Returns the node, the list of the clients of its server's Sentinel port, and the endpoints.
async fn ask(
    address: &str,
    access: &ClientAccess,
    measure: Duration,
    time_limit: Duration,
    wants_endpoints: &Cell<bool>,
) -> Result<(Node, String, BTreeMap<String, Node>)> {
    let late = || format!("timed out after {time_limit:?}");
    let connected = timeout(time_limit, access.connect(address));
    let mut client = connected.await.with_context(late)??;
    let limits = ["CONFIG", "GET", "maxclients", "maxclients-per-name", "maxclients-per-address"];
    let limits = match timeout(time_limit, client.call(&limits)).await.with_context(late)? {
        Ok(pairs) => ReportLimits::from(pairs.elements()),
        Err(ClientError::Rejected(_)) => ReportLimits::default(),
        Err(error) => return Err(error).context("CONFIG GET failed"),
    };
    let info =
        timeout(time_limit, call_for_text(&mut client, &["INFO", "clients"])).await.with_context(late)?;
    let limits = limits.applying(&info.unwrap_or_default());
    let list = ["CLIENT", "LIST"];
    let wants_endpoints = wants_endpoints.take();
    let list_endpoints = async |client: &mut Client, kind: &str| {
        if !wants_endpoints {
            return anyhow::Ok(String::new());
        }
        // Redis and earlier versions answer with an error.
        let list = timeout(time_limit, call_for_text(client, &["CLIENT", "LIST", "TYPE", kind])).await;
        Ok(list.with_context(late)?.unwrap_or_default())
    };
    let start = Instant::now();
    let before = timeout(time_limit, call_for_text(&mut client, &list)).await.with_context(late)??;
    let endpoints_before = list_endpoints(&mut client, "ENDPOINT").await?;
    tokio::time::sleep(measure).await;
    let endpoints_now = list_endpoints(&mut client, "ENDPOINT").await?;
    let now = timeout(time_limit, call_for_text(&mut client, &list)).await.with_context(late)??;
    let me =
        timeout(time_limit, call_for_text(&mut client, &["CLIENT", "ID"])).await.with_context(late)??;
    let me = me.parse().unwrap_or(0);
    let elapsed = start.elapsed();
    let attached = list_endpoints(&mut client, "UPSTREAM").await?;
    let mut node = Node::new(limits, &before, &now, elapsed, me);
    let endpoints = node.endpoints([&endpoints_before, &endpoints_now, &attached], elapsed, me);
    // Redis answers with an error.
    let sentinel = timeout(time_limit, call_for_text(&mut client, &["CLIENT", "LIST", "TYPE", "SENTINEL"]))
        .await
        .with_context(late)?;
    Ok((node, sentinel.unwrap_or_default(), endpoints))
}

/// Runs a command whose reply must be a string or an integer.
async fn call_for_text(client: &mut Client, command: &[&str]) -> Result<String> {
    let name = command.join(" ");
    match client.call(command).await.with_context(|| format!("{name} failed"))? {
        reply @ Reply::String(_) => Ok(reply.text()),
        Reply::Integer(number) => Ok(number.to_string()),
        other => bail!("unexpected reply to {name}: {other:?}"),
    }
}
