//! A group's part of the write-ahead log as openraft's log store.
//!
//! openraft waits for votes. All other changes are only queued: they reach the disk in their order, and a callback acknowledges entries.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
};

use kvorum_proto::raft as wire;
use openraft::{
    LogState, RaftLogReader,
    alias::{EntryOf, LogIdOf, VoteOf},
    storage::{IOFlushed, RaftLogStorage},
};
use prost::Message;

use super::types::{Types, entry, from_engine, log_id, position, record, to_engine};
use crate::{
    env::runtime::block_in_place,
    state_machine::{APPLY_BYTES, missing},
    transport::FRAME_BYTES,
    types::{from_log_id, saved_committed, saved_vote, to_log_id},
    wal::{GroupLog, Record, finish},
};

/// Most bytes of entries in one request to a follower, unless a single entry is larger. Together with the positions and lengths of its
/// entries, the request fits into a frame.
const REQUEST_BYTES: usize = FRAME_BYTES - (32 << 10);

/// The log of one group.
#[derive(Clone)]
pub(crate) struct LogStore(pub(super) GroupLog);

/// The first records of `range`, up to `max_bytes`; none if the log does not have the first one.
pub(super) fn read(log: &GroupLog, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Record>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let start = range.start;
    let records = match log.read_recent(range.clone(), max_bytes) {
        Some(recent) => recent,
        None => block_in_place(|| log.read(range, max_bytes))?,
    };
    Ok(if records.first().is_some_and(|record| record.index == start) { records } else { Vec::new() })
}

impl LogStore {
    /// Like [`read`], in openraft's types.
    fn entries(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<EntryOf<Types>>> {
        read(&self.0, range, max_bytes)?.into_iter().map(|record| Ok(entry(record)?)).collect()
    }

    /// The part of `range` that the log has.
    pub(super) fn within(&self, range: impl RangeBounds<u64>) -> Range<u64> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let kept = self.0.range();
        from.max(kept.start)..to.min(kept.end)
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let mut left = self.within(range);
        let mut all = Vec::new();
        while !left.is_empty() {
            let entries = self.entries(left.clone(), APPLY_BYTES)?;
            left.start = entries.last().ok_or_else(|| missing(left.start))?.log_id.index + 1;
            all.extend(entries);
        }
        Ok(all)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<Types>>> {
        self.entries(start..end, REQUEST_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(saved_vote(&self.0.state())?.map(to_engine))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = self.0.state();
        Ok(LogState { last_purged_log_id: state.purged.map(log_id), last_log_id: state.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        finish(|done| self.0.save_vote(from_engine(vote).encode_to_vec().into(), done)).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        if let Some(last) = committed {
            // Three varint fields, each with a tag.
            let mut encoded = [0; 3 * 11];
            let id = to_log_id(position(last));
            wire::LogId::encode(&id, &mut encoded.as_mut_slice()).map_err(io::Error::other)?;
            self.0.save_committed(&encoded[..id.encoded_len()]);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(saved_committed(&self.0.state())?.map(from_log_id).map(log_id))
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        self.0.append(
            entries.into_iter().map(record).collect(),
            Box::new(|result| flushed.io_completed(result)),
        );
        Ok(())
    }

    // An error of these two ends the log, and so the next append reports it.

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.0.truncate_after(last.map(|id| id.index), Box::new(drop));
        Ok(())
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        self.0.purge_to(position(upto), Box::new(drop));
        Ok(())
    }
}

#[cfg(test)]
mod tests;
