//! Takes back the changes of a script in a log of level 1 that was stopped in the middle. The corpus freezes this.
//!
//! The changes are undone by new ones: a key gets back its old value under a new change sequence. So clients that watch the key see a change,
//! and the checksum has both.

use crate::{
    Writer,
    keyspace::database::{Database, Key},
    value::{Big, Encoding, NewValue},
};
use smallvec::SmallVec;
use std::collections::BTreeSet;

/// The data before a script changed them.
#[derive(Debug, Default)]
pub(crate) struct Undo {
    /// In the order of the changes. Most scripts change one key or two.
    steps: SmallVec<Step, 2>,
    /// The number of steps before the last swap of databases. The numbers of databases in them no longer mean the same.
    before_swap: usize,
    /// The keys whose values are in later steps, except for the first [`FEW`] of these steps, which are searched themselves.
    saved: BTreeSet<(u16, Vec<u8>)>,
    /// Approximate bytes of all of it. Large collections share their memory with the new values.
    bytes: u64,
}

/// Steps that are searched without an index.
const FEW: usize = 8;
/// Bytes of a step beside the key and the value, and of a database without keys.
const STEP_BYTES: u64 = 256;
const DATABASE_BYTES: u64 = 16 << 10;

#[derive(Debug)]
enum Step {
    /// A key, and its value if it existed.
    Key {
        db: u16,
        /// The key, and then its value if that is packed.
        text: Vec<u8>,
        key_length: usize,
        before: Option<Before>,
    },
    /// All keys of a database, which were removed.
    Flush {
        db: u16,
        before: Box<Database>,
    },
    Swap {
        db: u16,
        with: u16,
    },
}

#[derive(Debug)]
struct Before {
    form: Encoding,
    deadline_ms: Option<u64>,
    /// The value, if it is not packed.
    big: Option<Big>,
}

impl Undo {
    /// Keeps the value that a key has now, unless an earlier one is known.
    pub(crate) fn save(&mut self, database: &Database, db: u16, key: Key<'_>) {
        if self.is_saved(db, key.bytes) {
            return;
        }
        let record = database.tables().get(key.bytes, key.at);
        let packed =
            record.as_ref().filter(|record| record.big.is_none()).map(|record| record.content.flat());
        let text = [key.bytes, packed.unwrap_or_default()].concat();
        let before = record.map(|record| Before {
            form: record.form,
            deadline_ms: record.deadline_ms,
            big: record.big.cloned(),
        });
        // A change copies a flat string.
        let copied = before.as_ref().map_or(0, |before| match &before.big {
            Some(Big::Flat(text, _)) => text.len(),
            _ => 0,
        });
        let key_length = key.bytes.len();
        self.bytes += STEP_BYTES + (key_length + text.len() + copied) as u64;
        self.steps.push(Step::Key { db, text, key_length, before });
    }

    /// Whether the value of a key is known. Notes the key if not.
    fn is_saved(&mut self, db: u16, key: &[u8]) -> bool {
        let steps = &self.steps[self.before_swap..];
        let is_same = |step: &Step| match step {
            Step::Key { db: other, text, key_length, .. } => *other == db && text[..*key_length] == *key,
            _ => false,
        };
        steps.iter().take(FEW).any(is_same) || steps.len() >= FEW && !self.saved.insert((db, key.to_vec()))
    }

    /// Keeps the keys of a database that has become empty.
    pub(crate) fn save_all(&mut self, db: u16, before: Database) {
        self.bytes += DATABASE_BYTES;
        self.steps.push(Step::Flush { db, before: Box::new(before) });
    }

    /// Two databases change places.
    pub(crate) fn swap(&mut self, db: u16, with: u16) {
        self.bytes += STEP_BYTES;
        self.steps.push(Step::Swap { db, with });
        // The same numbers now mean other keys.
        self.before_swap = self.steps.len();
        self.saved.clear();
    }

    /// Approximate bytes that it holds.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The databases whose keys need not come back.
    pub(crate) fn removed(self) -> impl Iterator<Item = (u16, Database)> {
        self.steps.into_iter().filter_map(|step| match step {
            Step::Flush { db, before } => Some((db, *before)),
            _ => None,
        })
    }

    /// Brings everything back. `writer` keeps nothing for another undo meanwhile.
    pub(crate) fn run(self, writer: &mut Writer<'_>) {
        for step in self.steps.into_iter().rev() {
            match step {
                Step::Key { db, text, key_length, before } => writer.with_db(db, |writer| {
                    let (key, packed) = text.split_at(key_length);
                    let key = writer.key(key);
                    match before {
                        Some(Before { form, deadline_ms, big }) => {
                            let value = big.map_or(NewValue::Bytes(packed), NewValue::Big);
                            writer.store(key, value, form, deadline_ms);
                        }
                        None => _ = writer.remove(key),
                    }
                }),
                Step::Flush { db, before } => writer.unflush(db, *before),
                Step::Swap { db, with } => writer.swap(db, with),
            }
        }
    }
}
