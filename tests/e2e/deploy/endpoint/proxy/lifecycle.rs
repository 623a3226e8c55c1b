//! Startup, readiness, limits and shutdown.

use std::process::Command;

use anyhow::{Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary;
use kvorum_testkit::os::process::resident_bytes;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, wait};
use tokio::net::UnixStream;

use super::{HOLD, await_http, expect_closed};

fn healthcheck(proxy: &Proxy, flags: &[&str]) -> Result<String> {
    let address = proxy.http_addr();
    let port = address.rsplit(':').next().unwrap_or_default();
    succeed(Command::new(binary::kvorum()).args(["healthcheck", "--proxy", "--http-port", port]).args(flags))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_waits_for_its_cluster_and_refuses_another() -> Result<()> {
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape::standalone(1, "none"))?;
    let socket = cluster.dir().join("proxy.sock").display().to_string();
    let mut proxy = Proxy::start(&cluster, &[HOLD, "--unixsocket", &socket, "--threads=2"]).await?;
    let impatient =
        Proxy::start(&cluster, &["--failover-hold-ms=0", "--maxclients=2", "--maxmemory-clients=1mb"])
            .await?;
    await_http(&proxy, "/readyz", 503, "cannot connect").await?;
    healthcheck(&proxy, &[])?;
    ensure!(healthcheck(&proxy, &["--ready"]).is_err());
    let mut first = impatient.connect().await?;
    first.expect("GET n => CLUSTERDOWN The proxy cannot reach the cluster").await?;
    expect_closed(&mut first).await?;
    drop(first);

    let mut early = Connection::over(UnixStream::connect(&socket).await?);
    // It exceeds the limit for clients that have not authenticated.
    early.send(&["EXISTS"; 20]).await?;
    early.send(&["INCR", "n"]).await?;
    cluster.bring_up().await?;
    assert_eq!(early.next_reply().await?, "(integer) 0");
    assert_eq!(early.next_reply().await?, "(integer) 1");
    wait::until("the proxy is ready", async || healthcheck(&proxy, &["--ready"])).await?;
    await_http(&impatient, "/readyz", 200, "ok").await?;
    let mut first = impatient.connect().await?;
    let mut second = impatient.connect().await?;
    ensure!(impatient.connect().await?.next_reply().await?.contains("max number of clients"));
    // The proxy may close the connection before the last byte.
    let _ = second.send_raw(&[b"*2\r\n$4\r\nECHO\r\n$9000000\r\n", &vec![b'x'; 2 << 20][..]].concat()).await;
    wait::until("the client is evicted", async || impatient.log().contains("maxmemory-clients")).await?;

    let allowed = resident_bytes(proxy.pid())? + 20_000_000;
    early.expect("SETRANGE large 39999999 x => 40000000").await?;
    ensure!(early.call_within(wait::TIMEOUT, &["GET", "large"]).await?.error().is_none());
    wait::until("the idle proxy returns its memory", async || {
        resident_bytes(proxy.pid()).is_ok_and(|bytes| bytes < allowed)
    })
    .await?;

    // The seed answers, but the announced address does not.
    let wrong = format!("--upstream-addresses={}={}", cluster.addr(1, 0), cluster.http_addr(1));
    await_http(&Proxy::start(&cluster, &[&wrong]).await?, "/readyz", 503, "shard 0: leader").await?;

    let mut direct = cluster.connect(1, 0).await?;
    direct.expect("CLIENT PAUSE 30000 WRITE => OK").await?;
    early.send_raw(b"PING\r\nINCR n\r\n").await?;
    assert_eq!(early.next_reply().await?, "PONG");
    let address = proxy.addr();
    let unpause = async {
        wait::until("the port closes", async || Connection::open(&address).await.is_err()).await?;
        direct.expect("CLIENT UNPAUSE => OK").await
    };
    let (status, ()) = tokio::try_join!(proxy.stop(), unpause)?;
    ensure!(status.success());
    assert_eq!(early.next_reply().await?, "(integer) 2");
    expect_closed(&mut early).await?;

    cluster.kill(1)?;
    cluster.wipe(1)?;
    cluster.bring_up().await?;
    await_http(&impatient, "/readyz", 503, "different cluster").await?;
    await_http(&impatient, "/readyz", 503, "its lineage does not name the proxy's cluster").await?;
    ensure!(impatient.log().contains("its lineage does not name"), "{}", impatient.log());
    first.expect("GET n => CLUSTERDOWN").await
}
