//! The registry of all ports of a server, and the memory that they use together.

use crate::client::Flag;
use crate::limits::memory::report::MemoryReport;
use crate::port::{OpenPort, Port};
use kvorum_cluster::ReplicaId;
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

/// A port as a user of memory.
pub trait Occupant: OpenPort {
    /// Bytes of its data, and of the buffers of its clients.
    fn used_bytes(&self) -> u64;
}

/// All ports of a server.
#[derive(Default)]
pub struct AllPorts {
    of_shards: Mutex<Vec<Weak<dyn Occupant>>>,
    sentinel: OnceLock<Weak<Port>>,
    endpoint: OnceLock<Weak<dyn Occupant>>,
    /// Whether `endpoint-port` was opened. An optional one may belong to another process.
    pub has_endpoint_port: Flag,
    /// The last measurement of the server.
    pub memory: Mutex<MemoryReport>,
}

impl fmt::Debug for AllPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AllPorts({})", self.of_shards.lock().len())
    }
}

impl AllPorts {
    /// Registers the Sentinel port, which opens at most once.
    pub(crate) fn set_sentinel(&self, port: &Arc<Port>) {
        self.sentinel.get_or_init(|| Arc::downgrade(port));
    }

    /// The Sentinel port, while it is open.
    pub fn sentinel(&self) -> Option<Arc<Port>> {
        self.sentinel.get()?.upgrade()
    }

    /// Registers the endpoint, of which a process has one.
    pub fn set_endpoint(&self, endpoint: &Arc<impl Occupant>) {
        let endpoint = self.endpoint.get_or_init(|| Arc::downgrade(endpoint) as Weak<dyn Occupant>).clone();
        self.add(endpoint);
    }

    /// The endpoint, until the process shuts down.
    pub fn endpoint(&self) -> Option<Arc<dyn Occupant>> {
        self.endpoint.get()?.upgrade()
    }

    /// Adds a port when it opens.
    pub fn add(&self, port: Weak<dyn Occupant>) {
        let mut ports = self.of_shards.lock();
        ports.retain(|port| port.strong_count() > 0);
        ports.push(port);
    }

    /// Bytes that all open ports take.
    pub fn used_bytes(&self) -> u64 {
        self.open().iter().map(|port| port.used_bytes()).sum()
    }

    /// The port of a replica.
    pub fn of(&self, replica: ReplicaId) -> Option<Arc<dyn Occupant>> {
        self.open().into_iter().find(|port| port.backend().is_some_and(|backend| backend.id() == replica))
    }

    /// The data ports and the endpoint.
    pub fn open(&self) -> Vec<Arc<dyn Occupant>> {
        self.of_shards.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
