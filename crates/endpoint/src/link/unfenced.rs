//! Remembers the slots of writes that have timed out, until the next session has fenced them.
//!
//! Such a write may still run. The link itself sends nothing before the fence, but a cross-slot request reaches the
//! same slots through the coordinator's link, and a write to the coordinator reaches those of other links.

use crate::ShardBatch;
use kvorum_cluster::SlotSet;
use std::collections::BTreeMap;

/// By client ID, and whether the write was for the coordinator. Only the batches of one session can enter it.
#[derive(Debug, Default)]
pub(super) struct UnfencedWrites(BTreeMap<(u64, bool), SlotSet>);

impl UnfencedWrites {
    #[cold]
    pub(super) fn add(&mut self, write: &ShardBatch, packed: &[u8]) {
        let slots = self.0.entry((write.options.caller.id, write.options.scope.is_cluster())).or_default();
        *slots = slots.with(&write.named_slots(packed));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a batch on another link could overtake a write of its own client.
    pub(super) fn precede(&self, batch: &ShardBatch) -> bool {
        let of_client = |is_coordinated| self.0.get(&(batch.options.caller.id, is_coordinated));
        let direct = of_client(false).filter(|_| batch.options.scope.is_cluster());
        direct
            .into_iter()
            .chain(of_client(true))
            .any(|slots| !slots.within(&batch.named_slots(&batch.packed)).is_empty())
    }
}
