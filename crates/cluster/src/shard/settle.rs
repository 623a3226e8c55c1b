//! Gives every slot one owner among copies of shards that end at different times, as `kvorum cluster recover` finds them.
//!
//! The owner is the copy that has the slot and knows the latest move. If no copy has it, the keys that a target was getting count. If there are
//! none either, the topology decides. A shard that was recovered in place has forgotten its moves, so the topology vouches for it.

use super::{ShardMachine, Unobserved};
use crate::{MoveState, Moves, Phase, ShardId, SlotSet, Topology};
use kvorum_keyspace::{SLOTS, Slot};
use std::collections::BTreeMap;

/// The slots of a shard's copy, and its last move.
#[derive(Clone, Default, Debug)]
pub struct Claim {
    /// `None` if there is no copy.
    slots: Option<SlotSet>,
    last: Option<MoveState>,
}

/// The result of [`settle`].
#[derive(Clone, Debug)]
pub struct Settlement {
    /// The topology with the owners, and without moves.
    pub topology: Topology,
    /// For some shards: slots whose keys are missing, in whole or in part, because the copy ends before they had arrived.
    pub incomplete: BTreeMap<ShardId, SlotSet>,
}

impl Claim {
    fn staged(&self) -> Option<&MoveState> {
        self.last.as_ref().filter(|last| matches!(last.phase, Phase::Receiving { .. }))
    }

    /// Of two copies that own a slot, the one that got it later has the higher rank.
    fn rank(&self) -> (u64, bool) {
        self.last.as_ref().map_or((0, false), |last| (last.id, last.phase == Phase::Arrived))
    }

    /// Whether the copy knows of a move whose outcome the topology lacks.
    fn is_ahead_of(&self, moves: &Moves) -> bool {
        let is_open = |id| id > moves.last || moves.queue.iter().any(|queued| queued.id == id);
        self.last.as_ref().is_some_and(|last| is_open(last.id))
    }

    /// Whether this source has released exactly the keys that a target has staged.
    fn vouches_for(&self, staged: &MoveState) -> bool {
        self.last.as_ref().is_some_and(|last| match (&last.phase, &staged.phase) {
            (Phase::Released { pieces, .. }, Phase::Receiving { pieces: there, .. }) => {
                (last.id, last.attempt) == (staged.id, staged.attempt) && there >= pieces
            }
            _ => false,
        })
    }
}

/// Finds the owners of all slots.
pub fn settle(topology: &Topology, claims: &BTreeMap<ShardId, Claim>) -> Settlement {
    let (mut owned, mut incomplete) =
        (BTreeMap::<ShardId, SlotSet>::new(), BTreeMap::<ShardId, SlotSet>::new());
    for slot in (0..SLOTS).filter_map(Slot::new) {
        let latest = |has: &dyn Fn(&Claim) -> Option<&SlotSet>| {
            let having =
                claims.iter().filter(|(_, claim)| has(claim).is_some_and(|slots| slots.contains(slot)));
            having.max_by_key(|(_, claim)| claim.rank())
        };
        let (owner, is_whole) = if let Some((id, claim)) = latest(&|claim| claim.slots.as_ref()) {
            let recovered = recovered_owner(topology, claims, slot);
            (recovered.filter(|_| !claim.is_ahead_of(&topology.moves)).unwrap_or(*id), true)
        } else if let Some((id, claim)) = latest(&|claim| claim.staged().map(|staged| &staged.slots)) {
            (
                *id,
                claim.staged().is_some_and(|staged| claims.values().any(|source| source.vouches_for(staged))),
            )
        } else if let Some(shard) = topology.shard_of_slot(slot) {
            // A shard without a copy is reported as a whole.
            (shard.id, claims.get(&shard.id).is_none_or(|claim| claim.slots.is_none()))
        } else {
            continue;
        };
        owned.entry(owner).or_default().insert(slot..=slot);
        if !is_whole {
            incomplete.entry(owner).or_default().insert(slot..=slot);
        }
    }
    let mut layout = topology.layout().clone();
    layout.moves = Moves { last: layout.moves.last, ..Moves::default() };
    for shard in &mut layout.shards {
        (shard.slots, shard.leaving) = (owned.remove(&shard.id).unwrap_or_default(), false);
    }
    Settlement { topology: Topology::new(layout).expect("each slot has one owner"), incomplete }
}

/// The slot's owner in the topology, if that was recovered in place and its copy has the slot.
fn recovered_owner(topology: &Topology, claims: &BTreeMap<ShardId, Claim>, slot: Slot) -> Option<ShardId> {
    let id = topology.shard_of_slot(slot)?.id;
    let is_recovered = topology.recoveries_of(id).next().is_some();
    let has_slot = claims.get(&id)?.slots.as_ref()?.contains(slot);
    (is_recovered && has_slot).then_some(id)
}

impl ShardMachine {
    /// The slots of this copy, and its last move.
    pub fn claim(&self) -> Claim {
        Claim { slots: self.configuration.as_ref().map(|is| is.slots.clone()), last: self.last_move.clone() }
    }

    /// Keeps the keys of these slots, also staged ones, and drops all others.
    pub fn keep_slots(&mut self, slots: &SlotSet) {
        if let Some(staged) = self.claim().staged().filter(|staged| !staged.slots.within(slots).is_empty()) {
            self.activate(&staged.slots);
        }
        let foreign = self.configuration.as_ref().map(|is| is.slots.without(slots));
        if let Some(foreign) = foreign.filter(|foreign| !foreign.is_empty()) {
            self.release(&foreign, &mut Unobserved);
        }
        drop(self.take_garbage());
    }
}
