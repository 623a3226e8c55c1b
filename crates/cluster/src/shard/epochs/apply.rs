//! Applies the epoch parts of an entry.

use super::{
    CommittedBatch, Delivery, Effects, EpochId, EpochPart, Epochs, Grant, Lock, Staged, StagedPiece,
};
use crate::shard::trial::LONG_BYTES;
use crate::{ApplyObserver, EntryError, Mode, ShardMachine, SlotSet};
use kvorum_keyspace::{Args, Budget, Context, Slot, lookup, records, slot_of};

impl ShardMachine {
    /// The lock and the outbox.
    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Whether a slot migration may take these slots away now.
    pub fn may_release(&self, slots: &SlotSet) -> bool {
        let is_locked = self.epochs.lock().is_some_and(|lock| !lock.slots().within(slots).is_empty());
        #[cfg(feature = "bugs")]
        let is_locked = is_locked && !kvorum_bugs::has(kvorum_bugs::Bug::ReleaseIgnoresLocks);
        let is_prepared = self.rounds.prepared().iter().any(|part| part.footprint.meets(slots));
        #[cfg(feature = "bugs")]
        let is_prepared = is_prepared && !kvorum_bugs::has(kvorum_bugs::Bug::ReleaseIgnoresParts);
        // A shard that no longer coordinates may be removed.
        let owes_effects = slots.contains(Slot::FIRST) && self.has_outbox();
        !is_locked && !is_prepared && !owes_effects
    }

    /// Whether other shards may lack effects or rounds that this one has decided.
    pub fn has_outbox(&self) -> bool {
        !self.epochs.outbox.is_empty() || !self.rounds.queues().is_empty()
    }

    /// The slots that the last entry has changed atomically with others, on this shard or on another one.
    pub fn jointly_changed(&self) -> &[Slot] {
        &self.jointly_changed
    }

    /// Whether a read that meets the lock may return the current values. `would_wait` tries it at two clocks, and
    /// says whether it meets a key that has expired between them: the request may still renew that key.
    pub(in crate::shard) fn may_read_past_lock(
        &self,
        now_ms: u64,
        would_wait: impl FnOnce(u64, u64) -> bool,
    ) -> bool {
        let Some(locked_ms) = self.epochs.open_since_ms() else { return false };
        let now_ms = now_ms.max(self.clock_ms);
        !(self.next_deadline().is_some_and(|deadline| deadline <= now_ms) && would_wait(locked_ms, now_ms))
    }

    pub(in crate::shard) fn set_epochs(&mut self, epochs: Epochs) {
        self.keyspace.unlock_slots();
        if let Some(lock) = &epochs.lock {
            self.keyspace.lock_slots(lock.slots().iter());
        }
        self.epochs = epochs;
    }

    pub(in crate::shard) fn apply_epoch_part(
        &mut self,
        (index, seed): (u64, u64),
        part: EpochPart<'_>,
        observer: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        match part {
            _ if self.configuration.as_ref().is_none_or(|is| is.mode != Mode::Cluster) => {}
            EpochPart::Lock { epoch, extends, slots, is_open } => {
                self.lock(index, epoch, extends, &slots, is_open)
            }
            EpochPart::Stage(piece) => self.stage_effects(&piece),
            EpochPart::Finish(delivery) => self.finish(&delivery, seed, observer)?,
            EpochPart::Commit { epoch, batches, deliveries } => {
                if self.commit(epoch, &batches, observer) {
                    for delivery in deliveries {
                        if delivery.shard == epoch.shard {
                            self.finish(&delivery, seed, observer)?;
                        } else {
                            self.epochs.outbox.retain(|earlier| earlier.shard != delivery.shard);
                            self.epochs.outbox.push(delivery.into_owned());
                        }
                    }
                }
            }
            EpochPart::Forget { shard, epoch } => {
                self.epochs.outbox.retain(|it| (it.shard, it.epoch) != (shard, epoch));
            }
        }
        Ok(())
    }

    fn lock(&mut self, index: u64, epoch: EpochId, extends: u64, slots: &SlotSet, is_long: bool) {
        let is_due = match &self.epochs.lock {
            None => extends == 0,
            Some(lock) => (lock.epoch, lock.id) == (epoch, extends),
        };
        if !is_due || !slots.iter().all(|slot| self.owns(slot)) {
            return;
        }
        let lock = self.epochs.lock.get_or_insert(Lock {
            epoch,
            id: index,
            grants: Vec::new(),
            is_long,
            staged: None,
        });
        let slots = slots.without(&lock.slots());
        self.keyspace.lock_slots(slots.iter());
        let clock_ms = self.clock_ms;
        #[cfg(feature = "bugs")]
        let clock_ms = match lock.grants.first() {
            Some(first) if kvorum_bugs::has(kvorum_bugs::Bug::AddedSlotGetsFirstClock) => first.clock_ms,
            _ => clock_ms,
        };
        if !slots.is_empty() {
            lock.grants.push(Grant { clock_ms, slots });
        }
    }

    fn stage_effects(&mut self, piece: &StagedPiece<'_>) {
        let is_named = |lock: &&mut Lock| (lock.epoch, lock.id) == (piece.epoch, piece.lock);
        let Some(lock) = self.epochs.lock.as_mut().filter(is_named).filter(|lock| lock.is_open()) else {
            return;
        };
        if lock.staged.is_some() || piece.offset == 0 {
            lock.staged.get_or_insert_with(|| Staged::announced_by(piece)).add(piece);
        }
    }

