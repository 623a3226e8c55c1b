//! Routes the requests of a connection by its [`Role`].
//!
//! The rest of the connection is the same for all roles, and calls these methods wherever they differ. This file
//! has the steps that each role takes in its own way. The others have the steps of one role, which do nothing in
//! the other roles.

mod admission;
mod data_port;
mod endpoint;
mod proxy;

use super::*;
use crate::client::Profile;
use crate::command::role::Role;
use crate::executor::MonitorAudience;
use crate::port::upstream::{MessageOrigin, RunContext};
use kvorum_cluster::ShardId;
use kvorum_keyspace::Slot;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_node::{Node, Publication};
use std::net::SocketAddr;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Takes the server's current view, and adapts to the leader and mode that it shows.
    pub(super) fn refresh_view(&mut self) {
        self.view = self.replica.as_deref().map(Backend::view);
        let is_sharded = || match &self.view {
            Some(view) => view.topology.mode == Mode::Cluster,
            None => context(&self.shared, &self.replica).mode() == Mode::Cluster,
        };
        match &mut self.session.role {
            Role::DataPort(_) => self.record_leader(),
            Role::Endpoint(endpoint) => endpoint.is_sharded = is_sharded(),
            Role::Proxy(proxy) => proxy.is_sharded = is_sharded(),
        }
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.session.role.checks_slots()
            || self.view.as_ref().is_some_and(|view| view.topology.mode == Mode::Cluster)
    }

    /// Whether a request has to pass [`prepare_request`](Self::prepare_request) before the session sees it.
    #[inline]
    pub(super) fn must_prepare_request(&self, args: Args<'_>) -> bool {
        match self.session.role {
            Role::DataPort(_) => false,
            Role::Endpoint(_) => self.turns_away(args) || self.lacks_cluster_for(args),
            Role::Proxy(_) => self.follows_subscriptions(args) || self.is_denied(args),
        }
    }

    /// Waits for what the session needs to judge a request. Returns false if it was answered with an error.
    pub(super) async fn prepare_request(&mut self, args: Args<'_>) -> bool {
        if self.turns_away(args) {
            self.turn_away();
            return false;
        }
        let Some(upstream) = self.upstream() else {
            let joined = self.await_cluster(|this| !this.lacks_cluster_for(args)).await;
            return joined.inspect_err(|error| self.refuse_and_close(error)).is_ok();
        };
        let context =
            if self.session.multi.is_some() { RunContext::Transaction } else { RunContext::Request };
        if self.follows_subscriptions(args) {
            self.await_announcements().await;
        }
        if self.is_denied(args) {
            upstream.recheck(&self.client, args, context).await;
        }
        true
    }

    /// Where a command on data would run now; `None` without a cluster.
    #[inline(always)]
    pub(super) fn decide(
        &self,
        command: &Command,
        args: Args<'_>,
        options: BatchOptions,
    ) -> Option<Decision> {
        Some(match &self.session.role {
            Role::DataPort(role) => {
                let replica = self.replica.as_ref()?.id();
                let expected = data_port::expected_role(role, options);
                let view = self.view.as_ref()?;
                let addressing = self.session.addressing;
                match options.db {
                    0 => route::decide(view, replica, command, args, expected, addressing),
                    db => route::decide_in_database(view, (replica, db), command, args, expected, addressing),
                }
            }
            Role::Endpoint(_) => self.decide_at_endpoint(command, args),
            Role::Proxy(_) => Decision::Run(Destination::Forward),
        })
    }

    /// Whether a forwarded command travels over a link, and not by the `Forward` RPC.
    pub(super) fn uses_links(&mut self, options: BatchOptions) -> bool {
        let Role::DataPort(role) = &self.session.role else { return true };
        // A follower has to apply a forwarded SCRIPT LOAD before it replies, which only the RPC provides.
        data_port::expected_role(role, options) == ExpectedRole::Leader && self.router().is_some()
    }

    /// Sends a transaction on its way. `watched_on` has the shards that answered WATCH for each slot.
    pub(super) async fn route_transaction(
        &mut self,
        transaction: &Transaction,
        options: BatchOptions,
        watched_on: &[(Slot, ShardId)],
    ) {
        let (command, args) = transaction.command();
        if let Role::DataPort(_) = self.session.role {
            return self.run_command(command, &args, options).await;
        }
        self.uses += 1;
        if self.push_to_round(command, options, |round| {
            round.push_transaction(transaction, options.db, watched_on)
        }) {
            self.close_batch().await;
        }
    }

    /// Whether EXEC has to wait for the earlier replies, because its transaction cannot join the open round.
    pub(super) fn waits_for_round(&mut self, command: &Command) -> bool {
        command.flags.has(Flags::RUNS_TRANSACTION)
            && !matches!(self.session.role, Role::DataPort(_))
            && !(self.batch_takes_replies() && self.round_takes(command, self.options()))
    }

    /// When a server command runs, given the session's `timing`.
    pub(super) fn service_timing(&self, command: &Command, timing: Timing) -> Timing {
        match self.session.role {
            Role::DataPort(_) | Role::Endpoint(_) => timing,
            Role::Proxy(_) => self.timing_in_proxy(command, timing),
        }
    }

    /// Whether a server command may wait inside the open round, so that later commands can still join that.
    pub(super) fn may_wait_in_round(&self, command: &Command, timing: Timing) -> bool {
        timing == Timing::Observing
            || command.flags.has(Flags::PUBLISHES) && !matches!(self.session.role, Role::DataPort(_))
    }

    /// The monitors that this connection has to tell of a command, and the address that they see.
    pub(super) fn monitors_of(&self, command: &Command) -> Option<(MonitorAudience, SocketAddr)> {
        match &self.session.role {
            Role::Proxy(_) if proxy::is_monitored_upstream(command) => None,
            _ => Some((MonitorAudience::PortAndEndpoints, self.client.peer)),
        }
    }

    /// The latency of a round so far, if this process counts its commands. A server must not: the leaders count
    /// them, and INFO adds up the servers.
    pub(super) fn own_latency(&self, arrived: Instant) -> Option<Duration> {
        matches!(self.session.role, Role::Proxy(_)).then(|| clock::since(arrived))
    }

    /// Looks at the client's library, for an adaptation that only endpoints and proxies make.
    pub(super) fn with_endpoint_profile<T>(&self, look: impl FnOnce(&Profile) -> T) -> Option<T> {
        self.shared.port.role.is_endpoint().then(|| self.client.with_profile(look))
    }

    /// Sends a message of a script or transaction that has run.
    pub(super) fn publish(&mut self, publication: Publication) {
        self.publishes = true;
        if let Role::Proxy(proxy) = &mut self.session.role {
            proxy.has_published = true;
            proxy.last_message =
                Some(proxy.upstream.publish(&self.client, publication, MessageOrigin::Committed));
        } else {
            context(&self.shared, &self.replica).publish(publication);
        }
    }

    /// Whether the client should wait until earlier messages have left this process.
    pub(super) fn publishing_lags(&self) -> bool {
        match &self.session.role {
            Role::DataPort(_) | Role::Endpoint(_) => {
                self.replica.as_deref().is_some_and(Backend::publishing_lags)
            }
            Role::Proxy(proxy) => proxy.upstream.publishing_lags(&self.client),
        }
    }

    /// The node that fetches the reply to SYNC from the leader. A data port that has lost its replica must not,
    /// because its client would get the data of another shard.
    pub(super) fn export_relay(&self) -> Option<Node> {
        self.shared.node().filter(|_| matches!(self.session.role, Role::Endpoint(_))).cloned()
    }
}
