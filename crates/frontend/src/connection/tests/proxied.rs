//! Connections to a proxy that has started before its cluster.

use super::*;
use crate::client::Client as Peer;
use crate::connection::accept::listener::DENIED;
use crate::port::role::PortRole;
use crate::port::upstream::{ListenChange, MessageOrigin, RunContext, Upstream};
use crate::stats::notices::Notice;
use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_cluster::StoredUsers;
use kvorum_keyspace::{Args, Command, Error, Outcome};
use kvorum_node::Publication;
use std::future::{pending, ready};

/// A cluster that has been discovered, and answers nothing else.
struct Discovered;

impl Upstream for Discovered {
    fn discovered(&self) -> BoxFuture<'_, Outcome> {
        Box::pin(ready(Ok(())))
    }

    fn verify<'a>(&'a self, _: &'a Peer, _: &'a [u8], _: &'a [u8]) -> BoxFuture<'a, Result<bool, Error>> {
        Box::pin(pending())
    }

    fn recheck<'a>(&'a self, _: &'a Peer, _: Args<'a>, _: RunContext) -> BoxFuture<'a, ()> {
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

#[tokio::test(start_paused = true)]
async fn protected_mode_applies_once_the_cluster_turns_out_to_have_no_password() {
    let server = Server::on(Port { role: PortRole::Proxy(Default::default()), ..port() }, None).await;
    let port = &server.shared.port;
    port.role.set_upstream(Arc::new(Discovered));
    port.settings.protected_mode.set(true);
    port.server.users.await_cluster();
    let mut local = server.client().await;
    let mut remote = server.client_at([192, 0, 2, 1]).await;
    remote.expect_silence().await;

    port.server.users.follow(&StoredUsers::default());
    local.send("PING\r\n").await;
    local.expect("+PONG\r\n").await;
    remote.send("PING\r\nPING\r\n").await;
    for mut client in [remote, server.client_at([192, 0, 2, 1]).await] {
        client.expect(&format!("-{DENIED}\r\n")).await;
        client.expect_end().await;
    }
}
