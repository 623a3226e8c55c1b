//! What a connection that reaches all shards decides differently from one to a data port.
//!
//! In cluster mode, a base port without a replica also leads here. Its clients are cluster clients, so it acts
//! as the first shard's leader and redirects the keys of other shards.

use super::*;
use crate::adaptations::is_tie_breaker_read;
use kvorum_cluster::ShardId;
use kvorum_endpoint::round::{CROSS_SLOT, check_queued, crosses_slots};
use kvorum_keyspace::Error;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether a request reads the tie-breaker of an endpoint that has one.
    #[inline]
    pub(in crate::connection) fn reads_tie_breaker(&self, args: Args<'_>, db: u16) -> bool {
        is_tie_breaker_read(db, args)
            && matches!(self.session.reach, Reach::Cluster { via_base_port: false, .. })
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
        let view = self.replica.as_ref().filter(|_| !self.shared.port.server.is_replaced.is_on())?.view();
        let address = tie_breaker.answer(self.client.id, arrived, &view)?.to_string();
        Some(format!("${}\r\n{address}\r\n", address.len()).into_bytes())
    }

    /// The view, if this is a cluster client on a base port without a replica.
    fn base_port_view(&self) -> Option<&View> {
        self.view.as_deref().filter(|_| self.session.reach.is_seed_node())
    }

    /// The one shard that runs commands without keys, if they do not concern all shards.
    pub(in crate::connection) fn keyless_shard(&self) -> Option<ShardId> {
        Some(self.base_port_view()?.topology.shards.first()?.id)
    }

    #[inline(never)]
    pub(super) fn decide_at_seed_node(&self, command: &Command, args: Args<'_>) -> Decision {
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
        if !self.session.reach.checks_slots() || self.session.reach.is_seed_node() {
            return None;
        }
        let db = self.client.db();
        if crosses_slots(command, db, args, true)
            && !self.session.reach.runs_across_slots(&self.shared.port, &self.client)
        {
            return Some(CROSS_SLOT);
        }
        check_queued(&*self.router()?.routes()?, command, db, args).err()
    }
}
