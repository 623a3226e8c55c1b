//! The role of a connection: its state, and where its server commands run.
//!
//! A session gets its role from its port, and keeps it. `connection::role` routes the data commands of each role.
//! Other code calls a method that does the right thing for every role, and does not match on [`Role`]: a test
//! that is scattered over the handlers is easily wrong for a role that its author did not think of.

mod affinity;
mod notices;
mod promotion;
pub(crate) mod proxy;
mod select;

pub(crate) use promotion::Promotion;

use self::affinity::LeaderAffinity;
use self::proxy::ProxyRole;
use super::endpoint::leaders::forward_as_is;
use super::endpoint::require_standalone;
use super::session::Multi;
use super::{Answer, Call, Service, Timing, cluster, run_service, service};
use crate::acl::Context;
use crate::client::Client;
use crate::client::auth::{Users, login};
use crate::port::role::PortRole;
use crate::port::{Port, PortContext};
use kvorum_cluster::{CrossSlot, Feature, FeatureLevel, Mode};
use kvorum_endpoint::Router;
use kvorum_endpoint::round::crosses_slots;
use kvorum_keyspace::{Args, Command, Error, Flags, Outcome, Slot};
use std::sync::Arc;

/// How a connection is served.
pub(crate) enum Role {
    /// By the replica of its port. The commands that the Sentinel port shares run in this role too.
    DataPort(DataPortRole),
    /// By the leaders of all shards, over this server's links.
    Endpoint(EndpointRole),
    /// Like `Endpoint`, in a process that needs a server for logins, subscriptions and server commands.
    Proxy(Box<ProxyRole>),
}

/// The state of a data port's client.
pub(crate) struct DataPortRole {
    /// Makes the replica forward the client's commands once it is a former leader.
    pub(crate) affinity: LeaderAffinity,
    pub(crate) promotion: Promotion,
}

/// The state of an endpoint's client.
#[derive(Clone, Copy)]
pub(crate) struct EndpointRole {
    /// Whether the server runs in cluster mode, as of this turn. A client may connect before that is known.
    pub(crate) is_sharded: bool,
    /// The client has connected to a base port that has no replica.
    pub(crate) via_base_port: bool,
}

impl Role {
    pub(super) fn new(port: &Port, client: &Client) -> Role {
        match &port.role {
            PortRole::Data | PortRole::Sentinel | PortRole::ProxySentinel => Role::DataPort(DataPortRole {
                affinity: LeaderAffinity::Unbound,
                promotion: Promotion::default(),
            }),
            PortRole::Endpoint => Role::Endpoint(EndpointRole {
                is_sharded: false,
                via_base_port: client.uses_base_port.is_on(),
            }),
            PortRole::Proxy(upstream) => {
                let upstream = upstream.get().expect("a proxy has its upstream before it listens");
                Role::Proxy(Box::new(ProxyRole::new(Arc::clone(upstream))))
            }
        }
    }

    /// Whether the connection itself rejects keys of several slots. On a data port, routing does that.
    #[inline]
    pub(crate) fn checks_slots(&self) -> bool {
        match self {
            Role::DataPort(_) => false,
            Role::Endpoint(endpoint) => endpoint.is_sharded,
            Role::Proxy(proxy) => proxy.is_sharded,
        }
    }

    /// Whether the setting `cross-slot` applies to the client in cluster mode.
    #[inline]
    pub(crate) fn may_cross_slots(&self) -> bool {
        !matches!(self, Role::DataPort(_)) && !self.is_seed_node()
    }

    /// Whether it applies, and the cluster is in that mode.
    pub(crate) fn hides_shards(&self) -> bool {
        self.checks_slots() && self.may_cross_slots()
    }

    /// Whether it applies, and is on. The router may learn of a conversion later than the connection.
    pub(crate) fn runs_across_slots(&self, port: &Port, client: &Client) -> bool {
        let routes = || port.server.all_ports.endpoint()?.routers()?.router(client)?.routes();
        self.may_cross_slots()
            && routes()
                .is_some_and(|routes| routes.mode == Mode::Standalone || routes.cross_slot != CrossSlot::No)
    }

    /// Whether a restricted user gets CROSSSLOT before its permissions are checked: see
    /// `adaptations::SLOTS_BEFORE_PERMISSIONS`.
    #[inline]
    pub(super) fn rejects_slots_first(
        &self,
        (port, client): (&Port, &Client),
        command: &Command,
        args: Args<'_>,
        context: Context,
    ) -> bool {
        self.checks_slots()
            && client.if_restricted(|_| crosses_slots(command, client.db(), args, context == Context::Queue))
                == Some(true)
            && !self.runs_across_slots(port, client)
    }

    /// Whether the replies to the server commands of a transaction enter the log, where they must show no secret.
    /// An endpoint keeps them to itself.
    pub(super) fn logs_replies_of(&self, multi: &Multi) -> bool {
        matches!(self, Role::DataPort(_)) && multi.commands.iter().any(|(command, _)| command.is_write())
    }

    /// Whether a transaction tells its leader how the client has spelled it. On a data port, monitors have seen the
    /// commands already.
    pub(super) fn sends_spellings(&self, context: PortContext<'_>, client: &Client) -> bool {
        let routes = || context.router(client)?.routes();
        !matches!(self, Role::DataPort(_))
            && routes().is_some_and(|routes| routes.level.supports(Feature::SpelledTransactions))
    }

