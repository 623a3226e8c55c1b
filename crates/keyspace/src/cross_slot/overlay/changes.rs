//! The slots that an epoch has changed, as a cache of their copies.
//!
//! A write copies what its slot shares with the shard. When the copies take too much memory, the least recently used
//! slots return to their original state, and their effects are replayed when a call needs them again. So a request
//! may change more data than its server could hold twice.

use super::workspace::Workspace;
use crate::copies::ELEMENT_BYTES;
use crate::cross_slot::memory::{Account, Held, tight_capacity};
use crate::keyspace::database::SharedSlot;
use crate::keyspace::journal::{RECORD_HEAD_BYTES, put_record};
use crate::value::{Big, Content};
use crate::{Args, Command, Encoding, Keyspace, Outcome, Record, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// A change of a slot up to this size counts as a copy of all of it.
const SMALL_SLOT_BYTES: usize = 16 << 10;
/// The memory of a changed slot beside its keys and effects.
const SLOT_BYTES: usize = 256;
/// A larger command is not kept, so its slot stays. Dropping the slot would free no more than keeping it takes.
const KEPT_COMMAND_BYTES: usize = 64 << 10;
/// The size that the keyspace assumes while slots are exchanged, so that its sums stay positive.
const AMPLE_BYTES: u64 = 1 << 50;

#[derive(Debug)]
pub(super) struct ChangedSlots {
    slots: BTreeMap<Slot, ChangedSlot>,
    /// The copies of the slots that could be dropped may take this much.
    pub(super) cache_bytes: usize,
    /// The sum of the copies, and what it was after the last attempt to lower it.
    copied_bytes: usize,
    remaining_bytes: usize,
    /// The effects and the records of all slots.
    kept_bytes: usize,
    held: Held,
    uses: u64,
}

#[derive(Debug)]
struct ChangedSlot {
    original: SharedSlot,
    /// The records that turn the original into the current state; `None` if one was too large to keep.
    effects: Option<Vec<u8>>,
    clock_ms: u64,
    /// Whether the keyspace has the current state, and not the original.
    is_current: bool,
    /// The accounted size of the current state, and the most of it that is not shared.
    bytes: usize,
    copied_bytes: usize,
    /// The last hash of each segment that has been copied.
    segments: BTreeSet<u64>,
    last_use: u64,
}

/// A write that is about to run.
pub(super) struct Write<'a> {
    pub(super) slot: Slot,
    pub(super) command: &'a Command,
    pub(super) args: Args<'a>,
    pub(super) clock_ms: u64,
    /// Its [estimate](Command::estimate).
    pub(super) work: usize,
}

/// The state before a [`Write`].
pub(super) struct Before {
    slot_bytes: usize,
    segment_bytes: usize,
    /// The bytes of its keys' strings that were copies already.
    own_string_bytes: usize,
    unshared_bytes: u64,
}

impl ChangedSlots {
    pub(super) fn new(memory: &Account) -> ChangedSlots {
        ChangedSlots {
            slots: BTreeMap::new(),
            cache_bytes: usize::MAX,
            copied_bytes: 0,
            remaining_bytes: 0,
            kept_bytes: 0,
            held: memory.empty(),
            uses: 0,
        }
    }

    /// Gives the keyspace the current state of a slot.
    pub(super) fn restore(&mut self, workspace: &mut Workspace, slot: Slot) -> Outcome {
        let Some(changed) = self.slots.get_mut(&slot) else { return Ok(()) };
        self.uses += 1;
        changed.last_use = self.uses;
        if changed.is_current {
            return Ok(());
        }
        let copied_bytes = changed.copied_bytes;
        self.reserve(workspace, slot, copied_bytes)?;
        self.copied_bytes += copied_bytes;
        let changed = self.slots.get_mut(&slot).expect("it was found above");
        let effects = changed.effects.as_deref().expect("only a slot with all its effects is dropped");
        keeping_size(workspace, |workspace| workspace.replay(effects, changed.clock_ms));
        changed.is_current = true;
        Ok(())
    }

