//! What a port is to its clients, and the facts about it that follow from that.

use super::backend::Backend;
use super::pause::WriteFilter;
use super::{Port, PortContext};
use crate::client::Client;
use crate::client::pubsub::counts::CountScope;
use crate::limits::admission::Rules;
use kvorum_cluster::{Mode, Shard, Topology, View};
use kvorum_endpoint::Router;
use std::sync::Arc;

#[derive(Debug)]
pub enum PortRole {
    /// One replica, which clients see as one node.
    Data,
    Sentinel,
    /// The Sentinel port of a proxy.
    ProxySentinel,
    /// All shards as one Redis, on a server.
    Endpoint,
    /// The same in a process without a node.
    Proxy,
}

impl PortRole {
    /// Whether it is the endpoint of a server or proxy.
    pub fn is_endpoint(&self) -> bool {
        matches!(self, PortRole::Endpoint | PortRole::Proxy)
    }

    /// Whether INFO shows the counters of the port's own replica. An endpoint adds up those of the leaders.
    pub fn reports_replica_counters(&self) -> bool {
        matches!(self, PortRole::Data)
    }

    pub fn is_sentinel(&self) -> bool {
        matches!(self, PortRole::Sentinel | PortRole::ProxySentinel)
    }

    /// Whether its clients can change data.
    pub(crate) fn serves_data(&self) -> bool {
        !self.is_sentinel()
    }

    /// Whether it shows so little that it admits everybody, with any password or none.
    pub(crate) fn is_public(&self) -> bool {
        matches!(self, PortRole::ProxySentinel)
    }
}

impl Port {
    /// Whether the admission of a new client has to wait for the cluster.
    pub(crate) fn defers_admission(&self) -> bool {
        matches!(self.role, PortRole::Proxy) || self.server.users.are_unknown()
    }

    /// The limits for a new connection.
    pub(super) fn admission_rules(&self) -> Rules {
        // Libraries give no name on the Sentinel port, so only the address tells a leak there.
        Rules { spares_trusted: !self.role.is_sentinel(), ..Rules::of(&self.settings) }
    }

    /// The limits for a client's name. A proxy's address must not lend its trust to the clients behind it.
    pub(crate) fn naming_rules(&self, client: &Client) -> Rules {
        let is_proxied = self.role.is_endpoint() && client.is_remote.is_on();
        if is_proxied { Rules::untrusted(&self.settings) } else { Rules::of(&self.settings) }
    }

    /// Whether this is an endpoint that shows itself as a replica without a master.
    pub fn shows_replacement(&self) -> bool {
        self.role.is_endpoint() && self.server.is_replaced.is_on()
    }

    /// Whether a client is an application's. Liveness checks and proxies connect to base ports, and have to stay.
    pub(super) fn may_send_to_other_site(&self, client: &Client) -> bool {
        self.role.is_endpoint() && !client.uses_base_port.is_on() && !client.is_internal.is_on()
    }

    /// Selects the subscribers that this port reports.
    pub fn count_scope(&self) -> CountScope {
        if self.role.is_endpoint() { CountScope::Endpoint } else { CountScope::DataPort(self.number) }
    }

    /// Adds a monitor. At an endpoint, its next reply waits until the other servers know of it.
    pub(crate) fn add_monitor(&self, client: &Arc<Client>) {
        self.monitors.enter(client);
        if self.role.is_endpoint() {
            self.announce_monitors();
            client.has_unannounced.set(true);
        }
    }

    pub(crate) fn remove_monitor(&self, client: &Client) {
        self.monitors.leave(client);
        if self.role.is_endpoint() && client.monitors.is_on() {
            self.announce_monitors();
        }
    }
}

impl<'a> PortContext<'a> {
    /// The replica that clients see as this node. An endpoint has a backend only for its view of the cluster.
    pub fn shown_replica(&self) -> Option<&'a dyn Backend> {
        self.replica.filter(|_| !self.port.role.is_endpoint())
    }

    /// The shard that a command about a single shard describes. At an endpoint, that is the first.
    pub fn shown_shard<'t>(&self, topology: &'t Topology) -> Option<&'t Shard> {
        match self.shown_replica() {
            Some(replica) => Some(topology.replica(replica.id())?.0),
            None => topology.shards.first(),
        }
    }

    /// The mode in INFO and HELLO. An endpoint must not turn a plain client into a cluster client.
    pub fn shown_mode(&self) -> Mode {
        if self.port.role.is_endpoint() { Mode::Standalone } else { self.mode() }
    }

    /// The router whose links bring a client's invalidations. A data port gets them from its own replica.
    pub(crate) fn invalidation_source(&self, client: &Client) -> Option<Router> {
        self.port.role.is_endpoint().then(|| self.router(client))?
    }

    /// The cluster, if the clients of other servers can be named here. On a data port, their IDs are ambiguous.
    pub(crate) fn view_of_peers(&self) -> Option<Arc<View>> {
        self.replica.filter(|_| matches!(self.port.role, PortRole::Endpoint)).map(Backend::view)
    }

    /// Decides which requests CLIENT PAUSE WRITE holds on this port.
    pub(crate) fn write_filter(&self) -> WriteFilter {
        let is_endpoint = self.port.role.is_endpoint();
        let scripts = self.replica.and_then(|replica| replica.scripts(is_endpoint));
        if is_endpoint { WriteFilter::of_endpoint(scripts) } else { WriteFilter::of_replica(scripts) }
    }
}
