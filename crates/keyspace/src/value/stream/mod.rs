//! Streams: entries with ascending ids, and consumer groups.
//!
//! The entries are in [blocks](block), cut exactly as Redis cuts its nodes. A client sees the cuts: XTRIM with `~` removes whole blocks only. So
//! the blocks are state, and snapshots have them as they are.

mod block;
mod blocks;
mod claim_order;
mod group;
mod id;
mod idempotency;
mod lag;
mod references;
mod texts;
mod trim_index;

use super::{Content, Data, EncodingLimits, Large};
use crate::{Feature, FeatureLevel};
use block::Block;
pub(crate) use block::{Entry, Order};
use blocks::Blocks;
pub(crate) use group::{Group, NEVER, PENDING_CHARGE, Pending};
pub(crate) use id::Id;
pub use idempotency::IdempotencyWindow;
pub(crate) use idempotency::{Idempotency, MAX_PRODUCER_BYTES};
use kvorum_value::{DefragStep, Defragment};
pub(crate) use references::ReferencePolicy;
use rpds::RedBlackTreeMapSync;
use std::ops::ControlFlow;
use std::{borrow::Cow, sync::LazyLock};
pub(super) use texts::Builder;
use trim_index::TrimIndex;
use triomphe::Arc;

/// A stream.
#[derive(Clone, Default, Debug)]
pub struct Stream {
    pub(crate) entries: Entries,
    groups: RedBlackTreeMapSync<Arc<[u8]>, Arc<Group>>,
    /// Nominal bytes of all groups.
    groups_size: usize,
    groups_allocated: usize,
    /// `None` while it is [unused](Idempotency::is_unused).
    idempotency: Option<Box<Idempotency>>,
    trim_index: Option<Box<TrimIndex>>,
}

/// The entries of a stream.
#[derive(Clone, Default, Debug)]
pub(crate) struct Entries {
    blocks: Blocks,
    len: usize,
    first: Id,
    /// The highest id that the stream ever had; a new entry needs a higher one.
    pub(crate) last: Id,
    /// The highest id that XDEL removed.
    pub(crate) deleted: Id,
    /// Number of entries that were ever added.
    pub(crate) added: u64,
}

/// The entries that XTRIM keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kept {
    /// The newest ones, so many.
    Newest(usize),
    /// Those with this id or a higher one.
    From(Id),
}

/// Nominal bytes of a group, beside its name and its parts.
const GROUP_CHARGE: usize = 96;

impl Entries {
    /// Number of entries.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The first id, or 0-0 without entries.
    pub(crate) fn first(&self) -> Id {
        self.first
    }

