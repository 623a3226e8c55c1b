//! A session of the Sentinel port without a server, for tests and fuzzers.

use super::scene::{SentinelView, Tunables};
use super::shards::Surroundings;
use crate::command::role::DataPortRole;
use crate::testing::port;
use kvorum_cluster::{MasterNames, Mode, ReplicaId, SentinelId, ServerId, ShardId};
use kvorum_config::Password;
use kvorum_connection::port::backend::Backend;
use kvorum_connection::sentinel::session::{Session, Step};
use kvorum_connection::testing::Scripted;
use kvorum_node::Peer;
use kvorum_replica::LeaderTransferError;
use kvorum_resp::RespSink;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// The scripted cluster as server 1 sees it.
pub(super) fn scene(replica: &Scripted) -> SentinelView {
    let view = replica.view();
    let peers = view.topology.servers.keys().map(|id| {
        let sentinel = SentinelId { id: format!("{:040x}", id.0), port: 26_378 + id.0 as u16 };
        (*id, Peer { sentinel, heard: Some(Duration::from_millis(70)), has_disconnected: false })
    });
    SentinelView {
        names: MasterNames::default(),
        me: ServerId(1),
        peers: peers.collect(),
        offsets: BTreeMap::from([(ReplicaId(2), 850)]),
        led_for: BTreeMap::from([(ShardId(0), Duration::from_secs(5))]),
        transferred: BTreeSet::new(),
        silent_after: Duration::from_millis(600),
        view,
    }
}

/// The result of a conversation.
#[derive(Default)]
pub(crate) struct Conversation {
    /// Replies, followed by events.
    pub(crate) said: Vec<u8>,
    /// Events that the server's subscribers would get.
    pub(crate) published: Vec<String>,
    /// Whether a request was too large. This can depend on how the bytes were cut.
    pub(crate) flooded: bool,
}

/// Sends a client's bytes to a session, in the given pieces. At the end an event happens, which the client gets if it
/// subscribed. Leader transfers and shutdowns always fail.
pub(crate) fn converse<'a>(
    mode: Mode,
    password: bool,
    pieces: impl Iterator<Item = &'a [u8]>,
) -> Conversation {
    let (replica, port) = (Scripted::leading(mode), port());
    if password {
        port.settings.requirepass.set(Password::from(&b"secret"[..]));
    }
    let loopback = |port| (Ipv4Addr::LOCALHOST, port).into();
    let client = port.clients.enter(loopback(50_000), loopback(26_379), 0);
    let mut session = Session::new(client, &port, Arc::new(DataPortRole));
    let (scene, tunables) = (scene(&replica), Tunables::default());
    let published = RefCell::new(Vec::new());
    let around = Surroundings {
        port: &port,
        id: &"1".repeat(40),
        announced_port: None,
        tunables: &tunables,
        scene: &|| Some(scene.clone()),
        publish: &|_, event, payload| published.borrow_mut().push(format!("{event} {payload}")),
    };
    let (mut out, mut flooded) = (RespSink::default(), false);
    'conversation: for piece in pieces {
        session.decoder().buffer(piece.len()).extend_from_slice(piece);
        loop {
            match session.turn(&around, &mut out) {
                Step::Again => {}
                Step::Failover(_) => {
                    session.failed_over(Err::<(), _>(LeaderTransferError::NoTarget), &mut out)
                }
                Step::Shutdown => session.shutdown_withdrawn(&mut out),
                Step::Close => break 'conversation,
                Step::Read if session.is_flooded() => {
                    flooded = true;
                    break 'conversation;
                }
                Step::Read => break,
            }
        }
    }
    session.on_event("+switch-master", "mymaster 10.0.0.1 7000 10.0.0.2 7000", &mut out);
    Conversation { said: out.bytes().to_vec(), published: published.into_inner(), flooded }
}
