//! Requests new replicas in the place of those on this server that cannot be trusted, until the topology has them or
//! an operator dismisses the doubt.

use crate::control::{ControlError, Indefinite, Rejection};
use crate::data_dir::running::Running;
use crate::local::LocalServer;
use crate::local::views::Views;
use crate::meta::changes::MetaChanges;
use crate::peer::handles::ServerHandles;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::{ReplicaId, ServerId, ShardId};
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::warn;

/// Pause between two requests to replace the same replica.
const REQUEST_PAUSE: Duration = Duration::from_millis(500);

/// The replicas on this server that have to be replaced.
pub(crate) struct Replacements {
    local: Arc<LocalServer>,
    running: Arc<Running>,
    views: Arc<Views>,
    shards: Arc<Shards>,
    changes: Arc<MetaChanges>,
    wanted: Mutex<BTreeMap<ShardId, Request>>,
    /// Signalled when an operator has dismissed a doubt.
    trusted: Notify,
}

impl Replacements {
    pub(crate) fn new(
        handles: &ServerHandles,
        running: Arc<Running>,
        changes: Arc<MetaChanges>,
    ) -> Replacements {
        let ServerHandles { local, views, shards, .. } = handles.clone();
        Replacements {
            local,
            running,
            views,
            shards,
            changes,
            wanted: Mutex::default(),
            trusted: Notify::default(),
        }
    }

    /// Sends the requests for new replicas to the leader of the meta group until the topology has them.
    pub(crate) async fn run(self: Arc<Self>, me: ServerId) {
        let mut turn = tokio::time::interval(REQUEST_PAUSE);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            turn.tick().await;
            let Some(view) = self.views.current() else { continue };
            let wanted = self.wanted.lock().clone();
            for (id, request) in wanted {
                let named = view.topology.shard(id).and_then(|shard| shard.replica_on(me));
                let refusal = if named.is_none_or(|named| named.id > request.replica) {
                    None
                } else {
                    let ask = rpc::ReplaceRequest {
                        cluster_id: view.topology.cluster_id.clone(),
                        from_server: me.0,
                        shard: id.0.into(),
                        replica: request.replica.0,
                        why: request.why.clone(),
                    };
                    match self.changes.ask_meta(&view.topology, ask).await {
                        // The new topology will arrive soon.
                        Ok(_) => continue,
                        Err(refusal) => Some(refusal),
                    }
                };
                let mut wanted = self.wanted.lock();
                let Some(known) = wanted.get_mut(&id).filter(|known| known.replica == request.replica) else {
                    continue;
                };
                match refusal {
                    None => _ = wanted.remove(&id),
                    Some(refusal) if known.refusal.as_ref() == Some(&refusal) => {}
                    Some(refusal) => {
                        warn!(
                            shard = id.0, replica = request.replica.0, %refusal,
                            "replica not replaced yet"
                        );
                        known.refusal = Some(refusal);
                    }
                }
            }
        }
    }

    /// Requests a new replica in the place of this one, until the request succeeds. The caller has to ensure that the
    /// replica serves no clients until then.
    pub(crate) fn request_replacement(&self, shard: &Shard, why: String) {
        self.request(shard.id(), shard.replica(), why);
    }

    pub(crate) fn request(&self, shard: ShardId, replica: ReplicaId, why: String) {
        {
            let mut wanted = self.wanted.lock();
            if wanted.get(&shard).is_some_and(|known| known.replica >= replica) {
                return;
            }
            wanted.insert(shard, Request { replica, why: why.clone(), refusal: None });
        }
        warn!(shard = shard.0, replica = replica.0, why, "requesting a replacement for this replica");
    }

    /// The replicas on this server that cannot be opened.
    pub(crate) fn unopened(&self) -> Vec<Unopened> {
        let wanted = self.wanted.lock();
        let unopened = wanted.iter().filter(|(shard, request)| {
            self.shards.get(**shard).is_none_or(|open| open.replica() != request.replica)
        });
        unopened
            .map(|(&shard, Request { replica, why, refusal })| Unopened {
                shard,
                replica: *replica,
                why: match refusal {
                    None => why.clone(),
                    Some(refusal) => format!("{why}; not replaced yet: {refusal}"),
                },
            })
            .collect()
    }

    /// Dismisses the doubts about logs on this server. Their replicas are opened with the data that are left.
    pub(crate) fn trust_logs(&self, shard: Option<ShardId>, by: &str) -> Result<Vec<ShardId>, ControlError> {
        let view = self.views.current().ok_or(Rejection::NoCluster)?;
        let mut trusted = Vec::new();
        for doubtful in self.unopened() {
            let placed = view
                .topology
                .shard(doubtful.shard)
                .filter(|_| shard.is_none_or(|shard| shard == doubtful.shard));
            let Some(group) = placed.map(|placed| placed.group) else { continue };
            let tenant = self.running.tenant(group);
            if tenant.is_none_or(|tenant| tenant.replica != doubtful.replica || tenant.doubt.is_none()) {
                continue;
            }
            self.running.trust(group, by, self.local.wall_ms()).map_err(Indefinite::storage)?;
            self.wanted.lock().remove(&doubtful.shard);
            warn!(
                shard = doubtful.shard.0,
                replica = doubtful.replica.0,
                by,
                doubt = doubtful.why,
                "an operator trusts a log that may have lost acknowledged writes"
            );
            trusted.push(doubtful.shard);
        }
        if trusted.is_empty() {
            return Err(shard.map_or(Rejection::NoLogInDoubt, Rejection::ShardLogNotInDoubt).into());
        }
        self.trusted.notify_one();
        Ok(trusted)
    }

    /// Waits until an operator has dismissed a doubt.
    pub(crate) async fn log_trusted(&self) {
        self.trusted.notified().await;
    }

    /// Drops the request for a shard whose replica has left this server.
    pub(crate) fn withdraw(&self, shard: ShardId) {
        self.wanted.lock().remove(&shard);
    }
}

#[derive(Clone)]
struct Request {
    replica: ReplicaId,
    why: String,
    /// Why the last request was refused.
    refusal: Option<ControlError>,
}

/// A replica that is not opened, because its log is in doubt or data are missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Unopened {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// Why it is not opened, and why it has not been replaced yet.
    pub(crate) why: String,
}
