//! The asynchronous client: pipelining, socket I/O and timeouts.

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use redis_protocol::resp2::encode::extend_encode_borrowed;
use redis_protocol::resp2::types::BorrowedFrame;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::decoder::{Decoded, ReplyDecoder};
use super::{ClientError, ErrorCode, ErrorReply, Interruption, Reply, ReplyHeader};

/// The size of one write, and the minimum buffer space for one read.
const CHUNK_BYTES: usize = 64 << 10;

/// Limits on the memory and time that a server can cost its client.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Maximum size of a buffered reply, including the memory of its decoded elements. Default: 256 MiB.
    pub reply_bytes: usize,
    /// Maximum length of a line, including its CRLF. Default: 64 KiB.
    pub line_bytes: usize,
    /// Timeout for each read, and for each 64 KiB written. Default: none.
    pub io_timeout: Option<Duration>,
}

impl Default for ClientLimits {
    fn default() -> ClientLimits {
        ClientLimits { reply_bytes: 256 << 20, line_bytes: 64 << 10, io_timeout: None }
    }
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// An asynchronous connection to a server. Drop it after cancelling one of its futures.
pub struct Client {
    stream: Box<dyn Transport>,
    /// Encoded commands that have not been sent.
    pub(super) queued: BytesMut,
    pub(super) decoder: ReplyDecoder,
    pub(super) io_timeout: Option<Duration>,
}

impl Client {
    /// Waits for `dial` to open a stream, such as a TCP or TLS connection.
    ///
    /// # Errors
    /// [`ClientError::NotSent`] if `dial` fails or exceeds `timeout`.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        dial: impl Future<Output = io::Result<S>>,
        timeout: Option<Duration>,
        limits: ClientLimits,
    ) -> Result<Client, ClientError> {
        let stream = with_timeout(timeout, dial).await.map_err(ClientError::NotSent)?;
        Ok(Client {
            stream: Box::new(stream),
            queued: BytesMut::new(),
            decoder: ReplyDecoder::new(limits),
            io_timeout: limits.io_timeout,
        })
    }

    /// Returns the stream, for another protocol. No command may be queued and no reply outstanding.
    pub fn into_stream(self) -> impl AsyncRead + AsyncWrite + Unpin + Send {
        self.stream
    }

    /// Sends AUTH, unless there is neither a user nor a password.
    pub async fn authenticate(
        &mut self,
        user: Option<&str>,
        password: Option<&str>,
    ) -> Result<(), ClientError> {
        match (user, password) {
            // A `nopass` user accepts any password.
            (Some(user), password) => self.queue(&["AUTH", user, password.unwrap_or_default()]),
            (None, Some(password)) => self.queue(&["AUTH", password]),
            (None, None) => return Ok(()),
        }
        match self.read_reply().await {
            // This error quotes the arguments, which include the password.
            Err(ClientError::Rejected(reply)) if reply.code() == ErrorCode::UnknownCommand => {
                Err(ErrorReply::new(b"ERR unknown command").into())
            }
            outcome => outcome.map(drop),
        }
    }

    /// Sends a command and returns its reply. No earlier reply may be outstanding.
    pub async fn call(&mut self, command: &[&str]) -> Result<Reply, ClientError> {
        self.queue(command);
        self.read_reply().await
    }

    /// Adds a command to the pipeline, which is sent by [`flush`](Self::flush) or before the next read.
    pub fn queue(&mut self, command: &[impl AsRef<[u8]>]) {
        let args: Vec<_> = command.iter().map(|arg| BorrowedFrame::BulkString(arg.as_ref())).collect();
        extend_encode_borrowed(&mut self.queued, &BorrowedFrame::Array(&args), false)
            .expect("the buffer grows to fit the command");
    }

    /// Sends the queued commands.
    pub async fn flush(&mut self) -> Result<(), ClientError> {
        let queued = std::mem::take(&mut self.queued);
        self.write(&queued).await
    }

    /// Reads the next reply.
    pub async fn read_reply(&mut self) -> Result<Reply, ClientError> {
        self.decode(ReplyDecoder::reply).await?.into_result()
    }

    /// Reads only the first line of the next reply.
    pub async fn read_header(&mut self) -> Result<ReplyHeader, ClientError> {
        self.decode(ReplyDecoder::header).await
    }

    async fn decode<T>(&mut self, step: fn(&mut ReplyDecoder) -> Decoded<T>) -> Result<T, ClientError> {
        self.flush().await?;
        loop {
            if let Some(item) = step(&mut self.decoder)? {
                return Ok(item);
            }
            self.receive(self.io_timeout).await?;
        }
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            let write = async {
                self.stream.write_all(chunk).await?;
                self.stream.flush().await
            };
            with_timeout(self.io_timeout, write).await.map_err(Interruption::Write)?;
        }
        Ok(())
    }

    /// Appends at least one byte to the decoder's input.
    pub(super) async fn receive(&mut self, timeout: Option<Duration>) -> Result<(), Interruption> {
        self.decoder.input.reserve(CHUNK_BYTES);
        match with_timeout(timeout, self.stream.read_buf(&mut self.decoder.input)).await {
            Ok(0) => Err(Interruption::Closed),
            Ok(_) => Ok(()),
            Err(error) => Err(Interruption::Read(error)),
        }
    }
}

async fn with_timeout<T>(
    timeout: Option<Duration>,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match timeout {
        Some(timeout) => tokio::time::timeout(timeout, work).await?,
        None => work.await,
    }
}