    /// The entries from one id to another, both included.
    pub(crate) fn range(&self, from: Id, to: Id) -> impl Iterator<Item = Entry<'_>> {
        let blocks = (self.blocks.index(from)..self.blocks.len()).map_while(|index| self.blocks.get(index));
        blocks
            .flat_map(Block::iter)
            .skip_while(move |entry| entry.id < from)
            .take_while(move |entry| entry.id <= to)
            .filter(|entry| !entry.is_deleted)
    }

    /// Like [`range`](Self::range), from the last entry to the first.
    pub(crate) fn range_back(&self, from: Id, to: Id) -> impl Iterator<Item = Entry<'_>> {
        let last = if self.blocks.len() == 0 { 0 } else { self.blocks.index(to) + 1 };
        let blocks = (0..last).rev().map_while(|index| self.blocks.get(index));
        blocks
            .flat_map(Block::iter_back)
            .skip_while(move |entry| entry.id > to)
            .take_while(move |entry| entry.id >= from)
            .filter(|entry| !entry.is_deleted)
    }

    /// All entries.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        self.range(Id::MIN, Id::MAX)
    }

    /// The entry with this id.
    pub(crate) fn get(&self, id: Id) -> Option<Entry<'_>> {
        self.range(id, id).next()
    }

    /// The id of the last entry that is still there.
    pub(crate) fn newest(&self) -> Option<Id> {
        self.range_back(Id::MIN, Id::MAX).next().map(|entry| entry.id)
    }

    /// The id of the last entry that is stored, which may be a deleted one.
    pub(crate) fn last_stored(&self) -> Option<Id> {
        self.blocks.get(self.blocks.len().checked_sub(1)?)?.iter_back().next().map(|entry| entry.id)
    }

    /// Adds an entry with a higher id than all others. `fields` has each field, and its value after it.
    pub(crate) fn add(&mut self, id: Id, fields: &[&[u8]], limits: &EncodingLimits) {
        let bytes = fields.iter().map(|text| text.len()).sum();
        let last = self.blocks.len().checked_sub(1);
        let fits = |index: &usize| self.blocks.get(*index).is_some_and(|block| block.has_room(bytes, limits));
        match last.filter(fits) {
            Some(index) => self.blocks.edit(index, |first, block| {
                block::append(first, block, id, fields);
                true
            }),
            None => self.blocks.push(id, block::new(fields)),
        }
        self.len += 1;
        self.added = self.added.wrapping_add(1);
        self.last = id;
        if self.len == 1 {
            self.first = id;
        }
    }

    /// Removes an entry. Returns whether it was there.
    pub(crate) fn remove(&mut self, id: Id) -> bool {
        if self.get(id).is_none() {
            return false;
        }
        self.remove_in(self.blocks.index(id), false, |other| (other <= id).then_some(other == id));
        self.deleted = self.deleted.max(id);
        self.find_first();
        true
    }

    /// Removes those entries of a block for which `choose` returns true, up to the first for which it returns `None`.
    /// A block that becomes empty stays only with `keeps_empty`.
    fn remove_in(
        &mut self,
        index: usize,
        keeps_empty: bool,
        choose: impl FnMut(Id) -> Option<bool>,
    ) -> usize {
        let mut removed = 0;
        self.blocks.edit(index, |first, block| {
            removed = block::delete(first, block, choose);
            keeps_empty || Block::whole(first, block).entries() > 0
        });
        self.len -= removed;
        removed
    }

    fn find_first(&mut self) {
        let first = self.iter().next().map(|entry| entry.id);
        self.first = first.unwrap_or(Id::MIN);
    }

    /// Removes the entries that are not kept. With a limit, removes only whole blocks, and at most so many entries; 0 means any number.
    pub(crate) fn trim(&mut self, kept: Kept, limit: Option<usize>, level: u16) -> usize {
        let before = self.len;
        while let Some(block) = self.blocks.get(0) {
            let (len, entries) = (self.len, block.entries());
            let is_done = matches!(kept, Kept::Newest(count) if len <= count);
            let most = limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX);
            if is_done || before - len + entries > most {
                break;
            }
            let is_whole = match kept {
                Kept::Newest(count) => len - entries >= count,
                Kept::From(from) => block.iter_back().next().is_some_and(|last| last.id < from),
            };
            if is_whole {
                self.blocks.remove_first();
                self.len -= entries;
                continue;
            }
            if limit.is_none() {
                let mut excess = match kept {
                    Kept::Newest(count) => len - count,
                    Kept::From(_) => usize::MAX,
                };
                self.remove_in(0, level.supports(Feature::Redis86), |id| {
                    let goes = excess > 0 && !matches!(kept, Kept::From(from) if id >= from);
                    excess = excess.saturating_sub(1);
                    goes.then_some(true)
                });
            }
            break;
        }
        if self.len < before {
            self.find_first();
        }
        before - self.len
    }

    /// Whether a trim has left a block without entries, which needs level 3.
    pub(crate) fn has_empty_block(&self) -> bool {
        (0..self.blocks.len()).filter_map(|index| self.blocks.get(index)).any(|block| block.entries() == 0)
    }

    /// Number of blocks.
    pub(crate) fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// Number of nodes that Redis's radix tree of blocks has.
    pub(crate) fn radix_nodes(&self) -> usize {
        self.blocks.radix_nodes()
    }

    /// The listpack of each block, with its id.
    pub(crate) fn iter_blocks(&self) -> impl Iterator<Item = (Id, Cow<'_, [u8]>)> {
        let blocks = (0..self.blocks.len()).map_while(|index| self.blocks.get(index));
        blocks.map(|block| (block.first, block.listpack()))
    }

    /// Appends a block that comes from elsewhere. Returns false when it is damaged or does not belong there.
    pub(crate) fn push_block(&mut self, id: Id, block: Vec<u8>, order: Order) -> bool {
        let Some((entries, last)) = block::check(id, &block, self.last, order) else { return false };
        self.blocks.push(id, block);
        (self.len, self.last) = (self.len + entries, last);
        if self.first == Id::MIN && entries > 0 {
            self.find_first();
        }
        true
    }
}

