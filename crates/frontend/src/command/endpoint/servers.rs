//! Runs a command on every server that is up, for state that each server keeps: settings, statistics and logs.
//!
//! A change is not atomic, and a server that is down misses it. If a server that is up fails, the client gets
//! an error that names it.

use crate::backend::vacancy::OnServer;
use crate::command::handlers::{self, Part};
use crate::command::role::session_of;
use bytes::Bytes;
use futures::future::join_all;
use kvorum_cluster::ServerId;
use kvorum_connection::acl::Login;
use kvorum_connection::client::Clients;
use kvorum_connection::command::endpoint::{error_of, require_standalone};
use kvorum_connection::command::{Answer, Call, DeferredReply, Reply, lookup, reply};
use kvorum_connection::executor::audit;
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::presence::{CommandOrigin, PeerError, PeerRequest};
use kvorum_connection::stats::info_cache::PortId;
use kvorum_keyspace::{ArgVec, Error, Outcome, Sink};
use kvorum_node::Node;
use kvorum_resp::{Protocol, RespSink};
use std::sync::Arc;
use std::time::Duration;

pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for a paused server to count as down.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The ports of each server that run a command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::command) enum Ports {
    Endpoint,
    EndpointAndLeaders,
    All,
}

/// The encoded reply of each port.
pub(crate) type PortReplies = Vec<(PortId, Bytes)>;

/// A command for all servers. Nothing runs until a method is awaited.
pub(in crate::command) struct Broadcast {
    pub(super) server: Arc<ServerContext>,
    node: Option<Node>,
    pub(super) origin: CommandOrigin,
    pub(in crate::command) args: Vec<Bytes>,
}

impl Broadcast {
    pub(in crate::command) fn new(call: &Call<'_>) -> Broadcast {
        let client = &call.session.client;
        Broadcast {
            server: Arc::clone(&call.context.port.server),
            node: call.context.node().cloned(),
            origin: CommandOrigin {
                user: client.login().name().to_vec(),
                address: client.peer,
                resp3: client.protocol() == Protocol::Resp3,
                topology_version: 0,
            },
            args: call.args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect(),
        }
    }

    pub(super) fn run_here(&self) -> Result<PortReplies, Error> {
        let replies = run_on_ports(&self.server, &self.origin, &self.args, false).unwrap_or_default();
        first_error(&replies).map(Error::owned).map_or(Ok(replies), Err)
    }

    pub(super) async fn run_on(&self, peer: ServerId, timeout: Duration) -> Result<PortReplies, PeerError> {
        let request = PeerRequest::Command(self.origin.clone());
        let (ports, replies) =
            self.server.peers.request::<Vec<PortId>>(peer, &request, &self.args, timeout).await?;
        Ok(ports.into_iter().zip(replies).collect())
    }

    /// Replies with what `merge` makes of the replies of all ports that respond.
    pub(in crate::command) fn read(
        self,
        merge: impl FnOnce(Vec<Bytes>, &mut RespSink) + Send + 'static,
    ) -> Answer {
        let gathering = async move {
            let mut replies = match self.run_here() {
                Ok(replies) => replies,
                Err(error) => return status(Err(error)),
            };
            let remote = self.server.peers.live().into_iter().map(|peer| self.run_on(peer, READ_TIMEOUT));
            replies.extend(join_all(remote).await.into_iter().flatten().flatten());
            reply(move |out| merge(replies.into_iter().map(|(_, reply)| reply).collect(), out))
        };
        DeferredReply::remote(gathering).answer()
    }

