//! Transfers leaderships to balance them. While servers are missing, a server that leads too many shards transfers some
//! of them. Once the cluster has been healthy for a while, leaderships return to the preferred leaders, one after the
//! other.
//!
//! Every server checks its own view of the cluster. The leader of a shard that should move ([`View::surplus`],
//! [`View::out_of_place`]) transfers the leadership, as an operator would.
//!
//! Each change of a leader restarts the waiting time before the next return to a preferred leader. So there is about
//! one such transfer at a time in the cluster. Two servers with different views may each transfer one at the same time,
//! which does no harm.
//!
//! In standalone mode a return only disturbs clients, so by default only a new preference causes a transfer.
//!
//! No leadership moves while a shard elects a leader. No leadership moves to a replica that lags, whose server has only
//! just returned, whose disk is full, or that could not replicate when it led last. This module does not choose the
//! preferred leaders.

use crate::leadership::timeline::Failovers;
use crate::leadership::transfer::{LeaderTransfers, TransferReason};
use crate::local::LocalServer;
use crate::local::capacity::Resources;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{Mode, Replica, ReplicaId, ServerId, ShardId, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// Interval of the checks.
const TURN: Duration = Duration::from_millis(500);

/// A member that lacks more entries than this lags. Under load, some entries are always in flight.
const LAG_ENTRIES: u64 = 128;

/// While servers are missing, leaderships move only when all leaders have led for this long.
const STABLE: Duration = Duration::from_secs(1);

/// A replica that could not replicate as leader is given no leadership for this long.
const STALLED: Duration = Duration::from_secs(600);

/// The job that balances leaderships.
pub(crate) struct LeaderBalance {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) transfers: Arc<LeaderTransfers>,
    pub(crate) failovers: Arc<Failovers>,
}

impl LeaderBalance {
    /// Transfers leaderships until the server stops. Returns at once when balancing is turned off.
    pub(crate) async fn run(self, me: ServerId) {
        let Some(calm) = self.local.config().leader_balance else { return };
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut seen: Option<Arc<View>> = None;
        let mut since = self.local.now();
        // When each server was last found missing.
        let mut missing: BTreeMap<ServerId, Duration> = BTreeMap::new();
        let mut preference = Preference::default();
        loop {
            turn.tick().await;
            let Some(view) = self.views.current() else { continue };
            let now = self.local.now();
            if let (Mode::Standalone, [shard]) = (view.topology.mode, &view.topology.shards[..])
                && !self.local.config().balances_standalone
                && !preference.is_pending(shard.replicas[0].id, view.leader(shard).map(|leader| leader.id))
            {
                continue;
            }
            let others = view.topology.servers.values().filter(|server| server.id != me);
            let gone = others.filter(|server| !server.up || !self.peers.heard_within(server.id, DOWN_AFTER));
            missing.extend(gone.map(|server| (server.id, now)));
            missing.retain(|_, last| now.saturating_sub(*last) < calm);
            self.share_leaderships(me, &missing.keys().copied().collect()).await;
            let news = seen.as_ref().is_none_or(|seen| **seen != *view);
            if news || !self.all_are_well(&view) {
                (seen, since) = (Some(view), self.local.now());
                continue;
            }
            if self.local.now().saturating_sub(since) < calm {
                continue;
            }
            let Some((placed, preferred)) = view.out_of_place() else { continue };
            let Some(shard) = self.shards.get(placed.id).filter(Shard::serves_for_sure) else { continue };
            if shard.lags_behind() || !shard.is_fit(preferred) {
                continue;
            }
            if self.move_leadership(&shard, preferred.id).await {
                info!(
                    shard = shard.id().0,
                    to = preferred.id.0,
                    "leadership returned to the preferred leader"
                );
            }
            since = self.local.now();
        }
    }

