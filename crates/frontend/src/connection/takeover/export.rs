//! Sends the reply to SYNC, which is the last one of its connection and may be larger than the memory.
//!
//! The endpoint has no replica. It fetches the reply from the leader's peer port, on a connection of its own.

use crate::command::Export;
use crate::connection::request::hold::HOLD_INTERVAL;
use crate::connection::*;
use crate::port::state::OpenPorts;
use kvorum_node::{Node, RELAY_TAKEN, Shard};
use kvorum_tls::{Parked, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

/// A client that takes no piece for this long is disconnected, because the copy costs memory.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The size of the pieces that the endpoint passes on.
const PIECE_BYTES: usize = 32 << 10;
/// How often the endpoint checks on the client while the leader sends nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(in crate::connection) async fn export(&mut self) -> io::Result<()> {
        let Some(shard) = context(&self.shared, &self.replica).shard() else {
            return self.export_from_leader().await;
        };
        let mut pieces = match self.session.export.reply(&shard).await {
            Ok(pieces) => pieces,
            Err(error) => {
                self.out.error(format!("ERR {error}").as_bytes());
                return Ok(());
            }
        };
        while let Some(piece) = pieces.next_piece().await? {
            self.send_piece(&piece).await?;
        }
        Ok(())
    }

    async fn export_from_leader(&mut self) -> io::Result<()> {
        let Some(node) = self.export_relay() else {
            return Ok(());
        };
        let hold = self.shared.port.settings.failover_hold().max(CHECK_INTERVAL);
        let Ok(mut leader) = timeout(hold, connect(&node, self.session.export.to_bits())).await else {
            self.out.error(route::CLUSTER_DOWN.as_bytes());
            return Ok(());
        };
        listener::keep_alive(leader.tcp(), &self.shared.port.settings);
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            match timeout(CHECK_INTERVAL, leader.read(&mut piece)).await {
                Ok(Ok(0)) => return Ok(()),
                Ok(read) => self.send_piece(&piece[..read?]).await?,
                // Measuring a large file can take minutes.
                Err(_) => self.send_piece(&[]).await?,
            }
        }
    }

    async fn send_piece(&mut self, piece: &[u8]) -> io::Result<()> {
        self.out.append_raw(piece);
        let is_aborted =
            self.out.is_cut() || self.client.is_killed() || self.shared.draining.load(Ordering::Acquire);
        if is_aborted || !self.wire.flush(&mut self.out, &self.shared.port.stats, TIMEOUT).await? {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

/// Retries until the first shard's leader accepts the request.
async fn connect(node: &Node, options: u32) -> Stream {
    loop {
        if let Some(view) = node.view()
            && let Some(leader) = view.topology.shards.first().and_then(|shard| view.leader(shard))
            && let Ok(Ok(stream)) =
                timeout(CHECK_INTERVAL, node.open_export(&view.topology, leader.server, options)).await
        {
            return stream;
        }
        tokio::time::sleep(HOLD_INTERVAL).await;
    }
}

/// Answers the requests of endpoints while this server leads the first shard.
pub(crate) fn serve_exports(node: &Node, ports: &OpenPorts) {
    // The ports hold the node.
    let ports = Arc::downgrade(ports);
    node.on_export(move |stream, options| {
        if let Some(shard) = ports.upgrade().and_then(|ports| led_first_shard(&ports))
            && let Ok(stream) = stream.park()
        {
            shard.runtime().spawn(send_to_endpoint(shard.clone(), Export::from_bits(options), stream));
        }
    });
}

fn led_first_shard(ports: &OpenPorts) -> Option<Shard> {
    ports.read().iter().find_map(|(shard, port)| {
        let replica = port.replica()?;
        let view = replica.view();
        if view.topology.shards[0].id == *shard && view.leads(replica.id()) {
            context(port, &Some(replica)).shard()
        } else {
            None
        }
    })
}

/// On the leader: sends the reply to an endpoint. Its client notices if the file is incomplete.
async fn send_to_endpoint(shard: Shard, export: Export, stream: Parked) -> io::Result<()> {
    let mut stream = stream.resume()?;
    stream.write_now(&[RELAY_TAKEN])?;
    match export.reply(&shard).await {
        Ok(mut pieces) => {
            while let Some(piece) = pieces.next_piece().await? {
                timeout(TIMEOUT, stream.write_all(&piece)).await??;
            }
        }
        Err(error) => stream.write_now(format!("-ERR {error}\r\n").as_bytes())?,
    }
    timeout(TIMEOUT, stream.shutdown()).await?
}
