//! Settings of one server, as the node needs them. The caller reads them from files and flags.

use crate::control::proof::{AdminCredentials, Proof};
use crate::control::version::Build;
use crate::local::access::PeerAccess;
use crate::memory::defrag::Heap;
use kvorum_cluster::{Address, Location, Server};
use kvorum_memory::PoolLimits;
use kvorum_raft::{AddressBook, Connector, SnapshotConfig, wal::WalConfig};
use kvorum_replica::CHUNK_BYTES;
use kvorum_tls::PeerTls;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// How a leader ensures that its reads are linearizable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadMode {
    /// With a leader lease: a read needs no network round. The default.
    #[default]
    Lease,
    /// With a round to a majority for every batch of reads (Raft's read-index).
    Quorum,
}

impl ReadMode {
    /// Its value in the setting `read-mode`.
    pub fn name(self) -> &'static str {
        match self {
            ReadMode::Lease => "lease",
            ReadMode::Quorum => "quorum",
        }
    }
}

/// How current the data of a read on a follower must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FollowerReads {
    /// At a read index; within the staleness bound when none is available.
    Fresh,
    /// At a read index, or not at all.
    Linearizable,
    /// Within the staleness bound, without a round trip.
    Local,
}

/// Raft's timers, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Interval of a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest election time-out.
    pub election_min_ms: u64,
    /// Longest election time-out; also the length of a leader's lease.
    pub election_max_ms: u64,
    /// How long the followers of a leader whose process has died wait, on a fast network.
    pub promise_ms: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        let kvorum_raft::RaftTiming { heartbeat_ms, election_min_ms, election_max_ms, promise_ms, .. } =
            Default::default();
        Timing { heartbeat_ms, election_min_ms, election_max_ms, promise_ms }
    }
}

/// Settings of a [`crate::Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Data directory of this server; created when absent.
    pub dir: PathBuf,
    /// Host name or address that this server announces to clients.
    pub host: String,
    /// The port of shard 0 that this server announces to clients. It equals `base_port`, unless ports are mapped
    /// between server and clients.
    pub announced_port: u16,
    /// Host name or address that this server announces to other servers.
    pub peer_host: String,
    /// Maps the announced peer address of another server to the address (`host:port`) at which this server reaches it.
    /// Only for servers where the two differ.
    pub peer_addresses: BTreeMap<String, String>,
    /// Peer addresses that are asked when servers do not answer at their known ones.
    pub seeds: Vec<String>,
    /// Whether the server creates a cluster of its own when it has none. The node only reports this. Default: no.
    pub standalone: bool,
    /// Whether the server expects restored data, and so founds no empty cluster. Default: no.
    pub restores: bool,
    /// The current addresses of the other servers, which the node fills.
    pub address_book: AddressBook,
    /// The zone of this server.
    pub zone: Option<String>,
    /// The credentials for the peer port; `None` for no TLS.
    pub peer_tls: Option<Arc<PeerTls>>,
    /// Address to listen on.
    pub bind: String,
    /// Whether `bind` was chosen for the peer port, and not for all ports. Default: no.
    pub has_own_bind: bool,
    /// Decides who may use the peer port without TLS. The node fills it.
    pub access: Arc<PeerAccess>,
    /// First client port. Replicas listen on it and the 97 ports above it, peers on `base_port + 98`.
    pub base_port: u16,
    /// The master name for Sentinel clients when the cluster has one shard; see [`kvorum_cluster::MasterNames`].
    pub master_name: String,
    /// Raft's timers.
    pub timing: Timing,
    /// How reads on the leader are made linearizable.
    pub read_mode: ReadMode,
    /// A write without an outcome after this long gets an error: `-UNKNOWN` if it was proposed, `-CLUSTERDOWN` if it was not.
    pub write_timeout: Duration,
    /// Whether reads on a follower wait for a read index.
    pub follower_reads: FollowerReads,
    /// A follower whose data may be older than this refuses stale reads with `MASTERDOWN`.
    pub stale_bound: Duration,
    /// Writes whose packed form is larger go through the log in chunks of this many bytes: [`CHUNK_BYTES`].
    pub chunk_bytes: usize,
    /// Accounted bytes that the data of all replicas may take together. Default: no limit.
    pub data_memory: u64,
    /// The first limits of the [memory pool](crate::Node::memory_pool). Default: none.
    pub pool_limits: PoolLimits,
    /// The heap that the server defragments. Default: none.
    pub heap: Option<Arc<dyn Heap>>,
    /// Sizes and intervals of the log.
    pub wal: WalConfig,
    /// When snapshots are taken, and how much log is kept behind them. The directory is always `snapshots/` in `dir`;
    /// the one in this setting is ignored.
    pub snapshots: SnapshotConfig,
    /// When a server has been down for this long, its replicas are rebuilt on other servers that have room; zero turns
    /// this off. The setting of the server that leads the meta group applies.
    pub server_replace_after: Duration,
    /// Leaderships return to the preferred leaders when nothing has changed in the cluster for this long; `None` turns this off.
    pub leader_balance: Option<Duration>,
    /// Whether they also return in standalone mode, which has nothing to balance. A newly chosen preferred
    /// leader takes over either way.
    pub balances_standalone: bool,
    /// Threads on which Raft, the transport, apply and the clients' connections run.
    pub threads: usize,
    /// The program, as this server reports it. Tests lower its level to stand in for an earlier version.
    pub build: Build,
}

