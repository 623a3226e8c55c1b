//! The first phase of a graceful shutdown: the server hands off its leaderships and redirects its clients.
//!
//! Contract: while it drains, the server is not ready, no server offers it to clients, and none transfers a
//! leadership to it. It still votes and replicates. It may even win an election, because it can be the only
//! electable replica; then it hands that leadership off, too.

use super::Node;
use crate::local::views::Views;
use futures::future::{BoxFuture, join_all};
use kvorum_cluster::{ReplicaId, ServerId, View};
use std::time::Duration;
use tokio::time::Instant;
use tracing::debug;

const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Longest wait for an election. Clients that are still held when their port closes get `CLUSTERDOWN`.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// After this time the other servers have answered, so a longer wait is worth a warning.
const POLL_TIME: Duration = Duration::from_secs(1);

impl Node {
    /// Keeps serving for up to `limit`, while an exit would cost a shard or the meta group its majority.
    pub async fn await_safe_exit(&self, limit: Duration) {
        let Some(me) = self.server().server_id.filter(|_| !limit.is_zero()) else { return };
        self.0.peers.exit_poll.open();
        let began = Instant::now();
        let mut has_warned = false;
        while self.is_needed(me) {
            if began.elapsed() >= limit {
                return tracing::warn!(
                    "shutdown-quorum-wait has passed; stopping although a majority needs this server"
                );
            }
            if began.elapsed() >= POLL_TIME && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    ?limit,
                    "delaying the shutdown, because a majority needs this server; signal again to stop now"
                );
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_needed(&self, me: ServerId) -> bool {
        let shards = self.0.shards.all();
        let mut groups = shards.iter().map(|shard| shard.group().clone()).chain(self.0.shards.meta_group());
        groups.any(|group| {
            let status = group.status().borrow().clone();
            status.failed.is_none()
                && group.voter_sets().iter().any(|voters| {
                    let servers =
                        voters.iter().filter_map(|voter| Some(ServerId(status.members.get(voter)?.server)));
                    let present = Vec::from_iter(
                        servers.clone().filter(|it| *it != me && self.0.peers.is_present(*it)),
                    );
                    servers.clone().any(|server| server == me)
                        && self.0.peers.exit_poll.is_needed(me, voters.len(), &present, self.0.local.now())
                })
        })
    }

    /// Announces the shutdown and transfers all leaderships. Then waits for up to `period`, as long as the
    /// server `has_clients` and other servers can serve them. [`Node::cancel_drain`] undoes the announcement.
    pub fn drain<'a>(
        &'a self,
        period: Duration,
        has_clients: &'a (dyn Fn() -> bool + Sync),
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(me) = self.server().server_id else { return };
            self.0.views.learn_stopping(me, true);
            self.transfer_leadership().await;
            tokio::select! {
                biased;
                () = await_redirection(&self.0.views, me, period, has_clients) => {}
                () = self.shed_leaderships(me) => {}
            }
        })
    }

    /// Returns to normal service after a cancelled shutdown.
    pub fn cancel_drain(&self) {
        if let Some(me) = self.server().server_id {
            self.0.views.learn_stopping(me, false);
        }
    }

    /// Transfers every leadership that this server has or wins, until the future is dropped.
    async fn shed_leaderships(&self, me: ServerId) {
        let transfers = &self.0.transfers;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let mut shards = self.0.shards.led();
            shards.retain(|shard| transfers.transfer_target(&shard.status(), shard.replica()).is_some());
            join_all(shards.iter().map(|shard| transfers.transfer_shard(shard))).await;

            let Some(meta) = self.0.shards.meta_group() else { continue };
            let status = meta.status().borrow().clone();
            if status.leader == Some(me.0)
                && let Some(target) = transfers.transfer_target(&status, ReplicaId(me.0))
                && let Err(error) = meta.transfer_leader(target).await
            {
                debug!(target, %error, "cannot transfer the leadership of the meta group");
            }
        }
    }
}

/// Waits until clients have had `period` to follow redirections, and no client is held for an election.
async fn await_redirection(
    views: &Views,
    me: ServerId,
    period: Duration,
    has_clients: &(dyn Fn() -> bool + Sync),
) {
    let began = Instant::now();
    while has_clients() && views.current().is_some_and(|view| began.elapsed() < drain_time(&view, me, period))
    {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// How long draining is useful. It is useless if no shard survives, as when a whole cluster stops.
fn drain_time(view: &View, me: ServerId, period: Duration) -> Duration {
    let surviving = view.topology.shards.iter().filter(|shard| view.keeps_majority(shard));
    let times = surviving.map(|shard| match view.leader(shard) {
        Some(leader) if leader.server != me => period,
        _ => period.saturating_add(ELECTION_WAIT),
    });
    times.max().unwrap_or_default()
}
