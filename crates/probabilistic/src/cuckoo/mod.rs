//! A scalable Cuckoo filter that places every fingerprint where RedisBloom does. Nothing in it is random.
//!
//! An item takes a free slot in any layer, or evicts others in the newest. If that fails, the filter adds a layer.

mod compaction;
mod format;
mod table;
#[cfg(test)]
mod tests;

use crate::filter::{Filter, FilterError, Insertion, Layers, MAX_PROBES};
use crate::pages::Pages;
use kvorum_value::{DecodeError, ModuleType};
use table::{Entry, Placement, Table};

/// The work of an eviction beyond the search of a bucket: a write that waits for a cache miss, and may be undone.
const EVICTION_PROBES: usize = 8;

/// A Cuckoo filter.
#[derive(Clone, PartialEq, Debug)]
pub struct CuckooFilter {
    /// Never empty.
    tables: Layers,
    options: CuckooOptions,
    /// The buckets of the first layer; a power of two.
    buckets: u64,
    items: u64,
    deletions: u64,
}

/// The parameters of a Cuckoo filter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CuckooOptions {
    /// Slots per bucket; at least 1.
    pub bucket_size: u8,
    /// The limit on evictions for one item.
    pub max_iterations: u16,
    /// The factor between the sizes of two layers, up to 32,768; 0 for a non-scaling filter. It is rounded up to a power of two.
    pub expansion: u16,
}

/// Whether to add an item that a Cuckoo filter seems to contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Duplicates {
    /// Add another copy.
    Add,
    /// Report it as [`Insertion::Present`].
    Skip,
}

/// What the insertions of one command may use.
struct Budget {
    max_bytes: usize,
    probes_left: usize,
}

impl CuckooFilter {
    /// An empty filter with about `capacity` slots.
    ///
    /// # Errors
    /// When it would exceed the size limit or `max_bytes`.
    pub fn new(
        capacity: u64,
        mut options: CuckooOptions,
        max_bytes: usize,
    ) -> Result<CuckooFilter, FilterError> {
        if options.expansion > 0 {
            options.expansion = options.expansion.checked_next_power_of_two().ok_or(FilterError::Size)?;
        }
        let buckets = capacity / u64::from(options.bucket_size);
        let buckets = buckets.checked_next_power_of_two().ok_or(FilterError::Size)?;
        let mut filter = CuckooFilter { tables: Layers::default(), options, buckets, items: 0, deletions: 0 };
        filter.push_layer(max_bytes)?;
        Ok(filter)
    }

    /// Its parameters.
    pub fn options(&self) -> CuckooOptions {
        self.options
    }

    /// The number of buckets in the first layer.
    pub fn buckets(&self) -> u64 {
        self.buckets
    }

    /// The number of items that it holds.
    pub fn items(&self) -> u64 {
        self.items
    }

    /// The number of deletions since the last compaction.
    pub fn deletions(&self) -> u64 {
        self.deletions
    }

    /// An upper bound on the copies of an item.
    pub fn count(&self, item: &[u8]) -> usize {
        let entry = Entry::of(item);
        self.tables().map(|table| table.count(entry)).sum()
    }

    /// The probes of an insertion in the worst case.
    pub fn insertion_probes(&self) -> usize {
        2 * self.lookup_probes() + self.eviction_probes(self.options.max_iterations)
    }

    /// Adds an item.
    ///
    /// # Errors
    /// When a new layer would exceed a limit, or take more than `max_growth` bytes.
    pub fn insert(
        &mut self,
        item: &[u8],
        duplicates: Duplicates,
        max_growth: usize,
    ) -> Result<Insertion, FilterError> {
        self.insert_logged(item, duplicates, &mut self.budget(max_growth), &mut |_, _| {})
    }

    /// Adds items.
    ///
    /// # Errors
    /// When the items exceed a limit, or add more than `max_growth` bytes. Then none is added.
    pub fn insert_all(
        &mut self,
        items: &[&[u8]],
        duplicates: Duplicates,
        max_growth: usize,
    ) -> Result<Vec<Insertion>, FilterError> {
        self.admit_lookups(items.len())?;
        self.insert_or_undo(items, duplicates, self.budget(max_growth))
    }

    /// Removes one copy of an item, and returns whether there was one. May [compact](Self::compact) the newest layers.
    pub fn remove(&mut self, item: &[u8]) -> bool {
        let entry = Entry::of(item);
        if !(0..self.tables.count()).rev().any(|layer| self.table_mut(layer).remove(entry)) {
            return false;
        }
        let compaction = self.compaction_after_removal();
        // LOADCHUNK can make the counters disagree with the slots.
        self.items = self.items.saturating_sub(1);
        self.deletions = self.deletions.saturating_add(1);
        if let Some(probes) = compaction {
            self.shrink(probes);
        }
        true
    }