/// The stream in data that a command changes. Data without content become an empty one.
pub(crate) fn edit(data: &mut Data) -> &mut Stream {
    if let Data::Flat(_) = data {
        *data = Data::Large(Large::Stream(Box::default()));
    }
    match data {
        Data::Large(Large::Stream(stream)) => stream,
        _ => unreachable!("the caller has checked the type"),
    }
}

impl Stream {
    pub(super) fn of(content: Content<'_>) -> &Stream {
        static NONE: LazyLock<Stream> = LazyLock::new(Stream::default);
        match content {
            Content::Large(Large::Stream(stream)) => stream,
            _ => &NONE,
        }
    }

    /// Nominal bytes.
    pub(crate) fn size(&self) -> usize {
        self.entries.blocks.bytes()
            + self.groups_size
            + self.idempotency.as_ref().map_or(0, |state| state.size())
    }

    pub(super) fn allocated(&self) -> usize {
        const STREAM_BYTES: usize = 224;
        let idempotency = self.idempotency.as_ref().map_or(0, |state| state.allocated());
        STREAM_BYTES + self.entries.blocks.allocated() + self.groups_allocated + idempotency
    }

    pub(super) fn fit(&mut self) {
        self.entries.blocks.fit();
    }

    pub(crate) fn idempotency(&self) -> &Idempotency {
        static UNUSED: LazyLock<Idempotency> = LazyLock::new(Idempotency::default);
        self.idempotency.as_deref().unwrap_or(&UNUSED)
    }

    pub(crate) fn edit_idempotency<T>(&mut self, edit: impl FnOnce(&mut Idempotency) -> T) -> T {
        let result = edit(self.idempotency.get_or_insert_default());
        self.idempotency.take_if(|state| state.is_unused());
        result
    }

    /// Prepares for the reuse of the IDs above `last`, which no entry has.
    pub(crate) fn release_ids_above(&mut self, last: Id) {
        let Some(from) = last.next().filter(|_| last < self.entries.last) else { return };
        self.trim_index = None;
        for index in (self.entries.blocks.index(last)..self.entries.blocks.len()).rev() {
            self.entries.blocks.edit(index, |first, block| {
                block::truncate(first, block, last);
                Block::whole(first, block).iter().next().is_some()
            });
        }
        let names: Vec<Arc<[u8]>> = self.groups.keys().cloned().collect();
        for name in names {
            self.edit_group(&name, |group, _| {
                let orphans = group.pending(from).filter(|pending| pending.rank.is_orphan).collect();
                group.set_orphans(orphans, false);
            });
        }
    }

    /// Nominal bytes of the groups, including their pending entries.
    pub(crate) fn groups_size(&self) -> usize {
        self.groups_size
    }