    /// Reserves the most that a write can copy.
    pub(super) fn prepare(
        &mut self,
        workspace: &mut Workspace,
        write: &Write<'_>,
    ) -> Result<Before, crate::Error> {
        let keyspace = &workspace.keyspace;
        let slot_bytes = slot_bytes(keyspace, write.slot);
        let changed = self.slots.entry(write.slot).or_insert_with(|| {
            self.kept_bytes += SLOT_BYTES;
            ChangedSlot {
                original: keyspace.tables(0).shared_slot(write.slot),
                effects: Some(Vec::new()),
                clock_ms: write.clock_ms,
                is_current: true,
                bytes: slot_bytes,
                copied_bytes: 0,
                segments: BTreeSet::new(),
                last_use: self.uses,
            }
        });
        let mut before = Before {
            slot_bytes,
            segment_bytes: 0,
            own_string_bytes: 0,
            unshared_bytes: kvorum_value::sharing::unshared_bytes(),
        };
        let mut peak_bytes: usize = write.args.iter().map(|arg| arg.len()).sum();
        if slot_bytes <= SMALL_SLOT_BYTES {
            before.segment_bytes = slot_bytes;
        } else {
            // Commands for all types, such as EXPIRE and RENAME, change no element.
            let may_edit = !write.command.acl_categories().any(|category| category == "keyspace");
            for (index, access) in write.command.accesses(write.args) {
                let key = write.args[index];
                let at = keyspace.locate(key);
                let part = keyspace.tables(0).part(at);
                if changed.segments.insert(part.last) {
                    before.segment_bytes += part.segment_bytes() as usize;
                }
                let Some(record) = keyspace.tables(0).get(key, at) else { continue };
                before.own_string_bytes += own_string_bytes(&record);
                if may_edit && access.starts_with("RW") {
                    peak_bytes += edit_bytes(&record, write);
                }
            }
        }
        self.reserve(workspace, write.slot, peak_bytes + before.segment_bytes)?;
        Ok(before)
    }

    /// Counts what a write has copied, and keeps its effect: its seed and its packed command.
    pub(super) fn record(
        &mut self,
        workspace: &mut Workspace,
        write: &Write<'_>,
        before: &Before,
        effect: Option<(u64, &[u8])>,
    ) -> Outcome {
        let keyspace = &workspace.keyspace;
        let bytes = slot_bytes(keyspace, write.slot);
        let unshared_bytes =
            kvorum_value::sharing::unshared_bytes().wrapping_sub(before.unshared_bytes) as usize;
        let mut new_bytes = 0;
        let mut value_bytes = 0;
        for (index, access) in write.command.accesses(write.args).filter(|_| bytes > SMALL_SLOT_BYTES) {
            let key = write.args[index];
            let Some(record) = keyspace.tables(0).get(key, keyspace.locate(key)) else { continue };
            value_bytes += record.content.allocated();
            let is_built = access.starts_with("OW") && matches!(record.content, Content::Large(_));
            new_bytes += if is_built { record.content.allocated() } else { own_string_bytes(&record) };
        }
        let built_bytes = new_bytes.saturating_sub(before.own_string_bytes);
        let growth_bytes = bytes.saturating_sub(before.slot_bytes);
        let more_bytes =
            before.segment_bytes + unshared_bytes.min(value_bytes) + built_bytes.max(growth_bytes);

        let changed = self.slots.get_mut(&write.slot).expect("the write was prepared");
        self.copied_bytes -= changed.copied_bytes;
        changed.copied_bytes = bytes.min(changed.copied_bytes + more_bytes);
        changed.bytes = bytes;
        self.copied_bytes += changed.copied_bytes;
        if let Some((seed, packed)) = effect
            && let Some(mut effects) = changed.effects.take()
        {
            self.kept_bytes -= effects.capacity();
            if packed.len() <= KEPT_COMMAND_BYTES {
                let needed = effects.len() + RECORD_HEAD_BYTES + packed.len();
                if needed > effects.capacity() {
                    effects.reserve_exact(tight_capacity(&effects, needed) - effects.len());
                }
                put_record(&mut effects, seed, packed);
                self.kept_bytes += effects.capacity();
                changed.effects = Some(effects);
            }
        }
        self.reserve(workspace, write.slot, 0)
    }

