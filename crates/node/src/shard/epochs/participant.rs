//! Locks slots for an epoch, tries its calls on a copy of them, and applies its effects.

use super::{LocalEpochs, LockedSlots, Shard};
use crate::shard::scripts::{Place, ReadSite, Terms};
use crate::shard::state::NO_ROOM;
use bytes::Bytes;
use kvorum_cluster::{EpochId, Lock, ShardMachine, SlotSet, StagedPiece};
use kvorum_keyspace::cross_slot::refusals::NO_MEMORY;
use kvorum_keyspace::cross_slot::{Account, Call, Held, Overlay, RoundAnswers, RoundTerms};
use kvorum_keyspace::scratch::{Demand, Scope};
use kvorum_keyspace::{Command, Error, Supervisor};
use kvorum_memory::MemoryUse;
use kvorum_proto::admin as rpc;
use kvorum_raft::block_in_place;
use kvorum_raft::wal::Purpose;
use std::rc::Rc;
use std::time::Duration;

/// An epoch may always take this much memory on a shard, so that small requests run on a full server.
const GRANTED_BYTES: usize = 1 << 20;
/// The copies of changed slots take at most this part of the pool, and as much as this many chunks of the log.
const CACHE_PART: u64 = 32;
const CACHE_CHUNKS: usize = 64;
/// More calls than this take long, whatever they are.
const FEW_CALLS: usize = 512;

/// The locked slots, with the changes of the calls so far.
pub(super) struct EpochOverlay {
    lock: (EpochId, u64),
    /// The number of the lock's grants that it has.
    grants: usize,
    /// The number of calls that it has answered, and the time of the epoch for the first of them.
    position: u64,
    time_ms: u64,
    overlay: Overlay,
    /// The memory of the next message, if that was announced.
    message: Held,
}

/// How calls are tried.
pub(crate) struct Trial {
    pub(crate) lock: (EpochId, u64),
    /// The number of earlier calls.
    pub(crate) position: u64,
    pub(crate) terms: rpc::EpochTerms,
    /// See [`RoundTerms::may_rewrite`].
    pub(crate) may_rewrite: bool,
    /// Whether the answers are encoded for another server.
    pub(crate) is_remote: bool,
}

