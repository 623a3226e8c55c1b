//! The client ports of a server whose shards have numbers that are no ports.

use crate::support::{Server, connect, create};
use kvorum_cluster::{
    Create, Durability, FEATURE_LEVEL, MetaCommand, MetaMachine, Mode, NewServer, ServerId, ShardId, SlotSet,
    Topology,
};
use kvorum_config::HttpPort;
use kvorum_node::{NewDirectory, Reshard, WalConfig};
use kvorum_testkit::Connection;
use kvorum_testkit::client::http;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::{self, eventually};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Writes a cluster of one server. Shard 200 has all slots and the offset 5. Shard 201 has the offset 6, and is leaving.
async fn write_cluster(dir: &Path, base_port: u16) {
    let me = ServerId(1);
    let create = Create {
        cluster_id: "test".to_owned(),
        mode: Mode::Cluster,
        durability: Durability::QuorumFsync,
        databases: 1,
        shards: 2,
        replicas: 1,
        hash_seed: [7; 16],
        id_seed: 1,
        servers: vec![NewServer { id: me, host: "127.0.0.1".to_owned(), base_port, peer: None, zone: None }],
        level: FEATURE_LEVEL,
    };
    let mut meta = MetaMachine::new();
    meta.apply(0, &MetaCommand::Create(create).encode()).unwrap();
    let mut layout = meta.topology().unwrap().layout().clone();
    for (shard, (id, offset, slots)) in
        layout.shards.iter_mut().zip([(200, 5, SlotSet::all()), (201, 6, SlotSet::EMPTY)])
    {
        (shard.id, shard.leaving, shard.slots) = (ShardId(id), slots.is_empty(), slots);
        shard.replicas[0].port_offset = Some(offset);
    }
    let mut directory = NewDirectory::begin(dir, "0".repeat(40), WalConfig::default()).unwrap();
    directory.add_topology(&Topology::new(layout).unwrap(), me, &BTreeSet::from([me])).await.unwrap();
    directory.finish().unwrap();
}

/// The first line of the reply; `None` while the port is closed.
async fn ask(port: u16, command: &str) -> Option<String> {
    let mut stream = BufReader::new(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?);
    stream.write_all(format!("{command}\r\n").as_bytes()).await.ok()?;
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    Some(line.trim_end().to_owned())
}

async fn await_redirect(from: u16, to: u16) {
    let redirects = async || ask(from, "GET foo").await == Some(format!("-MOVED 12182 127.0.0.1:{to}"));
    wait::until("the port redirects", redirects).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_port_of_a_removed_shard_keeps_its_subscribers_and_redirects_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(dir.path(), PortBlock::take().unwrap(), |_| ()).await;
    let base = server.base_port();
    create(&server, Mode::Cluster, 2, 1).await;
    await_redirect(base, base + 1).await;
    connect(base + 1).await;
    let mut subscriber = Connection::open(&format!("127.0.0.1:{}", base + 1)).await.unwrap();
    subscriber.call(&["SUBSCRIBE", "news"]).await.unwrap();
    let mut tracker = Connection::open(&format!("127.0.0.1:{}", base + 1)).await.unwrap();
    tracker.call(&["CLIENT", "TRACKING", "ON", "BCAST"]).await.unwrap();
    server.node.reshard(Reshard::RemoveShard(ShardId(1)).into()).await.unwrap();
    let is_closed = async || tracker.call(&["PING"]).await.is_err();
    wait::until("the client that would miss invalidations is disconnected", is_closed).await.unwrap();
    await_redirect(base + 1, base).await;
    assert_eq!(ask(base + 1, "PUBLISH news hello").await.unwrap(), ":1");
    assert!(subscriber.receive().await.unwrap().to_string().contains("hello"));

    let server = Server::start(dir.path(), server.stop().await, |_| ()).await;
    await_redirect(base + 1, base).await;
    assert_eq!(ask(base + 1, "CLUSTER SLOTS").await.unwrap(), "*1");
    assert!(ask(base + 1, "DBSIZE").await.unwrap().starts_with("-MASTERDOWN"));
    assert_eq!(ask(base + 1, "FLUSHALL").await.unwrap(), "-CLUSTERDOWN Hash slot not served");
    assert_eq!(ask(base + 1, "ROLE").await.unwrap(), "*3");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_listen_at_their_offsets_and_a_removed_shard_leaves_no_metrics() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), PortBlock::take().unwrap());
    let base = ports.base();
    write_cluster(dir.path(), base).await;
    let server = Server::start(dir.path(), ports, |config| config.http_port = HttpPort(None)).await;
    let serves = async || ask(base + 5, "SET foo 1").await.as_deref() == Some("+OK");
    wait::until("shard 200 serves", serves).await.unwrap();
    let removed = ShardId(201);
    eventually("shard 201 is removed", || {
        server.node.view().unwrap().topology.has_removed(removed) && server.node.shard(removed).is_none()
    })
    .await;
    assert_eq!(server.node.describe().replicas[0].port(base), base + 5);
    assert_eq!(
        ask(base, "INCR foo").await.unwrap(),
        ":2",
        "the base port passes clients on to the first shard"
    );
    await_redirect(base + 6, base + 5).await;
    let metrics = http::get(&format!("127.0.0.1:{}", base + 99), "/metrics").await.unwrap().body;
    assert!(metrics.contains(r#"shard="200""#) && !metrics.contains(r#"shard="201""#), "{metrics}");

    server.node.reshard(Reshard::AddShards { count: 2, fills: false }.into()).await.unwrap();
    let is_reused = async || ask(base + 1, "DBSIZE").await.as_deref() == Some(":0");
    wait::until("a new replica takes over a port that redirected", is_reused).await.unwrap();
    server.stop().await;
}
