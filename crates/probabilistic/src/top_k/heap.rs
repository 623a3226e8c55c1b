//! The top items, in a binary min-heap of copy-on-write pages.
//!
//! Clients see which of two tied items is expelled or listed first, so entries move exactly as they do in the module. That includes leaving
//! an entry in place when its count falls, so the heap order is only approximate, and nothing may rely on it.

use kvorum_value::allocation::{block, charge};
use kvorum_value::sharing::count_unshared;
use std::mem::{replace, take};
use triomphe::Arc;

const PAGE_ENTRIES: usize = 128;
const ENTRY_BYTES: usize = charge::<Entry>(24);
const POINTER_BYTES: usize = charge::<Arc<Vec<Entry>>>(8);
const REFCOUNT_BYTES: usize = 8;
const PAGE_HEADER_BYTES: usize = REFCOUNT_BYTES + charge::<Vec<Entry>>(24);

/// A heap with a fixed number of entries, which start out vacant.
#[derive(Clone, Debug)]
pub(super) struct Heap {
    pages: Vec<Arc<Vec<Entry>>>,
    len: usize,
    /// The total length of the items, and the total size of their blocks.
    item_bytes: usize,
    item_blocks: usize,
}

#[derive(Clone, Default, Debug)]
pub(super) struct Entry {
    pub(super) fingerprint: u32,
    pub(super) count: u32,
    /// `None` in a vacant entry.
    item: Option<Arc<[u8]>>,
}

kvorum_value::defragment_fields!(Heap: pages);
kvorum_value::defragment_fields!(Entry: item);

impl Heap {
    /// A heap that is usable after `len` calls of [`push`](Self::push).
    pub(super) fn new(len: usize) -> Heap {
        Heap { pages: Vec::new(), len, item_bytes: 0, item_blocks: 0 }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.pushed() == self.len
    }

    /// Appends an entry to an incomplete heap, without reordering.
    pub(super) fn push(&mut self, entry: Entry) {
        let index = self.pushed();
        if index.is_multiple_of(PAGE_ENTRIES) {
            let missing = self.len - index;
            self.pages.reserve_exact(missing.div_ceil(PAGE_ENTRIES));
            self.pages.push(Arc::new(Vec::with_capacity(missing.min(PAGE_ENTRIES))));
        }
        self.account(&Entry::default(), &entry);
        Arc::make_mut(&mut self.pages[index / PAGE_ENTRIES]).push(entry);
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn item_bytes(&self) -> usize {
        self.item_bytes
    }

    pub(super) fn allocated(&self) -> usize {
        let pages = self.len.div_ceil(PAGE_ENTRIES);
        let entries = self.len / PAGE_ENTRIES * block(PAGE_ENTRIES * ENTRY_BYTES)
            + block(self.len % PAGE_ENTRIES * ENTRY_BYTES);
        block(pages * POINTER_BYTES) + pages * block(PAGE_HEADER_BYTES) + entries + self.item_blocks
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.pages.iter().flat_map(|page| page.iter())
    }

    /// The count that an item needs to enter.
    pub(super) fn threshold(&self) -> u32 {
        self.count_at(0)
    }

    /// Searches from the end, where the frequent items are.
    pub(super) fn position(&self, item: &[u8], fingerprint: u32) -> Option<usize> {
        let matches = |entry: &Entry| entry.fingerprint == fingerprint && entry.item.as_deref() == Some(item);
        let mut pages = self.pages.iter().enumerate().rev();
        pages.find_map(|(number, page)| Some(number * PAGE_ENTRIES + page.iter().rposition(matches)?))
    }

    /// Records an item's count if it reaches the threshold. Returns the item that had to leave.
    pub(super) fn offer(&mut self, item: &[u8], fingerprint: u32, count: u32) -> Option<Arc<[u8]>> {
        if count < self.threshold() {
            return None;
        }
        let position = self.position(item, fingerprint);
        let old = take(self.entry_mut(position.unwrap_or(0)));
        if let Some(index) = position {
            self.sift_down(index, Entry { count, ..old });
            return None;
        }
        let new = Entry::new(item, fingerprint, count);
        self.account(&old, &new);
        self.sift_down(0, new);
        old.item
    }

    /// Fills the hole at `start`. The entry passes an equal count only on its first step.
    fn sift_down(&mut self, start: usize, entry: Entry) {
        let mut hole = start;
        while let Some(child) = (2 * hole + 1..self.len).take(2).min_by_key(|child| self.count_at(*child)) {
            let count = self.count_at(child);
            if count > entry.count || count == entry.count && hole != start {
                break;
            }
            let moved = take(self.entry_mut(child));
            *self.entry_mut(replace(&mut hole, child)) = moved;
        }
        *self.entry_mut(hole) = entry;
    }

    fn account(&mut self, old: &Entry, new: &Entry) {
        self.item_bytes = self.item_bytes + new.item().len() - old.item().len();
        self.item_blocks = self.item_blocks + new.allocated() - old.allocated();
    }

    fn pushed(&self) -> usize {
        self.pages.split_last().map_or(0, |(last, full)| full.len() * PAGE_ENTRIES + last.len())
    }

    fn count_at(&self, index: usize) -> u32 {
        self.pages[index / PAGE_ENTRIES][index % PAGE_ENTRIES].count
    }

    fn entry_mut(&mut self, index: usize) -> &mut Entry {
        let page = &mut self.pages[index / PAGE_ENTRIES];
        if !page.is_unique() {
            // The old page also keeps its items alive after they are expelled.
            count_unshared(page.iter().map(|entry| (ENTRY_BYTES + entry.allocated()) as u64).sum());
        }
        &mut Arc::make_mut(page)[index % PAGE_ENTRIES]
    }
}

impl Entry {
    /// All zeros make a vacant entry; the empty item has another fingerprint.
    pub(super) fn new(item: &[u8], fingerprint: u32, count: u32) -> Entry {
        let is_vacant = item.is_empty() && fingerprint == 0 && count == 0;
        Entry { fingerprint, count, item: (!is_vacant).then(|| item.into()) }
    }

    pub(super) fn item(&self) -> &[u8] {
        self.item.as_deref().unwrap_or_default()
    }

    fn allocated(&self) -> usize {
        self.item.as_ref().map_or(0, |item| allocated_for_item(item.len()))
    }
}

pub(super) fn allocated_for_item(len: usize) -> usize {
    block(REFCOUNT_BYTES + len)
}