impl NodeConfig {
    /// The default settings for a server that keeps its data in `dir` and listens on ports from `base_port` on.
    pub fn new(dir: PathBuf, host: &str, base_port: u16) -> NodeConfig {
        NodeConfig {
            dir,
            host: host.to_owned(),
            announced_port: base_port,
            peer_host: host.to_owned(),
            peer_addresses: BTreeMap::new(),
            seeds: Vec::new(),
            standalone: false,
            restores: false,
            address_book: AddressBook::default(),
            zone: None,
            peer_tls: None,
            bind: host.to_owned(),
            has_own_bind: false,
            access: Arc::default(),
            base_port,
            master_name: "mymaster".to_owned(),
            timing: Timing::default(),
            read_mode: ReadMode::Lease,
            write_timeout: Duration::from_secs(5),
            follower_reads: FollowerReads::Fresh,
            stale_bound: Duration::from_secs(10),
            chunk_bytes: CHUNK_BYTES,
            data_memory: u64::MAX,
            pool_limits: PoolLimits::NONE,
            heap: None,
            wal: WalConfig::default(),
            snapshots: SnapshotConfig::default(),
            server_replace_after: Duration::from_secs(600),
            leader_balance: Some(LEADER_CALM),
            balances_standalone: false,
            threads: 2,
            build: Build::own("unknown"),
        }
    }

    /// Connects to other servers within `timeout`.
    pub fn connector(&self, timeout: Duration) -> Connector {
        let connector = Connector::new(timeout, self.peer_addresses.clone());
        connector.preferring(self.peer_tls.clone()).guarded_by(Arc::clone(&self.access) as _)
    }

    /// The credentials with which this server calls its own peer port.
    pub fn credentials(&self) -> AdminCredentials {
        AdminCredentials { tls: self.peer_tls.clone(), proof: Proof::Server }
    }

    /// The peer address at which another server answers now. The topology learns a new one later.
    pub fn address_of(&self, server: &Server) -> String {
        self.address_book.address_of(server.id.0, &server.peer_addr())
    }

    /// `host:port` of this server's peer listener, as announced to other servers.
    pub fn peer_addr(&self) -> String {
        self.location().peer.into()
    }

    /// The addresses that this server announces, and its zone.
    pub fn location(&self) -> Location {
        let peer = Address::new(&self.peer_host, self.base_port + PEER_PORT_OFFSET);
        Location { host: self.host.clone(), base_port: self.announced_port, peer, zone: self.zone.clone() }
    }
}

/// How long the cluster has to be healthy and unchanged before a leadership returns to the preferred leader.
pub const LEADER_CALM: Duration = Duration::from_secs(15);

/// How often a server announces to the others which shards it leads. The announcement also shows that the server is alive.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(200);

/// The leader of the meta group marks a server as down when no message of it arrived for this long.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(2);

/// Peer port = base port + this.
pub(crate) const PEER_PORT_OFFSET: u16 = 98;
