//! The keys of some slots at one moment, as records.

use super::{
    KEY, SEQUENCE,
    pieces::{Piece, Pieces},
};
use crate::{CopyHost, Keyspace, Record, Slot, argv, copies::KeySource, pinned_databases};
use std::{io, sync::Arc};

/// Added to the number of a value's form.
pub(super) const HAS_DEADLINE: u8 = 0x80;

/// Slots as they were. Unless it is [streamed](Self::stream_from), it shares all tables, and should be written at once.
#[derive(Debug)]
pub struct Export {
    databases: u16,
    slots: Vec<Slot>,
    keys: KeySource,
    /// The change sequence, if a pinned database is among them.
    sequence: Option<u64>,
}

impl Export {
    pub(super) fn of(keyspace: &Keyspace, slots: &[Slot]) -> Export {
        let has_database = pinned_databases(keyspace.databases()).any(|(_, home)| slots.contains(&home));
        Export {
            sequence: has_database.then_some(keyspace.sequence),
            databases: keyspace.databases(),
            slots: slots.to_vec(),
            keys: KeySource::of(keyspace, Some(slots), None),
        }
    }

    /// See [`Snapshot::stream_from`](crate::Snapshot::stream_from). The slots must ascend.
    pub fn stream_from(&mut self, keyspace: &Keyspace, host: Arc<dyn CopyHost>) {
        self.keys = KeySource::of(keyspace, Some(&self.slots), Some(host));
    }

    /// Passes the pieces to `take`.
    ///
    /// # Errors
    /// Those of `take`, or the keyspace of a streamed export was dropped.
    pub fn write(self, take: &mut dyn FnMut(Piece) -> io::Result<()>) -> io::Result<()> {
        let mut pieces = Pieces::default();
        let mut head = Vec::new();
        if let Some(sequence) = self.sequence {
            // First, so that no key of the target seems older than its last change here.
            head.push(SEQUENCE);
            argv::put_varint(&mut head, sequence);
            pieces.text(&[&head, b""], 1);
        }
        let mut walk = self.keys.walk();
        for slot in (0..self.databases).flat_map(|db| self.keys.slots(db)) {
            walk.visit(&slot, &mut |key, record| {
                write_head(&mut head, slot.db, &record);
                pieces.text(&[&head, key], 1);
                let mut outcome = Ok(());
                record.value.visit(&mut |text| {
                    if outcome.is_ok() {
                        outcome = pieces.stream_text(text, take);
                    }
                });
                outcome
            })?;
        }
        pieces.take_all().into_iter().try_for_each(take)
    }
}

fn write_head(head: &mut Vec<u8>, db: u16, record: &Record<'_>) {
    head.clear();
    head.push(KEY);
    argv::put_varint(head, db.into());
    head.push(record.form as u8 | if record.deadline_ms.is_some() { HAS_DEADLINE } else { 0 });
    head.extend_from_slice(&record.used.to_bytes());
    for number in record.deadline_ms.into_iter().chain([record.value.texts() as u64]) {
        argv::put_varint(head, number);
    }
}
