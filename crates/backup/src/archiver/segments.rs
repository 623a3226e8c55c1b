//! Copies a replica's log into segments of the archive, one segment in memory at a time.

use super::cursor::LogPosition;
use super::protocol::{Stored, UPLOAD_WAIT, Upload, UploadReply};
use crate::archive::{History, SegmentBuilder};
use crate::store::Store;
use anyhow::{Context, Result};
use kvorum_keyspace::ClockOffset;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_raft::wal::Position;
use kvorum_raft::{AppliedLog, LogReadError};
use std::time::Instant;

/// Bytes that are read from the log at a time.
const READ_BYTES: usize = 128 << 10;

/// A segment may have this size even when the memory pool is exhausted.
const MIN_SEGMENT_BYTES: u64 = 128 << 10;

/// Memory per byte of a segment: its blocks, and a margin for log reads and the store's request.
const MEMORY_FACTOR: u64 = 2;

/// Stores the entries after the requested one. Returns early with a part of a long backlog, so that replicas
/// can purge it.
pub(super) fn upload(
    store: &Store,
    request: &Upload,
    log: &AppliedLog,
    pool: &MemoryPool,
    offset: ClockOffset,
) -> Result<UploadReply> {
    let history = History::new(store, &request.cluster_id, request.history_ms);
    if has_foreign_segment(&history, request, log)? {
        return Ok(UploadReply::Diverged);
    }
    let began = Instant::now();
    let mut builder = SegmentBuilder::new(request.group, offset);
    let mut stored = Stored::default();
    loop {
        let mut memory = pool.reservation(MemoryUse::Archive);
        match fill(&mut builder, log, request.after, &mut stored.ends, &mut memory) {
            Ok(()) => {}
            Err(LogReadError::Purged) => return Ok(UploadReply::Purged),
            Err(LogReadError::Diverged) => return Ok(UploadReply::Diverged),
            Err(LogReadError::Io(error)) => return Err(error).context("reading the log"),
        }
        let Some(segment) = builder.take() else { break };
        history.put_segment(&segment)?;
        stored.bytes += segment.content.content_length() as u64;
        if began.elapsed() >= UPLOAD_WAIT / 2 {
            break;
        }
    }
    Ok(if stored.ends.is_empty() { UploadReply::NothingNew } else { UploadReply::Stored(stored) })
}

/// Adds entries until the segment is full, or the log or the memory ends. `ends` records those after `start`.
fn fill(
    builder: &mut SegmentBuilder,
    log: &AppliedLog,
    start: Option<LogPosition>,
    ends: &mut Vec<LogPosition>,
    memory: &mut Reservation,
) -> Result<(), LogReadError> {
    let mut bytes = 0;
    loop {
        let after = ends.last().copied().or(start);
        let entries = log.read(after.map(Position::from), READ_BYTES)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in entries {
            let grown = bytes + entry.data.as_ref().map_or(0, |data| data.len() as u64);
            if builder.is_full() || (bytes >= MIN_SEGMENT_BYTES && !memory.try_resize(MEMORY_FACTOR * grown))
            {
                return Ok(());
            }
            bytes = grown;
            memory.set(MEMORY_FACTOR * bytes);
            builder.push(entry.position, entry.data.as_deref());
            LogPosition::from(entry.position).append_to(ends);
        }
    }
}

/// An upload may finish without reaching the cursor. If the shard has lost those entries since, which takes
/// a new leader, the history would get two versions of them.
fn has_foreign_segment(history: &History<'_>, request: &Upload, log: &AppliedLog) -> Result<bool> {
    if request.after.is_some_and(|after| after.has_leader_of(log.last().into())) {
        return Ok(false);
    }
    for span in history.segments_after(request.group, request.after.map_or(0, |after| after.index))? {
        if log.contradicts(history.last_position(request.group, span)?) {
            return Ok(true);
        }
    }
    Ok(false)
}
