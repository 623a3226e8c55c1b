//! Finds clients on all servers and proxies. A server that does not respond in time is left out.

use super::PeerRequest;
use crate::client::ids;
use crate::client::query::{ClientAction, ClientFilter, ClientLines, ClientQuery};
use crate::client::tracking::deliver_redirected;
use crate::port::ServerContext;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_cluster::ServerId;
use std::sync::Arc;
use std::time::Duration;

/// Includes the time that a server waits for its proxies.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs a query in the whole cluster.
pub async fn query_clients(server: &ServerContext, query: ClientQuery) -> ClientLines {
    let mut peers = server.peers.live();
    if let Some(wanted) = &query.filter.ids {
        peers.retain(|peer| {
            wanted.iter().any(|id| {
                ids::is_of_server(*id, *peer) || ids::is_of_data_port(*id) || ids::of_proxy(*id) == *id
            })
        });
    }
    let request = PeerRequest::Clients(query.clone());
    let remote =
        peers.into_iter().map(|peer| server.peers.request::<ClientLines>(peer, &request, &[], TIMEOUT));
    let (remote, mut lines) = tokio::join!(join_all(remote), query_local_clients(server, &query));
    lines.extend(remote.into_iter().flatten().flat_map(|(lines, _)| lines));
    lines
}

/// Runs a query on this server's proxies, its endpoint and, on a standalone leader, its data port.
pub async fn query_local_clients(server: &ServerContext, query: &ClientQuery) -> ClientLines {
    // First, because the query may close the connections of the proxies.
    let mut lines = server.proxies.ask(query).await;
    for open in server.all_ports.open() {
        let is_endpoint = open.port().role.is_endpoint();
        let clients = open.port().clients.all().into_iter();
        if server.channels.spans_servers(is_endpoint) {
            let mut own = query.run(clients);
            if let Some(load) = open.port().load_for(query).filter(|_| is_endpoint) {
                load.append_to(&mut own);
            }
            lines.extend(own);
        } else if query.filter.ids.is_none() {
            // Other data ports use the same IDs, so these lines need keys of their own.
            let links = query.run(clients.filter(|client| client.is_internal.is_on()));
            lines.extend(links.into_values().map(|line| (server.client_ids.next(), line)));
        }
    }
    lines
}

/// Whether a server has this client. The clients of proxies do not count.
pub(crate) async fn client_exists(server: Arc<ServerContext>, id: u64) -> bool {
    let query = ClientQuery::new(ClientAction::List, ClientFilter::by_id(id));
    ids::of_proxy(id) != id && !query_clients(&server, query).await.is_empty()
}

/// Sends invalidations to a client of any server; `None` invalidates all keys. Returns whether it got them.
pub(crate) async fn invalidate(
    server: Arc<ServerContext>,
    peer: ServerId,
    id: u64,
    keys: Option<Vec<Bytes>>,
) -> bool {
    if peer == server.peers.me() {
        return invalidate_local(&server, id, keys.as_deref());
    }
    if !server.peers.is_alive(peer) {
        return false;
    }
    let request = PeerRequest::Invalidate { client: id, is_flush: keys.is_none() };
    matches!(server.peers.request(peer, &request, &keys.unwrap_or_default(), TIMEOUT).await, Ok((true, _)))
}

/// The same for a client of this server.
pub fn invalidate_local(server: &ServerContext, id: u64, keys: Option<&[Bytes]>) -> bool {
    let client = server.all_ports.open().iter().find_map(|open| open.port().clients.get(id));
    client.inspect(|client| deliver_redirected(client, keys)).is_some_and(|client| !client.is_killed())
}
