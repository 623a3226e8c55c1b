//! Carries the connection of a client to another server, byte for byte, over the peer port.

use crate::local::config::NodeConfig;
use kvorum_cluster::{ServerId, Topology};
use kvorum_proto::peer::Relay;
use kvorum_raft::{AddressBook, Connector, TcpConfig, open_relay};
use kvorum_tls::Stream;
use std::io;
use std::net::SocketAddr;
use std::sync::OnceLock;

/// The two ends of a client's connection.
#[derive(Clone, Copy, Debug)]
pub struct ClientAddresses {
    /// The client.
    pub client: SocketAddr,
    /// The port that it connected to.
    pub local: SocketAddr,
    /// Whether TLS protects the way between them.
    pub is_encrypted: bool,
    /// The options of an authorized SYNC, if the relay carries only its reply.
    pub export: Option<u32>,
}

/// Takes a client from another server. It writes [`RELAY_TAKEN`](crate::RELAY_TAKEN), or drops the stream.
pub(crate) type TakesRelays = Box<dyn Fn(Stream, ClientAddresses) + Send + Sync>;

/// Opens relays to other servers, and passes on those that arrive.
pub(crate) struct Relays {
    connector: Connector,
    book: AddressBook,
    pub(crate) handler: OnceLock<TakesRelays>,
    pub(crate) link_handler: OnceLock<super::link::LinkHandler>,
}

impl Relays {
    pub(crate) fn new(config: &NodeConfig) -> Relays {
        let connector = config.connector(TcpConfig::default().connect_timeout);
        Relays {
            connector,
            book: config.address_book.clone(),
            handler: OnceLock::new(),
            link_handler: OnceLock::new(),
        }
    }

    pub(super) async fn connect(&self, topology: &Topology, server: ServerId) -> io::Result<Stream> {
        let server = topology.server(server).ok_or(io::ErrorKind::NotFound)?;
        self.connector.connect(&self.book.address_of(server.id.0, &server.peer_addr())).await
    }

    pub(crate) async fn open(
        &self,
        topology: &Topology,
        server: ServerId,
        addresses: ClientAddresses,
    ) -> io::Result<Stream> {
        let mut stream = self.connect(topology, server).await?;
        let relay = Relay {
            cluster: topology.cluster_id.clone(),
            client: addresses.client.to_string(),
            local: addresses.local.to_string(),
            is_encrypted: addresses.is_encrypted,
            export: addresses.export,
            ..Relay::default()
        };
        open_relay(&mut stream, &relay).await?;
        Ok(stream)
    }

    /// Passes a relay to the handler, unless it is meant for another cluster.
    pub(crate) fn accept(&self, topology: &Topology, stream: Stream, relay: &Relay) {
        if relay.cluster != topology.cluster_id {
            return;
        }
        if relay.link_version > 0 {
            self.accept_link(stream, relay);
        } else if let (Ok(client), Ok(local), Some(take)) =
            (relay.client.parse(), relay.local.parse(), self.handler.get())
        {
            take(
                stream,
                ClientAddresses { client, local, is_encrypted: relay.is_encrypted, export: relay.export },
            );
        }
    }
}
