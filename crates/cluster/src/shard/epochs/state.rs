//! A shard's lock and outbox, and their encoding in snapshots.

use super::part::{put_list, put_slots, take_list, take_slots};
use super::{Delivery, EpochId, Staged};
use crate::shard::sessions::take_number;
use crate::{ShardId, SlotSet};
use kvorum_keyspace::argv::put_varint;
use kvorum_keyspace::{ClockOffset, Slot};

/// The kinds of locks in the extended encoding.
const CLOSED: u8 = 0;
const OPEN: u8 = 1;
const STAGING: u8 = 2;

/// What a shard knows of epochs.
#[derive(Clone, Default, Debug)]
pub struct Epochs {
    pub(super) lock: Option<Lock>,
    /// At most one for each shard. A later one replaces it, because its epoch has found the earlier lock gone.
    pub(in crate::shard) outbox: Vec<Delivery<'static>>,
    /// Not replicated: a replica that has loaded a snapshot does not know it.
    pub(super) last_commit: Option<EpochId>,
    /// Not replicated either.
    pub(in crate::shard) lost_effects: Option<EpochId>,
    /// A frozen copy has no lock, only locked slots. This is when they were locked, if their lock is open.
    frozen_open_ms: Option<u64>,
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
    /// Whether it belongs to a long request, whose effects come in pieces.
    pub(super) is_long: bool,
    /// Set by the first of them.
    pub staged: Option<Staged>,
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
    /// When a slot was locked; `None` if it is not.
    pub fn clock_of(&self, slot: Slot) -> Option<u64> {
        self.grants.iter().find(|grant| grant.slots.contains(slot)).map(|grant| grant.clock_ms)
    }

    /// The time at which the commands on a slot run, if the epoch has the wall time `time_ms`. An earlier time than
    /// that of the lock would revive expired keys.
    pub fn time_of(&self, slot: Slot, time_ms: u64, offset: ClockOffset) -> Option<u64> {
        let locked_ms = self.clock_of(slot)?;
        Some(if time_ms == 0 { locked_ms } else { locked_ms.max(offset.to_shard(time_ms)) })
    }

    /// Whether the epoch cannot commit effects here yet, so that reads may return the current values.
    pub fn is_open(&self) -> bool {
        self.is_long && !self.staged.as_ref().is_some_and(Staged::is_complete)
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

    /// When the first slots were locked, if their lock is open.
    pub(super) fn open_since_ms(&self) -> Option<u64> {
        let Some(lock) = &self.lock else { return self.frozen_open_ms };
        let is_open = lock.is_open();
        #[cfg(feature = "bugs")]
        let is_open = is_open || lock.is_long && kvorum_bugs::has(kvorum_bugs::Bug::LastPieceLeavesLockOpen);
        lock.grants.first().filter(|_| is_open).map(|grant| grant.clock_ms)
    }

    /// What the reads of a frozen copy need.
    pub(in crate::shard) fn frozen(&self) -> Epochs {
        Epochs { frozen_open_ms: self.open_since_ms(), ..Epochs::default() }
    }

    /// The committed effects that other shards may still lack.
    pub fn outbox(&self) -> &[Delivery<'static>] {
        &self.outbox
    }

    /// Whether this epoch is the last that this replica has committed.
    pub fn has_committed(&self, epoch: EpochId) -> bool {
        self.last_commit == Some(epoch)
    }

    /// The epoch whose `Finish` in the last entry has found its staged effects incomplete. Only the recovery of a
    /// shard from an older copy can cause that.
    pub fn lost_effects(&self) -> Option<EpochId> {
        self.lost_effects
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

    /// The effects that a long request has staged here.
    pub fn staged(&self) -> Option<&Staged> {
        self.lock.as_ref()?.staged.as_ref()
    }

    pub(in crate::shard) fn staged_mut(&mut self) -> Option<&mut Staged> {
        self.lock.as_mut()?.staged.as_mut()
    }

    /// The allocated bytes of the outbox.
    pub fn memory_bytes(&self) -> u64 {
        self.outbox.iter().map(|delivery| delivery.effects.records().len() as u64).sum()
    }

    /// Whether it needs the encoding of level 5.
    pub(crate) fn is_extended(&self) -> bool {
        self.lock.as_ref().is_some_and(|lock| lock.is_long) || self.outbox.iter().any(Delivery::is_extended)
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

    /// The bytes for a snapshot, without those of staged effects; none if it [is empty](Self::is_empty).
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let is_extended = self.is_extended();
        if !self.is_empty() {
            put_list(&mut out, self.lock.as_slice(), |lock, out| lock.put(out, is_extended));
            put_list(&mut out, &self.outbox, |delivery, out| delivery.put(out, is_extended));
        }
        out
    }

    /// Reads a state that is not empty.
    pub(crate) fn decode(mut bytes: &[u8], is_extended: bool) -> Option<Epochs> {
        let rest = &mut bytes;
        let mut locks = take_list(rest, |rest| Lock::take(rest, is_extended))?;
        let outbox = take_list(rest, |rest| Delivery::take(rest, is_extended).map(Delivery::into_owned))?;
        let epochs = Epochs { lock: locks.pop(), outbox, ..Epochs::default() };
        let is_canonical = !epochs.is_empty() && epochs.is_extended() == is_extended;
        (locks.is_empty() && rest.is_empty() && is_canonical).then_some(epochs)
    }
}

impl Lock {
    fn put(&self, out: &mut Vec<u8>, is_extended: bool) {
        self.epoch.put(out);
        put_varint(out, self.id);
        put_list(out, &self.grants, |grant, out| {
            put_varint(out, grant.clock_ms);
            put_slots(out, &grant.slots);
        });
        if let Some(staged) = &self.staged {
            out.push(STAGING);
            staged.put(out);
        } else if is_extended {
            out.push(if self.is_long { OPEN } else { CLOSED });
        }
    }

    fn take(rest: &mut &[u8], is_extended: bool) -> Option<Lock> {
        let epoch = EpochId::take(rest)?;
        let id = take_number(rest)?;
        let grants =
            take_list(rest, |rest| Some(Grant { clock_ms: take_number(rest)?, slots: take_slots(rest)? }))?;
        let kind = if is_extended { *rest.split_off_first()? } else { CLOSED };
        let staged = match kind {
            CLOSED | OPEN => None,
            STAGING => Some(Staged::take(rest)?),
            _ => return None,
        };
        Some(Lock { epoch, id, grants, is_long: kind != CLOSED, staged })
    }
}
