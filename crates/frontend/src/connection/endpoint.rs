//! What a connection to the endpoint decides differently from one to a data port.
//!
//! In cluster mode, a base port without a replica also leads here. Its clients are cluster clients, so it acts
//! as the first shard's leader and redirects the keys of other shards.

use super::hold::HOLD_INTERVAL;
use super::*;
use crate::command::{ProxyRole, lookup, needs_cluster, proxy_role};
use kvorum_cluster::{Feature, FeatureLevel, ShardId};
use kvorum_endpoint::round::{CROSS_SLOT, check_queued, crosses_slots};
use kvorum_keyspace::Error;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether the request needs a cluster that this server has not joined yet, or is a failing health check.
    #[inline]
    pub(super) fn lacks_cluster_for(&self, args: Args<'_>) -> bool {
        if !self.shared.port.is_endpoint() {
            return false;
        }
        let command = || lookup(args[0])?.resolve(args).ok();
        let is_early =
            self.view.is_none() && self.shared.node().is_some() && command().is_some_and(needs_cluster);
        is_early || self.fails_health_check() && command().and_then(proxy_role) == Some(ProxyRole::Ping)
    }

    /// Load balancers check the endpoint with PING on a new connection, possibly after AUTH. It must fail
    /// on a server that reaches no leader. One dead shard must not take all endpoints out of service.
    fn fails_health_check(&self) -> bool {
        let client = &self.client;
        let reaches_leader = |view: &View| {
            let shards = view.topology.shards.iter().filter(|shard| !view.is_leaderless(shard.id));
            let mut leaders = shards.filter_map(|shard| view.leader(shard));
            leaders.any(|leader| !view.outage.servers.contains(&leader.server))
        };
        client.meters.commands.load(Ordering::Relaxed) <= 1
            && self.pipeline.is_empty()
            && self.shared.node().is_some()
            && !(client.uses_base_port.is_on() || client.is_subscriber())
            && !self.view.as_deref().map_or(self.session.checks_slots, reaches_leader)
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

    /// Adapts to the cluster's mode and level, which may have been unknown when the client connected.
    pub(super) fn follow_cluster(&mut self) {
        let Some(view) = &self.view else {
            self.session.checks_slots = context(&self.shared, &self.replica).mode() == Mode::Cluster;
            return;
        };
        self.session.checks_slots = view.topology.mode == Mode::Cluster;
        // The next connection of this client will be relayed.
        self.read_closed |= !self.session.checks_slots
            && !view.topology.level.supports(Feature::Sessions)
            && !self.client.is_remote.is_on();
    }

    /// The view, if this is a cluster client on a base port without a replica.
    pub(super) fn base_port_view(&self) -> Option<&View> {
        self.view.as_deref().filter(|_| self.session.is_at_base_port())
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
    pub(super) fn rejected_in_transaction(&mut self, command: &Command, args: Args<'_>) -> Option<Error> {
        if !self.session.checks_slots || self.session.is_at_base_port() {
            return None;
        }
        if crosses_slots(command, args, true) {
            return Some(CROSS_SLOT);
        }
        check_queued(&*self.router()?.routes()?, command, args).err()
    }

    /// Whether EXEC has to wait for the earlier replies, because its transaction cannot join the open round.
    pub(super) fn waits_for_round(&mut self, command: &Command) -> bool {
        self.shared.port.is_endpoint()
            && command.flags.has(Flags::RUNS_TRANSACTION)
            && !(self.batch_takes_replies() && self.round_takes(command, self.options()))
    }

    /// Runs the transaction of an EXEC. `watched_on` has the shards that answered its WATCH commands.
    pub(super) async fn run_transaction(&mut self, mut prepared: Box<Prepared>, watched_on: &[ShardId]) {
        if prepared.is_pending() && !Box::pin(prepared.await_replies(&mut self.out)).await {
            return;
        }
        // With CLIENT REPLY in the transaction, the outcome decides whether the client gets the reply.
        let muted =
            self.session.is_muted() && self.session.checkpoint.as_ref().is_none_or(|before| before.muted);
        let options = BatchOptions {
            protocol: prepared.protocol,
            muted,
            is_audited: prepared.is_audited,
            ..self.options()
        };
        let transaction = prepared.into_transaction();
        let (command, args) = transaction.command();
        if !self.shared.port.is_endpoint() {
            return self.run_command(command, &args, options).await;
        }
        self.uses += 1;
        if self.push_to_round(command, options, |round| {
            round.push_transaction(&transaction, options.db, watched_on)
        }) {
            self.close_batch().await;
        }
    }
}
