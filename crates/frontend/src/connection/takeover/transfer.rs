//! Passes the socket of a finished connection on, together with the requests that it has not handled.

use crate::client::auth::login;
use crate::command::session::Transfer;
use crate::connection::accept::listener::Registration;
use crate::connection::*;
use crate::port::backend::vacancy::PortBackend;
use tokio::io::AsyncWriteExt;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// All replies must have been written. The client stays on its data port until this returns.
    pub(in crate::connection) async fn transfer(self, to: Transfer) {
        let Connection { shared, client, wire, decoder, session, .. } = self;
        let mut socket = wire.into_socket();
        match to {
            Transfer::Link => {
                let admitted = admit_link(&shared.port, &client, &decoder);
                let reply = admitted.map_or_else(|error| format!("-{error}\r\n"), |()| "+OK\r\n".to_owned());
                let written = tokio::time::timeout(wire::GOODBYE_TIMEOUT, socket.write_all(reply.as_bytes()));
                if matches!(written.await, Ok(Ok(()))) && admitted.is_ok() {
                    crate::link::serve(shared, Box::new(socket), Some(client)).await;
                }
            }
            Transfer::Endpoint => match admit(&shared.port, &client) {
                Ok((endpoint, attached)) => attach(endpoint, attached, &session, socket, decoder),
                Err(error) => {
                    let reply = format!("-{error}\r\n");
                    let _ =
                        tokio::time::timeout(wire::GOODBYE_TIMEOUT, socket.write_all(reply.as_bytes())).await;
                }
            },
        }
    }
}

/// Checks that the port would admit the connection even if it were not trusted.
fn admit_link(
    port: &crate::port::Port,
    client: &Client,
    decoder: &RequestDecoder,
) -> Result<(), &'static str> {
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
fn admit(
    port: &crate::port::Port,
    client: &Client,
) -> Result<(Arc<PortState<PortBackend>>, Arc<Client>), &'static str> {
    let endpoint = port.server.all_ports.endpoint();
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

/// Serves the client in a task of its own, which outlives the data port.
fn attach(
    endpoint: Arc<PortState<PortBackend>>,
    client: Arc<Client>,
    before: &Session,
    socket: impl Socket,
    decoder: RequestDecoder,
) {
    let mut connection = Connection::new(&endpoint, socket, &client);
    connection.session.authenticated = before.authenticated;
    client.set_login(before.client.login());
    // The user may have changed while its login was copied.
    login::review(&endpoint.port.server.users, &client);
    connection.decoder = decoder;
    connection.wants_bytes = false;
    connection.out.ok();
    tokio::spawn(async move {
        let _registration = Registration(&endpoint.port, &client);
        connection.serve().await;
    });
}
