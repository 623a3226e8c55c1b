//! The keys that a client watches.
//!
//! Contract: a key counts from the moment at which the client asks for it. If WATCH then fails in any way, the next transaction does not run,
//! because many clients do not look at the reply of WATCH. The exception is a `CROSSSLOT` that was sent before MULTI arrived: a pool may have
//! passed the connection on, so only a transaction that uses those keys does not run.

use kvorum_cluster::ShardId;
use kvorum_keyspace::{Args, Error, Outcome, Seen, Slot, Watched, slot_of};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Most memory of the keys that one client watches, and of its subscriptions: about a million names.
pub(crate) const NAMES_BYTES: usize = 256 << 20;

/// Memory of a watched key beside its name.
const KEY_BYTES: usize = 96;

/// The keys that the next EXEC depends on.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    keys: BTreeMap<(u16, Vec<u8>), Watch>,
    bytes: usize,
    /// The shards that have answered WATCH over a link, by slot. A version has a meaning only on its own shard.
    owners: BTreeSet<(Slot, ShardId)>,
    /// Some keys were too many to be kept.
    is_overfull: bool,
    cross_slot: CrossSlot,
}

/// Whether a WATCH has got `CROSSSLOT`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum CrossSlot {
    #[default]
    Never,
    /// The client cannot know of the last one yet.
    Unsent,
    Sent,
}

/// A watched key.
#[derive(Debug, Default)]
struct Watch {
    /// The state of the key at its WATCH; `None` until its reply is there.
    seen: Option<Seen>,
    /// How often the client has named the key.
    times: usize,
    /// How many of those have got `CROSSSLOT`.
    rejections: usize,
}

impl Watches {
    /// The client asks to watch these keys. With `is_cross_slot`, it will be told that it cannot.
    pub(crate) fn ask(&mut self, db: u16, keys: Args<'_>, is_cross_slot: bool) -> Outcome {
        if is_cross_slot {
            self.cross_slot = CrossSlot::Unsent;
        }
        for key in keys {
            if self.bytes + KEY_BYTES + key.len() > NAMES_BYTES {
                self.is_overfull = true;
                return Err(Error::new("ERR the watched keys of a connection are limited to 256 MiB"));
            }
            let watch = self.keys.entry((db, key.to_vec())).or_insert_with(|| {
                self.bytes += KEY_BYTES + key.len();
                Watch::default()
            });
            watch.times += 1;
            watch.rejections += usize::from(is_cross_slot);
        }
        Ok(())
    }

    pub(crate) fn has_unsent_rejection(&self) -> bool {
        self.cross_slot == CrossSlot::Unsent
    }

    /// All replies have been sent, and MULTI has not arrived.
    pub(crate) fn confirm_rejection(&mut self) {
        self.cross_slot = CrossSlot::Sent;
    }

    /// Forgets the keys that the client knows to be rejected, unless the transaction uses one of them.
    pub(crate) fn forget_rejected(&mut self, for_each_key: impl FnOnce(&mut dyn FnMut(&[u8]))) {
        if self.cross_slot != CrossSlot::Sent {
            return;
        }
        let rejected = self.keys.iter().filter(|(_, watch)| watch.rejections > 0);
        let rejected: BTreeSet<&[u8]> = rejected.map(|((_, key), _)| key.as_slice()).collect();
        let mut is_used = false;
        for_each_key(&mut |key| is_used |= rejected.contains(key));
        self.keys.retain(|_, watch| is_used || watch.rejections < watch.times);
    }

    /// Takes back a WATCH that will not run, because nothing can happen between it and the end of the watch.
    pub(crate) fn withdraw(&mut self, db: u16, keys: Args<'_>) {
        for key in keys {
            if let Entry::Occupied(mut watch) = self.keys.entry((db, key.to_vec())) {
                watch.get_mut().times -= 1;
                if watch.get().times == 0 {
                    watch.remove();
                    self.bytes -= KEY_BYTES + key.len();
                }
            }
        }
    }

    /// WATCH has seen a key. The first time counts.
    pub(crate) fn note(&mut self, Watched { db, key, seen }: Watched) {
        if let Some(known) = self.keys.get_mut(&(db, key)) {
            known.seen.get_or_insert(seen);
        }
    }

    /// Like [`Watches::note`], for a WATCH that was routed to this shard.
    pub(crate) fn note_on(&mut self, shard: ShardId, watched: Watched) {
        self.owners.insert((slot_of(&watched.key), shard));
        self.note(watched);
    }

    pub(crate) fn owners(&self) -> Vec<(Slot, ShardId)> {
        self.owners.iter().copied().collect()
    }

    /// Whether the client has sent no WATCH.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_overfull
    }

    /// Number of keys.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Memory of the keys.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The guards of a transaction; `None` when one of them could not be kept. A key that is not `of_shard` was redirected, and guards a
    /// transaction elsewhere.
    pub(crate) fn into_guards(self, of_shard: impl Fn(&[u8]) -> bool) -> Option<Vec<Watched>> {
        let here = self.keys.into_iter().filter(|((_, key), watch)| watch.seen.is_some() || of_shard(key));
        let guards = here.map(|((db, key), watch)| Some(Watched { db, key, seen: watch.seen? }));
        guards.collect::<Option<_>>().filter(|_| !self.is_overfull)
    }
}
