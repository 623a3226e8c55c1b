//! The client ports of a server whose shards have numbers that are no ports.

use crate::support::Server;
use kvorum::HttpPort;
use kvorum_cluster::{
    Create, Durability, FEATURE_LEVEL, MetaCommand, MetaMachine, Mode, NewServer, ServerId, ShardId, SlotSet,
    Topology,
};
use kvorum_node::{NewDirectory, WalConfig};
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
    // The port is not open if the shard was removed before the server opened its ports.
    if let Some(reply) = ask(base + 6, "GET foo").await {
        assert_eq!(reply, format!("-MOVED 12182 127.0.0.1:{}", base + 5));
    }
    let metrics = http::get(&format!("127.0.0.1:{}", base + 99), "/metrics").await.unwrap().body;
    assert!(metrics.contains(r#"shard="200""#) && !metrics.contains(r#"shard="201""#), "{metrics}");
    server.stop().await;
}
