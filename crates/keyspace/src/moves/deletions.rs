//! What a pinned database remembers of its deleted keys. It migrates with the database, so that a WATCH holds on the
//! target: some clients take an aborted transaction for a duplicate, and drop their job.
//!
//! The target continues the source's change sequence, so the numbers keep their meaning.

use crate::{
    RestoreError, Slot,
    keyspace::{
        database::{Database, Tables},
        tombstones::Tombstones,
    },
    read_number,
    snapshot::chunks::Chunks,
};

const MALFORMED: RestoreError = RestoreError::Malformed("deletions that cannot be");

/// At most 200 KiB.
pub(super) fn encode(tables: &Tables) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = Chunks::new(&mut bytes);
    out.number(tables.flushed());
    tables.tombstones().unwrap_or(&Tombstones::default()).write(&mut out);
    for slot in tables.slots().filter(|slot| tables.slot_deleted(*slot) > 0) {
        out.number(slot.number().into());
        out.number(tables.slot_deleted(slot));
    }
    out.pass_on(0).expect("a vector takes everything");
    bytes
}

/// Gives the deletions to a staged database, whose keyspace has reached this change sequence.
pub(super) fn load(mut bytes: &[u8], database: &mut Database, sequence: u64) -> Result<(), RestoreError> {
    let past = |number: u64| if number <= sequence { Ok(number) } else { Err(MALFORMED) };
    let flushed = past(read_number(&mut bytes)?)?;
    let tombstones = Tombstones::restore(&mut bytes)?;
    let mut slots = Vec::new();
    while !bytes.is_empty() {
        let slot = u16::try_from(read_number(&mut bytes)?).ok().and_then(Slot::new).ok_or(MALFORMED)?;
        slots.push((slot, past(read_number(&mut bytes)?)?));
    }
    database.inherit_deletions(flushed, tombstones, &slots);
    Ok(())
}