    /// Whether the client is a cluster client on a base port without a replica. It uses that port as a seed,
    /// and would give up on a node that claims to be standalone. So the port acts as the first shard's leader.
    #[inline]
    pub(crate) fn is_seed_node(&self) -> bool {
        matches!(self, Role::Endpoint(EndpointRole { is_sharded: true, via_base_port: true }))
    }

    /// Whether the first shard's leader answers this command, because it concerns one node.
    fn asks_first_leader(&self, command: &Command) -> bool {
        self.is_seed_node()
            && matches!(command.container(), "cluster" | "info" | "role" | "debug" | "migrate")
    }

    /// When a server command runs.
    pub(super) fn timing(&self, command: &Command, args: Args<'_>) -> Timing {
        let Some(service) = service(command) else { return Timing::AtOnce };
        // The transaction of a seed node may hold such commands.
        let is_remote = !matches!(self, Role::DataPort(_)) && service.is_remote()
            || self.asks_first_leader(command)
            || self.is_seed_node() && command.flags.has(Flags::RUNS_TRANSACTION);
        if is_remote { Timing::InOrder } else { (service.timing)(args) }
    }

    /// Checks a password, and makes its user the client's.
    pub(super) fn log_in(&self, users: &Users, client: &Client, user: &[u8], password: &[u8]) -> bool {
        match self {
            // A proxy has no password hashes.
            Role::Proxy(proxy) => {
                proxy.is_verified(user, password) && login::log_in_verified(users, client, user)
            }
            Role::DataPort(_) | Role::Endpoint(_) => login::log_in(users, client, user, Some(password)),
        }
    }

    /// The mode in the reply to HELLO.
    pub(super) fn hello_mode(&self, context: PortContext<'_>) -> Mode {
        if self.is_seed_node() { Mode::Cluster } else { context.shown_mode() }
    }

    /// Whether CLIENT LIST, KILL and UNBLOCK cover all endpoints and proxies.
    pub(super) fn sees_all_clients(&self) -> bool {
        !matches!(self, Role::DataPort(_))
    }

    /// The links over which WAIT and WAITAOF ask the leaders; `None` if the port's own replica has the client's writes.
    pub(super) fn links_for_wait(&self, context: PortContext<'_>, client: &Client) -> Option<Router> {
        match self {
            Role::DataPort(role) if !role.affinity.is_forwarding() => None,
            Role::DataPort(_) | Role::Endpoint(_) | Role::Proxy(_) => context.router(client),
        }
    }

    /// Checks that SYNC can copy all data that the client sees.
    pub(super) fn check_sync(&self, call: &Call<'_>) -> Outcome {
        match self {
            Role::DataPort(_) => Ok(()),
            Role::Endpoint(_) if self.is_seed_node() => Ok(()),
            Role::Endpoint(_) => require_standalone(call),
            Role::Proxy(_) => {
                require_standalone(call)?;
                Err(Error::new("ERR SYNC is not available through a proxy: connect to a server"))
            }
        }
    }

    /// Checks that KVORUM ATTACH can move the connection to the endpoint.
    pub(super) fn check_attach(&self) -> Outcome {
        match self {
            Role::DataPort(_) | Role::Endpoint(EndpointRole { via_base_port: true, .. }) => Ok(()),
            Role::Endpoint(_) | Role::Proxy(_) => {
                Err(Error::new("ERR KVORUM ATTACH is only available on data ports"))
            }
        }
    }

    /// Checks that a proxy has done that.
    pub(super) fn check_attached(&self, client: &Client) -> Outcome {
        match self {
            Role::Endpoint(_) if client.is_internal.is_on() => Ok(()),
            _ => Err(Error::new("ERR this command requires KVORUM ATTACH")),
        }
    }

    /// Marks a connection as a proxy's, which also verifies passwords on connections that it never attaches.
    /// At an endpoint, the mark would let any client pass [`check_attached`](Self::check_attached).
    pub(super) fn mark_as_proxy(&self, client: &Client) {
        if let Role::DataPort(_) = self {
            client.is_internal.set(true);
        }
    }
}

/// Runs a command of this crate where the role of its session has it run. `without_service` gets the data commands
/// that a session answers, such as label queries.
pub(super) fn dispatch(call: Call<'_>, without_service: fn(Call<'_>) -> Answer) -> Answer {
    let session = &mut *call.session;
    if session.sees_one_database(call.command, call.args, call.context) {
        super::admin::config::parameters::get(call.context, 1, &call.args[2..], false, call.out);
        return super::DONE;
    }
    match (&mut session.role, service(call.command)) {
        (Role::Proxy(role), _) if proxy::is_remote(call.command) => {
            proxy::run(role, &session.client, call.command, call.args, session.run_context)
        }
        (_, None) => without_service(call),
        (Role::DataPort(_), Some(Service { in_cluster: true, .. }))
            if call.context.mode() == Mode::Standalone =>
        {
            Err(cluster::DISABLED)
        }
        (Role::DataPort(_), Some(service)) => run_service(service.run, call),
        (role, Some(_)) if role.asks_first_leader(call.command) => {
            let view = call.context.replica.map(|replica| replica.view());
            let slot = view.and_then(|view| view.topology.shards.first()?.slots.iter().next());
            forward_as_is(&call, slot.or(Slot::new(0)))
        }
        (Role::Endpoint(_) | Role::Proxy(_), Some(service)) => run_service(service.endpoint_handler(), call),
    }
}
