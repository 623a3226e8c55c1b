//! The tie-breaker of StackExchange.Redis, with raw clients that do what the library does.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::binary;
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value};

use crate::suite::deploy::endpoint::standalone;

const GET: &str = "GET __Booksleeve_TieBreak";
const CHANNEL: &str = "__Booksleeve_MasterChanged";
/// Several times the interval at which the message is repeated.
const SILENCE: Duration = Duration::from_secs(1);

fn address(server: u16) -> Value {
    Value::bulk(format!("db{server}:6379"))
}

/// Three shards on servers with addresses. A server that has clients drains until its SHUTDOWN is aborted.
async fn start(program: &Path) -> Result<Cluster> {
    let settings = ["shutdown-drain-ms = 300000", "failover-hold-ms = 30000"].map(String::from).into();
    let mut cluster =
        Cluster::prepare(program, Shape { settings, ..Shape::default() }.with_leader_endpoints())?;
    for server in cluster.numbers() {
        cluster.configure(server, &[&format!("tiebreaker-address = \"db{server}:6379\"")])?;
    }
    cluster.bring_up().await?;
    Ok(cluster)
}

/// Waits until all running endpoints name the same server, other than `avoided`.
async fn agreed(cluster: &Cluster, avoided: Option<u16>) -> Result<u16> {
    until("the endpoints agree", async || {
        let mut answers = Vec::new();
        for server in cluster.running() {
            answers.push(cluster.connect_endpoint(server).await?.run(GET).await?);
        }
        let is_named =
            |server: &u16| Some(*server) != avoided && answers.iter().all(|it| *it == address(*server));
        cluster.numbers().find(is_named).with_context(|| format!("{answers:?}"))
    })
    .await
}

async fn expect_message(client: &mut Connection) -> Result<()> {
    let message = client.receive_within(TIMEOUT).await?;
    let expected = Value::Array(["message", CHANNEL, "*"].map(Value::bulk).into());
    ensure!(message == Some(expected), "{message:?}");
    Ok(())
}

/// Reads the key, and skips the messages before its value.
async fn read_again(client: &mut Connection) -> Result<Value> {
    let mut reply = client.run(GET).await?;
    while reply.items().is_some() {
        reply = client.receive_within(TIMEOUT).await?.context("no reply")?;
    }
    Ok(reply)
}

/// Reads the key until it names this server and no message follows.
async fn settle(client: &mut Connection, server: u16) -> Result<()> {
    until("the messages end", async || {
        ensure!(read_again(client).await? == address(server));
        ensure!(client.receive_within(SILENCE).await?.is_none());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_steered_away_from_a_draining_or_dead_endpoint() -> Result<()> {
    let mut cluster = start(binary::kvorum()).await?;
    let first = agreed(&cluster, None).await?;
    let mut resp2 = cluster.connect_endpoint(first).await?;
    let mut subscriber = cluster.connect_endpoint(first).await?;
    let mut resp3 = cluster.connect_endpoint(first).await?;
    let mut bystander = cluster.connect_endpoint(first).await?;
    subscriber.run(&format!("SUBSCRIBE {CHANNEL}")).await?;
    resp3.hello3().await?;
    bystander.hello3().await?;
    for client in [&mut resp2, &mut resp3] {
        ensure!(read_again(client).await? == address(first));
    }

    let mut admin = cluster.connect(first, 0).await?;
    admin.send(&["SHUTDOWN"]).await?;
    let second = agreed(&cluster, Some(first)).await?;
    for client in [&mut subscriber, &mut resp3] {
        for _ in 0..3 {
            expect_message(client).await?;
        }
    }
    for client in [&mut resp2, &mut resp3] {
        ensure!(read_again(client).await? == address(second));
    }
    expect_message(&mut resp3).await?;
    ensure!(bystander.run("PING").await? == Value::Status("PONG".into()), "it got a message");

    drop((resp2, subscriber, resp3, bystander));
    ensure!(cluster.exit_of(first).await?.success());
    cluster.spawn(first)?;
    cluster.ready().await?;
    ensure!(agreed(&cluster, None).await? == second, "a server that returns takes the clients back");

    let mut client = cluster.connect_endpoint(first).await?;
    client.hello3().await?;
    settle(&mut client, second).await?;
    cluster.kill(second)?;
    expect_message(&mut client).await?;
    let third = agreed(&cluster, Some(second)).await?;
    ensure!(third != first, "the youngest server is named");
    settle(&mut client, third).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_key_wins_and_only_the_get_of_an_endpoint_is_answered() -> Result<()> {
    let cluster = start(binary::kvorum()).await?;
    let named = agreed(&cluster, None).await?;
    let mut client = cluster.connect_endpoint(named).await?;
    client
        .send_raw(format!("GET a\r\nPING\r\n{GET}\r\nEXISTS __Booksleeve_TieBreak\r\nGET b\r\n").as_bytes())
        .await?;
    for expected in
        [Value::Null, Value::Status("PONG".into()), address(named), Value::Integer(0), Value::Null]
    {
        ensure!(client.receive_within(TIMEOUT).await? == Some(expected));
    }
    ensure!(client.run("GETDEL __Booksleeve_TieBreak").await? == Value::Null);
    let proxy = Proxy::start(&cluster, &[]).await?;
    ensure!(proxy.connect().await?.run(GET).await? == Value::Null);

    client.run("SET __Booksleeve_TieBreak mine:1").await?;
    ensure!(client.run(GET).await? == Value::bulk("mine:1"));
    client.hello3().await?;
    let mut admin = cluster.connect(named, 0).await?;
    admin.send(&["SHUTDOWN"]).await?;
    ensure!(client.receive_within(SILENCE).await?.is_none(), "it got a message");
    ensure!(client.run(GET).await? == Value::bulk("mine:1"));
    client.run("DEL __Booksleeve_TieBreak").await?;
    agreed(&cluster, Some(named)).await.map(drop)
}

async fn expect_off(cluster: Cluster) -> Result<()> {
    let mut client = cluster.connect_endpoint(1).await?;
    client.hello3().await?;
    ensure!(client.run(GET).await? == Value::Null);
    ensure!(client.receive_within(SILENCE).await?.is_none());
    ensure!(client.run(GET).await? == Value::Null);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_off_without_addresses() -> Result<()> {
    expect_off(standalone(&[]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_address_is_reported_and_a_dead_server_is_never_listed_as_up() -> Result<()> {
    let settings = vec![r#"tiebreaker-address = "db1:6379""#.to_owned()];
    let mut cluster =
        Cluster::start(Shape { settings, shards: 1, ..Shape::default() }.with_leader_endpoints()).await?;
    let reports = |status: &serde_json::Value, kind| status["problems"].to_string().contains(kind);
    until("the status reports it", async || {
        cluster.status().is_ok_and(|it| reports(&it, "duplicate-tiebreaker"))
    })
    .await?;
    cluster.kill(3)?;
    let status = until("the status reports the dead server", async || {
        let status = cluster.status()?;
        ensure!(reports(&status, "server-down"));
        Ok(status)
    })
    .await?;
    assert_eq!(status["servers"][2]["up"], false, "{status}");
    assert_eq!(cluster.connect_endpoint(2).await?.run(GET).await?, Value::Null);
    Ok(())
}
