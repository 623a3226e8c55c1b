//! Groups of servers that are connected over TCP.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use bytes::Bytes;
use kvorum_proto::peer::{
    ControlRequest, Frame, Open, Opened, SnapshotRequest, open::Lane, peer_client::PeerClient,
};
use kvorum_raft::{Member, RaftTiming, TcpConfig, TcpTransport, disk::MemoryDisk};
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::{self, TIMEOUT, eventually};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};
use tonic::{Code, Request, transport::Server as TonicServer};

use crate::cluster::{GROUP, Server, put, snapshot_config, stable_timing, text};

struct Served {
    server: Server,
    disk: MemoryDisk,
    /// The runtime of the listener and its connections. They end with it, as they would with the process.
    listening: Listening,
}

struct Listening(Option<Runtime>);

impl Drop for Listening {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Starts a server that listens at `addr`.
async fn serve(id: u64, disk: &MemoryDisk, addr: SocketAddr, timing: RaftTiming) -> Served {
    let transport = Arc::new(TcpTransport::new(TcpConfig::default()));
    let server = Server::start(id, disk, transport, snapshot_config(), timing);
    let service = server.host.peer_service();
    let listening = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = std::net::TcpListener::bind(addr).unwrap();
    listener.set_nonblocking(true).unwrap();
    let incoming = {
        let _on_it = listening.enter();
        server.host.peer_incoming(TcpListener::from_std(listener).unwrap()).into_stream()
    };
    listening.spawn(TonicServer::builder().add_service(service).serve_with_incoming(incoming));
    Served { server, disk: disk.clone(), listening: Listening(Some(listening)) }
}

impl Served {
    async fn stop(self) {
        drop(self.listening);
        self.server.stop().await;
    }
}

fn address(ports: &PortBlock, id: u64) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], ports.base() + u16::try_from(id).unwrap()))
}

/// Starts servers 1 to 3, and creates a group on them.
async fn start_group(ports: &PortBlock, timing: RaftTiming) -> BTreeMap<u64, Served> {
    let mut servers = BTreeMap::new();
    let mut members = BTreeMap::new();
    for id in 1..=3 {
        let addr = address(ports, id);
        let mut served = serve(id, &MemoryDisk::default(), addr, timing.clone()).await;
        served.server.open(GROUP).await;
        servers.insert(id, served);
        members.insert(id, Member { server: id, addr: addr.to_string() });
    }
    servers[&1].server.group().initialize(members).await.unwrap();
    servers
}

