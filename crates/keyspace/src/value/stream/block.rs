//! Blocks: some entries of a stream in one listpack. The bytes are those of Redis's nodes.
//!
//! A block has an id, that of its first entry. Its elements are:
//!
//! ```text
//! head:  number of entries, number of deleted entries, number of fields, name of each field, 0
//! entry: flags, milliseconds and sequence number after those of the block, then
//!          the values, if the entry has the fields of the head ([`SAME_FIELDS`]), or
//!          the number of fields, and each field with its value;
//!        number of these elements, so that entries can be read backwards
//! ```
//!
//! Deleted entries stay until no other entry is left in the block. From level 3 on, as in Redis, a trim that ends inside a block keeps
//! it even then.
//!
//! Only the last block of a stream is kept as a listpack. The others are [bare](listpack::bare).
//!
//! Contract: [`check`] accepts only blocks that these functions could have made. All other functions need such a block.

use super::Id;
use crate::{
    EncodingLimits,
    rdb::listpack::{self, Item},
    value::Member,
};
use std::borrow::Cow;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// No setting lets a block grow beyond this size, because each change of a block may copy it.
const MOST_BYTES: usize = 1 << 20;

/// A block to be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block<'a> {
    pub(super) first: Id,
    bytes: &'a [u8],
    is_bare: bool,
}

/// The head of a block.
#[derive(Clone, Copy, Debug)]
struct Head {
    entries: usize,
    deleted: usize,
    deleted_at: usize,
    fields: usize,
    /// Offset of the first name.
    names: usize,
    /// Offset of the first entry.
    end: usize,
}

/// An entry of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry<'a> {
    pub(crate) id: Id,
    pub(crate) is_deleted: bool,
    block: Block<'a>,
    /// Offset of the flags.
    at: usize,
    /// Number of fields.
    len: usize,
    /// Offset of the names in the head; `None` when each name stands before its value.
    names: Option<usize>,
    /// Offset of the first value, or of its name.
    values: usize,
}

impl<'a> Block<'a> {
    /// A block that is a listpack.
    pub(super) fn whole(first: Id, listpack: &'a [u8]) -> Block<'a> {
        Block { first, bytes: listpack, is_bare: false }
    }

    /// A block that has the elements of a listpack only.
    pub(super) fn bare(first: Id, bytes: &'a [u8]) -> Block<'a> {
        Block { first, bytes, is_bare: true }
    }

    /// The listpack.
    pub(crate) fn listpack(self) -> Cow<'a, [u8]> {
        if self.is_bare { Cow::Owned(listpack::whole(self.bytes)) } else { Cow::Borrowed(self.bytes) }
    }

    /// Offset of the first element.
    fn begin(self) -> usize {
        if self.is_bare { 0 } else { listpack::HEAD_BYTES }
    }

    fn read(self, at: &mut usize) -> Option<Item<'a>> {
        if self.is_bare { listpack::read_bare(self.bytes, at) } else { listpack::read(self.bytes, at) }
    }

    fn number(self, at: &mut usize) -> Option<i64> {
        match self.read(at)? {
            Item::Number(number) => Some(number),
            Item::Text(_) => None,
        }
    }

    fn count(self, at: &mut usize) -> Option<usize> {
        usize::try_from(self.number(at)?).ok()
    }

    fn skip(self, at: &mut usize, items: usize) -> Option<()> {
        (0..items).try_for_each(|_| self.read(at).map(|_| ()))
    }

    fn head(self) -> Option<Head> {
        let mut at = self.begin();
        let entries = self.count(&mut at)?;
        let deleted_at = at;
        let deleted = self.count(&mut at)?;
        let fields = self.count(&mut at)?;
        let names = at;
        self.skip(&mut at, fields.checked_add(1)?)?;
        Some(Head { entries, deleted, deleted_at, fields, names, end: at })
    }

    /// Number of entries that are not deleted.
    pub(super) fn entries(self) -> usize {
        self.count(&mut { self.begin() }).unwrap_or(0)
    }

