//! Consumer groups: the entries that were delivered to consumers and not acknowledged yet.

use super::claim_order::{ClaimOrder, ClaimRank};
use super::{Entries, Id};
use crate::value::tree::{At, Edit, Tree};
use crate::{Feature, FeatureLevel};
use kvorum_value::allocation::block;
use kvorum_value::{DefragStep, Defragment};
use rpds::RedBlackTreeMapSync;
use std::ops::ControlFlow;
use triomphe::Arc;

/// A consumer group of a stream.
#[derive(Clone, Default, Debug)]
pub(crate) struct Group {
    /// The last entry that was delivered as a new one.
    pub(crate) last: Id,
    /// Number of entries of the stream up to that one, as far as it is known.
    pub(crate) read: Option<u64>,
    /// The counter dates from level 1 or 2, and may be too low.
    pub(super) has_legacy_counter: bool,
    /// All pending entries: under the milliseconds of its id, each one has the rest of [`Pending::pack`].
    pending: Tree<8>,
    /// Their ids under the number of the consumer.
    owned: Tree<4>,
    claim_order: ClaimOrder,
    /// Clones share these, so that a change of a clone does not copy all consumers.
    numbers: RedBlackTreeMapSync<Arc<[u8]>, u32>,
    /// The consumers by number. A number is free after its consumer was removed. Numbers differ between replicas and are never shown.
    consumers: RedBlackTreeMapSync<u32, Consumer>,
    /// Bytes of all names.
    names: usize,
    names_allocated: usize,
}

#[derive(Clone, Debug)]
struct Consumer {
    name: Arc<[u8]>,
    seen_ms: i64,
    active_ms: i64,
}

/// An entry that was delivered and not acknowledged yet.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Pending {
    pub(crate) id: Id,
    /// The number of its consumer.
    pub(crate) consumer: u32,
    /// Time of the last delivery, milliseconds since the epoch.
    pub(crate) delivered_ms: i64,
    /// How often it was delivered.
    pub(crate) deliveries: u64,
    pub(crate) rank: ClaimRank,
}

/// The active time of a consumer that has got no entry yet.
pub(crate) const NEVER: i64 = -1;

const PACKED_BYTES: usize = 31;

impl Pending {
    fn pack(&self) -> [u8; PACKED_BYTES] {
        let mut packed = [0; PACKED_BYTES];
        packed[..8].copy_from_slice(&self.id.seq.to_be_bytes());
        packed[8..12].copy_from_slice(&self.consumer.to_le_bytes());
        packed[12..20].copy_from_slice(&self.delivered_ms.to_le_bytes());
        packed[20..28].copy_from_slice(&self.deliveries.to_le_bytes());
        packed[28..].copy_from_slice(&self.rank.bytes());
        packed
    }

    fn unpack((ms, packed): (u64, &[u8])) -> Option<Pending> {
        let (seq, rest) = packed.split_first_chunk()?;
        let (consumer, rest) = rest.split_first_chunk()?;
        let (delivered_ms, rest) = rest.split_first_chunk()?;
        Some(Pending {
            id: Id { ms, seq: u64::from_be_bytes(*seq) },
            consumer: u32::from_le_bytes(*consumer),
            delivered_ms: i64::from_le_bytes(*delivered_ms),
            deliveries: u64::from_le_bytes(*rest.first_chunk()?),
            rank: ClaimRank::of_bytes(*rest.last_chunk()?)?,
        })
    }
}

/// Nominal bytes of a consumer and of a pending entry, beside names.
const CONSUMER_CHARGE: usize = 64;
pub(crate) const PENDING_CHARGE: usize = 64;

/// Allocated bytes of a name with its reference count.
fn name_block(name: &[u8]) -> usize {
    block(8 + name.len())
}

impl Group {
    pub(crate) fn new(last: Id, read: Option<u64>, level: u16) -> Group {
        let mut group = Group::default();
        group.seek(last, read, level);
        group
    }

    /// Nominal bytes.
    pub(super) fn size(&self) -> usize {
        self.names + self.numbers.size() * CONSUMER_CHARGE + self.pending.len() * PENDING_CHARGE
    }

    /// Allocated bytes of the group under this name.
    pub(super) fn allocated(&self, name: &[u8]) -> usize {
        const GROUP_BYTES: usize = 320;
        const CONSUMER_BYTES: usize = 208;
        const TIME_BYTES: usize = 3;
        const ID_BYTES: usize = 16;
        let len = self.len();
        let pending = Tree::<8>::allocated(len, len * (PACKED_BYTES + TIME_BYTES))
            + Tree::<4>::allocated(len, len * ID_BYTES)
            + self.claim_order.allocated();
        GROUP_BYTES + name_block(name) + self.numbers.size() * CONSUMER_BYTES + self.names_allocated + pending
    }

