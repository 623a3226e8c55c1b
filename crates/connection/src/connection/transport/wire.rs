//! Moves bytes between a client's socket and its buffers, and counts them. Data ports and the Sentinel port both use it.
//!
//! Left out: when to read, and how many bytes may wait. The connection decides that.

use super::socket::Socket;
use crate::client::Client;
use crate::stats::{PortStats, clock};
use kvorum_resp::{RequestDecoder, RespSink};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Free space in the buffer for each read.
pub(in crate::connection) const READ_BYTES: usize = 16 * 1024;
/// How long a client may take to read its last replies before the connection closes.
pub const GOODBYE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a closing port waits for a silent client, if all replies that it ever got fit [`RECEIVE_BUFFER_BYTES`].
/// An idle connection in a pool never notices the end, and would delay every shutdown by [`GOODBYE_TIMEOUT`].
const SILENT_GOODBYE_TIMEOUT: Duration = Duration::from_millis(250);
/// What a client's kernel takes even if the client does not read.
const RECEIVE_BUFFER_BYTES: u64 = 64 * 1024;

/// The socket of a client. Its caller owns the buffers, and passes the same ones to each call.
pub(crate) struct Wire<S> {
    socket: S,
    client: Arc<Client>,
    /// Bytes at the start of the replies that are written.
    sent: usize,
    /// The client has closed the connection and takes no replies.
    write_closed: bool,
    /// The client has sent bytes that were discarded.
    has_discarded: bool,
}

impl<S: Socket> Wire<S> {
    pub(crate) fn new(socket: S, client: Arc<Client>) -> Wire<S> {
        Wire { socket, client, sent: 0, write_closed: false, has_discarded: false }
    }

    pub(in crate::connection) fn into_socket(self) -> S {
        self.socket
    }

    pub(in crate::connection) fn socket(&self) -> &S {
        &self.socket
    }

    /// Bytes at the start of the replies that are written.
    pub(in crate::connection) fn sent(&self) -> usize {
        self.sent
    }

    /// Whether the client has disconnected, so that its replies are dropped.
    pub(in crate::connection) fn drops_replies(&self) -> bool {
        self.write_closed
    }

    /// Bytes of `out` that the client has not taken.
    pub(crate) fn unsent(&self, out: &RespSink) -> usize {
        out.bytes().len() - self.sent
    }

