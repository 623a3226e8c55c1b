//! The blocking client. It can also stream data of any size, such as large values and replication streams.

use std::io::{self, Read};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::runtime::Runtime;

use super::decoder::{Decoded, ReplyDecoder};
use super::{Client, ClientError, Interruption, Reply, ReplyHeader};

/// A [`Client`] for threads outside the runtime. Every read first sends the queued commands.
pub struct BlockingClient {
    client: Client,
    runtime: &'static Runtime,
}

impl BlockingClient {
    /// Wraps a client that was connected on `runtime`.
    pub fn new(client: Client, runtime: &'static Runtime) -> BlockingClient {
        BlockingClient { client, runtime }
    }

    /// Adds a command to the pipeline.
    pub fn queue(&mut self, command: &[impl AsRef<[u8]>]) {
        self.client.queue(command);
    }

    /// Sends bytes that are already RESP-encoded, after any queued commands.
    pub fn send_encoded(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        self.flush()?;
        self.runtime.block_on(self.client.write(bytes))
    }

    /// Reads the next reply.
    pub fn read_reply(&mut self) -> Result<Reply, ClientError> {
        self.decode(ReplyDecoder::reply)?.into_result()
    }

    /// Reads the first line of a reply or array element. The caller must consume what it announces.
    pub fn read_header(&mut self) -> Result<ReplyHeader, ClientError> {
        self.decode(ReplyDecoder::header)
    }

    /// Reads a line that need not be valid RESP, and returns it without its CRLF.
    pub fn read_line(&mut self) -> Result<Bytes, ClientError> {
        self.decode(ReplyDecoder::line)
    }

    /// Passes the next `len` bytes to `consume`, in chunks.
    pub fn read_chunks(&mut self, mut len: u64, mut consume: impl FnMut(&[u8])) -> Result<(), ClientError> {
        while len > 0 {
            let chunk = self.peek(len)?;
            let chunk_len = chunk.len();
            consume(chunk);
            self.advance(chunk_len);
            len -= chunk_len as u64;
        }
        Ok(())
    }

    /// Reads the CRLF after the contents of a bulk string.
    pub fn read_bulk_end(&mut self) -> Result<(), ClientError> {
        self.decode(ReplyDecoder::bulk_end)
    }

    /// Waits for input, and returns up to `max_bytes` of it without consuming it.
    pub fn peek(&mut self, max_bytes: u64) -> Result<&[u8], ClientError> {
        self.decode(|decoder| Ok(decoder.input.has_remaining().then_some(())))?;
        let input = &self.client.decoder.input;
        Ok(&input[..max_bytes.min(input.len() as u64) as usize])
    }

    /// Consumes `len` of the bytes returned by [`peek`](Self::peek).
    pub fn advance(&mut self, len: usize) {
        self.client.decoder.input.advance(len);
    }

    /// Returns whether input is available within `timeout`. The connection remains usable either way.
    pub fn wait_for_input(&mut self, timeout: Duration) -> Result<bool, ClientError> {
        self.flush()?;
        if self.client.decoder.input.has_remaining() {
            return Ok(true);
        }
        match self.runtime.block_on(self.client.receive(Some(timeout))) {
            Ok(()) => Ok(true),
            Err(Interruption::Read(error)) if error.kind() == io::ErrorKind::TimedOut => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Enters the runtime only for I/O, because most pipelined replies are already buffered.
    fn decode<T>(&mut self, step: fn(&mut ReplyDecoder) -> Decoded<T>) -> Result<T, ClientError> {
        self.flush()?;
        loop {
            if let Some(item) = step(&mut self.client.decoder)? {
                return Ok(item);
            }
            self.runtime.block_on(self.client.receive(self.client.io_timeout))?;
        }
    }

    fn flush(&mut self) -> Result<(), ClientError> {
        if self.client.queued.is_empty() { Ok(()) } else { self.runtime.block_on(self.client.flush()) }
    }
}

/// Reads raw input. A closed connection is an error rather than the end of the input.
impl Read for BlockingClient {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.peek(u64::MAX).map_err(io::Error::other)?.read(into)?;
        self.advance(len);
        Ok(len)
    }
}