    /// The number of a consumer.
    pub(crate) fn consumer(&self, name: &[u8]) -> Option<u32> {
        self.numbers.get(name).copied()
    }

    /// The names and numbers of all consumers, by name.
    pub(crate) fn consumers(&self) -> impl ExactSizeIterator<Item = (&[u8], u32)> {
        self.numbers.iter().map(|(name, number)| (&**name, *number))
    }

    fn slot(&self, number: u32) -> Option<&Consumer> {
        self.consumers.get(&number)
    }

    pub(crate) fn name(&self, consumer: u32) -> &[u8] {
        self.slot(consumer).map_or(&[], |consumer| &consumer.name)
    }

    /// The last time at which a consumer asked for entries, milliseconds since the epoch.
    pub(crate) fn seen_ms(&self, consumer: u32) -> i64 {
        self.slot(consumer).map_or(0, |consumer| consumer.seen_ms)
    }

    /// The last time at which a consumer got entries; [`NEVER`] before the first.
    pub(crate) fn active_ms(&self, consumer: u32) -> i64 {
        self.slot(consumer).map_or(NEVER, |consumer| consumer.active_ms)
    }

    pub(crate) fn set_active_ms(&mut self, consumer: u32, active_ms: i64) {
        if let Some(consumer) = self.consumers.get_mut(&consumer) {
            consumer.active_ms = active_ms;
        }
    }

    /// Like [`see`](Self::see), for a consumer that gets no entries now.
    pub(crate) fn see_idle(&mut self, name: &[u8], now_ms: i64) -> u32 {
        let active_ms = self.consumer(name).map_or(NEVER, |consumer| self.active_ms(consumer));
        let consumer = self.see(name, now_ms);
        self.set_active_ms(consumer, active_ms);
        consumer
    }

    /// Creates a consumer if there is none with this name. Either way it was seen and active now. Returns its number.
    pub(crate) fn see(&mut self, name: &[u8], now_ms: i64) -> u32 {
        if let Some(number) = self.consumer(name) {
            if let Some(consumer) = self.consumers.get_mut(&number) {
                (consumer.seen_ms, consumer.active_ms) = (now_ms, now_ms);
            }
            return number;
        }
        let next = self.consumers.last().and_then(|(last, _)| last.checked_add(1));
        let free = next.or_else(|| (0..u32::MAX).find(|number| !self.consumers.contains_key(number)));
        let number = free.expect("the names of so many consumers do not fit into memory");
        self.names_allocated += name_block(name);
        let name: Arc<[u8]> = Arc::from(name);
        self.names += name.len();
        self.numbers.insert_mut(name.clone(), number);
        self.consumers.insert_mut(number, Consumer { name, seen_ms: now_ms, active_ms: now_ms });
        number
    }

    /// Removes a consumer with its pending entries. Returns their number.
    pub(super) fn remove_consumer(&mut self, name: &[u8]) -> usize {
        let Some(number) = self.consumer(name) else { return 0 };
        self.numbers.remove_mut(name);
        self.names_allocated -= name_block(name);
        self.names -= name.len();
        let before = self.len();
        loop {
            let Some(id) = self.owned(number, Id::MIN).next() else { break };
            self.acknowledge(id);
        }
        self.consumers.remove_mut(&number);
        before - self.len()
    }

    /// Number of pending entries.
    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Number of pending entries of a consumer.
    pub(crate) fn len_of(&self, consumer: u32) -> usize {
        self.owned.rank(u64::from(consumer) + 1, &[]) - self.owned.rank(consumer.into(), &[])
    }

    /// The pending entries from an id on.
    pub(crate) fn pending(&self, from: Id) -> impl Iterator<Item = Pending> {
        let rank = self.pending.rank(from.ms, &from.seq.to_be_bytes());
        self.pending.iter(rank).filter_map(Pending::unpack)
    }

    /// The last pending entry.
    pub(crate) fn last_pending(&self) -> Option<Pending> {
        self.pending.get(At::Index(self.len().checked_sub(1)?)).and_then(Pending::unpack)
    }

