//! Reads the keys of one moment in the order of the formats: by database, slot, hash and key.

use super::{
    CaptureGuard, CopyHost,
    capture::{Batch, Capture, Kind, Position},
};
use crate::{
    FEATURE_LEVEL, Keyspace, Record, Slot, home_slot,
    keyspace::{database::Tables, table::Hash},
};
use std::{io, sync::Arc};

/// The keys of one moment.
#[derive(Clone, Debug)]
pub(crate) enum KeySource {
    /// Shared tables, for a keyspace that hardly changes meanwhile: nothing limits what they retain.
    Shared { databases: Vec<Tables>, slots: Option<Vec<Slot>> },
    /// A stream over the live tables. It can be walked once.
    Live(Hash, Arc<CaptureGuard>),
}

/// A slot that has or had keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotHead {
    pub(crate) db: u16,
    pub(crate) slot: Slot,
    pub(crate) keys: usize,
    /// Change sequence of its last deletion.
    pub(crate) deleted: u64,
    pub(super) bytes: u64,
}

impl SlotHead {
    fn all(db: u16, tables: &Tables, slots: Option<&[Slot]>) -> Vec<SlotHead> {
        let head = |slot| {
            let totals = tables.totals_of(slot);
            let deleted = tables.slot_deleted(slot);
            (totals.keys > 0 || deleted > 0).then_some(SlotHead {
                db,
                slot,
                keys: totals.keys,
                deleted,
                bytes: totals.bytes_at(FEATURE_LEVEL),
            })
        };
        match (slots, home_slot(db)) {
            (Some(slots), None) => slots.iter().copied().filter_map(head).collect(),
            (Some(slots), Some(home)) if !slots.contains(&home) => Vec::new(),
            _ => tables.slots().filter_map(head).collect(),
        }
    }

    pub(super) fn start(&self) -> Position {
        Position::new(self.db, self.slot, 0)
    }
}

impl KeySource {
    /// The keys of these slots and their pinned databases, or all keys. With a host, they are streamed from the live tables, and the slots must ascend.
    pub(crate) fn of(
        keyspace: &Keyspace,
        slots: Option<&[Slot]>,
        host: Option<Arc<dyn CopyHost>>,
    ) -> KeySource {
        let databases = keyspace.databases.iter().map(|database| database.tables());
        let Some(host) = host else {
            return KeySource::Shared {
                databases: databases.cloned().collect(),
                slots: slots.map(<[Slot]>::to_vec),
            };
        };
        assert!(slots.is_none_or(<[Slot]>::is_sorted), "a stream passes the slots in order");
        let heads = (0..).zip(databases).flat_map(|(db, tables)| SlotHead::all(db, tables, slots)).collect();
        KeySource::Live(keyspace.hash, Arc::new(Capture::start(keyspace, Kind::Stream, heads, host)))
    }

    /// The slots of a database.
    pub(crate) fn slots(&self, db: u16) -> Vec<SlotHead> {
        match self {
            KeySource::Shared { databases, slots } => {
                SlotHead::all(db, &databases[usize::from(db)], slots.as_deref())
            }
            KeySource::Live(_, guard) => guard.0.slots.iter().copied().filter(|head| head.db == db).collect(),
        }
    }

    pub(crate) fn walk(&self) -> Walk<'_> {
        Walk { source: self, batch: Batch::default() }
    }
}

/// One pass over a source. It must visit every slot, in order.
pub(crate) struct Walk<'a> {
    source: &'a KeySource,
    batch: Batch,
}

impl Walk<'_> {
    /// Calls `visit` with each key of the next slot. The walk cannot continue after an error.
    pub(crate) fn visit(
        &mut self,
        head: &SlotHead,
        visit: &mut dyn FnMut(&[u8], Record<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut visitor = Visitor { visit, outcome: Ok(()), keys: 0, bytes: 0 };
        match self.source {
            _ if head.keys == 0 => {}
            KeySource::Shared { databases, .. } => {
                databases[usize::from(head.db)]
                    .visit_slot(head.slot, 0, &mut |_, key, record| visitor.take(key, record));
            }
            KeySource::Live(hash, guard) => self.merge(hash, &guard.0, head, &mut visitor)?,
        }
        visitor.outcome?;
        if visitor.keys != head.keys {
            return Err(io::Error::other(
                "the copy of a slot has the wrong number of keys; please report this",
            ));
        }
        Ok(())
    }

    /// Visits the preimages of a slot, and the live records that have not changed.
    fn merge(
        &mut self,
        keys: &Hash,
        capture: &Capture,
        head: &SlotHead,
        visitor: &mut Visitor<'_>,
    ) -> io::Result<()> {
        loop {
            let Some(part) = self.batch.parts.pop_front() else {
                capture.release(self.batch.end, visitor.bytes);
                self.batch = capture.next_batch()?;
                continue;
            };
            let preimages = &mut self.batch.preimages;
            let mut take = |key: &[u8], record: Record<'_>| {
                record.sequence > capture.sequence || visitor.take(key, record)
            };
            part.table.visit(keys, part.first, &mut |hash, key, record| {
                let place = (Position { hash, ..head.start() }, key);
                while let Some((_, old)) = preimages.pop_front_if(|(at, old)| (*at, old.key()) <= place) {
                    let goes_on = take(old.key(), old.record());
                    if !goes_on || old.key() == key {
                        return goes_on;
                    }
                }
                take(key, record)
            });
            let last = Position { hash: part.last, ..head.start() };
            while let Some((_, old)) = preimages.pop_front_if(|(at, _)| *at <= last) {
                take(old.key(), old.record());
            }
            if part.last == u64::MAX || visitor.outcome.is_err() {
                return Ok(());
            }
        }
    }
}

impl Drop for Walk<'_> {
    fn drop(&mut self) {
        self.batch = Batch::default();
        if let KeySource::Live(_, guard) = self.source {
            guard.0.close();
        }
    }
}

/// Counts the keys of a slot, and keeps the first error.
struct Visitor<'a> {
    visit: &'a mut dyn FnMut(&[u8], Record<'_>) -> io::Result<()>,
    outcome: io::Result<()>,
    keys: usize,
    bytes: u64,
}

impl Visitor<'_> {
    fn take(&mut self, key: &[u8], record: Record<'_>) -> bool {
        if self.outcome.is_ok() {
            self.keys += 1;
            self.bytes += record.used_memory(key, FEATURE_LEVEL);
            self.outcome = (self.visit)(key, record);
        }
        self.outcome.is_ok()
    }
}
