//! The redo stream: the changes of exported slots, in their order. It is an outlet of one replica, and no part of the replicated state.
//!
//! Contract: run on the exported keys, the records give the keys that the slots have now. A record is an innermost command with its clock and its
//! seed, or a removal that no command explains. A change that no record can express interrupts the stream.

use super::{
    COMMAND, DELETIONS, EXPIRED_FIELDS, REMOVAL, SCRIPTS, SEQUENCE, TOTALS, deletions,
    export::Export,
    is_redone_after_failure,
    pieces::{Piece, Pieces},
};
use crate::{
    Args, Command, Key, Keyspace, SLOTS, Slot, argv, keyspace::scripts::Known, pinned_databases,
    placement_slot, slot_of, snapshot::chunks::Chunks,
};
use std::{collections::VecDeque, sync::Arc};

/// A command takes as long as this many short texts of a value.
const COMMAND_COST: usize = 4;

/// The records that were not taken yet.
#[derive(Debug)]
pub(crate) struct Redo {
    /// For each slot, whether it was exported.
    exported: Vec<bool>,
    pieces: Pieces,
    /// Bytes of the pieces that were taken.
    taken: u64,
    /// The next change beyond this offset interrupts the stream.
    max_offset: u64,
    /// Bytes of the largest command. It is not counted for `max_offset`, because no throttle can divide it.
    largest: u64,
    /// The scripts that the stream had last.
    scripts: Option<Arc<Known>>,
    interrupted: Option<&'static str>,
    /// Kept for its memory.
    head: Vec<u8>,
    /// Replaces the arguments of the running command.
    pub(crate) rewritten: Option<Vec<Vec<u8>>>,
}

/// The conditions under which a command ran.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ran<'a> {
    pub(crate) db: u16,
    pub(crate) now_ms: u64,
    pub(crate) seed: u64,
    /// For a command that had waited, the key that served it.
    pub(crate) serving: Option<&'a [u8]>,
}

impl Redo {
    pub(crate) fn interrupt(&mut self, why: &'static str) {
        (self.interrupted, self.pieces) = (Some(why), Pieces::default());
        self.exported.fill(false);
    }

    /// Whether the stream takes another change. Interrupts it if it has outgrown its limit.
    fn admit(&mut self) -> bool {
        if self.offset() > self.max_offset.saturating_add(self.largest) {
            self.interrupt("the target has not kept up with the writes");
        }
        self.interrupted.is_none()
    }

    fn is_exported(&self, db: u16, slot: Slot) -> bool {
        self.exported[placement_slot(db, slot).index()]
    }

    fn offset(&self) -> u64 {
        self.taken + self.pieces.bytes() as u64
    }

    pub(crate) fn expired_fields(&mut self, db: u16, key: Key<'_>, now_ms: u64, limit: usize) {
        if self.is_exported(db, key.at.slot) && self.admit() {
            self.record(EXPIRED_FIELDS, &[db.into(), now_ms, limit as u64], key.bytes);
        }
    }

    fn command(&mut self, args: Args<'_>, Ran { db, now_ms, seed, serving }: Ran<'_>) {
        if !self.admit() {
            return;
        }
        self.begin(COMMAND, &[db.into(), now_ms, seed, serving.map_or(0, |key| key.len() as u64 + 1)]);
        self.head.extend_from_slice(serving.unwrap_or_default());
        let mut packed = Vec::new();
        argv::pack(&mut packed, args.iter().copied());
        self.largest = self.largest.max(packed.len() as u64);
        self.pieces.text(&[&self.head, &packed], COMMAND_COST);
    }

    fn record(&mut self, kind: u8, numbers: &[u64], rest: &[u8]) {
        self.begin(kind, numbers);
        self.pieces.text(&[&self.head, rest], COMMAND_COST);
    }

    fn begin(&mut self, kind: u8, numbers: &[u64]) {
        self.head.clear();
        self.head.push(kind);
        numbers.iter().for_each(|number| argv::put_varint(&mut self.head, *number));
    }
}

impl Keyspace {
    /// Begins a redo stream without slots, in place of any other.
    pub fn begin_redo(&mut self) {
        let (exported, pieces) = (vec![false; SLOTS.into()], Pieces::default());
        self.redo = Some(Box::new(Redo {
            exported,
            pieces,
            taken: 0,
            max_offset: u64::MAX,
            largest: 0,
            scripts: None,
            interrupted: None,
            head: Vec::new(),
            rewritten: None,
        }));
    }

    /// Ends the redo stream.
    pub fn end_redo(&mut self) {
        self.redo = None;
    }

    /// Bytes of the redo stream since its start, whether they were [taken](Self::take_redo) or not.
    pub fn redo_offset(&self) -> u64 {
        self.redo.as_ref().map_or(0, |redo| redo.offset())
    }

