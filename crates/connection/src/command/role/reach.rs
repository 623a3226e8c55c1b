//! How a client's commands on data reach a leader, and what follows from that for its other commands.

use super::affinity::LeaderAffinity;
use super::promotion::Promotion;
use crate::acl::Context;
use crate::client::Client;
use crate::command::session::Multi;
use crate::command::{Timing, service};
use crate::port::{Port, PortContext};
use kvorum_cluster::{CrossSlot, Feature, FeatureLevel, Mode};
use kvorum_endpoint::Router;
use kvorum_endpoint::round::crosses_slots;
use kvorum_keyspace::{Args, Command, Flags};

/// The data that a client reaches.
pub enum Reach {
    /// The shard of its port, in batches.
    Replica(Leadership),
    /// All shards, in rounds over links.
    Cluster {
        /// Whether the servers run in cluster mode, as of this turn. A client may connect before that is known.
        is_sharded: bool,
        /// The client has connected to a base port that has no replica.
        via_base_port: bool,
    },
}

/// What the client of a replica expects when the leader changes.
pub struct Leadership {
    /// Makes the replica forward the client's commands once it is a former leader.
    pub(crate) affinity: LeaderAffinity,
    pub(crate) promotion: Promotion,
}

impl Reach {
    pub fn replica() -> Reach {
        Reach::Replica(Leadership { affinity: LeaderAffinity::Unbound, promotion: Promotion::default() })
    }

    #[inline]
    pub fn is_replica(&self) -> bool {
        matches!(self, Reach::Replica(_))
    }

    /// Whether the connection itself rejects keys of several slots. On a data port, routing does that.
    #[inline]
    pub fn checks_slots(&self) -> bool {
        matches!(self, Reach::Cluster { is_sharded: true, .. })
    }

    /// Whether the setting `cross-slot` applies to the client in cluster mode.
    #[inline]
    pub(crate) fn may_cross_slots(&self) -> bool {
        !self.is_replica() && !self.is_seed_node()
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
    pub(crate) fn rejects_slots_first(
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
    pub(crate) fn logs_replies_of(&self, multi: &Multi) -> bool {
        self.is_replica() && multi.commands.iter().any(|(command, _)| command.is_write())
    }

    /// Whether a transaction tells its leader how the client has spelled it. On a data port, monitors have seen the
    /// commands already.
    pub(crate) fn sends_spellings(&self, context: PortContext<'_>, client: &Client) -> bool {
        let routes = || context.router(client)?.routes();
        !self.is_replica()
            && routes().is_some_and(|routes| routes.level.supports(Feature::SpelledTransactions))
    }

    /// Whether the client is a cluster client on a base port without a replica. It uses that port as a seed,
    /// and would give up on a node that claims to be standalone. So the port acts as the first shard's leader.
    #[inline]
    pub fn is_seed_node(&self) -> bool {
        matches!(self, Reach::Cluster { is_sharded: true, via_base_port: true })
    }

    /// Whether the first shard's leader answers this command, because it concerns one node.
    pub fn asks_first_leader(&self, command: &Command) -> bool {
        self.is_seed_node()
            && matches!(command.container(), "cluster" | "info" | "role" | "debug" | "migrate")
    }

    /// When a server command runs.
    pub fn timing(&self, command: &Command, args: Args<'_>) -> Timing {
        let Some(service) = service(command) else { return Timing::AtOnce };
        // The transaction of a seed node may hold such commands.
        let is_remote = !self.is_replica() && service.is_remote()
            || self.asks_first_leader(command)
            || self.is_seed_node() && command.flags.has(Flags::RUNS_TRANSACTION);
        if is_remote { Timing::InOrder } else { (service.timing)(args) }
    }

    /// The mode in the reply to HELLO.
    pub(crate) fn hello_mode(&self, context: PortContext<'_>) -> Mode {
        if self.is_seed_node() { Mode::Cluster } else { context.shown_mode() }
    }

    /// Whether CLIENT LIST, KILL and UNBLOCK cover all endpoints and proxies.
    pub fn sees_all_clients(&self) -> bool {
        !self.is_replica()
    }

    /// The links over which WAIT and WAITAOF ask the leaders; `None` if the port's own replica has the client's writes.
    pub(crate) fn links_for_wait(&self, context: PortContext<'_>, client: &Client) -> Option<Router> {
        match self {
            Reach::Replica(leadership) if !leadership.affinity.is_forwarding() => None,
            _ => context.router(client),
        }
    }
}
