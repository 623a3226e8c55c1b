//! Connections to a proxy that has started before its cluster.

use crate::role::ProxyRole;
use crate::role::upstream::{MessageOrigin, Upstream};
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::StoredUsers;
use kvorum_connection::client::Client as Peer;
use kvorum_connection::command::role::relay::{ListenChange, RunContext};
use kvorum_connection::connection::accept::listener::{DENIED, check_admission};
use kvorum_connection::connection::serve;
use kvorum_connection::port::backend::absent::NoReplica;
use kvorum_connection::port::role::PortRole;
use kvorum_connection::port::state::PortState;
use kvorum_connection::stats::notices::Notice;
use kvorum_connection::testing::port;
use kvorum_keyspace::{Args, Command, Error, Outcome};
use kvorum_replica::Publication;
use std::future::{pending, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

/// A cluster that has been discovered, and answers nothing else.
struct Discovered;

impl Upstream for Discovered {
    fn discovered(&self) -> BoxFuture<'_, Outcome> {
        Box::pin(ready(Ok(())))
    }

    fn verify<'a>(&'a self, _: &'a Peer, _: &'a [u8], _: &'a [u8]) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(pending())
    }

    fn recheck<'a>(&'a self, _: &'a Peer, _: u16, _: Args<'a>, _: RunContext) -> BoxFuture<'a, ()> {
        Box::pin(pending())
    }

    fn report(&self, _: &Arc<Peer>, _: Notice, _: &[u8]) {}

    fn run(
        &self,
        _: &Arc<Peer>,
        _: &'static Command,
        _: Args<'_>,
        _: RunContext,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        Box::pin(pending())
    }

    fn publish(
        &self,
        _: &Peer,
        _: Publication,
        _: MessageOrigin,
    ) -> BoxFuture<'static, Result<usize, Error>> {
        Box::pin(pending())
    }

    fn publishing_lags(&self, _: &Peer) -> bool {
        false
    }

    fn listen<'a>(&'a self, _: &'a Arc<Peer>, _: ListenChange) -> BoxFuture<'a, Outcome> {
        Box::pin(pending())
    }

    fn leave(&self, _: &Peer) {}
}

async fn connect(shared: &Arc<PortState<NoReplica>>, host: [u8; 4]) -> DuplexStream {
    let peer = SocketAddr::from((host, 50_000));
    let (client_end, mut server_end) = tokio::io::duplex(4096);
    if let Err(error) = check_admission(&shared.port, peer) {
        server_end.write_all(format!("-{error}\r\n").as_bytes()).await.unwrap();
        return client_end;
    }
    let client = shared.port.clients.enter(peer, SocketAddr::from(([127, 0, 0, 1], 7000)), 0);
    let role = Arc::new(ProxyRole::new(Arc::new(Discovered), Arc::clone(&client)));
    let shared = Arc::clone(shared);
    tokio::spawn(async move { serve(&shared, server_end, &client, role).await.is_some() });
    client_end
}

#[tokio::test(start_paused = true)]
async fn protected_mode_applies_once_the_cluster_turns_out_to_have_no_password() {
    let mut port = port();
    port.role = PortRole::Proxy;
    let shared = Arc::new(PortState::new(port));
    shared.port.settings.protected_mode.set(true);
    shared.port.server.users.await_cluster();
    let mut local = connect(&shared, [127, 0, 0, 1]).await;
    let mut remote = connect(&shared, [192, 0, 2, 1]).await;
    assert!(timeout(Duration::from_millis(100), remote.read_u8()).await.is_err());

    shared.port.server.users.follow(&StoredUsers::default());
    local.write_all(b"PING\r\n").await.unwrap();
    let mut pong = [0; 7];
    local.read_exact(&mut pong).await.unwrap();
    assert_eq!(&pong, b"+PONG\r\n");
    remote.write_all(b"PING\r\nPING\r\n").await.unwrap();
    for mut client in [remote, connect(&shared, [192, 0, 2, 1]).await] {
        let mut all = String::new();
        timeout(Duration::from_secs(60), client.read_to_string(&mut all)).await.unwrap().unwrap();
        assert_eq!(all, format!("-{DENIED}\r\n"));
    }
}
