//! An open data port: the [`Port`], and the replica that is currently behind it.

use crate::port::all_ports::Occupant;
use crate::port::backend::Backend;
use crate::port::last_led::{LastLed, Noted};
use crate::port::routers::Routers;
use crate::port::{OpenPort, Port};
use kvorum_cluster::{ReplicaId, View};
use parking_lot::RwLock;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

/// The replica and the closing state that a port shares with its connections.
pub struct PortState<R> {
    /// The port.
    pub port: Arc<Port>,
    /// The replica behind the port, once there is one. It may be replaced by another one.
    replica: RwLock<Option<Arc<R>>>,
    /// Set when the port closes: connections finish the requests that they have, and end.
    pub draining: AtomicBool,
    /// When the replica of a standalone cluster last led.
    pub(crate) last_led: LastLed,
    /// Only the endpoint has them.
    routers: OnceLock<Arc<dyn Routers>>,
}

impl<R> PortState<R> {
    /// A port without a replica yet.
    pub fn new(port: Port) -> PortState<R> {
        PortState {
            port: Arc::new(port),
            replica: RwLock::default(),
            draining: AtomicBool::new(false),
            last_led: LastLed::default(),
            routers: OnceLock::new(),
        }
    }

    /// Gives the endpoint its routers. Only the first call has an effect.
    pub fn set_routers(&self, routers: Arc<dyn Routers>) {
        self.routers.get_or_init(|| routers);
    }

    /// The current replica behind the port.
    pub fn replica(&self) -> Option<Arc<R>> {
        self.replica.read().clone()
    }

    /// Notes whether the replica leads according to a view of a standalone cluster, and returns it. When the
    /// replica is no longer the leader, this wakes all connections, so that those without requests notice it,
    /// too.
    pub fn record_leader(&self, view: &View, replica: ReplicaId) -> bool {
        let noted = self.last_led.note(view, replica);
        if noted == Noted::Deposed {
            self.port.clients.all().iter().for_each(|client| client.notify());
        }
        noted == Noted::Leads
    }

    /// Puts this replica behind the port. Open connections continue with it.
    pub fn set_replica(&self, replica: R) {
        *self.replica.write() = Some(Arc::new(replica));
    }
}

impl<R: Backend> OpenPort for PortState<R> {
    fn port(&self) -> &Arc<Port> {
        &self.port
    }

    fn is_draining(&self) -> bool {
        self.draining.load(std::sync::atomic::Ordering::Acquire)
    }

    fn backend(&self) -> Option<Arc<dyn Backend>> {
        self.replica().map(|replica| replica as Arc<dyn Backend>)
    }

    fn routers(&self) -> Option<&dyn Routers> {
        self.routers.get().map(|routers| &**routers)
    }
}

impl<R: Backend> Occupant for PortState<R> {
    fn used_bytes(&self) -> u64 {
        let data = self.replica().map_or(0, |replica| replica.admin().keyspace().used_bytes);
        data + self.port.clients.memory_bytes()
    }
}
