//! Applications that come from Redis Sentinel or Redis Cluster: at a proxy, and with the wrong settings at a server.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::golden::play_on;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, wait};

use super::{ask, master_at, port_of};
use crate::suite::operate::reshard::is_shown;

/// A proxy, and the address of its Sentinel port.
async fn start_proxy(cluster: &Cluster, flags: &[&str]) -> Result<(Proxy, String)> {
    let after_the_servers = port_of(&cluster.sentinel_addr(1)).parse::<u16>()? + cluster.shape().servers;
    let sentinel = format!("127.0.0.1:{after_the_servers}");
    let proxy = Proxy::start(cluster, &[&["--sentinel-port", port_of(&sentinel)], flags].concat()).await?;
    wait::until("its Sentinel port listens", async || ask(&sentinel, "PING").await).await?;
    Ok((proxy, sentinel))
}

fn one_server(settings: &[&str]) -> Shape {
    let settings = settings.iter().map(ToString::to_string).collect();
    Shape { settings, ..Shape::standalone(1, "quorum-memory") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_names_itself_to_everybody_and_reveals_nothing_else() -> Result<()> {
    let cluster = Cluster::start(one_server(&["sentinel-master-name = \"orders\""])).await?;
    ask(&cluster.addr(1, 0), "CONFIG SET requirepass secret").await?;
    let (proxy, sentinel) = start_proxy(&cluster, &["--sentinel-names", "mymaster"]).await?;
    assert_eq!(master_at(&sentinel, "any-name").await?, proxy.addr());
    wait::until("it lists the servers' name", async || {
        let role = ask(&sentinel, "ROLE").await?.to_string();
        ensure!(role.contains(r#"["mymaster", "orders"]"#), "{role}");
        Ok(())
    })
    .await?;
    tokio::task::block_in_place(|| play_on(&["tests/handshakes/proxy_sentinel"], &sentinel))?;

    let mut client = Connection::open(&sentinel).await?;
    for line in ["AUTH wrong", "AUTH nobody wrong", "HELLO 2 AUTH nobody wrong SETNAME auth"] {
        assert!(!client.reply_to(line).await?.contains("ERR"), "{line}");
    }
    assert_eq!(client.reply_to("CLIENT GETNAME").await?, r#""auth""#);
    for line in
        ["SHUTDOWN", "CLIENT LIST", "CLIENT KILL TYPE normal", "ACL USERS", "SENTINEL FAILOVER orders"]
    {
        assert!(client.reply_to(line).await?.contains("proxy"), "{line}");
    }
    assert!(!client.reply_to("INFO everything").await?.contains("process_id"));
    assert!(proxy.connect().await?.reply_to("GET a").await?.contains("NOAUTH"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_sees_no_failover_at_a_proxy() -> Result<()> {
    for shape in [Shape::standalone(3, "quorum-fsync"), Shape::default()] {
        let mut cluster = Cluster::start(shape).await?;
        let (_proxy, sentinel) = start_proxy(&cluster, &[]).await?;
        let mut python = Command::new(binary::python()?);
        python.arg(workspace().join("tests/compat/redis_py_proxy_sentinel.py"));
        python.args(["mymaster", port_of(&sentinel)]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = python.spawn()?;
        let mut input = client.stdin.take().context("no input")?;
        let mut output = BufReader::new(client.stdout.take().context("no output")?).lines();
        let mut await_writes = move || -> Result<()> {
            writeln!(input)?;
            tokio::task::block_in_place(|| output.next()).context("redis-py has failed")??;
            Ok(())
        };
        // The key `counter` is on the second of three shards.
        let shard = u16::from(cluster.shape().shards > 1);
        await_writes()?;
        let paused = cluster.leader_of(shard).await?;
        cluster.freeze(paused)?;
        await_writes()?;
        cluster.thaw(paused)?;
        cluster.ready().await?;
        cluster.kill(cluster.leader_of(shard).await?)?;
        await_writes()?;
        drop(await_writes);
        ensure!(client.wait()?.success(), "redis-py has failed");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_clients_show_in_the_log_and_in_status() -> Result<()> {
    let mut cluster = Cluster::start(one_server(&[])).await?;
    let mut client = Connection::open(&cluster.sentinel_addr(1)).await?;
    client.reply_to("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").await?;
    assert!(!cluster.log(1).contains("Sentinel client"));
    for line in ["CLIENT SETNAME shop", "AUTH unexpected", "SENTINEL GET-MASTER-ADDR-BY-NAME orders"] {
        client.reply_to(line).await?;
    }
    for text in ["error=ERR AUTH", "master=orders", "name=shop", "sentinel-master-name", "--sentinel-port"] {
        is_shown(&mut cluster, text).await?;
        assert!(cluster.log(1).contains(text), "{text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_follows_the_topology_of_its_servers() -> Result<()> {
    let cluster = Cluster::start(one_server(&["endpoint-topology = \"full\""])).await?;
    let following = Proxy::start(&cluster, &[]).await?;
    let own = Proxy::start(&cluster, &["--endpoint-topology", "full"]).await?;
    let has_nodes = async |proxy: &Proxy, library: &str| {
        let mut client = proxy.connect().await?;
        client.reply_to(&format!("CLIENT SETINFO LIB-NAME {library}")).await?;
        anyhow::Ok(client.reply_to("CLUSTER NODES").await?.contains("myself,master"))
    };
    assert!(has_nodes(&following, "Lettuce").await?);
    for library in ["SE.Redis", "rueidis"] {
        assert!(!has_nodes(&following, library).await? && has_nodes(&own, library).await?, "{library}");
    }
    ask(&cluster.addr(1, 0), "CONFIG SET endpoint-topology slots").await?;
    wait::until("the proxy follows", async || {
        ensure!(!has_nodes(&following, "Lettuce").await?);
        Ok(())
    })
    .await?;
    assert!(has_nodes(&own, "Lettuce").await?);
    Ok(())
}
