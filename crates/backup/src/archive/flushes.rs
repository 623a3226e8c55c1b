//! Finds FLUSHALL and FLUSHDB in entries while they are archived, so that a listing downloads no segments.
//!
//! The entries are not applied. A flush in a transaction that WATCH aborted is therefore found too.

use kvorum_cluster::{Entry, EpochPart, Part};
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, ClockOffset, argv, lookup, records};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A flush command in a shard's log. Persisted and frozen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Flush {
    /// The wall time of its entry.
    pub(super) at_ms: u64,
    pub(super) group: u64,
    pub(super) index: u64,
    pub(super) scope: FlushScope,
}

impl Flush {
    pub(super) fn id(self) -> super::FlushId {
        super::FlushId { at_ms: self.at_ms, group: self.group, index: self.index }
    }
}

/// What a flush deletes. Persisted and frozen.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FlushScope {
    All,
    Database(u16),
    /// A chunk of a large transaction or script has the name of a flush command.
    Unknown,
}

impl FlushScope {
    pub(super) fn is_flushed_by(self, part: &Part<'_>) -> bool {
        let mut scopes = Vec::new();
        scan_part(part, &mut scopes);
        scopes.contains(&self)
    }
}

/// The commands' names in a packed command, behind their lengths.
const PACKED_NAMES: [&[u8]; 2] = [b"\x08flushall", b"\x07flushdb"];

/// The most bytes of a packed name that can be in the preceding chunk.
const OVERLAP_BYTES: usize = 8;

/// Scans consecutive entries of one log.
#[derive(Default)]
pub(super) struct FlushScanner {
    offset: ClockOffset,
    found: Vec<Flush>,
    /// The current chunks are a single command, such as SET with a large value.
    is_in_plain_command: bool,
    chunk_end: Vec<u8>,
}

impl FlushScanner {
    pub(super) fn new(offset: ClockOffset) -> FlushScanner {
        FlushScanner { offset, ..FlushScanner::default() }
    }

    pub(super) fn scan(&mut self, group: u64, index: u64, data: &[u8]) {
        let Ok(entry) = Entry::decode(data) else { return };
        // A search is much faster than decoding every command. A chunk is alone in its entry.
        // The end of an epoch comes first in its entry, and has only a flag for a flush.
        let may_hide_name = matches!(entry.parts().next(), Some(Ok(Part::Chunk { .. } | Part::Epoch(_))));
        if !may_hide_name && !mentions_flush(data) {
            return;
        }
        let mut scopes = Vec::new();
        for part in entry.parts() {
            match &part {
                Ok(Part::Chunk { offset, bytes, .. }) => scopes.extend(self.scan_chunk(*offset, bytes)),
                Ok(Part::Guard { index: due, .. }) if *due != index => break,
                Ok(part) => scan_part(part, &mut scopes),
                Err(_) => {}
            }
        }
        let at_ms = self.offset.to_wall(entry.header.clock_ms);
        self.found.extend(scopes.into_iter().map(|scope| Flush { at_ms, group, index, scope }));
    }

    /// The flushes since the last call.
    pub(super) fn take(&mut self) -> Vec<Flush> {
        std::mem::take(&mut self.found)
    }

    /// Searches for the names, because assembling the chunks could take a gigabyte.
    fn scan_chunk(&mut self, offset: u64, chunk: &[u8]) -> Option<FlushScope> {
        if offset == 0 {
            let command = argv::argument(chunk, 0).and_then(lookup);
            self.is_in_plain_command = command.is_some_and(|command| !command.transaction);
            self.chunk_end.clear();
        }
        if self.is_in_plain_command {
            return None;
        }
        let mut bytes = [&self.chunk_end[..], chunk].concat();
        bytes.make_ascii_lowercase();
        self.chunk_end = bytes[bytes.len().saturating_sub(OVERLAP_BYTES)..].to_vec();
        let has_name = PACKED_NAMES.iter().any(|name| memchr::memmem::find(&bytes, name).is_some());
        has_name.then_some(FlushScope::Unknown)
    }
}

fn mentions_flush(data: &[u8]) -> bool {
    memchr::memchr2_iter(b'u', b'U', data)
        .filter_map(|middle| data.get(middle.checked_sub(2)?..middle + 3))
        .any(|word| word.eq_ignore_ascii_case(b"flush"))
}

fn scan_part(part: &Part<'_>, scopes: &mut Vec<FlushScope>) {
    match part {
        Part::Command { db, argv } => scan_command(*db, argv, scopes),
        Part::Effects(effects) => {
            for record in records(effects).flatten() {
                scan_command(record.db, &record.argv, scopes);
            }
        }
        Part::Epoch(part) => {
            let flushes = match &**part {
                EpochPart::Finish(delivery) => delivery.flushes,
                EpochPart::Commit { deliveries, .. } => deliveries.iter().any(|delivery| delivery.flushes),
                _ => false,
            };
            scopes.extend(flushes.then_some(FlushScope::Database(0)));
        }
        _ => {}
    }
}

fn scan_command(db: u16, args: Args<'_>, scopes: &mut Vec<FlushScope>) {
    let Some(command) = args.first().and_then(|name| lookup(name)) else { return };
    if command.transaction {
        for packed in args.iter().skip(2) {
            if let Ok(transaction::Part::Data(_, db, argv)) = transaction::part(packed) {
                scan_command(db, &argv, scopes);
            }
        }
    }
    // The endpoint's variants for some slots have these names too.
    let scope = match command.name {
        "flushall" => FlushScope::All,
        "flushdb" => FlushScope::Database(db),
        _ => return,
    };
    if !scopes.contains(&scope) {
        scopes.push(scope);
    }
}

impl fmt::Display for FlushScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FlushScope::All => f.write_str("FLUSHALL"),
            FlushScope::Database(db) => write!(f, "FLUSHDB of database {db}"),
            FlushScope::Unknown => {
                f.write_str("Probable FLUSHALL or FLUSHDB in a large transaction or script")
            }
        }
    }
}
