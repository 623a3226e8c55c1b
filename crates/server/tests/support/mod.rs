//! A server in this process.

pub(crate) mod debugger;

use kvorum::serve;
use kvorum_cluster::{Durability, Mode, ShardId};
use kvorum_config::{Config, HttpPort, SentinelPort};
use kvorum_frontend::{Control, Frontend, LiveSettings};
use kvorum_node::{AdminClient, CreateCluster, Node};
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::{self, TIMEOUT};
use std::path::Path;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub(crate) struct Server {
    pub(crate) node: Node,
    ports: PortBlock,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    /// Starts a server without ports for HTTP and Sentinel, unless `change` opens them.
    pub(crate) async fn start(dir: &Path, ports: PortBlock, change: impl FnOnce(&mut Config)) -> Server {
        let mut config = Config {
            dir: dir.to_owned(),
            base_port: ports.base(),
            http_port: HttpPort(Some(0)),
            sentinel_port: SentinelPort(Some(0)),
            ..Config::default()
        };
        change(&mut config);
        let node = Node::start(kvorum::node_config(&config)).await.unwrap();
        let (stop, stopped) = oneshot::channel();
        let file = Some(dir.join("kvorum.toml")).filter(|file| file.exists());
        let settings = LiveSettings::new(config, file).unwrap();
        let frontend = Frontend::new(&node, &settings, Control::default());
        let serving = serve(node.clone(), frontend, oneshot::channel().0, async move {
            let _ = stopped.await;
        });
        let task = tokio::spawn(async move { serving.await.unwrap() });
        Server { node, ports, stop, task }
    }

    pub(crate) fn base_port(&self) -> u16 {
        self.ports.base()
    }

    /// Waits until all shards have a leader. A promotion closes connections that were opened before it.
    pub(crate) async fn until_leading(&self, shards: u16) {
        let serves = |id| self.node.shard(ShardId(id)).is_some_and(|shard| shard.serves());
        wait::eventually("all shards have a leader", || (0..shards).all(serves)).await;
    }

    /// Ends it; its ports are there for the next one.
    pub(crate) async fn stop(self) -> PortBlock {
        drop(self.stop);
        tokio::time::timeout(TIMEOUT, self.task).await.unwrap().unwrap();
        self.node.shutdown().await;
        self.ports
    }
}

/// Creates a cluster of this server, and waits until it leads.
pub(crate) async fn create(server: &Server, mode: Mode, shards: u16, databases: u16) {
    let peer = format!("127.0.0.1:{}", server.base_port() + 98);
    let mut admin = AdminClient::connect(&peer, server.node.config().credentials()).await.unwrap();
    let create = CreateCluster {
        default_replicas: false,
        is_automatic: false,
        servers: vec![peer],
        shards,
        replicas: 1,
        mode,
        durability: Durability::QuorumFsync,
        databases,
    };
    admin.create_cluster(&create).await.unwrap();
    server.until_leading(shards).await;
}

/// Connects as soon as the port is open.
pub(crate) async fn connect(port: u16) -> TcpStream {
    let connect = async || Ok(TcpStream::connect(("127.0.0.1", port)).await?);
    wait::until(&format!("port {port} is open"), connect).await.unwrap()
}