/// Why a shard has not locked slots, tried calls or staged a piece.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum TryError {
    /// It has another lock, is paused, has lost its leader, or lacks the earlier calls or pieces.
    NotReady,
    /// It does not own these slots.
    Foreign(SlotSet),
    /// It has the lock, but no memory or disk space for the request.
    Refused { lock: u64, error: Error },
    /// The piece may or may not be in the log.
    NotLogged,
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

    /// The wall time at which a lock began.
    pub(crate) fn locked_ms(&self, name: (EpochId, u64)) -> Result<u64, TryError> {
        self.0.replica.with(|machine| {
            let lock = lock_of(machine, name).ok_or(TryError::NotReady)?;
            let clock_ms = lock.grants.first().map_or(machine.clock_ms(), |grant| grant.clock_ms);
            Ok(machine.keyspace().clock_offset().to_wall(clock_ms))
        })
    }

    /// Runs the first of the calls. Also returns by how much all calls so far grow the shard.
    pub(crate) fn try_calls(&self, trial: &Trial, calls: Vec<Call>) -> Result<(RoundAnswers, u64), TryError> {
        let (mut own, lock) = self.prepare_overlay(trial).ok_or(TryError::NotReady)?;
        let offset = self.with_keyspace(kvorum_keyspace::Keyspace::clock_offset);
        let terms = RoundTerms {
            clock_of: &|slot| lock.time_of(slot, trial.terms.time_ms, offset),
            answer_bytes: trial.terms.answer_bytes as usize,
            answer_copies: if trial.is_remote { 2 } else { 0 },
            may_decline: trial.terms.may_decline,
            may_rewrite: trial.may_rewrite,
            clock_ahead_ms: self.clock().ahead_ms(),
            runner: |work| block_in_place(work),
        };
        let _scratch = self.epoch_scratch();
        let is_long = calls.len() > FEW_CALLS;
        let run = || own.overlay.run(calls.into_iter(), terms);
        let round = if is_long { block_in_place(run) } else { run() };
        let announced = own.message.resize(trial.terms.announced_bytes as usize);
        announced.map_err(|error| TryError::Refused { lock: lock.id, error })?;
        own.position += round.list.len() as u64;
        let growth_bytes = own.overlay.growth_bytes();
        let epochs = self.epochs();
        let replaced = epochs.overlay.lock().replace(own);
        drop(replaced);
        if !epochs.has_lock() {
            epochs.drop_overlay();
        }
        Ok((round, growth_bytes))
    }

    /// Takes the overlay that has run the earlier calls, or makes one for the first.
    fn prepare_overlay(&self, trial: &Trial) -> Option<(EpochOverlay, Lock)> {
        let Trial { position, terms, .. } = *trial;
        let kept = self.epochs().overlay.lock().take_if(|kept| kept.lock == trial.lock);
        let kept =
            kept.filter(|kept| kept.position == position && (position > 0 || kept.time_ms == terms.time_ms));
        if kept.is_none() && position > 0 {
            return None;
        }
        #[cfg(feature = "bugs")]
        let kept = kept.filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::TryOmitsEarlierEffects));
        let (budget, is_full) = self.0.admission.limits();
        self.0.replica.with(|machine| {
            let lock = lock_of(machine, trial.lock).filter(|lock| lock.staged.is_none())?;
            let source = machine.keyspace();
            let mut own = kept.unwrap_or_else(|| {
                let memory = self.epoch_memory(GRANTED_BYTES);
                let mut overlay = Overlay::new(source, &memory);
                let pool_part = self.0.replica.pool.limit(MemoryUse::Scripts) / CACHE_PART;
                overlay.set_cache_bytes((pool_part as usize).min(CACHE_CHUNKS * self.0.chunk_bytes));
                let message = memory.empty();
                EpochOverlay {
                    lock: trial.lock,
                    grants: 0,
                    position,
                    time_ms: terms.time_ms,
                    overlay,
                    message,
                }
            });
            for grant in &lock.grants[own.grants..] {
                own.overlay.add_slots(source, grant.slots.iter());
            }
            own.grants = lock.grants.len();
            own.overlay.limit(source, budget, is_full);
            Some((own, lock.clone()))
        })
    }

    /// Logs `part`, which is the `Stage` of this piece.
    pub(crate) async fn stage(&self, part: Bytes, piece: &StagedPiece<'_>) -> Result<(), TryError> {
        let name = (piece.epoch, piece.lock);
        let staged_bytes = || {
            self.0.replica.with(|machine| {
                let lock = lock_of(machine, name).ok_or(TryError::NotReady)?;
                Ok(lock.staged.as_ref().map(kvorum_cluster::Staged::arrived_bytes))
            })
        };
        let overlay = self.epochs().overlay.lock().take_if(|own| own.lock == name);
        drop(overlay);
        if staged_bytes()?.is_none() {
            self.admit_effects(piece).map_err(|error| TryError::Refused { lock: piece.lock, error })?;
        }
        self.log_epoch_parts(part).await.map_err(|_| TryError::NotLogged)?;
        let is_staged = staged_bytes()? >= Some(piece.offset + piece.bytes.len() as u64);
        if is_staged { Ok(()) } else { Err(TryError::NotReady) }
    }

    /// Checks that the servers have room for all pieces, and for the data that they add. `Finish` cannot refuse them.
    fn admit_effects(&self, &StagedPiece { total, growth, .. }: &StagedPiece<'_>) -> Result<(), Error> {
        let replica = &self.0.replica;
        let purpose = if growth > 0 { Purpose::Growth } else { Purpose::Upkeep };
        if self.0.admission.wal.admit(purpose, total).is_err() {
            return Err(Error::owned(NO_ROOM));
        }
        if growth > GRANTED_BYTES as u64 && !replica.memory.admits_large(growth, 0) {
            return Err(Error::OVER_SERVER_MEMORY);
        }
        let fits =
            total <= GRANTED_BYTES as u64 || replica.pool.reservation(MemoryUse::Scripts).try_resize(total);
        if fits { Ok(()) } else { Err(NO_MEMORY) }
    }

    /// A new account in the server's pool, which may always have `granted_bytes`.
    pub(crate) fn epoch_memory(&self, granted_bytes: usize) -> Account {
        let mut reservation = self.0.replica.pool.reservation(MemoryUse::Scripts);
        Account::new(move |bytes| {
            if bytes <= granted_bytes {
                reservation.set(bytes as u64);
            }
            reservation.try_resize(bytes as u64)
        })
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
            let mut overlay = Overlay::new(machine.keyspace(), &Account::default());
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
