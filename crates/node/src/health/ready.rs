//! Whether a server is ready, for load balancers, and for rolling restarts that wait before they stop the next server.

use crate::local::shards::Shards;
use crate::local::views::Views;
use crate::local::{LocalServer, REMOVED};
use crate::shard::Shard;
use kvorum_raft::wal::Wal;

/// A replica is not ready while it has more committed entries than this still to apply.
const LAG_ENTRIES: u64 = 1024;

/// Why this server is not ready; empty when it is ready. A ready server belongs to a cluster. Each of its replicas
/// whose shard has slots is open, knows its leader and has applied nearly all committed entries.
pub(crate) fn unready(local: &LocalServer, wal: &Wal, views: &Views, shards: &Shards) -> Vec<String> {
    if let Some(reason) = wal.failure() {
        return vec![format!("the log failed: {reason}")];
    }
    if local.is_removed() {
        return vec![REMOVED.to_owned()];
    }
    let (Some(me), Some(view)) = (local.identity().server_id, views.current()) else {
        return vec!["the server belongs to no cluster".to_owned()];
    };
    let shards = shards.by_id();
    let mut reasons = Vec::new();
    // A new shard elects its first leader on all its servers at once, and no client waits for that.
    for spec in view.topology.shards.iter().filter(|shard| !shard.slots.is_empty()) {
        let Some(replica) = spec.replicas.iter().find(|replica| replica.server == me) else { continue };
        let why = match shards.get(&spec.id).filter(|shard| shard.replica() == replica.id) {
            Some(shard) => shard.unready().or_else(|| {
                let is_lost = view.is_leaderless(spec.id);
                is_lost.then(|| "no majority of its replicas follows a leader".to_owned())
            }),
            None => Some("its replica is not open".to_owned()),
        };
        reasons.extend(why.map(|why| format!("shard {}: {why}", spec.id.0)));
    }
    reasons
}

impl Shard {
    /// Why this replica is not ready, if it is not.
    fn unready(&self) -> Option<String> {
        let status = self.status();
        if let Some(reason) = self.wrong().or_else(|| status.failed.clone()) {
            return Some(format!("its replica has stopped: {reason}"));
        }
        if status.leader.is_none() {
            return Some("no leader is known".to_owned());
        }
        if !status.voters.contains(&self.replica().0) {
            return Some("its replica is not a voter yet".to_owned());
        }
        if !status.recovered || !self.is_configured() {
            return Some("its replica has not applied its log yet".to_owned());
        }
        let lag = status.committed.saturating_sub(status.applied);
        if lag > LAG_ENTRIES {
            return Some(format!("its replica lags by {lag} entries"));
        }
        if self.lost_majority() {
            return Some("its replica leads and does not hear a majority".to_owned());
        }
        let leads = status.leader == Some(self.replica().0);
        if !leads && self.is_stale() {
            return Some("its replica has not heard its leader for too long".to_owned());
        }
        None
    }
}
