//! A planned stop of an endpoint or proxy: replies arrive, and open transactions finish.

use std::io::ErrorKind;

use anyhow::{Result, ensure};
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Connection, Proxy, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::suite::deploy::endpoint::standalone;

async fn await_refusal(addr: &str) -> Result<()> {
    until("the listener closes", async || Connection::open(addr).await.err()).await.map(drop)
}

/// Begins a transaction, and ends it when `stop` has closed the listener.
async fn finish_transaction<T>(addr: &str, stop: impl Future<Output = Result<T>>) -> Result<()> {
    let mut client = Connection::open(addr).await?;
    ensure!(client.run("DEL n").await?.error().is_none());
    ensure!(client.run("WATCH n").await? == Value::ok());
    let finish = async {
        await_refusal(addr).await?;
        client.send_raw(b"MULTI\r\nINCR n\r\nEXEC\r\n").await?;
        for expected in [Value::ok(), Value::Status("QUEUED".into()), Value::Array(vec![Value::Integer(1)])] {
            let reply = client.receive_within(TIMEOUT).await?;
            ensure!(reply == Some(expected), "{reply:?}");
        }
        let end = client.receive_within(TIMEOUT).await;
        ensure!(end.as_ref().is_err_and(|error| error.kind() != ErrorKind::ConnectionReset), "{end:?}");
        Ok(())
    };
    tokio::try_join!(stop, finish).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_transaction_finishes_at_a_stopping_proxy_and_endpoint() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    let mut proxy = Proxy::start(&cluster, &["--failover-hold-ms=30000"]).await?;
    finish_transaction(&proxy.addr(), proxy.stop()).await?;
    let server = cluster.leader_of(0).await?;
    finish_transaction(&cluster.leader_port(server), cluster.stop(server)).await
}

/// Leaves replies in the kernel of the stopping process, and keeps sending. A reset would drop those replies.
async fn lag_behind<T>(
    addr: &str,
    survivor: &mut Connection,
    stop: impl Future<Output = Result<T>>,
) -> Result<()> {
    survivor.call(&["MSET", "page", &"x".repeat(200_000), "views", "0"]).await?;
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    let mut client = socket.connect(addr.parse()?).await?;
    client.write_all(b"GET page\r\nINCR views\r\n").await?;
    until("the write runs", async || {
        ensure!(survivor.run("GET views").await? == Value::bulk("1"));
        Ok(())
    })
    .await?;
    let read = async {
        await_refusal(addr).await?;
        let (mut replies, mut part) = (Vec::new(), [0; 4096]);
        loop {
            match timeout(TIMEOUT, client.read(&mut part)).await?? {
                0 => break,
                read => replies.extend_from_slice(&part[..read]),
            }
            client.write_all(b"INCR views\r\n").await?;
        }
        client.shutdown().await?;
        Ok(String::from_utf8(replies)?)
    };
    let (_, replies) = tokio::try_join!(stop, read)?;
    let answered = replies.lines().filter(|line| line.starts_with(':')).count();
    let ran = survivor.run("GET views").await?;
    ensure!(ran == Value::bulk(answered.to_string()), "{ran} increments ran, and {answered} got a reply");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_gets_every_reply_from_a_stopping_proxy_and_endpoint() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    let mut survivor = cluster.connect_endpoint(cluster.leader_of(0).await?).await?;
    let mut proxy = Proxy::start(&cluster, &["--failover-hold-ms=30000"]).await?;
    lag_behind(&proxy.addr(), &mut survivor, proxy.stop()).await?;
    let server = cluster.follower_of(0).await?;
    lag_behind(&cluster.leader_port(server), &mut survivor, cluster.stop(server)).await
}
