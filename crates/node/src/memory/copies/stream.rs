//! Produces a copy on its own thread: as fast as the receiver takes it, or into a spill file while copies retain too much.

use super::CopyLease;
use super::spill::SpillQueue;
use bytes::Bytes;
use std::io::{self, Write};
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tracing::warn;

/// Most bytes of a piece that comes from [`Write`].
const PIECE_BYTES: usize = 256 << 10;

/// A spill file leaves this much of the disk for the log, beside room for a snapshot of the replica.
const LOG_ROOM_BYTES: u64 = 64 << 20;

/// The bytes of a copy. Dropping it ends the copy.
pub struct CopyStream {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    /// Dropped at the first read. A backup reads one shard after the other, and those that wait need no buffers.
    unread: Option<oneshot::Sender<()>>,
    permit: Option<OwnedSemaphorePermit>,
}

/// Takes the pieces of a copy.
pub(crate) struct PieceSink {
    lease: Arc<CopyLease>,
    pieces: mpsc::Sender<io::Result<Bytes>>,
    spilled: SpillQueue,
    runtime: Handle,
}

impl CopyStream {
    /// Runs `produce` on another thread. `permit` is held until the last piece is read.
    pub(crate) fn spawn(
        lease: Arc<CopyLease>,
        permit: Option<OwnedSemaphorePermit>,
        produce: impl FnOnce(&mut PieceSink) -> io::Result<()> + Send + 'static,
    ) -> CopyStream {
        let (sender, pieces) = mpsc::channel(2);
        let (unread, first_read) = oneshot::channel();
        let mut sink =
            PieceSink { lease, pieces: sender, spilled: SpillQueue::default(), runtime: Handle::current() };
        tokio::task::spawn_blocking(move || {
            sink.unless_pressed(first_read);
            if !sink.pieces.is_closed() {
                let outcome = produce(&mut sink);
                sink.finish(outcome);
            }
        });
        CopyStream { pieces, unread: Some(unread), permit }
    }

    /// The next piece; `None` after the last one.
    ///
    /// # Errors
    /// The copy is incomplete: the disk had no room for a spill file, or the replica has replaced its data.
    pub async fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        self.unread = None;
        let piece = self.pieces.recv().await.ok_or(io::ErrorKind::UnexpectedEof)??;
        if piece.is_empty() {
            self.permit = None;
            return Ok(None);
        }
        Ok(Some(piece))
    }
}

impl PieceSink {
    /// Adds a piece, which must not be empty.
    pub(crate) fn send(&mut self, piece: Bytes) -> io::Result<()> {
        self.lease.advance(piece.len());
        while let Some(place) = self.unless_pressed(self.pieces.reserve()) {
            let place = place.map_err(|_| io::ErrorKind::BrokenPipe)?;
            let Some(older) = self.spilled.pop()? else {
                place.send(Ok(piece));
                return Ok(());
            };
            place.send(Ok(older));
            if self.must_drain() {
                break;
            }
        }
        let replica = &self.lease.replica;
        let keep_free = replica.data_bytes() + LOG_ROOM_BYTES;
        self.spilled.push(&piece, &replica.ledger.spill_directory, keep_free).map_err(|error| {
            warn!(%error, "aborted a backup, export or slot migration: its receiver is slow, and a spill file cannot be written");
            io::Error::new(error.kind(), format!("the receiver is slow, and a spill file cannot be written: {error}"))
        })
    }

    /// Runs `write` with a buffer in front of this sink.
    pub(crate) fn buffered(
        &mut self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut out = io::BufWriter::with_capacity(PIECE_BYTES, self);
        let outcome = write(&mut out).and_then(|()| out.flush());
        // After an error, the buffered bytes must not follow a gap.
        drop(out.into_parts());
        outcome
    }

    fn must_drain(&self) -> bool {
        self.lease.replica.ledger.must_drain(&self.lease.account)
    }

    /// Waits for the receiver; `None` as soon as the copy must not wait.
    fn unless_pressed<T>(&self, receiver: impl Future<Output = T>) -> Option<T> {
        let pressed = async {
            loop {
                let pressure = self.lease.replica.ledger.pressure.notified();
                if self.must_drain() {
                    return;
                }
                pressure.await;
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                outcome = receiver => Some(outcome),
                () = pressed => None,
            }
        })
    }

    /// Sends the spilled pieces and then an empty one, or an error.
    fn finish(self, outcome: io::Result<()>) {
        let PieceSink { lease, pieces, mut spilled, .. } = self;
        drop(lease);
        let end = outcome.and_then(|()| {
            while let Some(piece) = spilled.pop()? {
                pieces.blocking_send(Ok(piece)).map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
            Ok(Bytes::new())
        });
        drop(spilled);
        let _ = pieces.blocking_send(end);
    }
}

impl Write for PieceSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        if !piece.is_empty() {
            self.send(Bytes::copy_from_slice(piece))?;
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
