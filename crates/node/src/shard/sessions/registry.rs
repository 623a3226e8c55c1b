//! Keeps a replica's session handles, reply cache and memory reservation in step with its state machine.

use super::{ReplyCache, ReplyCaches};
use kvorum_cluster::Sessions;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_replica::Closure;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The unreplicated session state of a replica. It is updated under the shard's lock.
pub(crate) struct LocalSessions {
    pub(crate) replies: ReplyCache,
    known: Mutex<Known>,
}

struct Known {
    /// The open sessions that were opened on this replica.
    open: BTreeMap<u64, Arc<Closure>>,
    /// The sessions whose deletion has been proposed since the last revision.
    forgetting: BTreeSet<u64>,
    revision: Option<u64>,
    table_memory: Reservation,
}

impl LocalSessions {
    pub(crate) fn new(pool: &MemoryPool, reply_caches: &Arc<ReplyCaches>) -> LocalSessions {
        let table_memory = pool.reservation(MemoryUse::Sessions);
        let known =
            Known { open: BTreeMap::new(), forgetting: BTreeSet::new(), revision: None, table_memory };
        LocalSessions { replies: reply_caches.add(), known: Mutex::new(known) }
    }

    /// Number of open sessions, on the leader.
    pub(super) fn open_count(&self) -> usize {
        self.known.lock().open.len()
    }

    /// The signal for an open session.
    pub(super) fn register(&self, id: u64) -> Arc<Closure> {
        Arc::clone(self.known.lock().open.entry(id).or_default())
    }

    /// Returns false for a repeated request, so that a link cannot flood the proposer.
    pub(super) fn begin_forgetting(&self, id: u64) -> bool {
        self.known.lock().forgetting.insert(id)
    }

    /// Follows an applied entry or an installed snapshot.
    pub(crate) fn update(&self, sessions: &Sessions) {
        let mut known = self.known.lock();
        known.table_memory.set(sessions.memory_bytes());
        if known.revision.replace(sessions.revision()) != Some(sessions.revision()) {
            for (_, closure) in known.open.extract_if(.., |id, _| !sessions.is_open(*id)) {
                closure.set();
            }
            known.forgetting.clear();
            self.replies.retain(|id| sessions.contains(id));
        }
        if !sessions.is_empty() {
            self.replies.enforce_limit();
        }
    }

    /// The state machine was dropped. Cached replies stay valid for the snapshot that replaces it.
    pub(crate) fn unload(&self) {
        let mut known = self.known.lock();
        known.revision = None;
        for closure in std::mem::take(&mut known.open).into_values() {
            closure.set();
        }
    }
}
