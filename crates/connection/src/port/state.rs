//! An open data port: the [`Port`], and the replica that is currently behind it.

use crate::port::all_ports::Occupant;
use crate::port::backend::Backend;
use crate::port::backend::vacancy::PortBackend;
use crate::port::last_led::{LastLed, Noted};
use crate::port::routers::Routers;
use crate::port::{OpenPort, Port, PortContext};
use kvorum_cluster::{ReplicaId, ShardId, View};
use kvorum_node::Node;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// The replica and the closing state that a port shares with its connections.
pub(crate) struct PortState<R> {
    /// The port.
    pub(crate) port: Arc<Port>,
    /// The replica behind the port, once there is one. It may be replaced by another one.
    replica: RwLock<Option<Arc<R>>>,
    /// Set when the port closes: connections finish the requests that they have, and end.
    pub(crate) draining: AtomicBool,
    /// When the replica of a standalone cluster last led.
    pub(crate) last_led: LastLed,
    /// `None` for a scripted replica.
    node: Option<Node>,
    /// Only the endpoint has them.
    routers: OnceLock<Arc<dyn Routers>>,
}

impl<R> PortState<R> {
    /// A port without a replica yet.
    pub(crate) fn new(port: Port, node: Option<Node>) -> PortState<R> {
        PortState {
            port: Arc::new(port),
            replica: RwLock::default(),
            draining: AtomicBool::new(false),
            last_led: LastLed::default(),
            node,
            routers: OnceLock::new(),
        }
    }

    /// Gives the endpoint its routers. Only the first call has an effect.
    pub(crate) fn set_routers(&self, routers: Arc<dyn Routers>) {
        self.routers.get_or_init(|| routers);
    }

    pub(crate) fn routers(&self) -> Option<&dyn Routers> {
        self.routers.get().map(|routers| &**routers)
    }

    /// The node of this server; `None` in a proxy.
    pub(crate) fn node(&self) -> Option<&Node> {
        self.node.as_ref()
    }

    /// The current replica behind the port.
    pub(crate) fn replica(&self) -> Option<Arc<R>> {
        self.replica.read().clone()
    }

    /// Notes whether the replica leads according to a view of a standalone cluster, and returns it. When the
    /// replica is no longer the leader, this wakes all connections, so that those without requests notice it,
    /// too.
    pub(crate) fn record_leader(&self, view: &View, replica: ReplicaId) -> bool {
        let noted = self.last_led.note(view, replica);
        if noted == Noted::Deposed {
            self.port.clients.all().iter().for_each(|client| client.notify());
        }
        noted == Noted::Leads
    }

    /// Puts this replica behind the port. Open connections continue with it.
    pub(crate) fn set_replica(&self, replica: R) {
        *self.replica.write() = Some(Arc::new(replica));
    }
}

impl<R: Backend> OpenPort for PortState<R> {
    fn port(&self) -> &Port {
        &self.port
    }

    fn is_draining(&self) -> bool {
        self.draining.load(std::sync::atomic::Ordering::Acquire)
    }

    fn backend(&self) -> Option<Arc<dyn Backend>> {
        self.replica().map(|replica| replica as Arc<dyn Backend>)
    }

    fn context<'a>(&'a self, replica: Option<&'a dyn Backend>) -> PortContext<'a> {
        PortContext { port: &self.port, replica, node: replica.and(self.node.as_ref()) }
    }
}

impl<R: Backend> Occupant for PortState<R> {
    fn used_bytes(&self) -> u64 {
        let data = self.replica().map_or(0, |replica| replica.admin().keyspace().used_bytes);
        data + self.port.clients.memory_bytes()
    }
}

/// The open client ports by shard.
pub(crate) type OpenPorts = Arc<RwLock<BTreeMap<ShardId, Arc<PortState<PortBackend>>>>>;
