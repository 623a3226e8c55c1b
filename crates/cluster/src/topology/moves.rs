//! Moves of slots in the topology: the queue of the moves that operators want, and how the last ones ended.
//!
//! Contract: a move *runs* when no earlier one in the queue names one of its shards. So a shard has one move at a time, takes its moves in the
//! order of their ids, and a move that runs keeps running until it ends. No slot is in two moves. The topology only records an end: the log of the
//! source has decided it before ([`crate::Step`]).

use crate::{Feature, FeatureLevel, Layout, Mode, ShardId, SlotSet, Topology};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The longest queue.
const QUEUED_MOVES_MAX: usize = 8192;
/// Number of ended moves that a topology remembers.
const ENDED: usize = 64;

/// The moves of a cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Moves {
    /// The highest id ever given.
    pub last: u64,
    /// The moves that run or wait, ascending by id.
    pub queue: Vec<SlotMove>,
    /// The last moves that ended, the oldest first.
    pub ended: Vec<EndedMove>,
}

/// Slots of one shard that another one is to get.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The slots.
    pub slots: SlotSet,
    /// The shard that owns them.
    pub source: ShardId,
    /// The shard that gets them.
    pub target: ShardId,
}

/// A move that runs or waits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotMove {
    /// Its id, from 1.
    pub id: u64,
    /// The slots and the shards.
    pub transfer: Transfer,
    /// Bytes per second that the moves of its request may copy together; 0 for no limit.
    pub bandwidth: u64,
    /// It is to be undone, unless the source has released the slots.
    pub cancelled: bool,
    /// Whether keys may be evicted to make room for the slots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_evict: bool,
}

/// A move that has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndedMove {
    /// Its id.
    pub id: u64,
    /// The slots and the shards.
    pub transfer: Transfer,
    /// How it ended.
    pub end: MoveEnd,
}

/// How a move ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveEnd {
    /// The target owns the slots.
    Finished,
    /// The source keeps them, because an operator has said so.
    Cancelled,
    /// The source keeps them, for this reason.
    Failed(String),
}

/// Why moves are refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum MoveRefusal {
    #[error("a standalone cluster has one shard. Run `kvorum cluster convert` first")]
    Standalone,
    #[error("slots cannot be migrated until the upgrade is finished: run `kvorum cluster upgrade --finish`")]
    Level,
    #[error("slots cannot be migrated during an import. Finish it, or run kvorum import --abandon")]
    Importing,
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),
    #[error("a slot migration needs at least one slot and two different shards")]
    Nothing,
    #[error("shard {0} does not own the slots {1}")]
    NotOwner(ShardId, SlotSet),
    #[error("slots {0} are already being migrated")]
    Moving(SlotSet),
    #[error("shard {0} is being removed and cannot take slots")]
    Leaving(ShardId),
    #[error("shard {0} is the last one, and cannot be removed")]
    LastShard(ShardId),
    #[error("shard {0} cannot be removed, because it would still own slots")]
    KeepsSlots(ShardId),
    #[error("at most {QUEUED_MOVES_MAX} slot migrations can be queued")]
    TooMany,
}

impl Transfer {
    /// Whether the shard is its source or its target.
    pub fn concerns(&self, shard: ShardId) -> bool {
        self.source == shard || self.target == shard
    }
}

impl Moves {
    pub(super) fn is_none(&self) -> bool {
        self.last == 0
    }

    /// The moves that run.
    pub fn running(&self) -> impl Iterator<Item = &SlotMove> {
        let mut busy = BTreeSet::new();
        self.queue.iter().filter(move |it| busy.insert(it.transfer.source) & busy.insert(it.transfer.target))
    }

    /// The move of a shard that runs.
    pub fn running_on(&self, shard: ShardId) -> Option<&SlotMove> {
        self.running().find(|it| it.transfer.concerns(shard))
    }

    /// A move that runs or waits.
    pub fn queued(&self, id: u64) -> Option<&SlotMove> {
        self.queue.iter().find(|it| it.id == id)
    }

    /// How a move ended, if it is one of the last ones.
    pub fn end_of(&self, id: u64) -> Option<&MoveEnd> {
        self.ended.iter().find(|it| it.id == id).map(|it| &it.end)
    }
}

impl Topology {
    /// This topology for routing, when the targets of these moves are known to own the slots before the meta group says so. `None` if that is no
    /// news.
    pub fn with_arrived(&self, ids: &BTreeSet<u64>) -> Option<Topology> {
        let mut arrived = self.moves.queue.iter().filter(|it| ids.contains(&it.id)).peekable();
        arrived.peek()?;
        let mut layout = self.layout().clone();
        arrived.for_each(|it| layout.hand_over(&it.transfer));
        Topology::new(layout).ok()
    }
}