    /// Transfers the surplus leaderships of this server while other servers are missing, one after the other.
    async fn share_leaderships(&self, me: ServerId, missing: &BTreeSet<ServerId>) {
        let Some(view) = self.views.current() else { return };
        let is_stable = |shard: ShardId| view.is_leaderless(shard) || self.failovers.led_for(shard) >= STABLE;
        if !view.topology.shards.iter().all(|shard| is_stable(shard.id)) {
            return;
        }
        let is_fit = |placed: &kvorum_cluster::Shard, to: &Replica| {
            let shard = self.shards.get(placed.id).filter(Shard::serves_for_sure);
            shard.is_some_and(|shard| shard.is_fit(to))
                && self.peers.is_present(to.server)
                && !self.resources.has_full_disk(to.server)
        };
        while let Some(view) = self.views.current() {
            let Some((placed, to)) = view.surplus(me, missing, is_fit) else { return };
            let Some(shard) = self.shards.get(placed.id) else { return };
            if !self.move_leadership(&shard, to.id).await {
                return;
            }
            info!(
                shard = placed.id.0,
                to = to.id.0,
                "leadership transferred to a server that leads fewer shards"
            );
            let is_known = |view: &Option<Arc<View>>| {
                let leader =
                    view.as_ref().and_then(|view| view.leader_of(shard.replica()).map(|leader| leader.id));
                leader.is_some_and(|leader| leader != shard.replica())
            };
            let mut views = self.views.subscribe();
            if tokio::time::timeout(TURN, views.wait_for(is_known)).await.is_err() {
                return;
            }
        }
    }

    /// Whether every server with replicas was heard lately and has room on its disk.
    fn all_are_well(&self, view: &View) -> bool {
        let me = self.local.identity().server_id;
        let is_heard = |server| Some(server) == me || self.peers.is_present(server);
        let mut replicas = view.topology.all_replicas();
        replicas.all(|(_, replica)| is_heard(replica.server) && !self.resources.has_full_disk(replica.server))
    }

    async fn move_leadership(&self, shard: &Shard, to: ReplicaId) -> bool {
        self.transfers.record_transfer(shard.id(), TransferReason::Balance);
        let moved = shard.transfer_leader(to.0).await;
        if let Err(error) = &moved {
            warn!(shard = shard.id().0, to = to.0, %error, "cannot rebalance leadership");
        }
        moved.is_ok()
    }
}

/// Detects that a shard was given another preferred leader, which has not led since.
#[derive(Default)]
struct Preference {
    last: Option<ReplicaId>,
    is_pending: bool,
}

impl Preference {
    fn is_pending(&mut self, preferred: ReplicaId, leader: Option<ReplicaId>) -> bool {
        let has_changed = self.last.replace(preferred).is_some_and(|last| last != preferred);
        self.is_pending = (self.is_pending || has_changed) && leader != Some(preferred);
        self.is_pending
    }
}

impl Shard {
    /// On the leader: whether a member lacks more entries than are usually in flight.
    fn lags_behind(&self) -> bool {
        let status = self.status();
        let mut others = status.members.keys().filter(|replica| **replica != self.replica().0);
        others.any(|replica| self.lag_of(*replica) > LAG_ENTRIES)
    }

    /// On the leader: whether another replica is fit to lead.
    fn is_fit(&self, replica: &Replica) -> bool {
        let stalled = self.group().since_gave_way(replica.id.0).is_some_and(|ago| ago < STALLED);
        !stalled && self.lag_of(replica.id.0) <= LAG_ENTRIES
    }

    /// On the leader: how many entries a member lacks.
    fn lag_of(&self, replica: u64) -> u64 {
        let status = self.status();
        status.last.saturating_sub(status.matched.get(&replica).copied().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_preference_moves_the_leadership_once_and_a_failover_never() {
        let mut preference = Preference::default();
        let history =
            [(1, 1, false), (1, 2, false), (3, 2, true), (3, 1, true), (3, 3, false), (3, 2, false)];
        for (preferred, leader, moves) in history {
            assert_eq!(preference.is_pending(ReplicaId(preferred), Some(ReplicaId(leader))), moves);
        }
    }
}
