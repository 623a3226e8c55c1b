//! A shard's prepared parts, queues and fences, and their encoding in snapshots.

use super::{Footprint, PartId, PartName, RoundPart, RunOrder};
use crate::shard::epochs::{put_list, take_list};
use crate::shard::sessions::take_number;
use crate::{BatchTag, ShardId};
use kvorum_keyspace::argv::put_varint;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a shard knows of prepared rounds.
#[derive(Clone, Default, Debug)]
pub struct RoundState {
    /// In the order of their `Prepare`.
    pub(super) prepared: Vec<Arc<PreparedPart>>,
    /// None of them is empty.
    pub(super) queues: BTreeMap<ShardId, RunQueue>,
    /// The last fenced part of each shard and group.
    pub(super) fences: BTreeMap<(ShardId, u64), PartId>,
}

/// A batch that waits for its place in the order. The fields are those of [`RoundPart::Prepare`].
#[derive(PartialEq, Eq, Debug)]
pub struct PreparedPart {
    /// Its ID.
    pub id: PartId,
    /// The batch.
    pub tag: BatchTag,
    /// The only shard that may decide it.
    pub coordinator: ShardId,
    /// The version of a topology that has that shard.
    pub version: u64,
    /// What it uses.
    pub footprint: Arc<Footprint>,
    /// Its commands and its client.
    pub payload: Vec<u8>,
}

/// The decided parts that one shard may not have run yet.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RunQueue {
    /// The version of a topology that has the shard. A later one lacks it only if it was removed.
    pub version: u64,
    /// In the order of their `Decide`.
    pub parts: Vec<PartId>,
}

impl RoundState {
    /// The parts that have neither run nor been dropped, oldest first.
    pub fn prepared(&self) -> &[Arc<PreparedPart>] {
        &self.prepared
    }

    /// Whether this part is one of them.
    pub fn is_prepared(&self, id: PartId) -> bool {
        self.prepared.iter().any(|part| part.id == id)
    }

    /// The coordinator's queue for each shard that has one.
    pub fn queues(&self) -> &BTreeMap<ShardId, RunQueue> {
        &self.queues
    }

    /// Whether a part is in its shard's queue.
    pub fn is_queued(&self, name: PartName) -> bool {
        self.queues.get(&name.shard).is_some_and(|queue| queue.parts.contains(&name.id))
    }

    pub(super) fn is_fenced(&self, name: PartName) -> bool {
        self.fences.get(&(name.shard, name.id.group)).is_some_and(|fence| name.id <= *fence)
    }

    /// Removes a part that is due. Returns whether it was.
    pub(in crate::shard) fn take_due(&mut self, order: RunOrder) -> bool {
        let is_due = self.is_prepared(order.id) && !order.after.is_some_and(|after| self.is_prepared(after));
        if is_due {
            self.prepared.retain(|part| part.id != order.id);
        }
        is_due
    }

    /// About the allocated bytes of the prepared parts.
    pub fn memory_bytes(&self) -> u64 {
        /// A footprint is smaller than the keys in the payload.
        const COPIES: usize = 2;
        self.prepared
            .iter()
            .map(|part| (size_of::<PreparedPart>() + COPIES * part.payload.len()) as u64)
            .sum()
    }

    /// Whether there is no part, queue or fence.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.queues.is_empty() && self.fences.is_empty()
    }

    /// The bytes for a snapshot; none if it [is empty](Self::is_empty).
    pub(in crate::shard) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if self.is_empty() {
            return out;
        }
        put_list(&mut out, &self.prepared, |part, out| {
            let PreparedPart { id, tag, coordinator, version, .. } = **part;
            id.put(out);
            let footprint = Footprint::clone(&part.footprint);
            RoundPart::Prepare { tag, coordinator, version, footprint, payload: &part.payload }.put(out);
        });
        put_list(&mut out, &Vec::from_iter(&self.queues), |(shard, queue), out| {
            put_varint(out, shard.0.into());
            put_varint(out, queue.version);
            put_list(out, &queue.parts, |id, out| id.put(out));
        });
        let fences = self.fences.iter().map(|((shard, _), id)| PartName { shard: *shard, id: *id });
        put_list(&mut out, &Vec::from_iter(fences), |fence, out| fence.put(out));
        out
    }

    /// Reads a state that is not empty.
    pub(in crate::shard) fn decode(bytes: &[u8]) -> Option<RoundState> {
        let rest = &mut { bytes };
        let prepared = take_list(rest, |rest| PreparedPart::of(PartId::take(rest)?, RoundPart::take(rest)?))?;
        let queues = take_list(rest, |rest| {
            let shard = ShardId(take_number(rest)?);
            let queue = RunQueue { version: take_number(rest)?, parts: take_list(rest, PartId::take)? };
            (!queue.parts.is_empty()).then_some((shard, queue))
        })?;
        let fences = take_list(rest, PartName::take)?;
        let state = RoundState {
            prepared,
            queues: queues.into_iter().collect(),
            fences: fences.into_iter().map(|fence| ((fence.shard, fence.id.group), fence.id)).collect(),
        };
        (!state.is_empty() && state.encode() == bytes).then_some(state)
    }
}

impl PreparedPart {
    /// `None` unless `step` is a `Prepare`.
    pub(super) fn of(id: PartId, step: RoundPart<'_>) -> Option<Arc<PreparedPart>> {
        let RoundPart::Prepare { tag, coordinator, version, footprint, payload } = step else { return None };
        let footprint = Arc::new(footprint);
        Some(Arc::new(PreparedPart { id, tag, coordinator, version, footprint, payload: payload.to_vec() }))
    }
}
