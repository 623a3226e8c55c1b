//! What a connection to the endpoint decides differently from one to a data port.
//!
//! In cluster mode, a base port without a replica also leads here. Its clients are cluster clients, so it acts
//! as the first shard's leader and redirects the keys of other shards.

use super::*;
use crate::command::role::EndpointRole;
use crate::command::{ProxyStep, lookup, needs_cluster, proxy_step};
use crate::connection::request::hold::HOLD_INTERVAL;
use crate::port::tie_breaker;
use kvorum_cluster::ShardId;
use kvorum_endpoint::round::{CROSS_SLOT, check_queued, crosses_slots};
use kvorum_keyspace::Error;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether the request needs a cluster that this server has not joined yet, or is a failing health check.
    #[inline]
    pub(super) fn lacks_cluster_for(&self, args: Args<'_>) -> bool {
        let command = || lookup(args[0])?.resolve(args).ok();
        let is_early =
            self.view.is_none() && self.shared.node().is_some() && command().is_some_and(needs_cluster);
        is_early || self.fails_health_check() && command().and_then(proxy_step) == Some(ProxyStep::Ping)
    }

    /// Whether the server is cut off from its cluster, so that the client should try another one. Proxies and the
    /// command line still learn what they need to find the other ports.
    #[inline]
    pub(super) fn turns_away(&self, args: Args<'_>) -> bool {
        self.shared.port.server.is_cut_off.is_on()
            && matches!(self.session.role, Role::Endpoint(EndpointRole { via_base_port: false, .. }))
            && !self.client.is_internal.is_on()
            && !matches!(args, [b"KVORUM" | b"AUTH", ..] | [b"INFO", b"server"])
    }

    /// Rejects a request of a client that [`turns_away`](Self::turns_away) applies to, and ends the connection.
    pub(super) fn turn_away(&mut self) {
        let port = self.shared.port.settings.start.base_port;
        self.refuse_and_close(&Error::owned(format!(
            "CLUSTERDOWN This server reaches neither a majority nor a leader. Connect to another server, or to \
             this one's data port {port} for diagnosis"
        )));
    }

    /// Load balancers check the endpoint with PING on a new connection, possibly after AUTH. It must fail
    /// on a server that reaches no leader. One dead shard must not take all endpoints out of service.
    fn fails_health_check(&self) -> bool {
        let client = &self.client;
        client.meters.commands.load(Ordering::Relaxed) <= 1
            && self.pipeline.is_empty()
            && self.shared.node().is_some()
            && matches!(self.session.role, Role::Endpoint(EndpointRole { via_base_port: false, .. }))
            && !client.is_subscriber()
            && self.shared.port.ping_error(client).is_none()
            && !self.view.as_deref().map_or(self.session.role.checks_slots(), View::reaches_leader)
    }

    /// Rejects a request and ends the connection, so that no later command runs without its SELECT or MULTI.
    pub(super) fn refuse_and_close(&mut self, error: &Error) {
        self.refuse_request(None, error);
        self.finishing = true;
    }

    /// Waits for a condition, at most for the hold time.
    pub(super) async fn await_cluster(&mut self, is_ready: impl Fn(&Self) -> bool) -> Result<(), Error> {
        let deadline = clock::now() + self.shared.port.settings.failover_hold();
        loop {
            self.replica = self.shared.replica();
            self.refresh_view();
            if is_ready(self) {
                return Ok(());
            }
            if self.client.is_killed()
                || self.shared.draining.load(Ordering::Acquire)
                || clock::now() >= deadline
            {
                let is_restoring = self.shared.port.server.is_restoring.is_on();
                let error = if is_restoring { route::LOADING } else { route::CLUSTER_DOWN };
                return Err(Error::new(error));
            }
            tokio::time::sleep(HOLD_INTERVAL).await;
        }
    }

    /// Whether a request reads the tie-breaker of an endpoint that has one. Almost all fail the first comparison.
    #[inline]
    pub(in crate::connection) fn reads_tie_breaker(&self, args: Args<'_>, db: u16) -> bool {
        matches!(args, [verb, key] if *key == tie_breaker::KEY && verb.eq_ignore_ascii_case(b"GET"))
            && db == 0
            && matches!(self.session.role, Role::Endpoint(EndpointRole { via_base_port: false, .. }))
            && self.shared.port.settings.start.tiebreaker_address.0.is_some()
    }

    /// The reply that replaces the shard's reply to such a request, unless a user has set the key.
    #[cold]
    pub(in crate::connection) fn tie_breaker_reply(
        &self,
        stored: &[u8],
        arrived: Instant,
    ) -> Option<Vec<u8>> {
        let tie_breaker = &self.shared.port.server.tie_breaker;
        if !matches!(stored, b"$-1\r\n" | b"_\r\n") {
            if stored.starts_with(b"$") {
                tie_breaker.forget(self.client.id);
            }
            return None;
        }
        // The view of this turn may be older than the election that the command has waited for.
        let view = self.shared.node().filter(|node| !node.is_replaced())?.view()?;
        let address = tie_breaker.answer(self.client.id, arrived, &view)?.to_string();
        Some(format!("${}\r\n{address}\r\n", address.len()).into_bytes())
    }

    /// The view, if this is a cluster client on a base port without a replica.
    fn base_port_view(&self) -> Option<&View> {
        self.view.as_deref().filter(|_| self.session.role.is_seed_node())
    }

    /// The one shard that runs commands without keys, if they do not concern all shards.
    pub(in crate::connection) fn keyless_shard(&self) -> Option<ShardId> {
        Some(self.base_port_view()?.topology.shards.first()?.id)
    }

    #[inline(never)]
    pub(super) fn decide_at_endpoint(&self, command: &Command, args: Args<'_>) -> Decision {
        let Some(view) = self.base_port_view() else { return Decision::Run(Destination::Forward) };
        let Some(leader) = view.topology.shards.first().and_then(|shard| view.leader(shard)) else {
            return Decision::Hold;
        };
        match route::decide(view, leader.id, command, args, ExpectedRole::Any, self.session.addressing) {
            Decision::Run(_) => Decision::Run(Destination::Forward),
            other => other,
        }
    }

    /// Why a keyspace command cannot be part of a transaction at the endpoint.
    pub(in crate::connection) fn rejected_in_transaction(
        &mut self,
        command: &Command,
        args: Args<'_>,
    ) -> Option<Error> {
        if !self.session.role.checks_slots() || self.session.role.is_seed_node() {
            return None;
        }
        let db = self.client.db();
        if crosses_slots(command, db, args, true)
            && !self.session.role.runs_across_slots(&self.shared.port, &self.client)
        {
            return Some(CROSS_SLOT);
        }
        check_queued(&*self.router()?.routes()?, command, db, args).err()
    }
}
