//! A shard's lock and outbox, and their encoding in snapshots.

use super::part::{put_list, put_slots, take_list, take_slots};
use super::{Delivery, EpochId};
use crate::shard::sessions::take_number;
use crate::{ShardId, SlotSet};
use kvorum_keyspace::Slot;
use kvorum_keyspace::argv::put_varint;

/// What a shard knows of epochs.
#[derive(Clone, Default, Debug)]
pub struct Epochs {
    pub(super) lock: Option<Lock>,
    /// At most one for each shard. A later one replaces it, because its epoch has found the earlier lock gone.
    pub(in crate::shard) outbox: Vec<Delivery<'static>>,
    /// Not replicated: a replica that has loaded a snapshot does not know it.
    pub(super) last_commit: Option<EpochId>,
}

/// The slots that an epoch holds on one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The epoch.
    pub epoch: EpochId,
    /// The index of its first entry.
    pub id: u64,
    /// In the order of their entries. No slot is in two of them.
    pub grants: Vec<Grant>,
}

/// Slots that were locked together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The log's clock then. The epoch's commands on these slots run at this time, so no key expires among them.
    pub clock_ms: u64,
    /// The slots.
    pub slots: SlotSet,
}

/// What a participant has to do with its lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockFate {
    /// The coordinator will end it.
    Keep,
    /// It has no effects to wait for.
    Abort,
}

impl Lock {
    /// The time of a slot; `None` if it is not locked.
    pub fn clock_of(&self, slot: Slot) -> Option<u64> {
        self.grants.iter().find(|grant| grant.slots.contains(slot)).map(|grant| grant.clock_ms)
    }

    /// All its slots.
    pub fn slots(&self) -> SlotSet {
        self.grants.iter().fold(SlotSet::EMPTY, |all, grant| all.with(&grant.slots))
    }
}

impl Epochs {
    /// The lock, if an epoch holds one.
    pub fn lock(&self) -> Option<&Lock> {
        self.lock.as_ref()
    }

    /// The committed effects that other shards may still lack.
    pub fn outbox(&self) -> &[Delivery<'static>] {
        &self.outbox
    }

    /// Whether this epoch is the last that this replica has committed.
    pub fn has_committed(&self, epoch: EpochId) -> bool {
        self.last_commit == Some(epoch)
    }

    /// The coordinator's answer about the lock of an epoch on a shard. The replica must lead `group`, and must have
    /// applied an entry of its `term`. `undecided` is its epoch that may still commit, as read before this state.
    pub fn fate(
        &self,
        (group, term): (u64, u64),
        undecided: Option<EpochId>,
        (shard, epoch, lock): (ShardId, EpochId, u64),
    ) -> LockFate {
        // Terms of different groups cannot be compared, but a retired group has a lower ID.
        let is_newer = (epoch.group, epoch.term) > (group, term);
        let is_committed = self.outbox.iter().any(|it| (it.shard, it.epoch, it.lock) == (shard, epoch, lock));
        #[cfg(feature = "bugs")]
        let is_newer = is_newer && !kvorum_bugs::has(kvorum_bugs::Bug::DeposedCoordinatorAborts);
        #[cfg(feature = "bugs")]
        let undecided = undecided.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::UndecidedEpochAborted));
        if is_committed || is_newer || undecided == Some(epoch) { LockFate::Keep } else { LockFate::Abort }
    }

    /// The allocated bytes of the outbox.
    pub fn memory_bytes(&self) -> u64 {
        self.outbox.iter().map(|delivery| delivery.effects.len() as u64).sum()
    }

    /// Whether there is neither a lock nor an outbox.
    pub fn is_empty(&self) -> bool {
        self.lock.is_none() && self.outbox.is_empty()
    }

    /// Follows a shift of all stored times.
    pub(crate) fn shift_clock(&mut self, by_ms: u64) {
        for grant in self.lock.iter_mut().flat_map(|lock| &mut lock.grants) {
            grant.clock_ms = grant.clock_ms.saturating_add(by_ms);
        }
    }

    /// The bytes for a snapshot; none if it [is empty](Self::is_empty).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        if !self.is_empty() {
            put_list(&mut out, self.lock.as_slice(), |lock, out| {
                lock.epoch.put(out);
                put_varint(out, lock.id);
                put_list(out, &lock.grants, |grant, out| {
                    put_varint(out, grant.clock_ms);
                    put_slots(out, &grant.slots);
                });
            });
            put_list(&mut out, &self.outbox, Delivery::put);
        }
        out
    }

    /// Reads a state that is not empty.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Epochs> {
        let rest = &mut bytes;
        let take_grant =
            |rest: &mut &[u8]| Some(Grant { clock_ms: take_number(rest)?, slots: take_slots(rest)? });
        let mut locks = take_list(rest, |rest| {
            Some(Lock {
                epoch: EpochId::take(rest)?,
                id: take_number(rest)?,
                grants: take_list(rest, take_grant)?,
            })
        })?;
        let outbox = take_list(rest, |rest| Delivery::take(rest).map(Delivery::into_owned))?;
        let epochs = Epochs { lock: locks.pop(), outbox, last_commit: None };
        (locks.is_empty() && rest.is_empty() && !epochs.is_empty()).then_some(epochs)
    }
}
