//! Chooses the server addresses that a client sees in redirects and topology replies.
//!
//! Contract: the choice depends only on the client's IP address and `internal-clients`. A forwarded command
//! therefore gets the same addresses from every server.

use kvorum_cluster::{Address, ReplicaId, Server, Topology, View};
use kvorum_config::{PEER_PORT_OFFSET, Settings};
use std::net::SocketAddr;
use std::sync::Arc;

/// The addresses at which a client reaches the servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Addressing {
    /// `announce-host` and `announce-port`.
    Announced,
    /// `peer-host` and `base-port`.
    Internal,
}

impl Addressing {
    pub fn of(settings: &Settings, client: SocketAddr) -> Addressing {
        if settings.start.internal_clients.contain(client.ip()) {
            Addressing::Internal
        } else {
            Addressing::Announced
        }
    }

    /// The host and first client port of a server.
    pub fn server(self, server: &Server) -> (&str, u16) {
        match (self, &server.peer) {
            (Addressing::Internal, Some(peer)) => (peer.host(), peer.port().saturating_sub(PEER_PORT_OFFSET)),
            _ => (&server.host, server.base_port),
        }
    }

    /// The address of the endpoint or proxy with the port `number`, for a client that has connected to `local`. That is
    /// `endpoint-announce`, or for internal clients `peer-host`, or else `local`.
    pub fn endpoint(self, settings: &Settings, number: u16, local: SocketAddr) -> Address {
        let peer_host = &settings.start.peer_host;
        let configured = match self {
            Addressing::Announced => settings.endpoint_announce.get().0,
            Addressing::Internal => {
                (!peer_host.is_empty() && number > 0).then(|| Address::new(peer_host, number))
            }
        };
        configured.unwrap_or_else(|| {
            let ip = local.ip().to_canonical();
            // Scripts and clients of the Unix socket have no such address.
            let host = if ip.is_unspecified() { "127.0.0.1".to_owned() } else { ip.to_string() };
            Address::new(host, if local.port() == 0 { number } else { local.port() })
        })
    }

    /// The host and client port of a replica.
    pub fn replica(self, topology: &Topology, id: ReplicaId) -> Option<(&str, u16)> {
        let (shard, replica) = topology.replica(id)?;
        let (host, base_port) = self.server(topology.server(replica.server)?);
        Some((host, base_port + replica.offset(shard.id)))
    }

    /// The view with these addresses. It may copy the topology, so it is not for data commands.
    pub fn view(self, view: Arc<View>) -> Arc<View> {
        if self == Addressing::Announced {
            return view;
        }
        let mut layout = view.topology.layout().clone();
        for server in layout.servers.values_mut() {
            let (host, base_port) = self.server(server);
            server.host = host.to_owned();
            server.base_port = base_port;
        }
        match Topology::new(layout) {
            Ok(topology) => Arc::new(View { topology: Arc::new(topology), ..View::clone(&view) }),
            // The port ranges of two servers overlap on one peer host, so they identify no server.
            Err(_) => view,
        }
    }
}
