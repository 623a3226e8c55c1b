//! The part of a shard in moves of slots. `docs/internals/slot-migration.md` describes the protocol.
//!
//! Contract: **the source's [`Step::Release`] is the only point of decision.** It counts only for the source's last attempt, and only while the
//! data are those that the target has confirmed. So no step depends on who proposes it, or on a time. Every step may come twice or late, and then
//! changes nothing. A shard remembers only its last move, because the next one begins after the meta group has recorded the end.

use super::{ApplyObserver, ShardMachine};
use crate::settings::{self, limits};
use crate::{EntryError, Mode, MoveEnd, SettingValues, SlotSet};
use kvorum_keyspace::{Clients, Context, Keyspace, Slot, Staging};
use serde::{Deserialize, Serialize};

/// Why a target rejects a migration after FLUSHALL or FLUSHDB. Persisted and frozen.
const FLUSHED: &str = "the target shard was flushed";

/// A step of a move, in the log of its source or of its target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Step {
    /// Source: begins an attempt, whose number is the index of this entry.
    Open {
        /// The move.
        id: u64,
        /// Its slots.
        slots: SlotSet,
    },
    /// Source: gives up the slots and their keys.
    Release {
        /// The attempt.
        attempt: u64,
        /// The change sequence up to which the target has the data.
        sequence: u64,
        /// Number of pieces that it has.
        pieces: u64,
    },
    /// Source: keeps the slots, unless it has released them.
    Undo {
        /// The move.
        id: u64,
        /// Why.
        end: MoveEnd,
    },
    /// Target: forgets earlier attempts, and expects the pieces of this one.
    Begin {
        /// The move.
        id: u64,
        /// The attempt.
        attempt: u64,
        /// The slots.
        slots: SlotSet,
        /// The settings of the source, under which its commands have run.
        settings: SettingValues,
    },
    /// Target: runs the piece that comes with the step, if it is the next one.
    Stage {
        /// The move.
        id: u64,
        /// The attempt.
        attempt: u64,
        /// Number of pieces before it.
        piece: u64,
    },
    /// Target: takes the slots, which the source has released.
    Activate {
        /// The move.
        id: u64,
        /// The attempt.
        attempt: u64,
        /// The source's clock. Keys that have expired there must not come back.
        clock_ms: u64,
    },
    /// Target: drops the keys of a move that was undone.
    Discard {
        /// The move.
        id: u64,
    },
}

/// The last move of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveState {
    /// Its id.
    pub id: u64,
    /// Its last attempt; 0 if there was none.
    pub attempt: u64,
    /// Its slots.
    pub slots: SlotSet,
    /// How far it is.
    pub phase: Phase,
}

/// How far a move is, for one of its shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Phase {
    /// The source still owns the slots.
    Sending,
    /// The source has given them up.
    Released {
        /// Its clock then.
        clock_ms: u64,
        /// Number of pieces that the target has.
        pieces: u64,
    },
    /// The source keeps them.
    Undone(MoveEnd),
    /// The target is getting the keys.
    Receiving {
        /// Number of pieces so far.
        pieces: u64,
        /// The settings of the source.
        settings: SettingValues,
    },
    /// The target cannot use the keys of this attempt, for this reason.
    Refused(String),
    /// The target owns the slots.
    Arrived,
    /// The target has dropped the keys.
    Discarded,
}

impl ShardMachine {
    /// The last move of the shard.
    pub fn last_move(&self) -> Option<&MoveState> {
        self.last_move.as_ref()
    }

    /// Accounted bytes of the keys that are arriving.
    pub fn staged_bytes(&self) -> u64 {
        self.staging.as_deref().map_or(0, Staging::used_memory)
    }

    /// Their memory, with the copies of a large value that is incomplete.
    pub fn staged_memory_bytes(&self) -> u64 {
        self.staging.as_deref().map_or(0, |staging| staging.used_memory() + staging.overhead_bytes())
    }

    /// The keyspace, for its redo stream. Nothing else in it may be changed.
    pub fn outlet(&mut self) -> &mut Keyspace {
        &mut self.keyspace
    }

