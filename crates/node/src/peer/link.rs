//! Connections to the peer port that carry the link of an endpoint. They share the greeting of relays, and
//! have the same authentication and encryption as all peer traffic.

use super::relay::Relays;
use kvorum_cluster::{ServerId, ShardId, Topology};
use kvorum_proto::peer::Relay;
use kvorum_raft::open_relay;
use kvorum_tls::Stream;
use std::io;

/// What a server asks for when it opens a link.
#[derive(Clone, Copy, Debug)]
pub struct LinkGreeting {
    /// The shard whose replica should serve the link.
    pub shard: ShardId,
    /// The version of the link protocol; at least 1.
    pub version: u32,
}

pub(crate) type LinkHandler = Box<dyn Fn(Stream, LinkGreeting) + Send + Sync>;

impl Relays {
    pub(crate) async fn open_link(
        &self,
        topology: &Topology,
        server: ServerId,
        greeting: LinkGreeting,
    ) -> io::Result<Stream> {
        let mut stream = self.connect(topology, server).await?;
        let relay = Relay {
            cluster: topology.cluster_id.clone(),
            link_version: greeting.version,
            link_shard: greeting.shard.0.into(),
            ..Relay::default()
        };
        open_relay(&mut stream, &relay).await?;
        Ok(stream)
    }

    pub(super) fn accept_link(&self, stream: Stream, relay: &Relay) {
        if let (Ok(shard), Some(handler)) = (relay.link_shard.try_into(), self.link_handler.get()) {
            handler(stream, LinkGreeting { shard: ShardId(shard), version: relay.link_version });
        }
    }
}