    /// Reads into the decoder, and returns the number of bytes: 0 when the client has sent its last one.
    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        decoder: &mut RequestDecoder,
        stats: &PortStats,
    ) -> Poll<usize> {
        self.poll_read_with_room(cx, READ_BYTES, decoder, stats)
    }

    /// Like [`Wire::poll_read`], with at least `room` bytes of free space in the buffer.
    pub(in crate::connection) fn poll_read_with_room(
        &mut self,
        cx: &mut Context<'_>,
        room: usize,
        decoder: &mut RequestDecoder,
        stats: &PortStats,
    ) -> Poll<usize> {
        let read = pin!(self.socket.read_buf(decoder.buffer(room))).poll(cx);
        decoder.release();
        if decoder.capacity() == 0 {
            self.client.meters.input_free.store(0, Ordering::Relaxed);
        }
        let read = ready!(read);
        // After a reset, as after an orderly end, there is nothing more to read, and the client takes no replies.
        self.write_closed |= read.is_err();
        let read = read.unwrap_or(0);
        self.client.meters.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
        stats.input_bytes.fetch_add(read as u64, Ordering::Relaxed);
        stats.reads.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(read)
    }

    /// Writes as many replies as the client takes, and returns whether there were any. Drops replies that the client can no longer take.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, out: &mut RespSink, stats: &PortStats) -> bool {
        let mut progress = false;
        while self.unsent(out) > 0 && !self.write_closed {
            match Pin::new(&mut self.socket).poll_write(cx, &out.bytes()[self.sent..]) {
                Poll::Pending => {
                    if self.sent > out.bytes().len() / 2 {
                        // Frees the part that is written, so that a client that never catches up does not keep it in memory.
                        out.drop_front(self.sent);
                        self.sent = 0;
                    }
                    return progress;
                }
                // The client has closed the connection. The writes that it sent before are still read and run.
                Poll::Ready(Ok(0) | Err(_)) => self.write_closed = true,
                Poll::Ready(Ok(written)) => {
                    self.sent += written;
                    self.client.meters.written_bytes.fetch_add(written as u64, Ordering::Relaxed);
                    self.client.record_active(clock::now());
                    stats.output_bytes.fetch_add(written as u64, Ordering::Relaxed);
                    stats.writes.fetch_add(1, Ordering::Relaxed);
                }
            }
            progress = true;
        }
        progress |= self.write_closed && self.unsent(out) > 0;
        if self.sent > 0 || self.write_closed {
            self.sent = 0;
            out.clear();
        }
        progress
    }

    /// Publishes the sizes of the buffers, for CLIENT LIST and the metrics. `unsent` counts all replies that wait.
    pub(crate) fn record_buffers(&self, decoder: &RequestDecoder, out: &RespSink, unsent: usize) {
        let (meters, input) = (&self.client.meters, decoder.pending_bytes());
        meters.input_bytes.store(input, Ordering::Relaxed);
        meters.input_free.store(decoder.capacity().saturating_sub(input), Ordering::Relaxed);
        meters.output_bytes.store(unsent, Ordering::Relaxed);
        meters.output_capacity.store(out.capacity(), Ordering::Relaxed);
        if unsent > 0 {
            meters.output_peak.fetch_max(unsent, Ordering::Relaxed);
        }
    }

    /// Writes the last replies and closes the sending half.
    pub(crate) async fn close(&mut self, out: &mut RespSink, stats: &PortStats) -> io::Result<()> {
        if self.flush(out, stats, GOODBYE_TIMEOUT).await? { self.socket.shutdown().await } else { Ok(()) }
    }

    /// Like [`Wire::close`], but then waits for the client to close. Input that is unread or arrives later makes the
    /// kernel reset the connection, which drops the replies that are still on their way.
    pub(in crate::connection) async fn close_without_reset(
        &mut self,
        out: &mut RespSink,
        stats: &PortStats,
    ) -> io::Result<()> {
        let closed = async {
            poll_fn(|cx| {
                self.poll_write(cx, out, stats);
                // A client may read nothing until it has sent its whole pipeline.
                _ = self.poll_discard(cx);
                if out.bytes().is_empty() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            self.socket.shutdown().await?;
            let may_lag = self.client.meters.written_bytes.load(Ordering::Relaxed) > RECEIVE_BUFFER_BYTES;
            let timeout = if may_lag { GOODBYE_TIMEOUT } else { SILENT_GOODBYE_TIMEOUT };
            let left = timeout.saturating_sub(self.client.idle(clock::now()));
            _ = tokio::time::timeout(left, poll_fn(|cx| self.poll_discard(cx))).await;
            if self.has_discarded {
                poll_fn(|cx| self.poll_discard(cx)).await;
            }
            Ok(())
        };
        tokio::time::timeout(GOODBYE_TIMEOUT, closed).await?
    }

    /// Discards the input that has arrived. Ready when the client has sent its last byte.
    #[cold]
    pub(in crate::connection) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut bytes = [0; READ_BYTES];
        while let Ok(1..) = ready!(pin!(self.socket.read(&mut bytes)).poll(cx)) {
            self.has_discarded = true;
        }
        Poll::Ready(())
    }

    /// Closes the sending half, and lets the client finish a rejected request. Otherwise it would see a reset instead of the error.
    pub(in crate::connection) async fn discard_input(&mut self) {
        let discarded = async {
            self.socket.shutdown().await?;
            tokio::io::copy(&mut self.socket, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, discarded).await;
    }

    /// Writes all replies within a time, and returns whether the client has taken them.
    pub(in crate::connection) async fn flush(
        &mut self,
        out: &mut RespSink,
        stats: &PortStats,
        timeout: Duration,
    ) -> io::Result<bool> {
        let written = poll_fn(|cx| {
            self.poll_write(cx, out, stats);
            if out.bytes().is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::time::timeout(timeout, written).await?;
        Ok(!self.write_closed)
    }
}
