//! Serves one client of a data port or of the endpoint, and passes its socket on if it becomes a link or a proxy's.

use crate::backend::vacancy::{PortBackend, endpoint_of};
use crate::command::role::role_of;
use kvorum_connection::client::Client;
use kvorum_connection::command::session::Transfer;
use kvorum_connection::connection::accept::listener::{self, Registration};
use kvorum_connection::connection::transport::socket::Socket;
use kvorum_connection::connection::transport::wire::GOODBYE_TIMEOUT;
use kvorum_connection::connection::{self, Handover};
use kvorum_connection::port::Port;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::port::state::PortState;
use kvorum_connection::route;
use kvorum_resp::RequestDecoder;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

/// Returns when the client has left this port.
pub(crate) async fn serve_client<R: Backend>(
    shared: Arc<PortState<R>>,
    stream: impl Socket,
    client: Arc<Client>,
) {
    let _registration = Registration(&shared.port, &client);
    let role = role_of(&shared.port, &client);
    if let Some(handover) = connection::serve(&shared, stream, &client, role).await {
        Box::pin(pass_on(Arc::clone(&shared), Arc::clone(&client), *handover)).await;
    }
}

async fn pass_on<R: Backend>(
    shared: Arc<PortState<R>>,
    client: Arc<Client>,
    mut handover: Handover<impl Socket>,
) {
    match handover.to {
        Transfer::Link => {
            let admitted = admit_link(&shared.port, &client, &handover.decoder);
            let reply = admitted.map_or_else(|error| format!("-{error}\r\n"), |()| "+OK\r\n".to_owned());
            let written = timeout(GOODBYE_TIMEOUT, handover.socket.write_all(reply.as_bytes())).await;
            if matches!(written, Ok(Ok(()))) && admitted.is_ok() {
                crate::link::serve(shared, Box::new(handover.socket), Some(client)).await;
            }
        }
        Transfer::Endpoint => match admit(&shared.port, &client) {
            Ok((endpoint, attached)) => {
                let role = role_of(&endpoint.port, &attached);
                let serving = handover.resume(&endpoint, &attached, client.login(), role);
                // In a task of its own, which outlives the data port.
                tokio::spawn(async move {
                    let _registration = Registration(&endpoint.port, &attached);
                    serving.await;
                });
            }
            Err(error) => {
                let reply = format!("-{error}\r\n");
                _ = timeout(GOODBYE_TIMEOUT, handover.socket.write_all(reply.as_bytes())).await;
            }
        },
    }
}

/// Checks that the port would admit the connection even if it were not trusted.
fn admit_link(port: &Port, client: &Client, decoder: &RequestDecoder) -> Result<(), &'static str> {
    if decoder.pending_bytes() > 0 {
        return Err("ERR Protocol error: data sent before the reply to KVORUM LINK");
    }
    listener::check_proxied(port, client.peer)?;
    // The connection is already counted.
    port.limits.leave(client.peer.ip(), b"");
    port.server.allowance.return_file();
    Ok(())
}

/// Registers a client of a data port with the endpoint, where it is neither local nor trusted.
fn admit(port: &Port, client: &Client) -> Result<(Arc<PortState<PortBackend>>, Arc<Client>), &'static str> {
    let endpoint = endpoint_of(&port.server);
    let endpoint = endpoint.filter(|endpoint| !endpoint.draining.load(Ordering::Acquire));
    let endpoint = endpoint.ok_or(route::CLUSTER_DOWN)?;
    let port = &endpoint.port;
    listener::check_proxied(port, client.peer)?;
    port.stats.connections_received.fetch_add(1, Ordering::Relaxed);
    let attached = port.clients.enter(client.peer, client.local, client.fd);
    if let Some(generation) = client.generation() {
        attached.belongs_to(generation);
    }
    attached.is_remote.set(true);
    attached.is_internal.set(true);
    attached.is_encrypted.set(client.is_encrypted.is_on());
    attached.select(client.db());
    attached.set_protocol(client.protocol());
    Ok((endpoint, attached))
}