    /// Whether a listpack has room for an entry with so many bytes of fields and values.
    pub(super) fn has_room(self, bytes: usize, limits: &EncodingLimits) -> bool {
        let or_any = |limit: usize| if limit == 0 { usize::MAX } else { limit };
        let mut at = self.begin();
        let counts = self.count(&mut at).zip(self.count(&mut at));
        let entries = counts.map_or(usize::MAX, |(live, deleted)| live + deleted);
        self.bytes.len() + bytes < or_any(limits.stream_bytes).min(MOST_BYTES)
            && entries < or_any(limits.stream_entries)
    }

    /// All entries, deleted ones included.
    pub(super) fn iter(self) -> impl Iterator<Item = Entry<'a>> {
        crate::interruption::check();
        let head = self.head();
        let mut at = head.map(|head| head.end);
        std::iter::from_fn(move || {
            let entry = Entry::read(self, head.as_ref()?, at?)?;
            at = entry.end();
            Some(entry)
        })
    }

    /// Like [`iter`](Self::iter), from the last entry to the first.
    pub(super) fn iter_back(self) -> impl Iterator<Item = Entry<'a>> {
        // Bare elements cannot be read backwards.
        let forwards: Vec<_> = if self.is_bare { self.iter().collect() } else { Vec::new() };
        let backwards = (!self.is_bare).then(|| self.listpack_back()).into_iter().flatten();
        forwards.into_iter().rev().chain(backwards)
    }

    fn listpack_back(self) -> impl Iterator<Item = Entry<'a>> {
        let head = self.head();
        let mut end = self.bytes.len().saturating_sub(1);
        std::iter::from_fn(move || {
            let mut at = listpack::before(self.bytes, end)?;
            let elements = self.count(&mut { at })?;
            if elements == 0 {
                return None;
            }
            for _ in 0..elements {
                at = listpack::before(self.bytes, at)?;
            }
            end = at;
            Entry::read(self, head.as_ref()?, at)
        })
    }
}

