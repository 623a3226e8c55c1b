//! The keys of some slots at one moment, as records.

use super::{
    KEY,
    pieces::{Piece, Pieces},
};
use crate::{
    Keyspace, Record, Slot, argv,
    keyspace::{
        database::Locator,
        table::{Hash, Table},
    },
};

/// Added to the number of a value's form.
pub(super) const HAS_DEADLINE: u8 = 0x80;

/// Slots as they were. It shares its memory with the keyspace, which copies the parts that it changes meanwhile.
#[derive(Debug)]
pub struct Export {
    hash: Hash,
    tables: Vec<(u16, Table)>,
}

impl Export {
    pub(super) fn of(keyspace: &Keyspace, slots: &[Slot]) -> Export {
        let places = (0..keyspace.databases()).flat_map(|db| slots.iter().map(move |slot| (db, *slot)));
        let table = |(db, slot)| Some((db, keyspace.tables(db).table(Locator { slot, hash: 0 })?.0.clone()));
        Export { hash: keyspace.hash, tables: places.filter_map(table).collect() }
    }

    /// Passes the pieces to `take`, until it returns false.
    pub fn write(self, take: &mut dyn FnMut(Piece) -> bool) {
        let (mut pieces, mut head, mut goes_on) = (Pieces::default(), Vec::new(), true);
        for (db, table) in self.tables {
            table.visit(&self.hash, 0, &mut |_, key, record: Record<'_>| {
                write_head(&mut head, db, &record);
                pieces.text(&[&head, key], 1);
                record.value.visit(&mut |text| {
                    if goes_on {
                        pieces.text(&[text], 1);
                        goes_on = std::iter::from_fn(|| pieces.take_full()).all(&mut *take);
                    }
                });
                goes_on
            });
            if !goes_on {
                return;
            }
        }
        pieces.take_all().into_iter().all(take);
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