impl Layout {
    /// Checks that the mode and the level allow other shards and moves of slots.
    pub fn may_reshard(&self) -> Result<(), MoveRefusal> {
        match self.mode {
            Mode::Standalone => Err(MoveRefusal::Standalone),
            Mode::Cluster if !self.level.supports(Feature::SlotMigration) => Err(MoveRefusal::Level),
            Mode::Cluster => Ok(()),
        }
    }

    /// Queues moves: all of them, or none. The shard `leaving` is removed when its slots are gone.
    pub(super) fn queue_moves(
        &mut self,
        transfers: &[Transfer],
        bandwidth: u64,
        leaving: Option<ShardId>,
        may_evict: bool,
    ) -> Result<(), MoveRefusal> {
        self.may_reshard()?;
        if crate::is_importing(&self.settings) {
            return Err(MoveRefusal::Importing);
        }
        if self.moves.queue.len() + transfers.len() > QUEUED_MOVES_MAX {
            return Err(MoveRefusal::TooMany);
        }
        let mut moving = self.moves.queue.iter().fold(SlotSet::EMPTY, |all, it| all.with(&it.transfer.slots));
        for transfer in transfers {
            let (source, target) = (self.index_of(transfer.source)?, self.index_of(transfer.target)?);
            let (foreign, twice) =
                (transfer.slots.without(&self.shards[source].slots), transfer.slots.within(&moving));
            if transfer.slots.is_empty() || source == target {
                return Err(MoveRefusal::Nothing);
            } else if !foreign.is_empty() {
                return Err(MoveRefusal::NotOwner(transfer.source, foreign));
            } else if !twice.is_empty() {
                return Err(MoveRefusal::Moving(twice));
            } else if self.shards[target].leaving {
                return Err(MoveRefusal::Leaving(transfer.target));
            }
            moving = moving.with(&transfer.slots);
            self.moves.last += 1;
            let (id, transfer) = (self.moves.last, transfer.clone());
            self.moves.queue.push(SlotMove { id, transfer, bandwidth, cancelled: false, may_evict });
        }
        let Some(id) = leaving else { return Ok(()) };
        let index = self.index_of(id)?;
        if self.shards.iter().all(|shard| shard.id == id || shard.leaving) {
            return Err(MoveRefusal::LastShard(id));
        }
        let stays = |it: &SlotMove| it.transfer.target == id || it.transfer.source == id && it.cancelled;
        if !self.shards[index].slots.without(&moving).is_empty() || self.moves.queue.iter().any(stays) {
            return Err(MoveRefusal::KeepsSlots(id));
        }
        self.shards[index].leaving = true;
        Ok(())
    }

    /// Ends the selected moves that wait, and asks the sources of the running ones to undo them.
    pub(super) fn cancel_moves(&mut self, is_selected: impl Fn(&SlotMove) -> bool) {
        let running: BTreeSet<u64> = self.moves.running().map(|it| it.id).collect();
        for queued in &mut self.moves.queue {
            queued.cancelled |= is_selected(queued);
        }
        let ids: Vec<u64> = self.moves.queue.iter().filter(|it| it.cancelled).map(|it| it.id).collect();
        for id in ids.into_iter().filter(|id| !running.contains(id)) {
            self.end_move(id, MoveEnd::Cancelled);
        }
    }

    /// Records the end of a move, unless it is recorded.
    pub(super) fn end_move(&mut self, id: u64, end: MoveEnd) {
        let Some(at) = self.moves.queue.iter().position(|it| it.id == id) else { return };
        let SlotMove { transfer, .. } = self.moves.queue.remove(at);
        if end == MoveEnd::Finished {
            self.hand_over(&transfer);
        } else if let Ok(source) = self.index_of(transfer.source) {
            self.shards[source].leaving = false;
        }
        self.moves.ended.push(EndedMove { id, transfer, end });
        if self.moves.ended.len() > ENDED {
            // Operators ask why a move failed long after many others have finished.
            let oldest =
                self.moves.ended[..ENDED / 2].iter().position(|it| !matches!(it.end, MoveEnd::Failed(_)));
            self.moves.ended.remove(oldest.unwrap_or(0));
        }
    }

    fn hand_over(&mut self, transfer: &Transfer) {
        for shard in self.shards.iter_mut().filter(|shard| transfer.concerns(shard.id)) {
            shard.slots = match shard.id == transfer.target {
                true => shard.slots.with(&transfer.slots),
                false => shard.slots.without(&transfer.slots),
            };
        }
    }

    fn index_of(&self, id: ShardId) -> Result<usize, MoveRefusal> {
        self.shards.binary_search_by_key(&id, |shard| shard.id).map_err(|_| MoveRefusal::UnknownShard(id))
    }
}
