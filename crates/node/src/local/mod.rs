//! The handles that most parts of a server share: its settings, platform and identity, its view of the cluster,
//! and its tasks. They know nothing of the shards and background jobs that hold them.

pub(crate) mod access;
pub(crate) mod capacity;
pub(crate) mod config;
pub(crate) mod displacement;
pub(crate) mod error;
pub(crate) mod lifecycle;
pub(crate) mod platform;
pub(crate) mod recovery_fence;
pub(crate) mod secured;
pub(crate) mod set_aside;
pub(crate) mod time;
pub(crate) mod views;

use crate::control::Rejection;
use crate::data_dir::identity::{Identity, IdentityError, Membership};
use crate::data_dir::topology::TopologyFile;
use crate::local::config::NodeConfig;
use crate::local::platform::Platform;
use crate::memory::copies::{CopyLedger, SpillDirectory};
use crate::memory::defrag::Defragmenter;
use crate::memory::large_writes::LargeWrites;
use crate::memory::scratch::ServerScratch;
use kvorum_cluster::ServerId;
use kvorum_memory::MemoryPool;
use kvorum_raft::Environment;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The answer of a server that its cluster has removed.
pub(crate) const REMOVED: &str =
    "this server was removed from its cluster; to join again it needs an empty data directory";

/// The identity of a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerIdentity {
    /// 40 hex digits, drawn at random at the first start.
    pub server_hex: String,
    /// The server's number in the cluster; `None` while it belongs to no cluster.
    pub server_id: Option<ServerId>,
    /// The cluster's id; `None` while the server belongs to no cluster.
    pub cluster_id: Option<String>,
}

/// This server: its settings, its surroundings and its identity.
pub(crate) struct LocalServer {
    config: NodeConfig,
    platform: Platform,
    identity: Mutex<Identity>,
    is_removed: AtomicBool,
    /// The restored cluster that this server is prepared to start.
    pub(crate) staged_cluster: Mutex<Option<String>>,
    /// Its restored cluster has never had all its replicas.
    pub(crate) awaits_replicas: AtomicBool,
    pub(crate) displacement: Arc<displacement::Displacement>,
    memory_pool: MemoryPool,
    large_writes: LargeWrites,
    scratch: Arc<ServerScratch>,
    copy_ledger: Arc<CopyLedger>,
    defragmenter: Option<Arc<Defragmenter>>,
}

impl LocalServer {
    pub(crate) fn new(config: NodeConfig, platform: Platform, identity: Identity) -> LocalServer {
        let memory_pool = MemoryPool::new(config.pool_limits);
        let spill_directory = SpillDirectory::new(Arc::clone(&platform.disk), config.dir.clone());
        let copy_ledger = CopyLedger::new(memory_pool.clone(), spill_directory);
        let defragmenter = config.heap.clone().map(|heap| Defragmenter::new(heap, Arc::clone(&copy_ledger)));
        LocalServer {
            config,
            platform,
            identity: Mutex::new(identity),
            is_removed: AtomicBool::new(false),
            staged_cluster: Mutex::default(),
            awaits_replicas: AtomicBool::new(false),
            displacement: Arc::default(),
            copy_ledger,
            defragmenter,
            scratch: ServerScratch::new(memory_pool.clone()),
            large_writes: LargeWrites::new(memory_pool.clone()),
            memory_pool,
        }
    }

    /// Records that another server no longer counts this one as a member. Returns whether that is new.
    pub(crate) fn mark_removed(&self) -> bool {
        !self.is_removed.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    pub(crate) fn config(&self) -> &NodeConfig {
        &self.config
    }

    pub(crate) fn memory_pool(&self) -> &MemoryPool {
        &self.memory_pool
    }

    pub(crate) fn copy_ledger(&self) -> &Arc<CopyLedger> {
        &self.copy_ledger
    }

    pub(crate) fn large_writes(&self) -> &LargeWrites {
        &self.large_writes
    }

    pub(crate) fn scratch(&self) -> &Arc<ServerScratch> {
        &self.scratch
    }

    pub(crate) fn defragmenter(&self) -> Option<&Arc<Defragmenter>> {
        self.defragmenter.as_ref()
    }

    pub(crate) fn platform(&self) -> &Platform {
        &self.platform
    }

    /// The identity of this server.
    pub(crate) fn identity(&self) -> ServerIdentity {
        let identity = self.identity.lock();
        let cluster = identity.cluster.as_ref();
        ServerIdentity {
            server_hex: identity.server_hex.clone(),
            server_id: cluster.map(|cluster| ServerId(cluster.server_id)),
            cluster_id: cluster.map(|cluster| cluster.cluster_id.clone()),
        }
    }

    pub(crate) fn server_id(&self) -> Option<ServerId> {
        self.identity.lock().cluster.as_ref().map(|cluster| ServerId(cluster.server_id))
    }

    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.identity().cluster_id
    }

    /// Rejects a request that is meant for another cluster. Its sender may know this address from an earlier server.
    pub(crate) fn check_cluster(&self, cluster_id: &str) -> Result<(), Rejection> {
        if self.cluster_id().as_deref() != Some(cluster_id) {
            return Err(Rejection::WrongCluster);
        }
        Ok(())
    }

    /// The active level that the data directory has recorded.
    pub(crate) fn level(&self) -> u16 {
        self.identity.lock().level
    }

    /// Writes a membership into the identity, durably. A server that has one already keeps it and returns it.
    pub(crate) fn record_membership(
        &self,
        membership: &Membership,
    ) -> Result<Option<Membership>, IdentityError> {
        let mut identity = self.identity.lock();
        if let Some(current) = &identity.cluster {
            return Ok(Some(current.clone()));
        }
        let adopted = identity.with(membership.clone());
        adopted.save(&*self.platform.disk, &self.config.dir)?;
        *identity = adopted;
        Ok(None)
    }

    pub(crate) fn topology_file(&self) -> TopologyFile {
        TopologyFile::new(Arc::clone(&self.platform.disk), &self.config.dir)
    }

    /// The server's membership in a cluster, if it has one.
    pub(crate) fn membership(&self) -> Option<Membership> {
        self.identity.lock().cluster.clone()
    }

    /// Writes a higher active level into the identity, durably. Returns whether it was higher.
    pub(crate) fn record_level(&self, level: u16) -> Result<bool, IdentityError> {
        let identity = self.identity.lock().clone();
        if level <= identity.level {
            return Ok(false);
        }
        // A server with a topology has its membership, so nothing else changes the identity meanwhile.
        let raised = identity.at_level(level);
        raised.save(&*self.platform.disk, &self.config.dir)?;
        *self.identity.lock() = raised;
        Ok(true)
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.platform.environment
    }

    /// The environment's clock.
    pub(crate) fn now(&self) -> Duration {
        self.environment().now()
    }

    /// Wall time, milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.platform.time.wall_ms()
    }
}
