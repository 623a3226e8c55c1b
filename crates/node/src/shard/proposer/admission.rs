//! Decides whether the servers have memory for a large write, before its chunks and again before the entry that runs it.

use super::upload::UploadError;
use crate::memory::large_writes::WriteTicket;
use crate::shard::memory::Counted;
use crate::shard::state::ShardState;
use kvorum_replica::BatchItem;
use std::time::Duration;

/// How often a waiting write checks again.
const POLL: Duration = Duration::from_millis(2);

/// The memory of a large write on its leader, until the write is answered.
pub(crate) struct UploadPermit {
    pub(super) ticket: WriteTicket,
    /// `None` for a write that does not grow the data.
    growth: Option<Counted>,
}

impl UploadPermit {
    /// Waits for the write's turn, and up to `timeout` for eviction to catch up.
    pub(super) async fn acquire(
        replica: &ShardState,
        write: BatchItem<'_>,
        grows: bool,
        mut timeout: Duration,
    ) -> Result<UploadPermit, UploadError> {
        let bytes = write.packed.len() as u64;
        if grows && !replica.memory.admits_large(bytes, 0) {
            return Err(UploadError::OutOfMemory);
        }
        let mut ticket = replica.large_writes.lead(bytes);
        loop {
            if grows && replica.memory.delays_large() {
                timeout = timeout.checked_sub(POLL).ok_or(UploadError::OutOfMemory)?;
                // Followers must not queue behind it, because they have evictions to apply.
                ticket = replica.large_writes.lead(bytes);
            } else if ticket.try_begin() {
                let permit =
                    UploadPermit { ticket, growth: grows.then(|| replica.memory.expect_large(bytes)) };
                return permit.confirm(replica).map(|()| permit);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Checks that the write still fits, beside those of other shards.
    pub(super) fn confirm(&self, replica: &ShardState) -> Result<(), UploadError> {
        let fits = self.growth.is_none()
            || replica.memory.admits_large(self.ticket.bytes(), self.ticket.other_bytes());
        if fits { Ok(()) } else { Err(UploadError::OutOfMemory) }
    }
}
