//! Moves frames over a byte stream.

use super::{FrameReader, FrameWriter, PART_BYTES};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A connection that can carry a link.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// A connection whose handshake is complete.
pub type LinkStream = Box<dyn ByteStream>;

/// One end of a link.
pub struct LinkSocket {
    /// The received messages.
    pub reader: FrameReader,
    stream: LinkStream,
    sending: Vec<u8>,
    sent: usize,
}

impl LinkSocket {
    /// Wraps a connection.
    pub fn new(stream: LinkStream, reader: FrameReader) -> LinkSocket {
        LinkSocket { reader, stream, sending: Vec::new(), sent: 0 }
    }

    /// Reads once, and returns the number of bytes. The end of the stream is an error.
    pub fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let buffer = self.reader.buffer();
        buffer.reserve(PART_BYTES / 2);
        match ready!(pin!(self.stream.read_buf(buffer)).poll(cx))? {
            0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            bytes => Poll::Ready(Ok(bytes)),
        }
    }

    /// Takes the next frames from the queue if the previous ones are written. Returns their size.
    pub fn refill(&mut self, queue: &mut FrameWriter) -> usize {
        if self.unsent_bytes() > 0 {
            return 0;
        }
        queue.take(&mut self.sending);
        self.sent = 0;
        self.sending.len()
    }

    /// The bytes that were taken from the queue, but are not written yet.
    pub fn unsent_bytes(&self) -> usize {
        self.sending.len() - self.sent
    }

    /// Writes the frames that were taken from the queue.
    pub fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unsent_bytes() > 0 {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.sending[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                bytes => self.sent += bytes,
            }
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Writes the whole queue.
    pub async fn flush(&mut self, queue: &mut FrameWriter) -> io::Result<()> {
        loop {
            std::future::poll_fn(|cx| self.poll_write(cx)).await?;
            if self.refill(queue) == 0 {
                return Ok(());
            }
        }
    }

    /// Writes the whole queue, and waits until the other side has read it. Dropping a router's socket discards the
    /// bytes that are still on their way.
    pub(crate) async fn close(&mut self, queue: &mut FrameWriter) -> io::Result<()> {
        self.flush(queue).await?;
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await.map(drop)
    }
}
