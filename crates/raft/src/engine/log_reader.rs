//! The reader of a replica's log that openraft gets.
//!
//! openraft loads a whole range of committed entries before it applies the first one, whatever their size. A replica that catches up would
//! hold its backlog in memory. So for applying, this reader yields only positions, and the [state machine](super::state_machine) reads the
//! payloads itself, a few at a time.

use std::{fmt::Debug, io, ops::RangeBounds};

use futures::{Stream, stream};
use openraft::{
    EntryPayload, RaftLogReader,
    alias::{EntryOf, VoteOf},
};

use super::{
    log_store::LogStore,
    types::{Types, log_id},
};
use crate::state_machine::missing;

/// Reads like the [`LogStore`], except for entries that are to be applied.
pub(super) struct LogReader(pub(super) LogStore);

impl RaftLogReader<Types> for LogReader {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.0.try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<Types>>> {
        self.0.limited_get_log_entries(start, end).await
    }

    /// openraft calls this only to apply entries.
    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<EntryOf<Types>>> + Send + use<'_, R>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        let LogStore(log) = &self.0;
        stream::iter(self.0.within(range).map(move |index| {
            let position = log.position(index).ok_or_else(|| missing(index))?;
            Ok(openraft::Entry { log_id: log_id(position), payload: EntryPayload::Blank })
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        self.0.read_vote().await
    }
}