    /// Makes a change on the other servers, once they have this server's cluster-wide settings.
    pub(in crate::command) async fn change_peers(mut self) -> Outcome {
        let view = self.node.as_ref().and_then(Node::view);
        self.origin.topology_version = view.map_or(0, |view| view.topology.version);
        let peers = self.server.peers.live();
        let outcomes = join_all(peers.iter().map(|peer| self.run_on(*peer, CHANGE_TIMEOUT))).await;
        let failures = peers.iter().zip(outcomes).filter_map(|(peer, outcome)| {
            let cause = match outcome {
                Ok(replies) => String::from_utf8_lossy(first_error(&replies)?).into_owned(),
                Err(PeerError::Down) => return None,
                Err(error) => error.to_string(),
            };
            Some(format!("server {peer}: {}", cause.trim_start_matches("ERR ")))
        });
        match failures.collect::<Vec<_>>().join("; ") {
            failures if failures.is_empty() => Ok(()),
            failures => {
                Err(Error::one_line(format!("ERR the command succeeded on only some servers: {failures}")))
            }
        }
    }
}

/// Replies OK when all servers have. An error on this server stops the command.
pub(in crate::command) fn change_all(call: Call<'_>) -> Answer {
    let broadcast = Broadcast::new(&call);
    let changing = async move {
        broadcast.run_here()?;
        broadcast.change_peers().await
    };
    DeferredReply::remote(async { status(changing.await) }).answer()
}

/// Like [`change_all`], but rejected in cluster mode.
pub(in crate::command) fn standalone_only(call: Call<'_>) -> Answer {
    require_standalone(&call)?;
    change_all(call)
}

/// OK, or the error.
pub(in crate::command) fn status(outcome: Outcome) -> Reply {
    reply(move |out| match outcome {
        Ok(()) => out.ok(),
        Err(error) => out.error(error.text()),
    })
}

fn first_error(replies: &PortReplies) -> Option<&[u8]> {
    replies.iter().find_map(|(_, reply)| error_of(reply))
}

/// Runs this server's part of another server's command. `None` if the command has no such part.
pub(crate) async fn run_for_peer(
    server: &ServerContext,
    node: &Node,
    origin: &CommandOrigin,
    args: &[Bytes],
) -> Option<PortReplies> {
    if origin.topology_version > 0 {
        let mut views = node.views();
        let current = views
            .wait_for(|view| view.as_ref().is_some_and(|it| it.topology.version >= origin.topology_version));
        drop(tokio::time::timeout(READ_TIMEOUT, current).await);
        server.settings.follow(&node.view()?.topology);
    }
    run_on_ports(server, origin, args, true)
}

fn run_on_ports(
    server: &ServerContext,
    origin: &CommandOrigin,
    args: &[Bytes],
    audits: bool,
) -> Option<PortReplies> {
    let args: ArgVec<'_> = args.iter().map(|arg| &arg[..]).collect();
    let command = lookup(args.first()?)?.resolve(&args).ok()?;
    command.check_arity(&args).ok()?;
    let Part { ports, run: part } = handlers::part_of(command)?;
    let client = Clients::default().enter(origin.address, origin.address, -1);
    client.set_protocol(if origin.resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
    let session = &mut session_of(client, server.all_ports.endpoint()?.port());
    session.client.set_login(Login { user: server.users.get(&origin.user), proof: None });
    if audits {
        audit(&session.client, command, &args);
    }
    let mut replies = PortReplies::new();
    for open in server.all_ports.open() {
        let replica = open.backend();
        let context = open.context(replica.as_deref());
        let shard = replica.as_ref().and_then(|it| Some(it.view().topology.replica(it.id())?.0.id));
        let id = match (shard, ports) {
            _ if context.port.role.is_endpoint() => PortId::Endpoint(server.peers.me()),
            (Some(shard), Ports::All) => PortId::Shard(shard),
            (Some(shard), Ports::EndpointAndLeaders) if context.is_master() => PortId::Shard(shard),
            _ => continue,
        };
        let out = &mut RespSink::new(session.client.protocol());
        if let Err(error) = part(Call { session, command, args: &args, context, out }) {
            out.error(error.text());
        }
        replies.push((id, out.take_counted().0.into()));
    }
    Some(replies)
}