    pub(crate) fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.get(name).map(|group| &**group)
    }

    /// All groups and their names, by name.
    pub(crate) fn groups(&self) -> impl ExactSizeIterator<Item = (&[u8], &Group)> {
        self.groups.iter().map(|(name, group)| (&**name, &**group))
    }

    /// Creates a group. Returns false when there is one with this name.
    pub(crate) fn add_group(&mut self, name: &[u8], group: Group) -> bool {
        if self.groups.contains_key(name) {
            return false;
        }
        self.groups_size += GROUP_CHARGE + name.len() + group.size();
        self.groups_allocated += group.allocated(name);
        self.groups.insert_mut(Arc::from(name), Arc::new(group));
        true
    }

    /// Removes a group. Returns whether there was one.
    pub(crate) fn remove_group(&mut self, name: &[u8]) -> bool {
        let removed = self.groups.get(name).cloned();
        self.groups.remove_mut(name);
        if let Some(group) = &removed {
            self.trim_index = None;
            self.groups_size -= GROUP_CHARGE + name.len() + group.size();
            self.groups_allocated -= group.allocated(name);
        }
        removed.is_some()
    }

    /// Whether a group has not read an entry yet, or has it pending.
    pub(crate) fn is_needed(&self, id: Id) -> bool {
        self.groups().any(|(_, group)| group.last < id || group.get(id).is_some())
    }

    /// Makes an entry no longer pending in any group.
    pub(crate) fn forget(&mut self, id: Id) {
        let has_it = |(name, group): (&Arc<[u8]>, &Arc<Group>)| group.get(id).map(|_| name.clone());
        let names: Vec<Arc<[u8]>> = self.groups.iter().filter_map(has_it).collect();
        for name in names {
            self.acknowledge(&name, &[id]);
        }
    }

    /// Removes pending entries from a group, and returns their number.
    pub(crate) fn acknowledge(&mut self, group: &[u8], ids: &[Id]) -> usize {
        if let Some(index) = &mut self.trim_index {
            for id in ids {
                index.release(&self.entries.blocks, *id);
            }
        }
        self.edit_group(group, |group, _| ids.iter().filter(|id| group.acknowledge(**id)).count())
            .unwrap_or(0)
    }

    /// Removes a consumer with its pending entries, and returns their number. `None` without that group.
    pub(crate) fn remove_consumer(&mut self, group: &[u8], name: &[u8]) -> Option<usize> {
        let owner = self.groups.get(group)?;
        if let Some((index, consumer)) = self.trim_index.as_mut().zip(owner.consumer(name)) {
            for id in owner.owned(consumer, Id::MIN) {
                index.release(&self.entries.blocks, id);
            }
        }
        self.edit_group(group, |group, _| group.remove_consumer(name))
    }

    /// Changes an existing group. `edit` also sees the entries.
    pub(crate) fn edit_group<T>(
        &mut self,
        name: &[u8],
        edit: impl FnOnce(&mut Group, &Entries) -> T,
    ) -> Option<T> {
        let group = Arc::make_mut(self.groups.get_mut(name)?);
        self.groups_size -= group.size();
        self.groups_allocated -= group.allocated(name);
        let result = edit(group, &self.entries);
        self.groups_size += group.size();
        self.groups_allocated += group.allocated(name);
        Some(result)
    }
}

