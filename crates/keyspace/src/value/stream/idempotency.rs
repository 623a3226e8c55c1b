//! The idempotent IDs (IIDs) that producers have sent with XADD, and the entry that each one created.
//!
//! A producer's IIDs are removed oldest first: beyond a maximum number, and when their entries reach a maximum
//! age. An IID counts until it is removed, so deduplication does not read the clock.

use super::Id;
use crate::ClockOffset;
use crate::value::tree::{At, Edit, Tree};
use kvorum_value::allocation::block;
use kvorum_value::defragment_fields;
use rpds::RedBlackTreeMapSync;
use triomphe::Arc;
use twox_hash::XxHash3_64;

/// Bounds the work of loading a dump, which looks the producer up for each of its IIDs.
pub(crate) const MAX_PRODUCER_BYTES: usize = 64 << 10;
/// Expiration times are rounded up to this, so that a busy stream expires its IIDs in batches.
const EXPIRY_STEP_MS: u64 = 100;
const ID_BYTES: usize = 16;
const LENGTH_BYTES: usize = 4;

/// The limits within which a stream recognizes duplicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdempotencyWindow {
    /// Seconds for which an idempotent ID is kept.
    pub duration_s: u32,
    /// Maximum number of idempotent IDs per producer.
    pub size: u32,
}

impl IdempotencyWindow {
    /// Frozen: stored streams omit this window.
    pub const DEFAULT: IdempotencyWindow = IdempotencyWindow { duration_s: 100, size: 100 };
    /// The highest values. The lowest ones are 1.
    pub const MAX: IdempotencyWindow = IdempotencyWindow { duration_s: 86_400, size: 10_000 };

    /// `None` if a value is out of range.
    pub(crate) fn new(duration_s: u64, size: u64) -> Option<IdempotencyWindow> {
        let up_to = |value: u64, max: u32| u32::try_from(value).ok().filter(|it| (1..=max).contains(it));
        Some(IdempotencyWindow {
            duration_s: up_to(duration_s, Self::MAX.duration_s)?,
            size: up_to(size, Self::MAX.size)?,
        })
    }
}

impl Default for IdempotencyWindow {
    fn default() -> IdempotencyWindow {
        IdempotencyWindow::DEFAULT
    }
}

/// The deduplication state of a stream. Clones share their contents.
#[derive(Clone, Default, Debug)]
pub(crate) struct Idempotency {
    window: IdempotencyWindow,
    /// Number of IIDs that were ever recorded.
    pub(crate) added: u64,
    /// Number of duplicates that were ever detected.
    pub(crate) duplicates: u64,
    /// No IID expires before this time.
    pub(super) grace_until_ms: u64,
    /// None of them is empty.
    producers: RedBlackTreeMapSync<Arc<[u8]>, Arc<Producer>>,
    /// The [delimited] producer names, by the time of their oldest entry.
    by_age: Tree<8>,
    len: usize,
    /// Nominal bytes of the producers.
    size: usize,
    allocated: usize,
}

/// The IIDs of one producer.
#[derive(Clone, Default, Debug)]
pub(crate) struct Producer {
    /// An entry ID and its IID, oldest first.
    queue: Tree<0>,
    /// A [delimited] IID and its entry ID, by the hash of the IID.
    by_iid: Tree<4>,
    iid_bytes: usize,
}

/// A name behind its length, so that it is no prefix of another one.
fn delimited(name: &[u8]) -> Vec<u8> {
    [&(name.len() as u32).to_be_bytes(), name].concat()
}

/// It needs no secret, because the tree orders colliding IIDs by their bytes.
fn hash(iid: &[u8]) -> u64 {
    XxHash3_64::oneshot(iid) >> 32
}

impl Idempotency {
    /// Whether this is the state of a stream that has never used idempotency.
    pub(crate) fn is_unused(&self) -> bool {
        self.window == IdempotencyWindow::DEFAULT && self.added == 0 && self.duplicates == 0 && self.len == 0
    }

    pub(crate) fn window(&self) -> IdempotencyWindow {
        self.window
    }

    /// Removes all IIDs, and keeps the counters.
    pub(crate) fn reset(&mut self, window: IdempotencyWindow) {
        *self =
            Idempotency { window, added: self.added, duplicates: self.duplicates, ..Idempotency::default() };
    }

