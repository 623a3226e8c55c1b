//! The entries of a cache, the rules for using them, and their eviction.

use super::{CachedRead, MAX_STALENESS, Mark, Source};
use bytes::Bytes;
use kvorum_cluster::ShardId;
use kvorum_resp::Protocol;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;
use tokio::time::Instant;

/// The memory of an entry beside its name and reply: its share of a half-full tree node, and two allocations.
const ENTRY_BYTES: usize = 256;
/// One entry takes at most this fraction of the capacity.
const MAX_SHARE: usize = 16;
/// A reply is not kept if a key in the same bucket has changed during its read.
const BUCKETS: usize = 4096;
/// An entry with hits is read again at this interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// A key, and then everything else that a reply depends on. The entries of one key are neighbours.
pub(super) struct EntryName(SmallVec<u8, 128>);

#[derive(Debug)]
pub(super) struct Table {
    capacity_bytes: usize,
    size_bytes: usize,
    entries: BTreeMap<Box<[u8]>, Entry>,
    /// Eviction goes round the entries, and continues behind this name.
    hand: Box<[u8]>,
    sources: BTreeMap<Source, Trust>,
    /// The sequences of the last change in each bucket, and of the last suspension.
    changed: Vec<u64>,
    suspended: u64,
}

#[derive(Debug)]
struct Entry {
    reply: Bytes,
    shard: ShardId,
    /// The sequence at which its read was sent.
    sequence: u64,
    expires: Option<Instant>,
    refresh_at: Instant,
    /// Whether it has had a hit since the hand has last passed it.
    is_used: bool,
}

/// The barriers that the current session of a source has passed.
#[derive(Debug)]
struct Trust {
    first_sequence: u64,
    last: Mark,
}

/// A usable entry.
pub(super) struct Found {
    pub(super) reply: Bytes,
    /// Set if its key is to be read again, on this shard.
    pub(super) refresh_on: Option<ShardId>,
}

impl EntryName {
    pub(super) fn new(router: u64, read: CachedRead<'_>, key: &[u8]) -> EntryName {
        let mut name = EntryName::of_key(key);
        name.0.extend(router.to_le_bytes());
        name.0.extend(read.db.to_le_bytes());
        name.0.push((read.protocol == Protocol::Resp3).into());
        name.push(read.command.name.as_bytes());
        for arg in read.rest() {
            name.push(arg);
        }
        name
    }

    /// What all names with this key begin with.
    fn of_key(key: &[u8]) -> EntryName {
        let mut name = EntryName(SmallVec::new());
        name.push(key);
        name
    }

    fn push(&mut self, text: &[u8]) {
        self.0.extend((text.len() as u32).to_le_bytes());
        self.0.extend(text);
    }
}

impl Table {
    pub(super) fn new(capacity_bytes: usize) -> Table {
        Table {
            capacity_bytes,
            size_bytes: 0,
            entries: BTreeMap::new(),
            hand: Box::default(),
            sources: BTreeMap::new(),
            changed: vec![0; BUCKETS],
            suspended: 0,
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub(super) fn trust(&mut self, source: Source, last: Mark) {
        self.sources.entry(source).or_insert(Trust { first_sequence: last.sequence, last }).last = last;
    }

    /// Its entries stay until they are replaced or evicted, but are never used again.
    pub(super) fn distrust(&mut self, source: Source) {
        self.sources.remove(&source);
    }

    /// Whether the session of a source is known to get pushes.
    pub(super) fn trusts(&self, source: Source) -> bool {
        self.sources.contains_key(&source)
    }

    pub(super) fn suspend(&mut self, sequence: u64) {
        self.suspended = sequence;
    }

    pub(super) fn clear(&mut self, sequence: u64) {
        self.entries.clear();
        self.size_bytes = 0;
        self.changed.fill(sequence);
    }

    pub(super) fn invalidate(&mut self, key: &[u8], sequence: u64) {
        self.changed[bucket(key)] = sequence;
        let start = EntryName::of_key(key).0;
        while let Some((name, _)) = self.entries.range::<[u8], _>((Included(&start[..]), Unbounded)).next()
            && name.starts_with(&start)
        {
            self.remove(&name.clone());
        }
    }

    pub(super) fn find(&mut self, name: &EntryName, router: u64, now: Instant) -> Option<Found> {
        let entry = self.entries.get_mut(&name.0[..])?;
        let trust = self.sources.get(&Source { router, shard: entry.shard })?;
        let is_current = trust.last.sequence > self.suspended && now < trust.last.time + MAX_STALENESS;
        #[cfg(feature = "bugs")]
        let is_current = is_current || kvorum_bugs::has(kvorum_bugs::Bug::CacheOutlivesBarrier);
        if !is_current || entry.sequence < trust.first_sequence || entry.expires.is_some_and(|at| at <= now) {
            return None;
        }
        entry.is_used = true;
        let needs_refresh = entry.refresh_at <= now;
        if needs_refresh {
            entry.refresh_at = now + REFRESH_INTERVAL;
        }
        Some(Found { reply: entry.reply.clone(), refresh_on: needs_refresh.then_some(entry.shard) })
    }

    /// Keeps a reply, unless its key may have changed since its read was `sent`.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        name: EntryName,
        reply: &[u8],
        source: Source,
        sent: Mark,
        lifetime: Option<Duration>,
    ) {
        let bytes = ENTRY_BYTES + name.0.len() + reply.len();
        let is_subscribed =
            self.sources.get(&source).is_some_and(|trust| trust.first_sequence < sent.sequence);
        if !is_subscribed
            || self.changed[bucket(key)] > sent.sequence
            || bytes > self.capacity_bytes / MAX_SHARE
        {
            return;
        }
        let is_used = self.remove(&name.0).is_some_and(|replaced| replaced.is_used);
        while self.size_bytes + bytes > self.capacity_bytes {
            self.advance_hand();
        }
        let entry = Entry {
            reply: Bytes::copy_from_slice(reply),
            shard: source.shard,
            sequence: sent.sequence,
            expires: lifetime.and_then(|lifetime| sent.time.checked_add(lifetime)),
            refresh_at: sent.time + REFRESH_INTERVAL,
            is_used,
        };
        self.size_bytes += bytes;
        self.entries.insert(name.0[..].into(), entry);
    }

    /// Evicts the next entry that has had no hit since the last round, or returns to the start.
    fn advance_hand(&mut self) {
        let mut ahead = self.entries.range_mut::<[u8], _>((Excluded(&self.hand[..]), Unbounded));
        let unused =
            ahead.find_map(|(name, entry)| (!std::mem::take(&mut entry.is_used)).then(|| name.clone()));
        let name = unused.unwrap_or_default();
        self.remove(&name);
        self.hand = name;
    }

    fn remove(&mut self, name: &[u8]) -> Option<Entry> {
        let entry = self.entries.remove(name)?;
        self.size_bytes -= ENTRY_BYTES + name.len() + entry.reply.len();
        Some(entry)
    }
}

fn bucket(key: &[u8]) -> usize {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish() as usize % BUCKETS
}
