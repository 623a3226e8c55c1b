//! The open replicas on this server: those of shards, and that of the meta group.

use crate::shard::Shard;
use crate::shard::load_progress::LoadProgress;
use kvorum_cluster::{Moves, ServerId, ShardId};
use kvorum_raft::Group;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// The open replicas on this server.
#[derive(Default)]
pub(crate) struct Shards {
    open: watch::Sender<BTreeMap<ShardId, Shard>>,
    /// The replicas that are not open yet, because they load their snapshots and logs.
    opening: Mutex<BTreeMap<ShardId, Arc<LoadProgress>>>,
    meta: Mutex<Option<Group>>,
}

impl Shards {
    /// This server's replica of a shard, if it has one.
    pub(crate) fn get(&self, id: ShardId) -> Option<Shard> {
        self.open.borrow().get(&id).cloned()
    }

    /// The shards that have a replica on this server.
    pub(crate) fn all(&self) -> Vec<Shard> {
        self.open.borrow().values().cloned().collect()
    }

    /// The same, by their numbers.
    pub(crate) fn by_id(&self) -> BTreeMap<ShardId, Shard> {
        self.open.borrow().clone()
    }

    /// The shards that this server leads and serves.
    pub(crate) fn led(&self) -> Vec<Shard> {
        self.open.borrow().values().filter(|shard| shard.serves()).cloned().collect()
    }

    /// Bytes that the data of each replica take, without staged keys. Slots that a target has activated do not
    /// count for a replica of the source that has yet to apply their release.
    pub(crate) fn sizes(&self, moves: Option<&Moves>) -> BTreeMap<ShardId, u64> {
        let open = self.open.borrow();
        let mut sizes: BTreeMap<_, _> = open
            .iter()
            .map(|(id, shard)| (*id, (shard.handovers().ended(), shard.0.replica.memory.committed_bytes())))
            .collect();
        let recent = moves.into_iter().flat_map(|moves| {
            let ended = moves.ended.iter().map(|it| (it.id, &it.transfer));
            ended.chain(moves.queue.iter().map(|it| (it.id, &it.transfer)))
        });
        for (id, transfer) in recent {
            if let Some((_, bytes)) = sizes.get_mut(&transfer.source).filter(|(ended, _)| *ended < id)
                && let Some(target) = open.get(&transfer.target)
            {
                *bytes = bytes.saturating_sub(target.handovers().arrived_by(id));
            }
        }
        sizes.into_iter().map(|(id, (_, bytes))| (id, bytes)).collect()
    }

    /// Bytes of each replica that no policy may evict.
    pub(crate) fn protected(&self) -> BTreeMap<ShardId, u64> {
        self.open.borrow().iter().map(|(id, shard)| (*id, shard.0.replica.memory.protected_bytes())).collect()
    }

    /// Bytes of the staged keys of each replica that has any.
    pub(crate) fn staged(&self) -> BTreeMap<ShardId, u64> {
        let open = self.open.borrow();
        open.iter().map(|(id, shard)| (*id, shard.staged_bytes())).filter(|(_, bytes)| *bytes > 0).collect()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<ShardId, Shard>> {
        self.open.subscribe()
    }

    /// Lists a replica as loading, or ends that with `None`.
    pub(crate) fn set_opening(&self, id: ShardId, progress: Option<Arc<LoadProgress>>) {
        let mut opening = self.opening.lock();
        match progress {
            Some(progress) => opening.insert(id, progress),
            None => opening.remove(&id),
        };
    }

    /// The replicas that have found a snapshot and are not open yet, with its size.
    pub(crate) fn opening_bytes(&self) -> Vec<(ShardId, u64)> {
        let opening = self.opening.lock();
        opening
            .iter()
            .map(|(id, progress)| (*id, progress.total_bytes()))
            .filter(|(_, bytes)| *bytes > 0)
            .collect()
    }

    /// The percentage that each loading replica has read, be it of its own snapshot or of its leader's.
    pub(crate) fn loading(&self) -> BTreeMap<ShardId, u8> {
        let installing = self.all().into_iter().filter(Shard::is_loading);
        let mut loading: BTreeMap<_, _> =
            installing.map(|shard| (shard.id(), shard.loaded_percent())).collect();
        let opening = self.opening.lock();
        let with_snapshot = opening.iter().filter(|(_, progress)| progress.total_bytes() > 0);
        loading.extend(with_snapshot.map(|(id, progress)| (*id, progress.percent())));
        loading
    }

    pub(crate) fn insert(&self, shard: Shard) {
        self.open.send_modify(|open| _ = open.insert(shard.id(), shard));
    }

    pub(crate) fn remove(&self, id: ShardId) {
        self.open.send_modify(|open| _ = open.remove(&id));
    }

    /// This server's replica of the meta group; `None` until the server belongs to a cluster.
    pub(crate) fn meta_group(&self) -> Option<Group> {
        self.meta.lock().clone()
    }

    /// The voters of the meta group; during a change, the old and the new ones.
    pub(crate) fn meta_voters(&self) -> BTreeSet<ServerId> {
        let Some(group) = self.meta_group() else { return BTreeSet::new() };
        group.status().borrow().voters.iter().copied().map(ServerId).collect()
    }

    pub(crate) fn set_meta_group(&self, group: Group) {
        *self.meta.lock() = Some(group);
    }
}