    /// Interrupts the redo stream, and frees its records, when it grows beyond this [offset](Self::redo_offset).
    pub fn cap_redo(&mut self, max_offset: u64) {
        if let Some(redo) = &mut self.redo {
            redo.max_offset = max_offset;
        }
    }

    /// Copies slots, whose changes are in the redo stream from now on. The copy has its place behind the records so far.
    pub fn export(&mut self, slots: &[Slot]) -> Export {
        if let Some(redo) = self.redo.as_mut().filter(|redo| redo.interrupted.is_none()) {
            slots.iter().for_each(|slot| redo.exported[slot.index()] = true);
        }
        Export::of(self, slots)
    }

    /// Takes the records since the last call. They end with the scripts, if those have changed, and with the counts that the target must have then.
    ///
    /// # Errors
    /// Why the stream has a gap.
    pub fn take_redo(&mut self) -> Result<VecDeque<Piece>, &'static str> {
        let exported = &self.redo.as_ref().ok_or("the replica has loaded a snapshot")?.exported;
        let totals = self.tally_of((0..SLOTS).filter_map(Slot::new).filter(|slot| exported[slot.index()]));
        let has_database = pinned_databases(self.databases()).any(|(_, home)| exported[home.index()]);
        let (known, level) = (self.scripts.known(), self.rules.level);
        let redo = self.redo.as_mut().expect("it was there");
        redo.interrupted.map_or(Ok(()), Err)?;
        if redo.scripts.replace(Arc::clone(&known)).is_none_or(|sent| !Arc::ptr_eq(&sent, &known)) {
            let mut bytes = Vec::new();
            let mut out = Chunks::new(&mut bytes);
            known.write(level, &mut out);
            out.pass_on(0).expect("a vector takes everything");
            redo.record(SCRIPTS, &[], &bytes);
        }
        redo.record(TOTALS, &[totals.keys as u64, totals.expiring as u64, totals.nominal], b"");
        let mut pieces = redo.pieces.take_all();
        if has_database {
            // First, so that no key of the target seems older than its last change here.
            redo.record(SEQUENCE, &[self.sequence], b"");
            redo.pieces.take_all().into_iter().rev().for_each(|piece| pieces.push_front(piece));
        }
        redo.taken += pieces.iter().map(|piece| piece.bytes.len() as u64).sum::<u64>();
        Ok(pieces)
    }

    /// Like [`take_redo`](Self::take_redo), for the records that the release of the slots follows.
    pub fn take_last_redo(&mut self) -> Result<VecDeque<Piece>, &'static str> {
        for (db, home) in pinned_databases(self.databases()) {
            if let Some(redo) = self.redo.as_mut().filter(|redo| redo.exported[home.index()]) {
                redo.record(
                    DELETIONS,
                    &[db.into()],
                    &deletions::encode(self.databases[usize::from(db)].tables()),
                );
            }
        }
        self.take_redo()
    }

    /// Notes a key that has expired or was evicted.
    #[inline]
    pub(crate) fn record_removal(&mut self, db: u16, key: Key<'_>) {
        if let Some(redo) = self.redo.as_mut().filter(|redo| redo.is_exported(db, key.at.slot))
            && redo.admit()
        {
            redo.record(REMOVAL, &[db.into()], key.bytes);
        }
    }

    /// Notes a command that has changed something.
    pub(crate) fn record_command(
        &mut self,
        command: &Command,
        args: Args<'_>,
        has_worked: bool,
        ran: Ran<'_>,
    ) {
        // It may have failed for the budget, which the target does not know. Then it has at most removed keys that had expired.
        if !has_worked && !is_redone_after_failure(command, &self.rules) {
            return command.for_each_key(args, &mut |bytes| {
                if !self.has_record(ran.db, bytes) {
                    self.record_removal(ran.db, Key { bytes, at: self.locate(bytes) });
                }
            });
        }
        let Some(redo) = &mut self.redo else { return };
        let (mut stays, mut moves) = (false, false);
        command.for_each_key(args, &mut |key| {
            let is_exported = redo.is_exported(ran.db, slot_of(key));
            stays |= !is_exported;
            moves |= is_exported;
        });
        match (stays, moves, command.name) {
            // Its leader had admitted it before the migration began.
            (true, true, _) => redo.interrupt("a command has also used a slot that stays"),
            (true, false, _) => {}
            (false, true, _) | (.., "flushall" | "flushdb") => redo.command(args, ran),
            (.., "script-add" | "library-add") => {}
            _ if command.is_scripting() => {}
            _ => redo.interrupt("a command without keys has changed data"),
        }
    }
}
