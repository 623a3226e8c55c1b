//! SYNC on a server: the data of a shard as an RDB file.
//!
//! The endpoint has no replica. It fetches the reply from the leader's peer port, on a connection of its own.

use crate::backend::vacancy::{OnServer, OpenPorts};
use crate::command::handlers::{Handlers, handle};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use kvorum_config::Settings;
use kvorum_connection::command::admin::sync::{Export, PIECE_TIMEOUT, Pieces, set_options};
use kvorum_connection::command::endpoint::require_standalone;
use kvorum_connection::command::{Answer, Call, Next};
use kvorum_connection::connection::accept::listener;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::route::CLUSTER_DOWN;
use kvorum_keyspace::{Error, Sink};
use kvorum_node::{CopyError, CopyStream, Node, RELAY_TAKEN, Shard};
use kvorum_resp::RespSink;
use kvorum_tls::{Parked, Stream};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

pub(in crate::command) static HANDLERS: &[Handlers] = &[handle("sync", sync), handle("replconf", replconf)];

/// The size of the pieces that the endpoint passes on.
const PIECE_BYTES: usize = 32 << 10;

/// How often the endpoint checks on the client while the leader sends nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the endpoint looks for the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// Copies of several shards could lack the keys that are on their way, or have them twice.
const MOVING: Error = Error::new(
    "ERR slot migration in progress on this shard: wait with `kvorum cluster moves --wait`, or use `kvorum \
     backup`",
);

fn replconf(call: Call<'_>) -> Answer {
    match *call.args {
        [_, option, step] if option.eq_ignore_ascii_case(b"cut") => {
            crate::command::admin::export_cut::step(call, step)
        }
        _ => set_options(call),
    }
}

fn sync(call: Call<'_>) -> Answer {
    let export = call.session.export;
    export.check()?;
    let is_at_endpoint = !call.session.reach.is_replica();
    if is_at_endpoint && !call.session.reach.is_seed_node() {
        require_standalone(&call)?;
    }
    let Call { session, context, .. } = call;
    let view = context.replica.map(|replica| replica.view());
    let shard = view.and_then(|view| Some((context.shown_shard(&view.topology)?.id, view)));
    let (id, view) = shard.ok_or(Error::new("ERR this port has no replica"))?;
    if view.topology.moves.queue.iter().any(|it| it.transfer.concerns(id)) {
        return Err(MOVING);
    }
    // A data port that has lost its replica must not ask a leader, because its client would get another shard.
    session.export_pieces = match (context.shard(), context.node()) {
        (Some(shard), _) => Some(from_replica(export, shard).flatten_stream().boxed()),
        (None, Some(node)) if is_at_endpoint => Some(
            from_leader(export, node.clone(), Arc::clone(&context.port.settings)).flatten_stream().boxed(),
        ),
        (None, _) => None,
    };
    Ok(Next::Close)
}

async fn from_replica(export: Export, shard: Shard) -> Pieces {
    match copy(export, &shard).await {
        Ok(pieces) => stream::try_unfold(pieces, async |mut pieces| {
            Ok(pieces.next_piece().await?.map(|piece| (piece, pieces)))
        })
        .boxed(),
        Err(error) => failure(&format!("ERR {error}")),
    }
}

async fn from_leader(export: Export, node: Node, settings: Arc<Settings>) -> Pieces {
    let hold = settings.failover_hold().max(CHECK_INTERVAL);
    let Ok(leader) = timeout(hold, connect(&node, export.to_bits())).await else {
        return failure(CLUSTER_DOWN);
    };
    listener::keep_alive(leader.tcp(), &settings);
    stream::try_unfold(leader, async |mut leader| {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        // Measuring a large file can take minutes. An empty piece lets the connection check on its client.
        if let Ok(read) = timeout(CHECK_INTERVAL, leader.read_buf(&mut piece)).await
            && read? == 0
        {
            return Ok(None);
        }
        Ok(Some((Bytes::from(piece), leader)))
    })
    .boxed()
}

fn failure(text: &str) -> Pieces {
    let mut out = RespSink::default();
    out.error(text.as_bytes());
    stream::iter([Ok(Bytes::copy_from_slice(out.bytes()))]).boxed()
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
        tokio::time::sleep(RETRY_PAUSE).await;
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
            replica.shard().cloned()
        } else {
            None
        }
    })
}

/// On the leader: sends the reply to an endpoint. Its client notices if the file is incomplete.
async fn send_to_endpoint(shard: Shard, export: Export, stream: Parked) -> io::Result<()> {
    let mut stream = stream.resume()?;
    stream.write_now(&[RELAY_TAKEN])?;
    match copy(export, &shard).await {
        Ok(mut pieces) => {
            while let Some(piece) = pieces.next_piece().await? {
                timeout(PIECE_TIMEOUT, stream.write_all(&piece)).await??;
            }
        }
        Err(error) => stream.write_now(format!("-ERR {error}\r\n").as_bytes())?,
    }
    timeout(PIECE_TIMEOUT, stream.shutdown()).await?
}

/// The reply to SYNC.
async fn copy(export: Export, shard: &Shard) -> Result<CopyStream, CopyError> {
    let mark = kvorum_connection::port::random_hex();
    let copy = shard.copy(|machine, host| {
        let start =
            || machine.keyspace().rdb_file(machine.clock_ms(), !export.only_functions, Some(host.clone()));
        let file = start();
        let measured = (!export.has_mark).then(start);
        move |out: &mut dyn Write| {
            let Some(measured) = measured else {
                write!(out, "$EOF:{mark}\r\n")?;
                file.write(out)?;
                return out.write_all(mark.as_bytes());
            };
            let mut length = Length(0);
            measured.write(&mut length)?;
            write!(out, "${}\r\n", length.0)?;
            file.write(out)
        }
    });
    copy.await
}

/// Counts bytes.
struct Length(u64);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
