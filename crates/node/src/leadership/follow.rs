//! Follows the Raft status of each replica on this server: publishes the shard's leader in the view, and requests a new
//! replica for one that has failed.

use crate::data_dir::layout::DIVERGED;
use crate::local::LocalServer;
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::meta::replacements::Replacements;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::ReplicaId;
use std::sync::Arc;
use std::time::Duration;
use tracing::error;

/// The job that follows the leader of a shard. Each open replica has one task.
pub(crate) struct LeaderFollower {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) replacements: Arc<Replacements>,
}

impl LeaderFollower {
    /// Keeps the view up to date about the leader of a shard that has a replica here.
    pub(crate) async fn run(self: Arc<Self>, shard: Shard) {
        let views = &self.views;
        let mut statuses = shard.group().status();
        // The last terms in which this replica was elected, and began to serve.
        let (mut elected, mut serving) = (0, 0);
        loop {
            let status = statuses.borrow_and_update().clone();
            let me = shard.replica();
            shard.follow_clocks(&status);
            if let Some(reason) = &status.failed {
                // The other replicas elect a leader without this one and announce it. A replica that was closed on purpose has not failed.
                let here = self.shards.get(shard.id()).is_some_and(|here| here.replica() == me);
                if here && !self.lifecycle.is_ending() {
                    error!(shard = shard.id().0, replica = me.0, reason, "replica stopped permanently");
                    // A new replica would stop at the same entry.
                    if !shard.has_refused() && self.keep_diverged(&shard).await {
                        self.replacements.request_replacement(&shard, reason.clone());
                    }
                }
                return;
            }
            match status.leader {
                // A leader is announced only when it can serve.
                Some(leader) if leader == me.0 => {
                    if std::mem::replace(&mut elected, status.term) < status.term {
                        shard.notify_of_promotion(status.term);
                    }
                    shard.wake_proposer();
                    if shard.serves() {
                        views.learn_leader(shard.id(), status.term, me);
                        if std::mem::replace(&mut serving, status.term) < status.term {
                            shard.notify_of_promotion(status.term);
                        }
                    } else {
                        views.learn_vacancy(shard.id(), status.term);
                        // Raft's status does not change when the shard is configured or the clock is set, so check again soon.
                        tokio::time::sleep(Duration::from_millis(2)).await;
                        continue;
                    }
                }
                // Another one is named when its first entry is committed, or when it announces itself. It has prepared its clients by then.
                Some(leader) if shard.has_entered(status.term) => {
                    views.learn_leader(shard.id(), status.term, ReplicaId(leader));
                }
                _ => views.learn_vacancy(shard.id(), status.term),
            }
            if statuses.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps a copy of a stopped replica that has acknowledged writes which its group lacks. Returns whether the replica may be replaced.
    async fn keep_diverged(&self, shard: &Shard) -> bool {
        if !shard.has_diverged() {
            return true;
        }
        let dir = self.local.config().dir.join(DIVERGED);
        let (kept, shard, dir) =
            (shard.group().copy_to(dir.join("snapshots")).await, shard.id().0, dir.display());
        match &kept {
            Ok(()) => {
                error!(shard, %dir, "this replica has acknowledged writes that its shard lacks; keeping a copy for `kvorum \
                     cluster recover`")
            }
            Err(error) => {
                error!(shard, %error, "this replica has acknowledged writes that its shard lacks; it is not replaced")
            }
        }
        kept.is_ok()
    }
}