impl Defragment for Stream {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        step.fields(&mut [
            &mut self.entries.blocks,
            &mut self.groups,
            &mut self.idempotency,
            &mut self.trim_index,
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rdb,
        value::{Encoding, Rules, ValueRef},
    };
    use proptest::{collection::vec, prelude::*};
    use std::collections::BTreeMap;

    type Fields = Vec<Vec<u8>>;

    #[derive(Clone, Debug)]
    enum Step {
        /// Milliseconds after the last entry, number of fields, length of the values.
        Add(u64, usize, usize),
        Remove(usize),
        Trim(usize, bool),
        TrimTo(usize, bool),
    }

    fn step() -> impl Strategy<Value = Step> {
        let len = prop_oneof![20 => 0..20usize, 1 => 100..6_000usize];
        prop_oneof![
            40 => (0..3u64, 1..4usize, len).prop_map(|(ms, fields, len)| Step::Add(ms, fields, len)),
            10 => any::<usize>().prop_map(Step::Remove),
            1 => (0..300usize, any::<bool>()).prop_map(|(count, exactly)| Step::Trim(count, exactly)),
            1 => (any::<usize>(), any::<bool>()).prop_map(|(at, exactly)| Step::TrimTo(at, exactly)),
        ]
    }

    fn content<'a>(entries: impl Iterator<Item = Entry<'a>>) -> Vec<(Id, Fields)> {
        let fields = |entry: Entry<'_>| {
            entry.fields().flat_map(|(name, value)| [name.to_vec(), value.to_vec()]).collect()
        };
        entries.map(|entry| (entry.id, fields(entry))).collect()
    }

    fn texts(stream: &Stream) -> Vec<Vec<u8>> {
        let mut texts = Vec::new();
        stream.visit(&mut |text| texts.push(text.to_vec()));
        assert_eq!(texts.len(), stream.texts());
        texts
    }

    fn rebuilt(texts: &[Vec<u8>]) -> Option<Stream> {
        let mut builder = Builder::default();
        if texts.iter().all(|text| builder.push(text)) { builder.finish() } else { None }
    }

    /// The stream in a dump.
    fn restored(dump: &[u8]) -> Stream {
        let (form, mut data) = rdb::restore(dump, &Rules::new([1; 16]), u64::MAX).unwrap();
        assert_eq!(form, Encoding::Stream);
        edit(&mut data).clone()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(15, 60)))]

        #[test]
        fn a_stream_equals_a_sorted_list(steps in vec(step(), 1..700), from: usize, to: usize) {
            let (mut stream, mut model) = (Stream::default(), Vec::<(Id, Fields)>::new());
            for (n, step) in steps.into_iter().enumerate() {
                let entries = &mut stream.entries;
                match step {
                    Step::Add(ms, count, len) => {
                        let id = Id::after(entries.last, entries.last.ms + ms).unwrap();
                        let names = [&b"name"[..], b"7", if n % 5 == 0 { b"odd" } else { b"third" }];
                        let fields: Fields = names[..count].iter().flat_map(|name| [name.to_vec(), vec![b'0' + n as u8 % 10; len]]).collect();
                        entries.add(id, &fields.iter().map(Vec::as_slice).collect::<Vec<_>>(), &EncodingLimits::default());
                        model.push((id, fields));
                    }
                    Step::Remove(at) if !model.is_empty() => {
                        let (id, _) = model.remove(at % model.len());
                        prop_assert!(entries.remove(id) && !entries.remove(id));
                    }
                    Step::Remove(_) => {}
                    Step::Trim(count, exactly) => {
                        let removed = entries.trim(Kept::Newest(count), (!exactly).then_some(0), crate::BASE_LEVEL);
                        let excess = model.len().saturating_sub(count);
                        prop_assert!(removed == excess || !exactly && removed < excess);
                        model.drain(..removed);
                    }
                    Step::TrimTo(at, exactly) => {
                        let id = model.get(at % (model.len() + 1)).map_or(Id::MAX, |(id, _)| *id);
                        let removed = entries.trim(Kept::From(id), (!exactly).then_some(0), crate::BASE_LEVEL);
                        let excess = model.iter().filter(|(other, _)| *other < id).count();
                        prop_assert!(removed == excess || !exactly && removed < excess);
                        model.drain(..removed);
                    }
                }
                prop_assert_eq!(stream.entries.len(), model.len());
                prop_assert_eq!(stream.entries.first(), model.first().map_or(Id::MIN, |(id, _)| *id));
                prop_assert_eq!(stream.entries.newest(), model.last().map(|(id, _)| *id));
            }
            prop_assert_eq!(&content(stream.entries.iter()), &model);
            let id = |at: usize| model.get(at % (model.len() + 1)).map_or(Id::MAX, |(id, _)| *id);
            let (from, to) = (id(from), id(to));
            let mut part: Vec<_> = model.iter().filter(|(id, _)| (from..=to).contains(id)).cloned().collect();
            prop_assert_eq!(&content(stream.entries.range(from, to)), &part);
            part.reverse();
            prop_assert_eq!(&content(stream.entries.range_back(from, to)), &part);
            // Built again, the stream also goes on in the same way.
            let again = rebuilt(&texts(&stream)).unwrap();
            let dump = rdb::dump(ValueRef::Stream(&stream), Encoding::Stream, rdb::DumpFormat::native(&Rules::new([1; 16])), 0);
            for mut copy in [again, restored(&dump)] {
                prop_assert_eq!(texts(&copy), texts(&stream));
                prop_assert_eq!((copy.size(), copy.entries.first()), (stream.size(), stream.entries.first()));
                let mut stream = stream.clone();
                for stream in [&mut copy, &mut stream] {
                    stream.entries.add(Id { ms: u64::MAX, seq: 1 }, &[b"name", b"value"], &EncodingLimits::default());
                }
                prop_assert_eq!(texts(&copy), texts(&stream));
            }
        }

        #[test]
        fn pending_entries_belong_to_one_consumer(steps in vec((0..60u64, 0..5u8, 0..8u8), 1..400)) {
            let (mut stream, mut model) = (Stream::default(), BTreeMap::new());
            stream.add_group(b"group", Group::new(Id::MIN, None, crate::BASE_LEVEL));
            for (n, consumer, kind) in steps {
                let (id, name) = (Id { ms: n / 4, seq: n % 4 }, [consumer]);
                stream.edit_group(b"group", |group, _| match kind {
                    0 => {
                        let before = model.len();
                        model.retain(|_, (owner, _)| *owner != consumer);
                        assert_eq!(group.remove_consumer(&name), before - model.len());
                    }
                    1 | 2 => assert_eq!(group.acknowledge(id), model.remove(&id).is_some()),
                    _ => {
                        let number = group.see(&name, n.cast_signed());
                        group.put(Pending { id, consumer: number, delivered_ms: n.cast_signed(), deliveries: kind.into(), ..Pending::default() });
                        model.insert(id, (consumer, kind));
                    }
                });
                let group = stream.group(b"group").unwrap();
                let all: Vec<_> = group.pending(Id::MIN).map(|one| (one.id, (group.name(one.consumer)[0], one.deliveries as u8))).collect();
                prop_assert!(all.into_iter().eq(model.iter().map(|(id, entry)| (*id, *entry))));
                for (name, number) in group.consumers() {
                    let owned = model.iter().filter(|(_, (owner, _))| *owner == name[0]).map(|(id, _)| *id);
                    prop_assert!(group.owned(number, Id::MIN).eq(owned));
                    prop_assert_eq!(group.len_of(number), group.owned(number, Id::MIN).count());
                }
            }
            let dump = rdb::dump(ValueRef::Stream(&stream), Encoding::Stream, rdb::DumpFormat::native(&Rules::new([1; 16])), 0);
            for copy in [rebuilt(&texts(&stream)).unwrap(), restored(&dump)] {
                prop_assert_eq!(texts(&copy), texts(&stream));
                prop_assert_eq!(copy.size(), stream.size());
            }
            prop_assert!(stream.remove_group(b"group") && stream.groups_size == 0);
        }

        /// Damaged texts give a stream that can be read, or none.
        #[test]
        fn damaged_texts_are_not_believed(at: usize, byte: usize, value: u8) {
            let mut stream = Stream::default();
            for ms in 1..150 {
                stream.entries.add(Id { ms, seq: 0 }, &[b"a", b"1", b"text", b"-70000"], &EncodingLimits::default());
            }
            stream.entries.remove(Id { ms: 7, seq: 0 });
            stream.add_group(b"group", Group::new(Id::MIN, None, crate::BASE_LEVEL));
            stream.edit_group(b"group", |group, _| {
                let consumer = group.see(b"consumer", 5);
                group.put(Pending { id: Id { ms: 3, seq: 0 }, consumer, delivered_ms: 5, deliveries: 1, ..Pending::default() });
            });
            stream.edit_group(b"group", |group, _| {
                group.deliver(Pending { id: Id { ms: 2, seq: 0 }, ..group.last_pending().unwrap() }, crate::FEATURE_LEVEL);
            });
            for (producer, iid) in [(b"p", b"1"), (b"p", b"2"), (b"q", b"1")] {
                stream.edit_idempotency(|state| state.insert(producer, iid, Id { ms: 3, seq: 0 }));
            }
            let mut texts = texts(&stream);
            let at = at % texts.len();
            let byte = byte % texts[at].len();
            texts[at][byte] = value;
            if let Some(stream) = rebuilt(&texts) {
                prop_assert_eq!(super::tests::texts(&stream), texts);
                prop_assert_eq!(content(stream.entries.iter()).len(), stream.entries.len());
                prop_assert_eq!(content(stream.entries.range_back(Id::MIN, Id::MAX)).len(), stream.entries.len());
            }
        }
    }
}