    /// Marks the lanes of the batches. Returns whether the epoch commits.
    fn commit(
        &mut self,
        epoch: EpochId,
        batches: &[CommittedBatch<'_>],
        observer: &mut dyn ApplyObserver,
    ) -> bool {
        // A later leader may have told a participant to abort.
        let is_current =
            epoch.term == self.term && self.configured().is_some_and(|is| is.group == epoch.group);
        let mut is_open = |batch: &CommittedBatch<'_>| self.sessions.admit(batch.tag).is_ok();
        let are_open = batches.iter().all(&mut is_open);
        #[cfg(feature = "bugs")]
        let are_open = are_open
            || kvorum_bugs::has(kvorum_bugs::Bug::CommitIgnoresClosedSessions)
            || kvorum_bugs::has(kvorum_bugs::Bug::CommitNeedsOneOpenSession) && batches.iter().any(is_open);
        // The new term has closed the sessions, which is a second guard.
        #[cfg(feature = "bugs")]
        let (is_current, are_open) = match kvorum_bugs::has(kvorum_bugs::Bug::CommitOfOldTerm) {
            true => (true, are_open || !is_current),
            false => (is_current, are_open),
        };
        if !is_current || !are_open {
            return false;
        }
        for batch in batches {
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::CommitMarksNoLane) {
                continue;
            }
            self.sessions.mark(batch.tag);
            observer.batch_committed(*batch);
        }
        self.epochs.last_commit = Some(epoch);
        true
    }

    fn finish(
        &mut self,
        delivery: &Delivery<'_>,
        seed: u64,
        observer: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        // A repeated `Lock` may have locked the slots again, under another ID.
        let id = delivery.lock;
        #[cfg(feature = "bugs")]
        let id = if kvorum_bugs::has(kvorum_bugs::Bug::FinishMatchesOnlyEpoch) { 0 } else { id };
        let is_named = |lock: &mut Lock| lock.epoch == delivery.epoch && [0, lock.id].contains(&id);
        let Some(mut lock) = self.epochs.lock.take_if(is_named) else { return Ok(()) };
        self.keyspace.unlock_slots();
        if delivery.time_ms > 0 {
            // A key that the epoch has seen expire must not come back.
            self.clock_ms = self.clock_ms.max(self.keyspace.clock_offset().to_shard(delivery.time_ms));
        }
        let staged = lock.staged.take().filter(Staged::is_complete);
        let joined;
        let effects = match (&delivery.effects, staged) {
            (Effects::Staged(len), Some(staged)) if staged.total_bytes() == *len => {
                joined = staged.into_bytes();
                &joined[..]
            }
            (Effects::Staged(_), _) => {
                self.epochs.lost_effects = Some(delivery.epoch);
                &[]
            }
            (effects, _) => effects.records(),
        };
        // The epoch is committed, so no limit may change its effects.
        let budget = self.keyspace.budget();
        self.keyspace.set_budget(Budget::NONE);
        self.keyspace.set_author(0);
        let aside = Context { runner: observer.runner(), ..Context::default() };
        aside.run(effects.len() > LONG_BYTES, || {
            self.redo_effects(&lock, delivery.time_ms, effects, observer)
        })?;
        if delivery.flushes {
            self.jointly_changed.extend(lock.slots().iter());
        }
        self.keyspace.set_budget(budget);
        self.serve_waiters(seed, observer);
        Ok(())
    }

    /// Repeats each record at the time of its slot.
    fn redo_effects(
        &mut self,
        lock: &Lock,
        time_ms: u64,
        effects: &[u8],
        observer: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        /// Replaced values are left to the caller up to this size. The overlay has freed them at once.
        const GARBAGE_BYTES: u64 = 4 << 20;
        let clock_ms = self.clock_ms;
        let offset = self.keyspace.clock_offset();
        let mut work = 0;
        for record in records(effects) {
            let record = record.map_err(|_| EntryError::NoEffects)?;
            if let Some(slot) = first_slot(&record.argv) {
                // Only a recovery takes a slot from a lock.
                let Some(locked_ms) = lock.time_of(slot, time_ms, offset).filter(|_| self.owns(slot)) else {
                    continue;
                };
                #[cfg(feature = "bugs")]
                let locked_ms = if kvorum_bugs::has(kvorum_bugs::Bug::FinishUsesCurrentClock) {
                    clock_ms
                } else {
                    locked_ms + u64::from(kvorum_bugs::has(kvorum_bugs::Bug::CrossSlotChanged))
                };
                self.clock_ms = locked_ms;
            }
            if self.keyspace.garbage_bytes() > GARBAGE_BYTES {
                observer.runner()(&mut || drop(self.take_garbage()));
            }
            self.redo_record(record, None, &mut work, observer)?;
            self.clock_ms = clock_ms;
        }
        Ok(())
    }
}

fn first_slot(args: Args<'_>) -> Option<Slot> {
    let command =
        lookup(args.first()?)?.resolve(args).ok().filter(|command| command.check_arity(args).is_ok())?;
    let mut first = None;
    command.for_each_key(args, &mut |key| _ = first.get_or_insert_with(|| slot_of(key)));
    first
}
