//! Long reads are visible and end with their clients, and a large replica does not delay the start of a small one.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::{encode, words};
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::support::start;

const STOPPED: &str = "-ERR the read was stopped because its client had closed the connection";

/// Sends commands in one piece.
async fn send(addr: &str, commands: &[&[&str]]) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(addr).await?;
    socket.write_all(&Vec::from_iter(commands.iter().flat_map(|command| encode(command)))).await?;
    Ok(socket)
}

async fn await_long_reads(client: &mut Connection, count: usize) -> Result<()> {
    wait::until("the long reads are counted", async || {
        let fields = info_fields(&client.call(&["INFO", "clients"]).await?);
        ensure!(fields["kvorum_long_reads"] == count.to_string(), "{fields:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_reads_are_visible_and_end_with_their_clients() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none").with_leader_endpoints()).await?;
    let ports = [cluster.addr(1, 0), cluster.leader_port(1)];
    let mut client = cluster.connect(1, 0).await?;
    client.call(&["SET", &"a".repeat(1 << 20), "v"]).await?;
    // Matching this takes minutes.
    let pattern = format!("*{}b", "a".repeat(1 << 18));
    let keys = ["KEYS", pattern.as_str()];

    // A client that resets its connection is gone at once.
    for addr in &ports {
        for read in [&keys[..], &["EVAL_RO", "repeat until false", "0"]] {
            let socket = send(addr, &[read]).await?;
            await_long_reads(&mut client, 1).await?;
            socket.set_zero_linger()?;
            drop(socket);
            await_long_reads(&mut client, 0).await?;
        }
    }
    // Otherwise the scripts would have run until their time limit.
    let slow = client.call(&words("SLOWLOG GET")).await?;
    assert!(
        slow.items()
            .context("a list")?
            .iter()
            .filter_map(Value::items)
            .all(|entry| entry[2].integer() < Some(30_000_000))
    );

    // One of these runs, and the others wait for it. None holds up the writes of other clients, or loses those of its own.
    let mut sockets = Vec::new();
    for addr in &ports {
        let mut socket = send(addr, &[&["SET", "before", "1"], &keys, &["SET", "after", "1"]]).await?;
        socket.shutdown().await?;
        sockets.push(socket);
    }
    await_long_reads(&mut client, 2).await?;
    assert_eq!(client.call(&words("SET other 1")).await?, Value::ok());
    assert!(client.call(&words("CLIENT LIST")).await?.text().context("a text")?.contains("cmd=keys"));
    wait::until("the status names the read", async || {
        let status = cluster.status()?;
        ensure!(status["problems"].to_string().contains("KEYS has had no reply for"), "{status}");
        Ok(())
    })
    .await?;
    for socket in sockets {
        let mut lines = BufReader::new(socket).lines();
        for expected in ["+OK", STOPPED, "+OK"] {
            assert_eq!(
                tokio::time::timeout(wait::TIMEOUT, lines.next_line()).await??.as_deref(),
                Some(expected)
            );
        }
    }
    let slow = client.call(&words("SLOWLOG GET")).await?;
    let is_long_keys =
        |entry: &[Value]| entry[2].integer() > Some(2_000_000) && entry[3].to_string().contains("KEYS");
    assert!(slow.items().context("a list")?.iter().filter_map(Value::items).any(is_long_keys), "{slow}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_replica_opens_while_a_large_one_loads() -> Result<()> {
    let mut cluster: Cluster = start(Shape { servers: 1, shards: 2, ..Shape::default() }).await?;
    let mut large = cluster.connect(1, 0).await?;
    for line in ["DEBUG POPULATE 500000 {b}", "SAVE"] {
        assert_eq!(large.call(&words(line)).await?, Value::ok());
    }
    cluster.stop(1).await?;
    let earlier = cluster.log(1).len();
    cluster.spawn(1)?;
    cluster.ready().await?;
    let log = cluster.log(1);
    let first = log[earlier..].lines().find(|line| line.contains("replica opened")).context("no replica")?;
    assert!(first.contains("shard=1"), "{log}");
    Ok(())
}
