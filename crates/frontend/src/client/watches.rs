//! The keys that a client watches.
//!
//! Contract: a key counts from the moment at which the client asks for it. If WATCH then fails in any way, the next transaction does not run,
//! because many clients do not look at the reply of WATCH.

use kvorum_cluster::ShardId;
use kvorum_keyspace::{Args, Error, Outcome, Seen, Watched};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Most memory of the keys that one client watches, and of its subscriptions: about a million names.
pub(crate) const NAMES_BYTES: usize = 256 << 20;

/// Memory of a watched key beside its name.
const KEY_BYTES: usize = 96;

/// The keys that the next EXEC depends on.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    keys: BTreeMap<(u16, Vec<u8>), Watch>,
    bytes: usize,
    /// The shards that have answered WATCH over a link. A version has a meaning only on its own shard.
    shards: SmallVec<[ShardId; 2]>,
    /// Some keys were too many to be kept.
    is_overfull: bool,
}

/// A watched key.
#[derive(Debug, Default)]
struct Watch {
    /// The state of the key at its WATCH; `None` until its reply is there.
    seen: Option<Seen>,
    /// How often the client has named the key.
    times: usize,
}

impl Watches {
    /// The client asks to watch these keys.
    pub(crate) fn ask(&mut self, db: u16, keys: Args<'_>) -> Outcome {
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
        }
        Ok(())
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
        if !self.shards.contains(&shard) {
            self.shards.push(shard);
        }
        self.note(watched);
    }

    pub(crate) fn shards(&self) -> SmallVec<[ShardId; 2]> {
        self.shards.clone()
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