    /// The ids of a consumer's pending entries, from one on.
    pub(crate) fn owned(&self, consumer: u32, from: Id) -> impl Iterator<Item = Id> {
        let entries = self.owned.iter(self.owned.rank(consumer.into(), &from.bytes()));
        entries
            .take_while(move |(number, _)| *number == u64::from(consumer))
            .filter_map(|(_, id)| Some(Id::of_bytes(*id.first_chunk()?)))
    }

    /// The pending entry with this id.
    pub(crate) fn get(&self, id: Id) -> Option<Pending> {
        let found = self.pending.get(At::Key(id.ms, &id.seq.to_be_bytes())).and_then(Pending::unpack);
        found.filter(|pending| pending.id == id)
    }

    /// The pending entries in claim order, each with the time at which it has been idle for `min_idle_ms`.
    /// IDs that XADD may use again are left out, because they must not become orphans.
    pub(crate) fn claimable(&self, entries: &Entries, min_idle_ms: u64) -> impl Iterator<Item = (u64, Id)> {
        let used = self.claim_order.iter().filter(|(_, id)| *id <= entries.last);
        used.map(move |(delivered_ms, id)| (delivered_ms.saturating_add(min_idle_ms), id))
    }

    pub(crate) fn set_orphans(&mut self, entries: Vec<Pending>, is_orphan: bool) {
        for mut pending in entries {
            pending.rank.is_orphan = is_orphan;
            self.put(pending);
        }
    }

    /// Like [`put`](Self::put), behind all other entries with this delivery time.
    pub(crate) fn deliver(&mut self, mut new: Pending, level: u16) {
        if level.supports(Feature::Redis86) {
            new.rank = self.claim_order.last_rank(&new);
        }
        self.put(new);
    }

    /// Makes an entry pending, or changes one that is.
    pub(crate) fn put(&mut self, new: Pending) {
        let (at, packed) = (At::Key(new.id.ms, &new.id.seq.to_be_bytes()), new.pack());
        let unpack = |old: Option<&[u8]>| Pending::unpack((new.id.ms, old?));
        let old = self.pending.edit(at, Edit::Put(&packed), unpack);
        if let Some(old) = &old {
            self.claim_order.remove(old);
        }
        self.claim_order.insert(&new);
        if old.is_some_and(|old| old.consumer == new.consumer) {
            return;
        }
        if let Some(old) = old {
            self.disown(old);
        }
        let id = new.id.bytes();
        self.owned.edit(At::Key(new.consumer.into(), &id), Edit::Insert(&id), |_| ());
    }

    /// Takes a pending entry from its consumer.
    fn disown(&mut self, pending: Pending) {
        let id = pending.id.bytes();
        self.owned.edit(At::Key(pending.consumer.into(), &id), Edit::Remove, |_| ());
    }

    /// Removes a pending entry that is no longer in the stream, and so does not concern the trim index.
    pub(crate) fn forget_deleted(&mut self, entries: &Entries, id: Id) {
        debug_assert!(entries.get(id).is_none());
        self.acknowledge(id);
    }

    /// Removes a pending entry. Returns whether there was one.
    pub(super) fn acknowledge(&mut self, id: Id) -> bool {
        let at = At::Key(id.ms, &id.seq.to_be_bytes());
        let old = self.pending.edit(at, Edit::Remove, |old| Pending::unpack((id.ms, old?)));
        let Some(old) = old else { return false };
        self.claim_order.remove(&old);
        self.disown(old);
        true
    }
}

impl Defragment for Group {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        let consumers = self.consumers.last().map_or(0, |(number, _)| *number as usize + 1);
        step.each(3 + consumers, |part, step| match part {
            0 => self.pending.defragment(step),
            1 => self.owned.defragment(step),
            2 => self.claim_order.defragment(step),
            _ => {
                self.defragment_consumer((part - 3) as u32, step);
                ControlFlow::Continue(())
            }
        })
    }
}

impl Group {
    /// A persistent insertion allocates the entry and the nodes above it anew.
    fn defragment_consumer(&mut self, number: u32, step: &mut DefragStep<'_>) {
        /// About the bytes of the nodes that this copies.
        const PATH_BYTES: usize = 2048;
        let Some(consumer) = self.consumers.get(&number) else { return };
        if step.should_move(consumer, PATH_BYTES) || step.should_move_slice(&consumer.name) {
            let moved = Consumer { name: Arc::from(&consumer.name[..]), ..*consumer };
            self.numbers = self.numbers.insert(Arc::clone(&moved.name), number);
            self.consumers = self.consumers.insert(number, moved);
        }
    }
}
