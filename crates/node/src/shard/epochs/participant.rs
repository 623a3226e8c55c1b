//! Locks slots for an epoch, tries its calls on a copy of them, and applies its effects.

use super::{LocalEpochs, LockedSlots, Shard};
use crate::shard::scripts::{Place, ReadSite, Terms};
use bytes::Bytes;
use kvorum_cluster::{EpochId, Lock, ShardMachine, SlotSet};
use kvorum_keyspace::cross_slot::{Answer, Call, Overlay};
use kvorum_keyspace::scratch::{Demand, Scope};
use kvorum_keyspace::{Command, Supervisor};
use kvorum_raft::block_in_place;
use std::rc::Rc;
use std::time::Duration;

/// No further call of a round runs once the replies have this size.
const ROUND_REPLY_BYTES: usize = 16 << 20;

/// The locked slots, with the changes of the calls so far.
pub(super) struct EpochOverlay {
    lock: (EpochId, u64),
    /// The number of the lock's grants that it has.
    grants: usize,
    /// The number of calls that have run on it.
    position: u64,
    overlay: Overlay,
}

/// Why a shard has not locked slots or tried calls.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum TryError {
    /// It has another lock, is paused, has lost its leader, or lacks the earlier calls.
    NotReady,
    /// It does not own these slots.
    Foreign(SlotSet),
}

impl LocalEpochs {
    /// Frees the copy. The effects would otherwise duplicate the data that it shares.
    pub(crate) fn drop_overlay(&self) {
        let overlay = self.overlay.lock().take();
        drop(overlay);
    }
}

impl Shard {
    /// Logs `part`, which is the `Lock` with these fields. Returns the lock's ID.
    pub(crate) async fn lock_slots(
        &self,
        part: Bytes,
        (epoch, extends, slots): (EpochId, u64, SlotSet),
    ) -> Result<u64, TryError> {
        let epochs = self.epochs();
        let is_new = extends == 0;
        let unpaused = is_new.then(|| epochs.locking.try_read().ok());
        if unpaused.as_ref().is_some_and(|unpaused| unpaused.is_none() || epochs.has_lock()) {
            return Err(TryError::NotReady);
        }
        let locks = LockedSlots { slots: slots.clone(), is_new };
        let index = self.log_locking(part, Some(locks)).await.map_err(|_| TryError::NotReady)?;
        let id = if is_new { index } else { extends };
        self.0.replica.with(|machine| match lock_of(machine, (epoch, id)) {
            Some(lock) if slots.iter().all(|slot| lock.clock_of(slot).is_some()) => Ok(id),
            _ => Err(Some(slots.without(&machine.slots()))
                .filter(|foreign| !foreign.is_empty())
                .map_or(TryError::NotReady, TryError::Foreign)),
        })
    }

    /// Whether this replica has applied a lock with at least these slots. It can then try calls without leading,
    /// because locked slots do not change.
    pub(crate) fn has_locked(&self, lock: (EpochId, u64), slots: &SlotSet) -> bool {
        let applied = self.epochs().applied.borrow();
        applied.lock.as_ref().is_some_and(|own| (own.epoch, own.id) == lock && own.slots == *slots)
    }

    /// Runs calls behind the `position` earlier ones. Returns fewer answers if their replies are large.
    pub(crate) fn try_calls(
        &self,
        name: (EpochId, u64),
        position: u64,
        calls: impl Iterator<Item = Call>,
    ) -> Result<Vec<Answer>, TryError> {
        let (epochs, replica) = (self.epochs(), &self.0.replica);
        let kept = epochs.overlay.lock().take_if(|kept| kept.lock == name);
        let kept = kept.filter(|kept| position > 0 && kept.position == position);
        if kept.is_none() && position > 0 {
            return Err(TryError::NotReady);
        }
        #[cfg(feature = "bugs")]
        let kept = kept.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::TryOmitsEarlierEffects));
        let (budget, is_full) = self.0.admission.limits();
        let prepared = replica.with(|machine| {
            let lock = lock_of(machine, name)?;
            let source = machine.keyspace();
            let mut own = kept.unwrap_or_else(|| EpochOverlay {
                lock: name,
                grants: 0,
                position,
                overlay: Overlay::new(source),
            });
            for grant in &lock.grants[own.grants..] {
                own.overlay.add_slots(source, grant.slots.iter());
            }
            own.grants = lock.grants.len();
            own.overlay.limit(source, budget, is_full);
            Some((own, lock.clone()))
        });
        let (mut own, lock) = prepared.ok_or(TryError::NotReady)?;
        own.overlay.clock_ahead_ms = self.clock().ahead_ms();
        let _scratch = self.epoch_scratch();
        let (mut answers, mut reply_bytes) = (Vec::new(), 0);
        for call in calls {
            let clock_ms = lock.clock_of(call.slot).ok_or(TryError::NotReady)?;
            let answer = own.overlay.run(&call, clock_ms, |work| block_in_place(work));
            own.position += 1;
            reply_bytes += answer.reply.len();
            answers.push(answer);
            if reply_bytes > ROUND_REPLY_BYTES {
                break;
            }
        }
        let replaced = epochs.overlay.lock().replace(own);
        drop(replaced);
        if !epochs.has_lock() {
            epochs.drop_overlay();
        }
        Ok(answers)
    }

    /// Logs `part`, which is a `Finish`. Returns whether the shard can take a new lock, or `None` if the part may
    /// not have been applied.
    pub(crate) async fn finish_epoch(&self, part: Bytes, epoch: EpochId) -> Option<bool> {
        let epochs = self.epochs();
        let overlay = epochs.overlay.lock().take_if(|own| own.lock.0 == epoch);
        drop(overlay);
        self.log_epoch_parts(part).await.ok()?;
        Some(!epochs.has_lock() && epochs.locking.try_read().is_ok())
    }

    /// The scripts and settings of the shard for the coordinator, and the time.
    pub(crate) fn home_overlay(&self) -> (Overlay, u64) {
        let (budget, is_full) = self.0.admission.limits();
        let overlay = self.0.replica.with(|machine| {
            let mut overlay = Overlay::new(machine.keyspace());
            overlay.limit(machine.keyspace(), budget, is_full);
            overlay
        });
        (overlay, self.clock().now_ms())
    }

    /// Commands on this thread reserve their temporary memory until the result is dropped.
    pub(crate) fn epoch_scratch(&self) -> Scope {
        self.0.replica.scratch_scope(Demand::Optional)
    }

    /// The supervisor of a script that the coordinator of `term` runs for at most `limit`.
    pub(crate) fn supervise_in_epoch(&self, command: &Command, limit: Duration, term: u64) -> Rc<Supervisor> {
        let shard = self.clone();
        let place = Place::Epoch(Rc::new(move || shard.leads_in(term)));
        self.0.replica.scripts.supervise(command, Terms { limit, site: ReadSite::Proposer, place })
    }

    /// Whether this replica leads in this term, and has applied an entry of it.
    pub(crate) fn leads_in(&self, term: u64) -> bool {
        let status = self.0.group.borrow_status();
        status.ready && status.term == term
    }
}

fn lock_of(machine: &ShardMachine, name: (EpochId, u64)) -> Option<&Lock> {
    machine.epochs().lock().filter(|lock| (lock.epoch, lock.id) == name)
}
