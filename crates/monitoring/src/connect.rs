//! The addresses and options from which the console builds connection strings. It never reads a password.

use kvorum_cluster::{Address, Mode, Topology};
use kvorum_config::{InternalClients, TlsMode};
use kvorum_frontend::{Addressing, DEFAULT_USER, ServerStatus};
use kvorum_node::Node;
use serde::Serialize;

/// The response of `/console/connect`.
#[derive(Serialize)]
struct ConnectionOptions {
    mode: String,
    /// The value of `announce-proxy`. An address that a proxy reports itself could lure clients and their passwords.
    proxy: Option<HostPort>,
    /// This server's endpoint, if it can serve clients.
    endpoint: Option<HostPort>,
    /// One client port of each server that has a replica.
    seeds: Vec<HostPort>,
    /// Empty in cluster mode, because Sentinel clients do not follow `MOVED`.
    sentinels: Vec<HostPort>,
    /// Present if `internal-clients` is set.
    internal: Option<InternalAddresses>,
    master_name: String,
    failover_hold_ms: u64,
    tls: bool,
    needs_certificate: bool,
    needs_password: bool,
}

/// The same ports, as `internal-clients` reach them.
#[derive(Serialize)]
struct InternalAddresses {
    endpoint: Option<HostPort>,
    seeds: Vec<HostPort>,
    sentinels: Vec<HostPort>,
}

#[derive(Serialize)]
struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    fn of(address: &Address) -> HostPort {
        HostPort { host: address.host().to_owned(), port: address.port() }
    }
}

/// The options as JSON; `null` while the server has no cluster.
pub(crate) fn json(node: &Node, status: &ServerStatus) -> String {
    let settings = status.settings();
    let options = node.view().filter(|_| !node.is_removed()).map(|view| {
        let topology = &view.topology;
        let is_standalone = topology.mode == Mode::Standalone;
        let has_endpoint = status.has_endpoint_port();
        let start = &settings.start;
        let internal = (start.internal_clients != InternalClients::None).then(|| {
            let view = Addressing::Internal.view(std::sync::Arc::clone(&view));
            let port = start.announced_sentinel_port().and(start.sentinel()).map(|address| address.port());
            InternalAddresses {
                endpoint: has_endpoint
                    .then(|| HostPort { host: node.config().peer_host.clone(), port: start.endpoint_port }),
                seeds: seeds(&view.topology),
                sentinels: if is_standalone { sentinels(node, &view.topology, port) } else { Vec::new() },
            }
        });
        ConnectionOptions {
            mode: topology.mode.to_string(),
            proxy: start.announce_proxy.0.as_ref().map(HostPort::of),
            endpoint: has_endpoint.then(|| endpoint(node, status)),
            seeds: seeds(topology),
            sentinels: if is_standalone { sentinels(node, topology, None) } else { Vec::new() },
            internal,
            master_name: node.config().master_name.clone(),
            failover_hold_ms: settings.failover_hold_ms.get().ms(),
            tls: settings.tls.get() != TlsMode::Off,
            needs_certificate: settings.needs_client_certificates(),
            needs_password: status.authenticate(DEFAULT_USER, None).is_none(),
        }
    });
    serde_json::to_string(&options).expect("numbers and texts have a JSON form")
}

fn endpoint(node: &Node, status: &ServerStatus) -> HostPort {
    let settings = status.settings();
    let announced = settings.endpoint_announce.get().0;
    let address =
        announced.unwrap_or_else(|| Address::new(node.config().host.clone(), settings.start.endpoint_port));
    HostPort::of(&address)
}

fn seeds(topology: &Topology) -> Vec<HostPort> {
    let seeds = topology.servers.keys().filter_map(|id| {
        let replicas = topology.all_replicas().filter(|(_, replica)| replica.server == *id);
        let (host, port) = replicas.filter_map(|(_, replica)| topology.address(replica.id)).min()?;
        Some(HostPort { host: host.to_owned(), port })
    });
    seeds.collect()
}

/// `port` replaces the announced ports.
fn sentinels(node: &Node, topology: &Topology, port: Option<u16>) -> Vec<HostPort> {
    let peers = node.peers().into_iter().filter(|(_, peer)| peer.sentinel.port > 0);
    peers
        .filter_map(|(id, peer)| {
            Some(HostPort {
                host: topology.server(id)?.host.clone(),
                port: port.unwrap_or(peer.sentinel.port),
            })
        })
        .collect()
}