impl<'a> Entry<'a> {
    /// The entry whose flags are at this offset.
    fn read(block: Block<'a>, head: &Head, at: usize) -> Option<Entry<'a>> {
        let (first, mut values) = (block.first, at);
        let flags = block.number(&mut values)?;
        let (ms, seq) = (block.number(&mut values)?, block.number(&mut values)?);
        let id = Id { ms: first.ms.wrapping_add_signed(ms), seq: first.seq.wrapping_add_signed(seq) };
        let is_same = flags & SAME_FIELDS != 0;
        let len = if is_same { head.fields } else { block.count(&mut values)? };
        let names = is_same.then_some(head.names);
        Some(Entry { id, is_deleted: flags & DELETED != 0, block, at, len, names, values })
    }

    /// Number of fields.
    pub(crate) fn len(self) -> usize {
        self.len
    }

    /// The fields and their values.
    pub(crate) fn fields(self) -> impl Iterator<Item = (Member<'a>, Member<'a>)> {
        let Entry { block, len, mut names, mut values, .. } = self;
        (0..len).map_while(move |_| {
            let name = block.read(names.as_mut().unwrap_or(&mut values))?;
            Some((name.text(), block.read(&mut values)?.text()))
        })
    }

    /// Number of elements, without the last one, which has this number.
    fn elements(self) -> usize {
        if self.names.is_some() { 3 + self.len } else { 4 + 2 * self.len }
    }

    /// Offset behind the entry.
    fn end(self) -> Option<usize> {
        let (mut at, texts) = (self.values, if self.names.is_some() { self.len } else { 2 * self.len });
        self.block.skip(&mut at, texts + 1)?;
        Some(at)
    }
}

/// A block with one entry.
pub(super) fn new(fields: &[&[u8]]) -> Vec<u8> {
    let mut block = listpack::encode(std::iter::empty());
    listpack::append(&mut block, |out| {
        [1, 0, fields.len() / 2].into_iter().for_each(|count| out.count(count));
        fields.iter().step_by(2).for_each(|name| out.text(name));
        out.number(0);
    });
    append_entry(&mut block, (0, 0), fields, true);
    block
}

/// Appends an entry. `fields` has each field, and its value after it.
pub(super) fn append(first: Id, block: &mut Vec<u8>, id: Id, fields: &[&[u8]]) {
    let Some(head) = Block::whole(first, block).head() else { return };
    let mut names = head.names;
    let is_same = 2 * head.fields == fields.len()
        && fields
            .iter()
            .step_by(2)
            .all(|name| listpack::read(block, &mut names).is_some_and(|other| *other.text() == **name));
    listpack::replace(block, listpack::HEAD_BYTES, head.entries + 1);
    let after = |number: u64, first: u64| number.wrapping_sub(first).cast_signed();
    append_entry(block, (after(id.ms, first.ms), after(id.seq, first.seq)), fields, is_same);
}

fn append_entry(block: &mut Vec<u8>, (ms, seq): (i64, i64), fields: &[&[u8]], is_same: bool) {
    listpack::append(block, |out| {
        [if is_same { SAME_FIELDS } else { 0 }, ms, seq].into_iter().for_each(|number| out.number(number));
        if is_same {
            fields.iter().skip(1).step_by(2).for_each(|value| out.text(value));
            out.count(3 + fields.len() / 2);
        } else {
            out.count(fields.len() / 2);
            fields.iter().for_each(|text| out.text(text));
            out.count(4 + fields.len());
        }
    });
}

/// Marks the entries that `choose` returns true for as deleted, until it returns `None`. It gets those that are not deleted yet. Returns their
/// number.
pub(super) fn delete(first: Id, block: &mut Vec<u8>, mut choose: impl FnMut(Id) -> Option<bool>) -> usize {
    let mut chosen = Vec::new();
    let whole = Block::whole(first, block);
    for entry in whole.iter().filter(|entry| !entry.is_deleted) {
        match choose(entry.id) {
            Some(true) => chosen.push((entry.at, entry.names.is_some())),
            Some(false) => {}
            None => break,
        }
    }
    let Some(head) = whole.head() else { return 0 };
    for (at, is_same) in &chosen {
        let flags = if *is_same { DELETED | SAME_FIELDS } else { DELETED };
        // All flags take one byte.
        listpack::replace(block, *at, flags as usize);
    }
    // The later one first, because its place may move.
    listpack::replace(block, head.deleted_at, head.deleted + chosen.len());
    listpack::replace(block, listpack::HEAD_BYTES, head.entries - chosen.len());
    chosen.len()
}

/// Cuts off the deleted entries at the end of a block whose IDs are above `last`.
pub(super) fn truncate(first: Id, block: &mut Vec<u8>, last: Id) {
    let bare = listpack::bare(block);
    let tail = Block::bare(first, &bare).iter_back().take_while(|entry| entry.is_deleted && entry.id > last);
    let Some((count, cut)) = (1..).zip(tail).last() else { return };
    let Some(head) = Block::whole(first, block).head() else { return };
    *block = listpack::whole(&bare[..cut.at]);
    listpack::replace(block, head.deleted_at, head.deleted - count);
}

/// The entries of a block whose ids have to ascend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Order {
    /// All of them.
    All,
    /// Those that are not deleted. At level 1, XSETID can set the last id back behind a deleted entry.
    Living,
}

/// The number of entries of a block that comes from elsewhere, and the last of the ids that ascend. `None` when it is damaged, empty, or has such
/// an id up to `after`.
pub(super) fn check(first: Id, block: &[u8], after: Id, order: Order) -> Option<(usize, Id)> {
    listpack::check(block)?;
    let whole = Block::whole(first, block);
    let head = whole.head()?;
    // The last element of the head is a zero.
    let zero = listpack::before(block, head.end)?;
    if whole.number(&mut { zero })? != 0 {
        return None;
    }
    let (mut at, mut last, mut entries, mut deleted) = (head.end, after, 0, 0);
    while at + 1 < block.len() {
        let entry = Entry::read(whole, &head, at)?;
        let ascends = order == Order::All || !entry.is_deleted;
        if ascends && entry.id <= last || entry.id < first {
            return None;
        }
        at = entry.end()?;
        let elements = listpack::before(block, at)?;
        if whole.count(&mut { elements })? != entry.elements() {
            return None;
        }
        if ascends {
            last = entry.id;
        }
        (entries, deleted) =
            (entries + usize::from(!entry.is_deleted), deleted + usize::from(entry.is_deleted));
    }
    (entries + deleted > 0 && (entries, deleted) == (head.entries, head.deleted)).then_some((entries, last))
}
