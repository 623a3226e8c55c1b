//! Reads length-prefixed messages: small ones in place from a reused buffer, large ones directly into their final allocation.

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{FRAME_BYTES, error::ConnectionError};

/// Largest message, bytes: a frame with its address.
pub(super) const MESSAGE_BYTES: usize = FRAME_BYTES + (4 << 10);

/// Size of the reused buffer. At most this much of a large message is copied.
pub(super) const READ_BYTES: usize = 8 << 10;

/// Bytes requested beyond the end of a large message. They hold the headers of the next one. If there is none, the short read
/// tells tokio that the socket is drained, which saves a system call.
pub(super) const LOOKAHEAD_BYTES: usize = 160;

const PREFIX_BYTES: usize = size_of::<u32>();

/// Consumes the messages of a connection. An error ends the connection.
pub(super) trait MessageSink {
    /// Takes a small message.
    fn take(&mut self, message: &[u8]) -> Result<(), ConnectionError>;

    /// Takes the start of a large message, and returns the buffer to which the `missing` bytes are appended.
    fn begin(&mut self, head: &[u8], missing: usize) -> Result<Vec<u8>, ConnectionError> {
        Ok(message_buffer(head, missing))
    }

    /// Takes that buffer back when the message is complete.
    fn finish(&mut self, buffer: Vec<u8>) -> Result<(), ConnectionError> {
        self.take(&buffer)
    }
}

impl<F: FnMut(&[u8]) -> Result<(), ConnectionError>> MessageSink for F {
    fn take(&mut self, message: &[u8]) -> Result<(), ConnectionError> {
        self(message)
    }
}

/// A buffer for one message that starts with `head`.
pub(super) fn message_buffer(head: &[u8], missing: usize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(head.len() + missing + LOOKAHEAD_BYTES);
    buffer.extend_from_slice(head);
    buffer
}

/// The receiving half of a connection.
pub(super) struct MessageReader<R> {
    socket: R,
    buffered: BytesMut,
}

impl<R: AsyncRead + Unpin> MessageReader<R> {
    pub(super) fn new(socket: R) -> MessageReader<R> {
        MessageReader { socket, buffered: BytesMut::with_capacity(READ_BYTES) }
    }

    /// The socket; `None` if buffered bytes would be lost.
    pub(super) fn into_socket(self) -> Option<R> {
        self.buffered.is_empty().then_some(self.socket)
    }

    /// Reads one message, and passes it to `sink` unless it is empty. Not cancel safe.
    pub(super) async fn read(&mut self, sink: &mut impl MessageSink) -> Result<(), ConnectionError> {
        self.fill(PREFIX_BYTES).await?;
        let length = self.buffered.get_u32_le() as usize;
        if length > MESSAGE_BYTES {
            return Err(ConnectionError::MessageTooLarge(length));
        }
        if length > READ_BYTES {
            return self.read_large(length, sink).await;
        }
        if length > 0 {
            self.fill(length).await?;
            sink.take(&self.buffered[..length])?;
            self.buffered.advance(length);
        }
        Ok(())
    }

    async fn read_large(
        &mut self,
        length: usize,
        sink: &mut impl MessageSink,
    ) -> Result<(), ConnectionError> {
        self.fill(LOOKAHEAD_BYTES - PREFIX_BYTES).await?;
        let missing = length - self.buffered.len();
        let mut buffer = sink.begin(&self.buffered, missing)?;
        self.buffered.clear();
        let end = buffer.len() + missing;
        while buffer.len() < end {
            let wanted = end + LOOKAHEAD_BYTES - buffer.len();
            read_some(&mut self.socket, (&mut buffer).limit(wanted)).await?;
        }
        self.buffered.extend_from_slice(&buffer[end..]);
        buffer.truncate(end);
        sink.finish(buffer)
    }

    /// Buffers at least `bytes`, and at most [`READ_BYTES`].
    async fn fill(&mut self, bytes: usize) -> Result<(), ConnectionError> {
        while self.buffered.len() < bytes {
            let wanted = READ_BYTES - self.buffered.len();
            self.buffered.reserve(wanted);
            read_some(&mut self.socket, (&mut self.buffered).limit(wanted)).await?;
        }
        Ok(())
    }
}

async fn read_some(
    socket: &mut (impl AsyncRead + Unpin),
    mut into: impl BufMut,
) -> Result<(), ConnectionError> {
    match socket.read_buf(&mut into).await? {
        0 => Err(ConnectionError::Closed),
        _ => Ok(()),
    }
}