    /// Removes all keys of a slot. Returns their accounted size.
    pub(super) fn flush(&mut self, workspace: &mut Workspace, slot: Slot) -> usize {
        let mut bytes = slot_bytes(&workspace.keyspace, slot);
        if let Some(changed) = self.slots.remove(&slot) {
            bytes = changed.bytes;
            self.kept_bytes -= SLOT_BYTES + changed.effects.map_or(0, |effects| effects.capacity());
            self.copied_bytes -= if changed.is_current { changed.copied_bytes } else { 0 };
        }
        keeping_size(workspace, |workspace| {
            workspace.keyspace.databases[0].replace_slot(slot, SharedSlot::default())
        });
        bytes
    }

    /// Reserves the memory of all slots and so many further bytes. May drop any slot but `in_use`.
    fn reserve(&mut self, workspace: &mut Workspace, in_use: Slot, more_bytes: usize) -> Outcome {
        if self.copied_bytes.saturating_sub(self.remaining_bytes) > self.cache_bytes / 2
            && self.copied_bytes > self.cache_bytes
        {
            self.drop_oldest(workspace, in_use, self.cache_bytes / 2);
        }
        if self.held.resize(self.kept_bytes + self.copied_bytes + more_bytes).is_ok() {
            return Ok(());
        }
        // The server has less room than the cache was given.
        self.cache_bytes = self.cache_bytes.min(self.copied_bytes / 2);
        self.drop_oldest(workspace, in_use, 0);
        self.held.resize(self.kept_bytes + self.copied_bytes + more_bytes)
    }

    fn drop_oldest(&mut self, workspace: &mut Workspace, in_use: Slot, goal_bytes: usize) {
        let can_go = |slot: Slot, changed: &ChangedSlot| {
            slot != in_use && changed.is_current && changed.effects.is_some()
        };
        let mut victims: Vec<_> = self.slots.iter_mut().filter(|(slot, it)| can_go(**slot, it)).collect();
        victims.sort_unstable_by_key(|(_, changed)| changed.last_use);
        keeping_size(workspace, |workspace| {
            for (slot, changed) in victims {
                if self.copied_bytes <= goal_bytes && goal_bytes > 0 {
                    break;
                }
                workspace.keyspace.databases[0].replace_slot(*slot, changed.original.clone());
                changed.is_current = false;
                self.copied_bytes -= changed.copied_bytes;
            }
        });
        self.remaining_bytes = self.copied_bytes;
    }
}

/// The growth of a dropped slot must still count against the shard's limit.
fn keeping_size(workspace: &mut Workspace, change: impl FnOnce(&mut Workspace)) {
    let used_bytes = workspace.keyspace.used_memory();
    workspace.set_used_memory(AMPLE_BYTES);
    change(workspace);
    workspace.set_used_memory(used_bytes);
}

fn slot_bytes(keyspace: &Keyspace, slot: Slot) -> usize {
    keyspace.tables(0).totals_of(slot).with_slot().allocated as usize
}

/// The size of a flat value that no other keyspace shares.
fn own_string_bytes(record: &Record<'_>) -> usize {
    match record.big {
        Some(Big::Flat(bytes, _)) if bytes.is_unique() => record.content.allocated(),
        _ => 0,
    }
}

/// The most that an edit copies of a value.
fn edit_bytes(record: &Record<'_>, write: &Write<'_>) -> usize {
    if !matches!(record.content, Content::Large(_)) {
        return record.content.allocated() - own_string_bytes(record);
    }
    // These lose or gain adjacent elements, unless the command looks for some.
    let is_sequence = matches!(record.form, Encoding::List | Encoding::Stream | Encoding::Series);
    let is_adjacent = is_sequence && !matches!(write.command.name, "lrem" | "xdel");
    let elements = if is_adjacent { write.args.len() } else { write.work.max(write.args.len()) };
    record.content.allocated().min(elements.saturating_mul(ELEMENT_BYTES as usize))
}