    /// Applies a step in the entry at `index`.
    pub(super) fn step(
        &mut self,
        index: u64,
        step: Step,
        piece: &[u8],
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let Some(own) = self.configuration.as_ref().filter(|is| is.mode == Mode::Cluster).map(|is| &is.slots)
        else {
            return Ok(());
        };
        let nothing = MoveState { id: 0, attempt: 0, slots: SlotSet::EMPTY, phase: Phase::Discarded };
        let last = self.last_move.clone().unwrap_or(nothing);
        let is_open = |id: u64| id > last.id || id == last.id && last.phase == Phase::Sending;
        let is_current = |id: u64, attempt: u64| (id, attempt) == (last.id, last.attempt);
        match (step, &last.phase) {
            (Step::Open { id, slots }, _) if is_open(id) => {
                let foreign = slots.without(own);
                let undone =
                    || Phase::Undone(MoveEnd::Failed(format!("the source does not own the slots {foreign}")));
                let phase = if foreign.is_empty() { Phase::Sending } else { undone() };
                self.enter_move(MoveState { id, attempt: index, slots, phase });
            }
            (Step::Undo { id, end }, _) if is_open(id) && end != MoveEnd::Finished => {
                self.enter_move(MoveState {
                    id,
                    attempt: 0,
                    slots: SlotSet::EMPTY,
                    phase: Phase::Undone(end),
                });
            }
            (Step::Release { attempt, sequence, pieces }, Phase::Sending) if attempt == last.attempt => {
                let is_due = sequence == self.keyspace.sequence();
                #[cfg(feature = "bugs")]
                let is_due = is_due || kvorum_bugs::has(kvorum_bugs::Bug::ReleaseUnguarded);
                if is_due && self.may_release(&last.slots) {
                    self.release(&last.slots, witness);
                    self.slots_changed(witness);
                    self.enter_move(MoveState {
                        phase: Phase::Released { clock_ms: self.clock_ms, pieces },
                        ..last
                    });
                }
            }
            // The source may get the same flush only after its release, so no attempt may succeed any more.
            (Step::Begin { id, .. }, Phase::Refused(why)) if id == last.id && why == FLUSHED => {}
            (Step::Begin { id, attempt, .. }, _)
                if id == last.id && attempt > last.attempt && self.is_flushed() =>
            {
                self.enter_move(MoveState { phase: Phase::Refused(FLUSHED.to_owned()), ..last });
            }
            (Step::Begin { id, attempt, slots, settings }, phase) => {
                settings::check(&settings)?;
                let is_again = id == last.id && matches!(phase, Phase::Receiving { .. } | Phase::Refused(_));
                if (id > last.id || is_again && attempt > last.attempt) && slots.within(own).is_empty() {
                    let limits = limits(&settings);
                    self.enter_move(MoveState {
                        id,
                        attempt,
                        slots,
                        phase: Phase::Receiving { pieces: 0, settings },
                    });
                    self.staging = Some(Box::new(Staging::new(&mut self.keyspace, limits)));
                }
            }
            (Step::Stage { id, attempt, piece: number }, Phase::Receiving { pieces, .. })
                if is_current(id, attempt) && number == *pieces =>
            {
                self.stage(last, piece, Context { runner: witness.runner(), ..Context::default() });
            }
            (Step::Activate { id, attempt, clock_ms }, Phase::Receiving { .. })
                if is_current(id, attempt) =>
            {
                self.clock_ms = self.clock_ms.max(clock_ms);
                self.activate(&last.slots);
                self.slots_changed(witness);
                self.enter_move(MoveState { phase: Phase::Arrived, ..last });
            }
            #[cfg(feature = "bugs")]
            (Step::Discard { .. }, _) if kvorum_bugs::has(kvorum_bugs::Bug::MigrationStepChanged) => {}
            (Step::Discard { id }, Phase::Receiving { .. }) if id == last.id => {
                self.enter_move(MoveState { phase: Phase::Discarded, ..last });
            }
            _ => {}
        }
        Ok(())
    }

    /// Enters a state that has no staged keys and no redo stream yet.
    fn enter_move(&mut self, state: MoveState) {
        self.discard_staging();
        self.keyspace.end_redo();
        self.last_move = Some(state);
    }

    pub(super) fn discard_staging(&mut self) {
        if let Some(staging) = self.staging.take() {
            staging.discard(&mut self.keyspace);
        }
    }

    /// Whether this target was flushed since the last piece. FLUSHDB in a pinned database does not count: the target
    /// runs it only for its own ones.
    fn is_flushed(&self) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.is_flushed(&self.keyspace, 0))
    }

    fn stage(&mut self, last: MoveState, piece: &[u8], context: Context<'_>) {
        // The source cannot have released the slots, because it waits for this piece to be confirmed.
        if self.is_flushed() {
            return self.enter_move(MoveState { phase: Phase::Refused(FLUSHED.to_owned()), ..last });
        }
        let has_slots = self.configuration.as_ref().is_some_and(|is| !is.slots.is_empty());
        let staging = self.staging.as_mut().expect("a shard that receives has staged keys");
        match (staging.stage(&mut self.keyspace, has_slots, piece, context), &mut self.last_move) {
            (Ok(()), Some(MoveState { phase: Phase::Receiving { pieces, .. }, .. })) => *pieces += 1,
            (outcome, _) => self
                .enter_move(MoveState { phase: Phase::Refused(outcome.err().unwrap_or_default()), ..last }),
        }
    }

    pub(super) fn release(&mut self, slots: &SlotSet, clients: &mut dyn Clients) {
        self.keyspace.release(&slots.iter().collect::<Vec<Slot>>(), clients);
        self.configuration.iter_mut().for_each(|is| is.slots = is.slots.without(slots));
    }

    pub(super) fn activate(&mut self, slots: &SlotSet) {
        if let Some(staging) = self.staging.take() {
            staging.activate(&mut self.keyspace, &slots.iter().collect::<Vec<Slot>>());
            self.configuration.iter_mut().for_each(|is| is.slots = is.slots.with(slots));
        }
    }
}
