//! Connects this server's endpoint to those of the other servers, and answers their requests.

use crate::backend::vacancy::endpoint_of;
use crate::command::endpoint::servers;
use crate::pubsub::subscriptions::share_subscriptions;
use bytes::Bytes;
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::presence::{self, PeerRequest, decode, encode};
use kvorum_node::Node;
use std::sync::Arc;

/// Starts answering. The future sends this server's subscription counts until it is dropped.
pub(crate) fn start(node: &Node, server: &Arc<ServerContext>) -> impl Future<Output = ()> + use<> {
    if let Some(me) = node.server().server_id {
        server.client_ids.start_server(me, node.presence().starts());
    }
    let context = Arc::clone(server);
    node.presence().on_request(Box::new(move |request| Box::pin(answer(Arc::clone(&context), request))));
    share_subscriptions(Arc::clone(server), node.clone())
}

async fn answer(server: Arc<ServerContext>, request: Vec<Bytes>) -> Option<Vec<Bytes>> {
    let (request, parts) = decode(request)?;
    let endpoint = endpoint_of(&server)?;
    let replica = endpoint.replica()?;
    let node = &replica.node;
    Some(match request {
        PeerRequest::Subscriptions(update) => {
            server.channels.update_counts(update, &parts, node.memory_pool());
            encode(&endpoint.port.is_in_use(), &[])
        }
        PeerRequest::Clients(query) => encode(&presence::query_local_clients(&server, &query).await, &[]),
        PeerRequest::Invalidate { client, is_flush } => {
            encode(&presence::invalidate_local(&server, client, (!is_flush).then_some(&parts)), &[])
        }
        PeerRequest::TieBreaker => encode(&server.tie_breaker.candidate(server.peers.me()), &[]),
        PeerRequest::Command(origin) => {
            let replies = servers::run_for_peer(&server, node, &origin, &parts).await?;
            let (ports, replies): (Vec<_>, Vec<_>) = replies.into_iter().unzip();
            encode(&ports, &replies)
        }
    })
}