fn ready(servers: &BTreeMap<u64, Served>) -> Option<u64> {
    let leading = servers.iter().filter(|(_, served)| served.server.status().ready);
    leading.map(|(id, served)| (served.server.status().term, *id)).max().map(|(_, id)| id)
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_of_all_sizes_over_tcp_through_a_restart() {
    let ports = PortBlock::take().unwrap();
    let mut servers = start_group(&ports, stable_timing()).await;
    let leader = eventually("a leader", || ready(&servers)).await;
    let group = servers[&leader].server.group();
    let sizes = [1, 1000, 256 << 10, (256 << 10) - 100, 1 << 20, 5 << 20, 3];
    for (number, bytes) in sizes.into_iter().enumerate() {
        put(group, Bytes::from(vec![u8::try_from(number).unwrap(); bytes])).await;
    }
    for number in 0..1000 {
        let last = group.propose(text(number), None).await.unwrap();
        if number % 100 == 99 {
            last.await.unwrap();
        }
    }

    // A server stops, misses entries, and starts again at the same address.
    let away = leader % 3 + 1;
    let disk = servers[&away].disk.clone();
    servers.remove(&away).unwrap().stop().await;
    for number in 1000..1200 {
        put(servers[&leader].server.group(), text(number)).await;
    }
    // The entries that it misses are only in a snapshot, which is larger than one chunk.
    let index = servers[&leader].server.group().snapshot().await.unwrap();
    eventually("purged", || servers[&leader].server.group().snapshot_stats().purged == Some(index)).await;
    let mut back = serve(away, &disk, address(&ports, away), stable_timing()).await;
    back.server.open(GROUP).await;
    servers.insert(away, back);

    let total = sizes.len() + 1200;
    for (id, served) in &servers {
        eventually("all applied", || served.server.machine().len() >= total).await;
        let contents = served.server.machine().contents();
        assert_eq!(contents.len(), total);
        assert!(contents == servers[&leader].server.machine().contents(), "server {id} differs");
        assert_eq!(contents.iter().take(sizes.len()).map(Bytes::len).collect::<Vec<_>>(), sizes);
    }

    let received = eventually("installed", || {
        let received = servers[&away].server.group().snapshot_stats();
        (received.installed == 1).then_some(received)
    })
    .await;
    assert_eq!(received.received_bytes, received.bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_is_elected_over_tcp() {
    let ports = PortBlock::take().unwrap();
    let mut servers = start_group(&ports, RaftTiming::default()).await;
    let leader = eventually("a leader", || ready(&servers)).await;
    servers.remove(&leader).unwrap().stop().await;
    // A leader is ready once it has committed an entry of its own term.
    eventually("another leader has a lease", || servers[&ready(&servers)?].server.group().lease().ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_for_another_server_or_cluster_are_refused() {
    let ports = PortBlock::take().unwrap();
    let addr = address(&ports, 1);
    let served = serve(1, &MemoryDisk::default(), addr, stable_timing()).await;
    let ask = |cluster: &str, to: u64| {
        let mut request = Request::new(SnapshotRequest { group: 1, to: 1, request: None });
        request.metadata_mut().insert("kvorum-cluster", cluster.parse().unwrap());
        request.metadata_mut().insert("kvorum-to", to.into());
        request
    };
    let mut client = PeerClient::connect(format!("http://{addr}")).await.unwrap();
    for (cluster, to) in [("test", 2), ("other", 1)] {
        let refused = client.snapshot(ask(cluster, to)).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        let opened = greet(addr, Lane::Control, cluster, to).await;
        assert!(opened.refused.contains("server 1 of cluster test, not"), "{}", opened.refused);
    }
    client.snapshot(ask("test", 1)).await.unwrap();
    assert_eq!(greet(addr, Lane::Append, "test", 1).await.refused, "");
    assert_ne!(greet(addr, Lane::Unspecified, "test", 1).await.refused, "");
    served.stop().await;
}

/// Opens a byte stream as any program could. Returns the answer.
async fn greet(addr: SocketAddr, lane: Lane, cluster: &str, to: u64) -> Opened {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let open = Open { lane: lane.into(), cluster: cluster.to_owned(), from: 9, to, ..Open::default() };
    stream.write_all(b"KVORUM\0\x01").await.unwrap();
    stream.write_all(&message(&open)).await.unwrap();
    let mut answer = vec![0; stream.read_u32_le().await.unwrap() as usize];
    stream.read_exact(&mut answer).await.unwrap();
    Opened::decode(&answer[..]).unwrap()
}

fn message(content: &impl Message) -> Vec<u8> {
    let content = content.encode_to_vec();
    [&u32::try_from(content.len()).unwrap().to_le_bytes()[..], &content].concat()
}

/// Invalid bytes at the peer port end their own connection and nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn nonsense_ends_its_own_connection_only() {
    let ports = PortBlock::take().unwrap();
    let addr = address(&ports, 1);
    let served = serve(1, &MemoryDisk::default(), addr, stable_timing()).await;
    let open = Open { lane: Lane::Append.into(), ..Open::default() };
    let begin = [&b"KVORUM\0\x01"[..], &message(&open)].concat();
    let no_content = Frame { group: 1, to: 1, stream: 1, request: 1, content: None };
    let nonsense = [
        b"KVORUM\0\x02 and more".to_vec(),
        b"K".repeat(100),
        [&b"KVORUM\0\x01"[..], &[255; 4]].concat(),
        [&begin[..], &[255; 4]].concat(),
        [&begin[..], &[3, 0, 0, 0, 255, 255, 255]].concat(),
        [&begin[..], &message(&no_content)].concat(),
    ];
    for bytes in nonsense {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        let mut rest = Vec::new();
        let reading = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest));
        // The server closes the connection, or resets it because of bytes that it did not read.
        let _ = reading.await.expect("the connection goes on");
    }
    assert_eq!(greet(addr, Lane::Append, "test", 1).await.refused, "");
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_fails_fast_while_the_peer_is_down_and_works_once_it_is_up() {
    use kvorum_raft::Transport;
    let ports = PortBlock::take().unwrap();
    let addr = address(&ports, 1);
    let transport = TcpTransport::new(TcpConfig::default());
    let link = transport.link(1, &addr.to_string());
    let request = ControlRequest { group: 1, to: 1, request: None };
    let failed = tokio::time::timeout(TIMEOUT, link.control(request.clone(), 2 * TIMEOUT)).await;
    assert!(failed.expect("it fails before its own timeout").is_err());
    let served = serve(1, &MemoryDisk::default(), addr, stable_timing()).await;
    let ask = async || link.control(request.clone(), TIMEOUT).await.ok();
    let reply = wait::until("the peer answers", ask).await.unwrap();
    assert!(reply.reply.is_some());
    served.stop().await;
}
