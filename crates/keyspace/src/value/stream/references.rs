//! Trims a stream with regard to its consumer groups: KEEPREF, DELREF and ACKED.

use super::{Id, Kept, Stream};

/// An approximate trim ends after it has skipped as many entries as its LIMIT, but at least this many.
/// Replicas must agree on it, so a change needs a feature level.
const MIN_SKIP_LIMIT: usize = 1000;

/// What deleting an entry does if groups have it pending, or have not read it yet.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum ReferencePolicy {
    /// The entry is deleted, and stays pending.
    #[default]
    KeepRef,
    /// The entry is deleted, and is no longer pending.
    DelRef,
    /// The entry stays.
    Acked,
}

impl Stream {
    /// Like [`Entries::trim`](super::Entries::trim), under a policy. As in Redis, only KEEPREF rounds to whole blocks.
    pub(crate) fn trim(
        &mut self,
        kept: Kept,
        limit: Option<usize>,
        policy: ReferencePolicy,
        level: u16,
    ) -> usize {
        self.trim_index.take_if(|index| index.is_outdated(&self.entries.blocks));
        if policy == ReferencePolicy::KeepRef {
            return self.entries.trim(kept, limit, level);
        }
        let only_acked = policy == ReferencePolicy::Acked;
        let slowest = self.groups().filter(|_| only_acked).map(|(_, group)| group.last).min();
        let max_removed = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let max_skipped = max_removed.max(MIN_SKIP_LIMIT);
        let mut removed = 0;
        let mut skipped = 0;
        let mut index = 0;
        // A limited trim must count the entries that it skips.
        let mut may_skip = max_removed == usize::MAX;
        while let Some(block) = self.entries.blocks.get(index) {
            #[cfg(test)]
            tests::VISITED_BLOCKS.set(tests::VISITED_BLOCKS.get() + 1);
            let first = block.first;
            let last = block.iter_back().next().map_or(Id::MAX, |last| last.id);
            let len = block.entries();
            let (excess, is_whole) = match kept {
                Kept::Newest(count) => {
                    (self.entries.len.saturating_sub(count), self.entries.len - len >= count)
                }
                Kept::From(from) => (usize::MAX, last < from),
            };
            let is_unread = len > 0 && slowest.is_some_and(|slowest| slowest < first);
            if excess == 0 || is_unread || removed + len > max_removed || skipped >= max_skipped {
                break;
            }
            let mut victims: Vec<Id> = block
                .iter()
                .filter(|entry| !entry.is_deleted)
                .map(|entry| entry.id)
                .take_while(|id| !matches!(kept, Kept::From(from) if *id >= from))
                .collect();
            if only_acked {
                self.retain_acknowledged(&mut victims);
            }
            victims.truncate(excess);
            skipped += len - victims.len();
            if !victims.is_empty() || len == 0 {
                removed +=
                    self.entries.remove_in(index, !is_whole, |id| Some(victims.binary_search(&id).is_ok()));
            }
            for id in victims.iter().filter(|_| !only_acked) {
                self.forget(*id);
            }
            if !is_whole {
                break;
            }
            let left = len - victims.len();
            index += usize::from(left > 0);
            let Some(slowest) = slowest.filter(|_| may_skip) else { continue };
            // RESTORE, and XSETID at level 1, can leave blocks whose ID ranges overlap. The index could not locate them.
            if left > 0 && [first, last].iter().any(|id| self.entries.blocks.index(*id) + 1 != index) {
                self.trim_index = None;
                may_skip = false;
                continue;
            }
            if left > 0 {
                self.trim_index.get_or_insert_default().insert(first, (last <= slowest).then_some(left));
            } else if let Some(trim_index) = &mut self.trim_index {
                trim_index.remove(first);
            }
            index = self.skip_pending(index, kept, slowest, excess - victims.len());
        }
        if removed > 0 {
            self.entries.find_first();
        }
        removed
    }

    /// The first position from `index` on where an ACKED trim may remove something, or must end.
    fn skip_pending(&mut self, index: usize, kept: Kept, slowest: Id, excess: usize) -> usize {
        let Some(trim_index) = &mut self.trim_index else { return index };
        let blocks = &self.entries.blocks;
        let bound = if let Kept::From(from) = kept { from.min(slowest) } else { slowest };
        trim_index.next(blocks, index, excess).min(blocks.index(bound)).max(index)
    }

    /// Keeps those of the ascending IDs that no group [needs](Self::is_needed), with one lookup per group.
    fn retain_acknowledged(&self, ids: &mut Vec<Id>) {
        for (_, group) in self.groups() {
            let Some(&first) = ids.first() else { return };
            let mut pending = group.pending(first).map(|pending| pending.id).peekable();
            ids.retain(|id| {
                while pending.next_if(|next| next < id).is_some() {}
                *id <= group.last && pending.peek() != Some(id)
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value::stream::{Group, Pending};
    use crate::{EncodingLimits, FEATURE_LEVEL};
    use std::cell::Cell;

    thread_local! {
        pub(super) static VISITED_BLOCKS: Cell<usize> = const { Cell::new(0) };
    }

    fn id(ms: u64) -> Id {
        Id { ms, seq: 0 }
    }

    fn add_pending(stream: &mut Stream, ms: u64) {
        stream.entries.add(id(ms), &[b"a", b"b"], &EncodingLimits::default());
        stream.edit_group(b"g", |group, _| {
            let consumer = group.see(b"c", 0);
            group.put(Pending { id: id(ms), consumer, ..Pending::default() });
            group.last = id(ms);
        });
    }

    #[test]
    fn minid_stops_at_a_deleted_id_that_is_out_of_order() {
        let stream = &mut Stream::default();
        stream.add_group(b"g", Group::new(Id::MIN, None, FEATURE_LEVEL));
        for ms in (1..200).chain([450]) {
            add_pending(stream, ms);
        }
        stream.entries.remove(id(450));
        for ms in 200..500 {
            add_pending(stream, ms);
        }
        assert_eq!(stream.trim(Kept::Newest(0), None, ReferencePolicy::Acked, FEATURE_LEVEL), 0);
        stream.acknowledge(b"g", &[id(250)]);
        assert_eq!(stream.trim(Kept::From(id(400)), None, ReferencePolicy::Acked, FEATURE_LEVEL), 0);
    }

    #[test]
    fn a_repeated_trim_visits_only_the_blocks_with_acknowledged_entries() {
        const PENDING: u64 = 5_000;
        for (kept, limit) in
            [(Kept::Newest(0), None), (Kept::Newest(9), Some(0)), (Kept::From(Id::MAX), None)]
        {
            let stream = &mut Stream::default();
            stream.add_group(b"g", Group::new(Id::MIN, None, FEATURE_LEVEL));
            for ms in 1..=PENDING {
                add_pending(stream, ms);
            }
            assert_eq!(stream.trim(kept, limit, ReferencePolicy::Acked, FEATURE_LEVEL), 0);
            for n in 1..250 {
                add_pending(stream, PENDING + n);
                stream.acknowledge(b"g", &[id(n), id(PENDING - 9 * n)]);
                VISITED_BLOCKS.set(0);
                assert_eq!(stream.trim(kept, limit, ReferencePolicy::Acked, FEATURE_LEVEL), 2);
                assert!(VISITED_BLOCKS.get() <= 4, "{kept:?}: {}", VISITED_BLOCKS.get());
            }
        }
    }
}
