//! Routes the commands on data of a connection by its [`Reach`]: in batches to the replica of its port, or in rounds
//! to all shards.

mod cluster;
mod replica;

use super::*;
use crate::client::Profile;
use crate::command::role::reach::Reach;
use kvorum_cluster::ShardId;
use kvorum_keyspace::Slot;
use kvorum_keyspace::command::transaction::Transaction;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Takes the server's current view, and adapts to the leader and mode that it shows.
    pub(super) fn refresh_view(&mut self) {
        self.view = self.replica.as_deref().map(Backend::view);
        let Reach::Cluster { is_sharded, .. } = &mut self.session.reach else { return self.record_leader() };
        *is_sharded = match &self.view {
            Some(view) => view.topology.mode == Mode::Cluster,
            None => context(&self.shared, &self.replica).mode() == Mode::Cluster,
        };
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.session.reach.checks_slots()
            || self.view.as_ref().is_some_and(|view| view.topology.mode == Mode::Cluster)
    }

    /// Where a command on data would run now; `None` without a cluster.
    #[inline(always)]
    pub(super) fn decide(
        &self,
        command: &Command,
        args: Args<'_>,
        options: BatchOptions,
    ) -> Option<Decision> {
        Some(match &self.session.reach {
            Reach::Replica(leadership) => {
                let replica = self.replica.as_ref()?.id();
                let expected = replica::expected_role(leadership, options);
                let view = self.view.as_ref()?;
                let addressing = self.session.addressing;
                match options.db {
                    0 => route::decide(view, replica, command, args, expected, addressing),
                    db => route::decide_in_database(view, (replica, db), command, args, expected, addressing),
                }
            }
            Reach::Cluster { is_sharded: true, via_base_port: true } => {
                self.decide_at_seed_node(command, args)
            }
            Reach::Cluster { .. } => Decision::Run(Destination::Forward),
        })
    }

    /// Whether a forwarded command travels over a link, and not by the `Forward` RPC.
    pub(super) fn uses_links(&mut self, options: BatchOptions) -> bool {
        let Reach::Replica(leadership) = &self.session.reach else { return true };
        // A follower has to apply a forwarded SCRIPT LOAD before it replies, which only the RPC provides.
        replica::expected_role(leadership, options) == ExpectedRole::Leader && self.router().is_some()
    }

    /// Sends a transaction on its way. `watched_on` has the shards that answered WATCH for each slot.
    pub(super) async fn route_transaction(
        &mut self,
        transaction: &Transaction,
        options: BatchOptions,
        watched_on: &[(Slot, ShardId)],
    ) {
        let (command, args) = transaction.command();
        if self.session.reach.is_replica() {
            return self.run_command(command, &args, options).await;
        }
        self.uses += 1;
        if self.push_to_round(command, options, |round| {
            round.push_transaction(transaction, options.db, watched_on)
        }) {
            self.close_batch().await;
        }
    }

    /// Whether EXEC has to wait for the earlier replies, because its transaction cannot join or begin a round.
    pub(super) fn waits_for_round(&mut self, command: &Command) -> bool {
        command.flags.has(Flags::RUNS_TRANSACTION)
            && !self.session.reach.is_replica()
            && !self.later_round_takes(command)
            && !(self.batch_takes_replies() && self.round_takes(command, self.options()))
    }

    /// Whether a server command may wait inside the open round, so that later commands can still join that.
    pub(super) fn may_wait_in_round(&self, command: &Command, timing: Timing) -> bool {
        timing == Timing::Observing || command.flags.has(Flags::PUBLISHES) && !self.session.reach.is_replica()
    }

    /// Looks at the client's library, for an adaptation that only endpoints and proxies make.
    pub(super) fn with_endpoint_profile<T>(&self, look: impl FnOnce(&Profile) -> T) -> Option<T> {
        self.shared.port.role.is_endpoint().then(|| self.client.with_profile(look))
    }
}
