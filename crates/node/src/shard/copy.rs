//! Copies of a replica's data, for backups and SYNC.
//!
//! A copy shares its memory with the replica, which duplicates the parts that it changes meanwhile. So a shard has few copies at a time.

use super::Shard;
use super::state::drop_and_release;
use bytes::Bytes;
use kvorum_cluster::ShardMachine;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::task::JoinHandle;

/// Copies of one shard at a time: one for a backup, and one for an export.
pub(super) const COPIES: usize = 2;

/// A hold ends by itself after this time. The rest of 100 ms is for the scheduler.
const HOLD_TIMEOUT: Duration = Duration::from_millis(80);

/// Most bytes of a piece of a copy.
const PIECE_BYTES: usize = 256 << 10;

/// Why there is no copy. Another attempt may succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CopyError {
    /// The replica cannot prove that it leads.
    #[error("the replica does not lead")]
    NotLeader,
    /// The data of the follower may be older than the configured bound.
    #[error("the replica is too far behind its leader")]
    TooStale,
    /// Other copies exist.
    #[error("{COPIES} backups or exports read this shard already")]
    TooMany,
    /// The hold has ended by itself.
    #[error("the other shards were not copied within {HOLD_TIMEOUT:?}")]
    HoldOver,
}

/// The data of a replica at one moment.
pub struct ShardCopy(Option<(ShardMachine, OwnedSemaphorePermit)>);

/// A leader that applies no entry, and so acknowledges no write, since it was copied. Dropping this releases it.
pub(crate) struct Hold {
    shard: Shard,
    copy: ShardCopy,
    release: std::sync::mpsc::Sender<()>,
    /// How long the hold lasted; `None` if it ended by itself.
    held: JoinHandle<Option<Duration>>,
}

impl Shard {
    /// Copies the data. A leader's copy has every acknowledged write; a follower's is as current as its reads.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn copy(&self) -> Result<ShardCopy, CopyError> {
        let permit = self.copy_permit()?;
        if self.confirm_leadership().await.is_err() || !self.is_configured() {
            self.confirm_follower_data().await.map_err(|_| CopyError::TooStale)?;
        }
        Ok(ShardCopy(Some((self.0.replica.with(ShardMachine::frozen), permit))))
    }

    /// Copies the data of a leader, and keeps them as they are for a moment.
    pub(crate) async fn hold(&self) -> Result<Hold, CopyError> {
        let (permit, replica) = (self.copy_permit()?, Arc::clone(&self.0.replica));
        let (release, released) = std::sync::mpsc::channel();
        let (copied, copy) = oneshot::channel();
        // Entries are applied under the same lock.
        let held = tokio::task::spawn_blocking(move || {
            replica.with(|machine| {
                let began = Instant::now();
                let _ = copied.send(ShardCopy(Some((machine.frozen(), permit))));
                let left = HOLD_TIMEOUT.saturating_sub(began.elapsed());
                (released.recv_timeout(left) != Err(RecvTimeoutError::Timeout)).then(|| began.elapsed())
            })
        });
        let copy = copy.await.map_err(|_| CopyError::NotLeader)?;
        Ok(Hold { shard: self.clone(), copy, release, held })
    }

    fn copy_permit(&self) -> Result<OwnedSemaphorePermit, CopyError> {
        Arc::clone(&self.0.copies).try_acquire_owned().map_err(|_| CopyError::TooMany)
    }
}

impl Hold {
    /// Ends the hold. Returns the copy and the time of the hold, if the copy has been the shard's state from its beginning until this call.
    pub(crate) async fn release(self) -> Result<(ShardCopy, Duration), CopyError> {
        let Hold { shard, copy, release, held } = self;
        drop(release);
        let held = held.await.ok().flatten().ok_or(CopyError::HoldOver)?;
        // A replica that still leads in the term of the copy's last entry had no successor meanwhile, and had all entries of its predecessors.
        let leads = shard.confirm_leadership().await.is_ok() && shard.is_configured();
        if leads && shard.status().term == copy.machine().term() {
            Ok((copy, held))
        } else {
            Err(CopyError::NotLeader)
        }
    }
}

impl ShardCopy {
    /// The copied state.
    pub fn machine(&self) -> &ShardMachine {
        &self.0.as_ref().expect("only the drop takes it").0
    }

    /// Runs `write` on another thread, as fast as the caller takes its bytes. An empty piece follows the last one.
    pub fn stream(
        self,
        write: impl FnOnce(&ShardMachine, &mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        let (pieces, received) = mpsc::channel(2);
        tokio::task::spawn_blocking(move || {
            let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(&pieces));
            let written = write(self.machine(), &mut out).and_then(|()| out.flush());
            drop((out, self));
            let _ = pieces.blocking_send(written.map(|()| Bytes::new()));
        });
        received
    }
}

impl Drop for ShardCopy {
    /// Freeing the data that have changed since may take seconds, so another thread does it.
    fn drop(&mut self) {
        let (machine, runtime) =
            (self.0.take().map(|(machine, _)| machine), tokio::runtime::Handle::try_current());
        if let (Some(machine), Ok(runtime)) = (machine, runtime) {
            runtime.spawn_blocking(move || drop_and_release(machine));
        }
    }
}

struct Pieces<'a>(&'a mpsc::Sender<io::Result<Bytes>>);

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        if !piece.is_empty() {
            self.0.blocking_send(Ok(Bytes::copy_from_slice(piece))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
