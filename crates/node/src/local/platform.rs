//! The surroundings of a node: disk, network, clocks and random numbers. They are injected, so a simulation can run
//! whole clusters in one process, on simulated time, from one seed.

use crate::control::grpc::GrpcPeerRpc;
use crate::control::rpc::PeerRpc;
use crate::local::config::NodeConfig;
use crate::local::error::StartError;
use crate::local::time::{SystemTimeSource, TimeSource};
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ShardId, ShardMachine};
use kvorum_raft::disk::{Disk, StdDisk};
use kvorum_raft::{Environment, TcpConfig, TcpTransport, Threads, Transport};
use std::sync::Arc;

/// The surroundings of a server. [`Node::start`](crate::Node::start) creates the real ones by itself.
pub struct Platform {
    /// The disk with the identity, the log and the snapshots.
    pub disk: Arc<dyn Disk>,
    /// Carries Raft's messages to other servers.
    pub transport: Arc<dyn Transport>,
    /// Carries all other requests to other servers.
    pub peer_rpc: Arc<dyn PeerRpc>,
    /// Monotonic time, tasks and random numbers.
    pub environment: Environment,
    /// Watches what replicas do; `None` in production.
    pub observer: Option<Arc<dyn Observer>>,
    /// Wall time and monotonic time for the log's clock. The monotonic time is the same as in `environment`.
    pub time: Arc<dyn TimeSource>,
    /// The threads of the server. The default runs everything on the current runtime.
    pub threads: Threads,
    /// Changes whenever the machine boots; empty when it is unknown. Data that were written under another boot id and
    /// not synced may be lost.
    pub boot_id: String,
}

/// Observes the replicas of a server, so that a simulation can check the invariants.
pub trait Observer: Send + Sync + 'static {
    /// A replica has applied an entry. `machine` is its state right after that. `entry` is `None` for Raft's own entries.
    fn applied(
        &self,
        replica: (ShardId, ReplicaId),
        position: (u64, u64),
        entry: Option<&[u8]>,
        machine: &ShardMachine,
    );

    /// A leader has ended a trial of scripts. It proposes their writes when the result has resolved.
    fn tried(&self, replica: (ShardId, ReplicaId)) -> Option<BoxFuture<'static, ()>> {
        let _ = replica;
        None
    }

    /// A replica has restored its state from a snapshot: from its own at a start, or from one of a leader.
    fn restored(&self, replica: (ShardId, ReplicaId), machine: &ShardMachine) {
        let _ = (replica, machine);
    }
}

impl Platform {
    /// The real surroundings on this machine.
    pub(crate) fn real(config: &NodeConfig, threads: Threads) -> Result<Platform, StartError> {
        std::fs::create_dir_all(&config.dir)
            .map_err(|source| StartError::Io { what: config.dir.display().to_string(), source })?;
        let tcp = TcpConfig::default();
        let connector = config.connector(tcp.connect_timeout);
        Ok(Platform {
            disk: Arc::new(StdDisk),
            transport: Arc::new(
                TcpTransport::with_connector(tcp, connector.clone()).with_book(config.address_book.clone()),
            ),
            peer_rpc: Arc::new(GrpcPeerRpc::new(connector, config.address_book.clone())),
            environment: Environment::real(),
            observer: None,
            time: Arc::new(TestedTimeSource::from_environment()),
            threads,
            boot_id: boot_id(),
        })
    }
}

/// The kernel's boot id. Tests set the variable, because they cannot reboot the machine.
pub fn boot_id() -> String {
    let read = std::env::var("KVORUM_BOOT_ID").ok().or_else(kvorum_platform::machine::boot_id);
    read.map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// The machine's clocks. Tests shift the wall clock with `KVORUM_CLOCK_OFFSET_MS`, because they cannot set the machine's clock.
struct TestedTimeSource {
    wall_offset_ms: i64,
}

impl TestedTimeSource {
    fn from_environment() -> TestedTimeSource {
        let offset = std::env::var("KVORUM_CLOCK_OFFSET_MS").ok().and_then(|offset| offset.parse().ok());
        TestedTimeSource { wall_offset_ms: offset.unwrap_or(0) }
    }
}

impl TimeSource for TestedTimeSource {
    fn monotonic_us(&self) -> u64 {
        SystemTimeSource.monotonic_us()
    }

    fn wall_ms(&self) -> u64 {
        SystemTimeSource.wall_ms().saturating_add_signed(self.wall_offset_ms)
    }
}
