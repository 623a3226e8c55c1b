//! Connects this server's endpoint to those of the other servers, and answers their requests.

use crate::backend::vacancy::endpoint_of;
use crate::command::endpoint::servers;
use crate::pubsub::subscriptions::share_subscriptions;
use bytes::Bytes;
use futures::FutureExt;
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::presence::{self, PeerRequest, decode, encode};
use kvorum_memory::MemoryPool;
use kvorum_node::Node;
use std::sync::Arc;

/// Starts answering. The future sends this server's subscription counts until it is dropped.
pub(crate) fn start(node: &Node, server: &Arc<ServerContext>) -> impl Future<Output = ()> + use<> {
    if let Some(me) = node.server().server_id {
        server.client_ids.start_server(me, node.presence().starts());
    }
    let context = Arc::clone(server);
    let pool = node.memory_pool().clone();
    let on_request = move |request| answer(Arc::clone(&context), pool.clone(), request).boxed();
    node.presence().on_request(Box::new(on_request));
    share_subscriptions(Arc::clone(server), node.clone())
}

async fn answer(server: Arc<ServerContext>, pool: MemoryPool, request: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let (request, parts) = decode(request)?;
    let endpoint = endpoint_of(&server)?;
    Some(match request {
        PeerRequest::Subscriptions(update) => {
            server.channels.update_counts(update, &parts, &pool);
            encode(&endpoint.port.is_in_use(), &[])
        }
        PeerRequest::Clients(query) => encode(&presence::query_local_clients(&server, &query).await, &[]),
        PeerRequest::Invalidate { client, is_flush } => {
            encode(&presence::invalidate_local(&server, client, (!is_flush).then_some(&parts)), &[])
        }
        PeerRequest::TieBreaker => encode(&server.tie_breaker.candidate(server.peers.me()), &[]),
        PeerRequest::Command(origin) => {
            let replica = endpoint.replica()?;
            let replies = servers::run_for_peer(&server, &replica.node, &origin, &parts).await?;
            let (ports, replies): (Vec<_>, Vec<_>) = replies.into_iter().unzip();
            encode(&ports, &replies)
        }
    })
}
