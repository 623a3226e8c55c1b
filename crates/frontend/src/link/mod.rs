//! The leader's end of links. One handler serves this server's own endpoint, other servers and proxies.
//!
//! Contract: nothing from a link reaches the log before `validate` has accepted it. A link on a data port
//! runs only as the user that logged in. Nothing that can take long runs in the handler's task.

mod barrier;
mod batch;
mod call;
mod cross_slot;
mod handler;
mod node;
pub(crate) mod origin;
mod part;
mod session;
mod turns;
pub(crate) mod validate;

use crate::backend::vacancy::OnServer;
pub(crate) use node::NodeLinks;
pub(crate) use part::serve_recovered_parts;

use crate::executor::large_replies::LargeReplies;
use kvorum_cluster::PartId;
use kvorum_connection::client::Client;
use kvorum_connection::client::tracking::TrackingFeed;
use kvorum_connection::port::in_flight::InFlight;
use kvorum_connection::port::{OpenPort, Port};
use kvorum_endpoint::LinkStream;
use kvorum_endpoint::wire::Tag;
use kvorum_node::{Node, Shard};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use tokio::sync::mpsc;

/// What the handler of a link shares with its batches.
struct Link {
    open: Arc<dyn OpenPort>,
    node: Node,
    shard: Shard,
    /// The databases that the shard is known to have. In cluster mode, it may get more while the link is open.
    databases: AtomicU16,
    /// The connection of a proxy; `None` for a server.
    client: Option<Arc<Client>>,
    feed: Arc<TrackingFeed>,
    in_flight: InFlight,
    /// Each blocked command holds a clone.
    waiters: Arc<()>,
    large_replies: Arc<LargeReplies>,
    /// The mean size of a reply to the last batch of reads. The sink of the next one starts with room for as much.
    read_reply_bytes: AtomicUsize,
    /// Tells the handler of each part that is prepared.
    prepared: mpsc::UnboundedSender<(Tag, PartId)>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.port().tracking.remove_feed(&self.feed);
    }
}

impl Link {
    fn port(&self) -> &Port {
        self.open.port()
    }

    fn databases(&self) -> u16 {
        self.databases.load(Ordering::Relaxed)
    }

    /// Whether the replica that the link started with is still behind the port.
    fn has_current_shard(&self) -> bool {
        self.open.backend().is_some_and(|backend| backend.id() == self.shard.replica())
    }
}

/// Serves a link until it ends. `client` is the connection that sent KVORUM LINK; a server has none.
pub(crate) async fn serve(open: Arc<dyn OpenPort>, stream: LinkStream, client: Option<Arc<Client>>) {
    if let Some(client) = &client {
        client.is_link.set(true);
        client.is_internal.set(true);
        client.is_remote.set(true);
    }
    let (prepared, prepared_parts) = mpsc::unbounded_channel();
    let link = {
        let backend = open.backend();
        let context = open.context(backend.as_deref());
        let Some((node, shard)) = context.node().cloned().zip(context.shard()) else { return };
        Link {
            node,
            shard,
            databases: context.databases().into(),
            open: Arc::clone(&open),
            feed: TrackingFeed::new(client.clone()),
            client,
            in_flight: InFlight::default(),
            waiters: Arc::default(),
            large_replies: Arc::default(),
            read_reply_bytes: AtomicUsize::new(0),
            prepared,
        }
    };
    // A new link has no session yet, so it cannot have a batch that has waited through a stall.
    let stalls = &open.port().server.stalls;
    stalls
        .while_current(stalls.generation(), pin!(handler::run(Arc::new(link), stream, prepared_parts)))
        .await;
}
