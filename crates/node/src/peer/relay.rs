//! Connections to the peer port that carry no Raft messages: the reply to a SYNC at an endpoint, and [links](super::link).

use crate::local::config::NodeConfig;
use kvorum_cluster::{ServerId, Topology};
use kvorum_proto::peer::Relay;
use kvorum_raft::{AddressBook, Connector, TcpConfig, open_relay};
use kvorum_tls::Stream;
use std::io;
use std::sync::OnceLock;

/// See [`Relay::client`].
const UNUSED_ADDRESS: &str = "0.0.0.0:0";

/// Answers a SYNC with these options for another server. It writes [`RELAY_TAKEN`](crate::RELAY_TAKEN), or drops the stream.
pub(crate) type ExportHandler = Box<dyn Fn(Stream, u32) + Send + Sync>;

/// Opens relays to other servers, and passes on those that arrive.
pub(crate) struct Relays {
    connector: Connector,
    book: AddressBook,
    pub(crate) export_handler: OnceLock<ExportHandler>,
    pub(crate) link_handler: OnceLock<super::link::LinkHandler>,
}

impl Relays {
    pub(crate) fn new(config: &NodeConfig) -> Relays {
        let connector = config.connector(TcpConfig::default().connect_timeout);
        Relays {
            connector,
            book: config.address_book.clone(),
            export_handler: OnceLock::new(),
            link_handler: OnceLock::new(),
        }
    }

    pub(super) async fn connect(&self, topology: &Topology, server: ServerId) -> io::Result<Stream> {
        let server = topology.server(server).ok_or(io::ErrorKind::NotFound)?;
        self.connector.connect(&self.book.address_of(server.id.0, &server.peer_addr())).await
    }

    pub(crate) async fn open_export(
        &self,
        topology: &Topology,
        server: ServerId,
        options: u32,
    ) -> io::Result<Stream> {
        let mut stream = self.connect(topology, server).await?;
        let relay = Relay {
            cluster: topology.cluster_id.clone(),
            client: UNUSED_ADDRESS.to_owned(),
            local: UNUSED_ADDRESS.to_owned(),
            export: Some(options),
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
        } else if let (Some(options), Some(answer)) = (relay.export, self.export_handler.get()) {
            answer(stream, options);
        }
    }
}
