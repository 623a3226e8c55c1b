//! Connections to the endpoint from within this process, for the console's key browser.
//!
//! Contract: such a client is admitted, authenticated and limited like one that connects from the same
//! address over TCP. TLS is left to the caller.

use crate::backend::vacancy::endpoint_of;
use crate::serve::handover::serve_client;
use kvorum_connection::connection::accept::listener;
use kvorum_connection::connection::transport::socket::ClientSocket;
use kvorum_connection::port::ServerContext;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering;
use tokio::net::UnixStream;

/// Identifies these connections in CLIENT LIST.
const LIBRARY_NAME: &[u8] = b"kvorum-console";

/// Returns the client's end of a new connection, whose reads leave LRU and LFU data unchanged.
pub(crate) fn connect(server: &ServerContext, peer: SocketAddr) -> io::Result<UnixStream> {
    let stopping = || io::Error::other("the server is shutting down");
    let endpoint = endpoint_of(server).filter(|endpoint| !endpoint.draining.load(Ordering::Acquire));
    let endpoint = endpoint.ok_or_else(stopping)?;
    let replica = endpoint.replica().ok_or_else(|| io::Error::other("the server is starting"))?;
    // The caller's thread has a low priority, so it must not hold a shard's lock.
    let runtime = replica.node.runtime_of_first_shard().clone();
    let (client_end, server_end) = UnixStream::pair()?;
    let server_end = server_end.into_std()?;

    let port = &endpoint.port;
    listener::check_admission(port, peer).map_err(io::Error::other)?;
    port.stats.connections_received.fetch_add(1, Ordering::Relaxed);
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number));
    let client = port.clients.enter(peer, local, server_end.as_raw_fd());
    client.no_touch.set(true);
    client.update(|profile| profile.lib_name = LIBRARY_NAME.to_vec());
    runtime.spawn(async move {
        match UnixStream::from_std(server_end) {
            Ok(socket) => serve_client(endpoint, ClientSocket::Unix(socket), client).await,
            Err(_) => endpoint.port.leave(&client),
        }
    });
    Ok(client_end)
}