    fn budget(&self, max_growth: usize) -> Budget {
        Budget { max_bytes: self.allocated().saturating_add(max_growth), probes_left: MAX_PROBES }
    }

    /// Growth and evictions cannot be predicted, so a failure reverts the earlier items.
    fn insert_or_undo(
        &mut self,
        items: &[&[u8]],
        duplicates: Duplicates,
        mut budget: Budget,
    ) -> Result<Vec<Insertion>, FilterError> {
        let old_layers = self.tables.count();
        let old_items = self.items;
        let mut placements = Vec::with_capacity(items.len());
        let mut log = |layer, placement| placements.push((layer, placement));
        let results: Result<_, _> =
            items.iter().map(|item| self.insert_logged(item, duplicates, &mut budget, &mut log)).collect();
        if results.is_err() {
            for (layer, placement) in placements.into_iter().rev() {
                self.table_mut(layer).undo(placement);
            }
            self.tables.truncate(old_layers);
            self.items = old_items;
        }
        results
    }

    fn insert_logged(
        &mut self,
        item: &[u8],
        duplicates: Duplicates,
        budget: &mut Budget,
        log: &mut dyn FnMut(usize, Placement),
    ) -> Result<Insertion, FilterError> {
        if budget.probes_left < self.insertion_probes() {
            return Err(FilterError::Work);
        }
        budget.probes_left -= 2 * self.lookup_probes();
        let entry = Entry::of(item);
        if duplicates == Duplicates::Skip && self.has_entry(entry) {
            return Ok(Insertion::Present);
        }
        let mut placed = self.place(entry).or_else(|| self.displace(entry, budget));
        if placed.is_none() && self.options.expansion > 0 {
            self.push_layer(budget.max_bytes)?;
            placed = self.place(entry);
        }
        let Some((layer, placement)) = placed else { return Ok(Insertion::Full) };
        log(layer, placement);
        self.items = self.items.saturating_add(1);
        Ok(Insertion::Added)
    }

    fn place(&mut self, entry: Entry) -> Option<(usize, Placement)> {
        (0..self.tables.count()).rev().find_map(|layer| Some((layer, self.table_mut(layer).place(entry)?)))
    }

    fn displace(&mut self, entry: Entry, budget: &mut Budget) -> Option<(usize, Placement)> {
        let newest = self.tables.count() - 1;
        let limit = self.options.max_iterations;
        let placement = self.table_mut(newest).displace(entry, limit);
        budget.probes_left -= self.eviction_probes(placement.map_or(limit, |placement| placement.evictions));
        Some((newest, placement?))
    }

    fn push_layer(&mut self, max_bytes: usize) -> Result<&mut Pages, FilterError> {
        let len = match self.tables.all().last() {
            Some(newest) => newest.len() as u64 * u64::from(self.options.expansion),
            None => self.buckets.saturating_mul(self.options.bucket_size.into()),
        };
        if self.tables.footprint().with_layer(len)?.allocated() > max_bytes {
            return Err(FilterError::OutOfMemory);
        }
        self.tables.push(len)
    }

    fn has_entry(&self, entry: Entry) -> bool {
        self.tables().any(|table| table.find(entry, entry.fingerprint).is_some())
    }

    fn tables(&self) -> impl Iterator<Item = Table<&Pages>> {
        self.tables.all().iter().map(|slots| Table::new(slots, self.options.bucket_size))
    }

    fn table_mut(&mut self, layer: usize) -> Table<&mut Pages> {
        Table::new(&mut self.tables.all_mut()[layer], self.options.bucket_size)
    }

    fn bucket_probes(&self) -> usize {
        self.options.bucket_size.div_ceil(8).into()
    }

    fn eviction_probes(&self, evictions: u16) -> usize {
        usize::from(evictions) * (self.bucket_probes() + EVICTION_PROBES)
    }
}

impl Filter for CuckooFilter {
    fn contains(&self, item: &[u8]) -> bool {
        self.has_entry(Entry::of(item))
    }

    fn lookup_probes(&self) -> usize {
        2 * self.bucket_probes() * self.tables.count()
    }

    fn header(&self) -> Vec<u8> {
        format::write_header(self)
    }

    fn from_header(header: &[u8], max_bytes: usize) -> Result<CuckooFilter, DecodeError> {
        format::read_header(header, max_bytes)
    }

    fn layers(&self) -> &Layers {
        &self.tables
    }

    fn layers_mut(&mut self) -> &mut Layers {
        &mut self.tables
    }
}

kvorum_value::defragment_fields!(CuckooFilter: tables);
