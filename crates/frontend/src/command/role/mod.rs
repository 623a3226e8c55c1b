//! The two roles in which a server serves its clients: a data port and the endpoint.

mod debugger;

use crate::command::endpoint::leaders::forward_as_is;
use crate::command::handlers;
use futures::future::BoxFuture;
use kvorum_cluster::{Mode, View};
use kvorum_connection::client::Client;
use kvorum_connection::command::role::reach::Reach;
use kvorum_connection::command::role::{Admission, Request, Role};
use kvorum_connection::command::scripting::script_debug::{DebugRequest, DebugTarget};
use kvorum_connection::command::session::Session;
use kvorum_connection::command::{Answer, Call, ProxyStep, lookup, needs_cluster, proxy_step, service};
use kvorum_connection::port::{Port, PortContext};
use kvorum_keyspace::{Error, Slot};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The role for a client of this port. The commands that the Sentinel port shares run as on a data port.
pub(crate) fn role_of(port: &Port, client: &Client) -> Arc<dyn Role> {
    if port.role.is_endpoint() {
        Arc::new(EndpointRole { via_base_port: client.uses_base_port.is_on() })
    } else {
        Arc::new(DataPortRole)
    }
}

/// A session on this port.
pub(crate) fn session_of(client: Arc<Client>, port: &Port) -> Session {
    let role = role_of(port, &client);
    Session::new(client, port, role)
}

/// Serves a client with the replica of its port.
pub(crate) struct DataPortRole;

impl Role for DataPortRole {
    fn reach(&self) -> Reach {
        Reach::replica()
    }

    fn run(&self, call: Call<'_>) -> Answer {
        if service(call.command).is_some_and(|service| service.in_cluster)
            && call.context.mode() == Mode::Standalone
        {
            return Err(kvorum_connection::command::cluster::DISABLED);
        }
        handlers::run_on_data_port(call)
    }

    fn debug_target(
        &self,
        session: &Session,
        context: PortContext<'_>,
        request: &DebugRequest,
    ) -> Result<BoxFuture<'static, Result<DebugTarget, Error>>, Error> {
        debugger::target(session, context, request)
    }
}

/// Serves a client with the leaders of all shards, over this server's links.
///
/// In cluster mode, a base port without a replica also leads here. Its clients are cluster clients, so it acts as the
/// first shard's leader.
struct EndpointRole {
    via_base_port: bool,
}

impl Role for EndpointRole {
    fn reach(&self) -> Reach {
        Reach::Cluster { is_sharded: false, via_base_port: self.via_base_port }
    }

    fn run(&self, call: Call<'_>) -> Answer {
        if service(call.command).is_some() && call.session.reach.asks_first_leader(call.command) {
            let view = call.context.replica.map(|replica| replica.view());
            let slot = view.and_then(|view| view.topology.shards.first()?.slots.iter().next());
            return forward_as_is(&call, slot.or(Slot::new(0)));
        }
        handlers::run_at_endpoint(call)
    }

    fn admission(&self, request: &Request<'_>) -> Admission {
        let command = || lookup(request.args[0])?.resolve(request.args).ok();
        if self.turns_away(request) {
            Admission::Never
        } else if request.view.is_none() && command().is_some_and(needs_cluster)
            || self.fails_health_check(request) && command().and_then(proxy_step) == Some(ProxyStep::Ping)
        {
            Admission::AfterJoining
        } else {
            Admission::Now
        }
    }

    fn debug_target(
        &self,
        session: &Session,
        context: PortContext<'_>,
        request: &DebugRequest,
    ) -> Result<BoxFuture<'static, Result<DebugTarget, Error>>, Error> {
        debugger::target(session, context, request)
    }
}

impl EndpointRole {
    /// Whether the server is cut off from its cluster. Proxies and the command line still learn what they need to find
    /// the other ports.
    fn turns_away(&self, request: &Request<'_>) -> bool {
        request.port.server.is_cut_off.is_on()
            && !self.via_base_port
            && !request.session.client.is_internal.is_on()
            && !matches!(request.args, [b"KVORUM" | b"AUTH", ..] | [b"INFO", b"server"])
    }

    /// Load balancers check the endpoint with PING on a new connection, possibly after AUTH. It must fail
    /// on a server that reaches no leader. One dead shard must not take all endpoints out of service.
    fn fails_health_check(&self, request: &Request<'_>) -> bool {
        let client = &request.session.client;
        client.meters.commands.load(Ordering::Relaxed) <= 1
            && request.is_alone
            && !self.via_base_port
            && !client.is_subscriber()
            && request.port.ping_error(client).is_none()
            && !request.view.map_or(request.session.reach.checks_slots(), View::reaches_leader)
    }
}