    /// Number of IIDs.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Nominal bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn allocated(&self) -> usize {
        const OWN_BYTES: usize = 96;
        /// The root of `by_age`, and the stream's place in the expiration index.
        const INDEX_BYTES: usize = 64;
        OWN_BYTES + usize::from(self.len > 0) * INDEX_BYTES + self.allocated
    }

    /// All producers, by name.
    pub(crate) fn producers(&self) -> impl ExactSizeIterator<Item = (&[u8], &Producer)> {
        self.producers.iter().map(|(name, producer)| (&**name, &**producer))
    }

    /// The entry that an IID created.
    pub(crate) fn get(&self, producer: &[u8], iid: &[u8]) -> Option<Id> {
        self.producers.get(producer)?.get(iid)
    }

    /// Adds an IID without counting it. If it exists, it expires first, and so do all older ones.
    pub(crate) fn insert(&mut self, producer: &[u8], iid: &[u8], id: Id) {
        let max_len = self.window.size as usize;
        self.edit(producer, |producer| {
            while producer.len() >= max_len || producer.get(iid).is_some() {
                producer.pop();
            }
            producer.push(iid, id);
        });
    }

    /// Redis expires IIDs once a second, so a client can record one for an old entry and then read it. Only
    /// the first IID starts this period, so that it cannot be extended.
    pub(crate) fn begin_grace_period(&mut self, now_ms: u64) {
        const GRACE_MS: u64 = 1000;
        if self.len == 0 {
            self.grace_until_ms = now_ms + GRACE_MS;
        }
    }

    /// When the next IID expires, in milliseconds since the epoch.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let (oldest_ms, _) = self.by_age.iter(0).next()?;
        let deadline_ms = oldest_ms.checked_add(self.duration_ms())?.checked_next_multiple_of(EXPIRY_STEP_MS);
        deadline_ms.map(|ms| ms.max(self.grace_until_ms)).filter(|ms| i64::try_from(*ms).is_ok())
    }

    /// Like [`expire`](Self::expire). Entry IDs are wall times, so with an offset the deadline comes too early, and
    /// this postpones it. That counts as one removal.
    pub(crate) fn expire_by_shard_clock(&mut self, now_ms: u64, offset: ClockOffset, limit: usize) -> usize {
        let removed = self.expire(offset.to_wall(now_ms), limit);
        if offset.0 == 0 {
            return removed;
        }
        self.grace_until_ms = 0;
        self.grace_until_ms = self.next_deadline().map_or(0, |wall_ms| offset.to_shard(wall_ms));
        removed.max(1)
    }

    /// Removes at most `limit` expired IIDs, and returns their number.
    pub(crate) fn expire(&mut self, now_ms: u64, limit: usize) -> usize {
        let Some(cutoff_ms) = now_ms.checked_sub(self.duration_ms()) else { return 0 };
        let mut removed = 0;
        while removed < limit {
            let oldest = self.by_age.iter(0).next().filter(|(ms, _)| *ms <= cutoff_ms);
            let Some(name) = oldest.map(|(_, name)| name[LENGTH_BYTES..].to_vec()) else { break };
            self.edit(&name, |producer| {
                while removed < limit && producer.oldest_ms().is_some_and(|ms| ms <= cutoff_ms) {
                    producer.pop();
                    removed += 1;
                }
            });
        }
        removed
    }

    fn duration_ms(&self) -> u64 {
        u64::from(self.window.duration_s) * 1000
    }

    /// Changes a producer, which is created or removed as needed.
    fn edit(&mut self, name: &[u8], edit: impl FnOnce(&mut Producer)) {
        if !self.producers.contains_key(name) {
            self.producers.insert_mut(Arc::from(name), Arc::default());
        }
        let producer = Arc::make_mut(self.producers.get_mut(name).expect("it was just inserted"));
        let old_ms = producer.oldest_ms();
        if old_ms.is_some() {
            self.len -= producer.len();
            self.size -= producer.size(name);
            self.allocated -= producer.allocated(name);
        }
        edit(producer);
        let new_ms = producer.oldest_ms();
        if new_ms.is_some() {
            self.len += producer.len();
            self.size += producer.size(name);
            self.allocated += producer.allocated(name);
        } else {
            self.producers.remove_mut(name);
        }
        if old_ms == new_ms {
            return;
        }
        let element = delimited(name);
        if let Some(ms) = old_ms {
            self.by_age.edit(At::Key(ms, &element), Edit::Remove, |_| ());
        }
        if let Some(ms) = new_ms {
            self.by_age.edit(At::Key(ms, &element), Edit::Insert(&element), |_| ());
        }
    }
}

impl Producer {
    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// The IIDs and their entries, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Id)> {
        let elements = self.queue.iter(0).filter_map(|(_, element)| element.split_first_chunk());
        elements.map(|(id, iid)| (iid, Id::of_bytes(*id)))
    }

    fn oldest_ms(&self) -> Option<u64> {
        self.iter().next().map(|(_, id)| id.ms)
    }

    fn get(&self, iid: &[u8]) -> Option<Id> {
        let prefix = delimited(iid);
        let (_, element) = self.by_iid.get(At::Key(hash(iid), &prefix))?;
        Some(Id::of_bytes(*element.strip_prefix(&prefix[..])?.first_chunk()?))
    }

    fn push(&mut self, iid: &[u8], id: Id) {
        let prefix = delimited(iid);
        let element = [&prefix[..], &id.bytes()].concat();
        self.by_iid.edit(At::Key(hash(iid), &prefix), Edit::Put(&element), |_| ());
        self.queue.edit(At::Index(self.len()), Edit::Insert(&[&id.bytes(), iid].concat()), |_| ());
        self.iid_bytes += iid.len();
    }

    fn pop(&mut self) {
        let iid = self.queue.edit(At::Index(0), Edit::Remove, |old| old.map(|old| old[ID_BYTES..].to_vec()));
        let iid = iid.expect("the caller has seen an IID");
        self.by_iid.edit(At::Key(hash(&iid), &delimited(&iid)), Edit::Remove, |_| ());
        self.iid_bytes -= iid.len();
    }

    /// Nominal bytes.
    fn size(&self, name: &[u8]) -> usize {
        2 * (name.len() + self.iid_bytes + self.len() * ID_BYTES)
    }

    fn allocated(&self, name: &[u8]) -> usize {
        /// The struct, and its places in the map and in `by_age`.
        const PRODUCER_BYTES: usize = 176;
        let len = self.len();
        let bytes = self.iid_bytes + len * ID_BYTES;
        let trees = Tree::<0>::allocated(len, bytes) + Tree::<4>::allocated(len, bytes + len * LENGTH_BYTES);
        PRODUCER_BYTES + block(8 + name.len()) + name.len() + trees
    }
}

defragment_fields!(Idempotency: producers, by_age);
defragment_fields!(Producer: queue, by_iid);
