//! Starts the tasks that serve a server's clients.

use super::handover::serve_client;
use crate::backend::vacancy::PortBackend;
use kvorum_cluster::Mode;
use kvorum_connection::connection::accept::endpoint_listener::Spawn;
use kvorum_connection::connection::accept::listener::{REFUSAL_INTERVAL, accept_until, report_refusals};
use kvorum_connection::connection::transport::socket::ClientSocket;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::port::state::PortState;
use kvorum_connection::stats::clock;
use kvorum_node::{Node, next_turn};
use std::sync::Arc;
use std::time::Instant;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;

pub(crate) fn spawner(endpoint: &Arc<PortState<PortBackend>>, node: &Node) -> Spawn {
    let endpoint = Arc::clone(endpoint);
    let node = node.clone();
    let mut accepted = 0;
    Box::new(move |client, opening| {
        let endpoint = Arc::clone(&endpoint);
        accepted += 1;
        runtime_for(&node, accepted).spawn(async move {
            match opening.await {
                Some(socket) => serve_client(endpoint, socket, client).await,
                None => endpoint.port.leave(&client),
            }
        });
    })
}

/// In cluster mode, the shard threads take turns. In standalone mode, clients share the shard's thread.
fn runtime_for(node: &Node, accepted: usize) -> Handle {
    let threads = node.shard_runtimes();
    if threads.is_empty() || node.view().is_none_or(|view| view.topology.mode == Mode::Standalone) {
        return node.shards_here().first().map_or_else(Handle::current, |shard| shard.runtime().clone());
    }
    threads[accepted % threads.len()].clone()
}

/// Accepts connections of a data port until `stopped` closes, then waits for them to finish.
pub(crate) async fn listen<R: Backend>(
    listener: TcpListener,
    shared: Arc<PortState<R>>,
    stopped: watch::Receiver<()>,
) {
    let (mut refused, mut refusals_told) = (0, clock::now());
    let on_tick = |now: Instant| {
        if let Some(replica) = shared.replica() {
            shared
                .port
                .saves
                .observe(replica.admin().snapshots_built(), || replica.admin().keyspace().sequence);
        }
        if now.duration_since(refusals_told) >= REFUSAL_INTERVAL {
            refusals_told = now;
            report_refusals(&shared.port, &mut refused);
        }
    };
    let state = Arc::clone(&shared);
    let serve = move |stream, client| serve_client(Arc::clone(&state), ClientSocket::Tcp(stream), client);
    accept_until(listener, stopped, &shared.port, &shared.draining, serve, next_turn, on_tick).await;
}
