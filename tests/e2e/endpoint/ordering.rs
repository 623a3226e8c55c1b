//! The advice to set `endpoint-order slot`. In a new cluster, the keys `b`, `c` and `a` are on shards 0, 1 and 2.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape};

use super::{call, start};

const ADVICE: &str = "set `endpoint-order slot`";

/// Each command needs a round trip of its own.
const MULTIPLEXED: [&str; 3] = ["RPUSH a x", "ZADD b 1 x", "RPUSH c x"];

async fn three_shards() -> Result<Cluster> {
    start(Shape { servers: 1, durability: "none", ..Shape::default() }, &[]).await
}

/// Sends pipelines of `depth` times these commands. A command of the session follows each, as a heartbeat would.
async fn send(client: &mut Connection, commands: &[&str], depth: usize, pipelines: usize) -> Result<()> {
    let requests: Vec<_> = commands.repeat(depth).into_iter().map(words).collect();
    for _ in 0..pipelines {
        let replies = client.pipeline_within(TIMEOUT, &requests).await?;
        ensure!(replies.iter().all(|reply| reply.error().is_none()), "{replies:?}");
        call(client, "PING").await?;
    }
    Ok(())
}

/// Waits until the status has the advice, and returns what it says about the client.
async fn advised_client(cluster: &Cluster) -> Result<String> {
    let problem = wait::until("the status has the advice", async || {
        let status = cluster.status()?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        problems.find(|problem| problem["kind"] == "slow-ordering").cloned().context("no advice")
    })
    .await?;
    assert_eq!(problem["level"], "advice");
    ensure!(problem["remedies"].to_string().contains("--endpoint-order slot"), "{problem}");
    Ok(problem["means"].to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_advises_slot_only_for_signals_that_cost_many_round_trips() -> Result<()> {
    let cluster = three_shards().await?;
    let exit_code = || {
        anyhow::Ok(
            cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?.status.code(),
        )
    };
    let mut client = cluster.connect_endpoint(1).await?;
    // A notice about this name would suppress the later one.
    call(&mut client, "CLIENT SETNAME ordinary").await?;
    send(&mut client, &MULTIPLEXED, 5, 1).await?;
    send(&mut client, &["SET a 1", "LPUSH {b}jobs a"], 1, 150).await?;
    send(&mut client, &["INCR {a}n", "INCR {b}n", "INCR {c}n"], 50, 1).await?;
    call(&mut client, "DEL a").await?;
    for order in ["slot", "strict"] {
        call(&mut client, &format!("CONFIG SET endpoint-order {order}")).await?;
        send(&mut client, &MULTIPLEXED, 50, 1).await?;
    }
    call(&mut client, "CONFIG SET endpoint-order signals").await?;
    let before = exit_code()?;

    call(&mut client, "CLIENT SETNAME shop").await?;
    send(&mut client, &MULTIPLEXED, 10, 12).await?;
    let means = advised_client(&cluster).await?;
    ensure!(means.contains("name=shop") && !means.contains("proxy="), "{means}");
    assert_eq!(cluster.log(1).matches(ADVICE).count(), 1);
    assert_eq!(exit_code()?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_advises_slot_in_its_log_and_in_the_status() -> Result<()> {
    let cluster = three_shards().await?;
    let tuned = Proxy::start(&cluster, &["--endpoint-order=slot"]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    for (proxy, name) in [(&tuned, "tuned"), (&proxy, "shop")] {
        let mut client = proxy.connect().await?;
        call(&mut client, &format!("CLIENT SETNAME {name}")).await?;
        send(&mut client, &MULTIPLEXED, 50, 2).await?;
    }
    let means = advised_client(&cluster).await?;
    ensure!(means.contains("proxy=127.0.0.1 addr=") && means.contains("name=shop"), "{means}");
    assert_eq!([&tuned, &proxy].map(|proxy| proxy.log().matches(ADVICE).count()), [0, 1]);
    Ok(())
}
