//! Orders the pending entries of a group by their last delivery, for XREADGROUP with CLAIM.

use super::{Id, Pending};
use crate::value::tree::{At, Edit, Tree};
use kvorum_value::defragment_fields;

const ELEMENT_BYTES: usize = 18;

/// The place of a pending entry among those with the same delivery time. Levels 1 and 2 use only the default.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct ClaimRank {
    /// Rises whenever the deliveries of a millisecond do not follow the order of IDs.
    turn: u16,
    /// A claim has found the entry deleted. It is left out of the order, so that no claim visits it again.
    pub(crate) is_orphan: bool,
}

impl ClaimRank {
    pub(super) fn bytes(self) -> [u8; 3] {
        let [low, high] = self.turn.to_le_bytes();
        [low, high, self.is_orphan.into()]
    }

    pub(super) fn of_bytes([low, high, orphan]: [u8; 3]) -> Option<ClaimRank> {
        (orphan <= 1).then_some(ClaimRank { turn: u16::from_le_bytes([low, high]), is_orphan: orphan == 1 })
    }
}

/// An index that follows from the pending entries.
#[derive(Clone, Default, Debug)]
pub(super) struct ClaimOrder {
    /// A turn and an ID, by delivery time.
    tree: Tree<8>,
}

fn time(pending: &Pending) -> u64 {
    pending.delivered_ms.max(0).cast_unsigned()
}

fn pack(pending: &Pending) -> [u8; ELEMENT_BYTES] {
    let mut element = [0; ELEMENT_BYTES];
    element[..2].copy_from_slice(&pending.rank.turn.to_be_bytes());
    element[2..].copy_from_slice(&pending.id.bytes());
    element
}

fn unpack(element: &[u8]) -> Option<(u16, Id)> {
    Some((u16::from_be_bytes(*element.first_chunk()?), Id::of_bytes(*element.last_chunk()?)))
}

impl ClaimOrder {
    pub(super) fn allocated(&self) -> usize {
        const TIME_BYTES: usize = 1;
        Tree::<8>::allocated(self.tree.len(), self.tree.len() * (ELEMENT_BYTES + TIME_BYTES))
    }

    /// The delivery times and IDs, longest idle first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, Id)> {
        self.tree.iter(0).filter_map(|(ms, element)| Some((ms, unpack(element)?.1)))
    }

    /// The rank that puts an entry behind all others with its delivery time.
    pub(super) fn last_rank(&self, pending: &Pending) -> ClaimRank {
        let previous = self.tree.iter_back(self.tree.rank(time(pending) + 1, &[])).next();
        let tied = previous.filter(|(ms, _)| *ms == time(pending)).and_then(|(_, element)| unpack(element));
        let turn = tied.map_or(0, |(turn, id)| turn.saturating_add(u16::from(id > pending.id)));
        ClaimRank { turn, is_orphan: false }
    }

    pub(super) fn insert(&mut self, pending: &Pending) {
        if !pending.rank.is_orphan {
            let element = pack(pending);
            self.tree.edit(At::Key(time(pending), &element), Edit::Insert(&element), |_| ());
        }
    }

    pub(super) fn remove(&mut self, pending: &Pending) {
        if !pending.rank.is_orphan {
            self.tree.edit(At::Key(time(pending), &pack(pending)), Edit::Remove, |_| ());
        }
    }
}

defragment_fields!(ClaimOrder: tree);
