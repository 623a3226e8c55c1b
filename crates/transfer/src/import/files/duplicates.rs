//! Rejects RDB files that share a key, such as two exports of one server, because either value could be the stale one.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use kvorum_keyspace::{SLOTS, slot_of};

use super::walk::{Files, Unit};
use crate::error::{Context, FileError, Result};
use crate::format::rdb::{Entry, Record};
use crate::format::value::Values;
use crate::import::progress::Gauge;
use crate::selection::Selection;

/// Bounds the memory to about 200 MB. More keys take several passes.
const KEYS_PER_PASS: u64 = 6_000_000;

#[derive(Clone, Default)]
struct SlotUse {
    first_file: Option<usize>,
    is_shared: bool,
    keys: u64,
}

/// The shards of a cluster have disjoint slots, so their files take one pass and no memory per key.
pub(super) fn check(files: &Files, selection: &Selection, gauge: &Gauge) -> Result<()> {
    let for_each_key = |visit: &mut dyn FnMut(usize, Entry) -> Result<()>| {
        files.walk(Values::Skip, gauge, |file, _, unit| match unit {
            Unit::Record(Record::Key(entry)) if selection.contains(entry.db, &entry.key) => {
                visit(file, entry)
            }
            _ => Ok(()),
        })
    };
    let mut slots = vec![SlotUse::default(); usize::from(SLOTS)];
    for_each_key(&mut |file, entry| {
        let slot = &mut slots[slot_of(&entry.key).index()];
        slot.is_shared |= *slot.first_file.get_or_insert(file) != file;
        slot.keys += 1;
        Ok(())
    })?;

    let candidates: u64 = slots.iter().filter(|slot| slot.is_shared).map(|slot| slot.keys).sum();
    let passes = candidates.div_ceil(KEYS_PER_PASS);
    let hashers = [RandomState::new(), RandomState::new()];
    for pass in 0..passes {
        let mut seen = HashMap::with_capacity((candidates / passes) as usize);
        for_each_key(&mut |file, entry| {
            let hash = hashers.each_ref().map(|hasher| hasher.hash_one((entry.db, &entry.key)));
            let is_candidate = hash[0] % passes == pass && slots[slot_of(&entry.key).index()].is_shared;
            if is_candidate && let Some(other) = seen.insert(hash, file) {
                let other = files.0[other].name.clone();
                return Err(FileError::DuplicateKey { key: entry.key, other }).in_file(&files.0[file].name);
            }
            Ok(())
        })?;
    }
    Ok(())
}
