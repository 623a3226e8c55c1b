//! Applies the round parts of an entry. The `Run` of a part is a batch of its session, and is applied as one.

use super::{PartId, PartName, PreparedPart, RoundPart, RoundState};
use crate::{Mode, ShardMachine, SplitMix64};
use kvorum_keyspace::Slot;

impl ShardMachine {
    /// The prepared parts, and the queues of the coordinator.
    pub fn rounds(&self) -> &RoundState {
        &self.rounds
    }

    pub(in crate::shard) fn apply_round_part(&mut self, index: u64, seed: u64, step: RoundPart<'_>) {
        let Some(group) = self.configured().filter(|is| is.mode == Mode::Cluster).map(|is| is.group) else {
            return;
        };
        match step {
            // An open session proves that the shard still owns the slots of the batch.
            RoundPart::Prepare { tag, .. } if self.sessions.admit(tag).is_err() => {}
            RoundPart::Prepare { .. } => {
                let last = self.rounds.prepared.last().map(|part| part.id);
                let in_entry = last.filter(|last| (last.group, last.index) == (group, index));
                let position = in_entry.map_or(0, |last| last.position + 1);
                let salt = SplitMix64::new(seed ^ u64::from(position)).draw() as u32;
                self.rounds.prepared.extend(PreparedPart::of(PartId { group, index, position, salt }, step));
            }
            RoundPart::Drop(id) => self.rounds.prepared.retain(|part| part.id != id),
            RoundPart::Decide { version, parts } => self.decide(version, &parts),
            RoundPart::Fence(PartName { shard, id }) => {
                let fence = self.rounds.fences.entry((shard, id.group)).or_insert(id);
                *fence = id.max(*fence);
            }
            RoundPart::Forget(PartName { shard, id }) => {
                let Some(queue) = self.rounds.queues.get_mut(&shard) else { return };
                if let Some(position) = queue.parts.iter().position(|queued| *queued == id) {
                    queue.parts.drain(..=position);
                }
                if queue.parts.is_empty() {
                    self.rounds.queues.remove(&shard);
                }
            }
        }
    }

    fn decide(&mut self, version: u64, parts: &[PartName]) {
        let is_fenced = parts.iter().any(|name| self.rounds.is_fenced(*name));
        #[cfg(feature = "bugs")]
        let is_fenced = is_fenced && !kvorum_bugs::has(kvorum_bugs::Bug::DecideIgnoresFence);
        // Split writes run even on a demoted shard, so a later decision could be missing on the standby.
        if is_fenced || !self.owns(Slot::FIRST) || self.keyspace.check_writable().is_err() {
            return;
        }
        for name in parts {
            let queue = self.rounds.queues.entry(name.shard).or_default();
            queue.version = queue.version.max(version);
            queue.parts.push(name.id);
        }
    }
}
