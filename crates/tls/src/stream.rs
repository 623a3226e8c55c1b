//! A TCP connection with or without TLS.
//!
//! Contract: bytes count as written only when the socket has them, so no caller has to flush. In return, a write that could not finish must be
//! repeated with the same bytes in front. A connection that ends without TLS's closing alert ends like a plain one, because RESP and the
//! peers' messages carry their own lengths.
//!
//! tokio-rustls is not used, because a sender must be able to write without a task, and a connection must be able to move between runtimes.

use parking_lot::Mutex;
use socket2::SockRef;
use std::io::{self, BufRead, IoSlice, Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// Most bytes that one write encrypts.
const WRITE_BYTES: usize = 64 << 10;

/// A TCP connection with or without TLS.
#[derive(Debug)]
pub struct Stream {
    tcp: TcpStream,
    layer: Layer,
}

/// The reading half of a [`Stream`].
#[derive(Debug)]
pub struct ReadHalf {
    tcp: OwnedReadHalf,
    layer: Layer,
}

/// The writing half of a [`Stream`]. Many tasks may share it.
#[derive(Debug)]
pub struct WriteHalf {
    tcp: OwnedWriteHalf,
    layer: Layer,
}

/// A [`Stream`] on its way to another runtime.
#[derive(Debug)]
pub struct Parked {
    tcp: std::net::TcpStream,
    layer: Layer,
}

#[derive(Clone, Debug)]
enum Layer {
    Plain,
    /// Plain until the flag is set. Then reads fail.
    Tolerated(Arc<AtomicBool>),
    Tls(Arc<Mutex<Session>>),
}

#[derive(Debug)]
struct Session {
    tls: rustls::Connection,
    /// Bytes of an unfinished write that are encrypted already.
    encrypted: usize,
}

impl Stream {
    /// A connection without TLS.
    pub fn plain(tcp: TcpStream) -> Stream {
        Stream { tcp, layer: Layer::Plain }
    }

    /// A connection without TLS that ends when `is_forbidden` is set.
    pub(crate) fn tolerated(tcp: TcpStream, is_forbidden: Arc<AtomicBool>) -> Stream {
        Stream { tcp, layer: Layer::Tolerated(is_forbidden) }
    }

    /// A connection whose handshake is over.
    pub(crate) fn encrypted(tcp: TcpStream, mut tls: rustls::Connection) -> Stream {
        tls.set_buffer_limit(None);
        Stream { tcp, layer: Layer::Tls(Arc::new(Mutex::new(Session { tls, encrypted: 0 }))) }
    }

    /// The socket, for its addresses and options.
    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    /// Whether the connection has TLS.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.layer, Layer::Tls(_))
    }

    /// Whether there may be bytes to read, in the socket or decrypted already.
    pub fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.layer {
            Layer::Tls(session) if !session.lock().tls.wants_read() => Poll::Ready(Ok(())),
            _ => self.tcp.poll_read_ready(cx),
        }
    }

    /// Waits for bytes and copies some of them, which the next read still gets. Returns their number; 0 at the end.
    ///
    /// # Errors
    /// When the connection is broken.
    pub async fn peek(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Layer::Tls(session) = &self.layer else { return self.tcp.peek(into).await };
        std::future::poll_fn(|cx| {
            let mut session = session.lock();
            ready!(session.poll_decrypt(&mut self.tcp, cx))?;
            Poll::Ready(session.tls.reader().fill_buf().unwrap_or_default().read(into))
        })
        .await
    }

    /// Writes a few bytes to a new connection at once. Its empty buffer takes them all.
    ///
    /// # Errors
    /// When the connection is broken.
    pub fn write_now(&self, bytes: &[u8]) -> io::Result<()> {
        self.layer.write(&mut &*SockRef::from(&self.tcp), bytes).map(drop)
    }

    /// Splits it for a reader and for writers.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        let (read, write) = self.tcp.into_split();
        (ReadHalf { tcp: read, layer: self.layer.clone() }, WriteHalf { tcp: write, layer: self.layer })
    }

    /// Takes it off its runtime.
    ///
    /// # Errors
    /// An error of the operating system.
    pub fn park(self) -> io::Result<Parked> {
        Ok(Parked { tcp: self.tcp.into_std()?, layer: self.layer })
    }
}

impl Parked {
    /// Puts it on the current runtime.
    ///
    /// # Errors
    /// An error of the operating system.
    pub fn resume(self) -> io::Result<Stream> {
        Ok(Stream { tcp: TcpStream::from_std(self.tcp)?, layer: self.layer })
    }
}

impl ReadHalf {
    /// Joins the halves again.
    ///
    /// # Errors
    /// When they belong to different connections.
    pub fn reunite(self, other: WriteHalf) -> io::Result<Stream> {
        Ok(Stream { tcp: self.tcp.reunite(other.tcp).map_err(io::Error::other)?, layer: self.layer })
    }
}

impl WriteHalf {
    /// The socket, to wait for room or to close it.
    pub fn tcp(&self) -> &TcpStream {
        self.tcp.as_ref()
    }

    /// Writes as many bytes of `parts` as the socket takes now.
    ///
    /// # Errors
    /// `WouldBlock` when it is full.
    pub fn try_write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut socket = Immediate(self.tcp());
        match &self.layer {
            Layer::Tls(session) => session.lock().write_vectored(&mut socket, parts),
            Layer::Plain | Layer::Tolerated(_) => socket.write_vectored(parts),
        }
    }
}

impl Layer {
    #[inline]
    fn poll_read(
        &self,
        tcp: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self {
            Layer::Tls(session) => session.lock().poll_read(tcp, cx, into),
            Layer::Tolerated(is_forbidden) if is_forbidden.load(Ordering::Relaxed) => {
                Poll::Ready(Err(io::Error::new(io::ErrorKind::PermissionDenied, "TLS is now required")))
            }
            Layer::Plain | Layer::Tolerated(_) => Pin::new(tcp).poll_read(cx, into),
        }
    }

    fn write(&self, socket: &mut dyn Write, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Layer::Tls(session) => session.lock().write(socket, bytes),
            Layer::Plain | Layer::Tolerated(_) => socket.write(bytes),
        }
    }

    #[inline]
    fn poll_write(
        &self,
        tcp: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self {
            Layer::Tls(session) => pending_if_blocked(session.lock().write(&mut Polled(tcp, cx), bytes)),
            Layer::Plain | Layer::Tolerated(_) => Pin::new(tcp).poll_write(cx, bytes),
        }
    }

    fn poll_shutdown(
        &self,
        tcp: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if let Layer::Tls(session) = self {
            let tls = &mut session.lock().tls;
            tls.send_close_notify();
            ready!(pending_if_blocked(flush(tls, &mut Polled(tcp, cx))))?;
        }
        Pin::new(tcp).poll_shutdown(cx)
    }
}

impl Session {
    /// Reads from the socket until there are decrypted bytes, or the connection has ended.
    fn poll_decrypt(
        &mut self,
        tcp: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.tls.reader().fill_buf().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            ready!(pending_if_blocked(self.tls.read_tls(&mut Polled(tcp, cx))))?;
            self.tls
                .process_new_packets()
                .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_read(
        &mut self,
        tcp: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_decrypt(tcp, cx))?;
        loop {
            let mut reader = self.tls.reader();
            let decrypted = reader.fill_buf().unwrap_or_default();
            let bytes = decrypted.len().min(into.remaining());
            into.put_slice(&decrypted[..bytes]);
            reader.consume(bytes);
            // After an error the caller gets these bytes first. The next read finds the connection broken.
            if bytes == 0
                || into.remaining() == 0
                || !matches!(self.poll_decrypt(tcp, cx), Poll::Ready(Ok(())))
            {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn write(&mut self, socket: &mut dyn Write, bytes: &[u8]) -> io::Result<usize> {
        if self.encrypted == 0 {
            self.encrypted = self.tls.writer().write(&bytes[..bytes.len().min(WRITE_BYTES)])?;
        }
        flush(&mut self.tls, socket)?;
        Ok(std::mem::take(&mut self.encrypted).min(bytes.len()))
    }

    /// Encrypts the parts together, so that a short one needs no record and no system call of its own.
    fn write_vectored(&mut self, socket: &mut dyn Write, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        if let [bytes] = parts {
            return self.write(socket, bytes);
        }
        let mut front = Vec::new();
        let mut bytes = 0;
        for part in parts {
            let length = part.len().min(WRITE_BYTES - bytes);
            front.push(IoSlice::new(&part[..length]));
            bytes += length;
            if bytes == WRITE_BYTES {
                break;
            }
        }
        if self.encrypted == 0 {
            self.encrypted = self.tls.writer().write_vectored(&front)?;
        }
        flush(&mut self.tls, socket)?;
        Ok(std::mem::take(&mut self.encrypted).min(bytes))
    }
}

/// Writes all records that wait.
pub(crate) fn flush(tls: &mut rustls::Connection, socket: &mut dyn Write) -> io::Result<()> {
    while tls.wants_write() {
        if tls.write_tls(socket)? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(())
}

/// Turns the result of a call on [`Polled`] back into that of a poll.
pub(crate) fn pending_if_blocked<T>(result: io::Result<T>) -> Poll<io::Result<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result),
    }
}

/// A socket for rustls. After `WouldBlock`, the task is woken when the socket is ready.
pub(crate) struct Polled<'a, 'b, S>(pub(crate) &'a mut S, pub(crate) &'a mut Context<'b>);

fn blocked_if_pending<T>(poll: Poll<io::Result<T>>) -> io::Result<T> {
    match poll {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

impl<S: AsyncRead + Unpin> Read for Polled<'_, '_, S> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let mut into = ReadBuf::new(into);
        blocked_if_pending(Pin::new(&mut *self.0).poll_read(self.1, &mut into)).map(|()| into.filled().len())
    }
}

impl<S: AsyncWrite + Unpin> Write for Polled<'_, '_, S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        blocked_if_pending(Pin::new(&mut *self.0).poll_write(self.1, bytes))
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            [bytes] => self.write(bytes),
            _ => blocked_if_pending(Pin::new(&mut *self.0).poll_write_vectored(self.1, parts)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A socket that wakes no task.
struct Immediate<'a>(&'a TcpStream);

impl Write for Immediate<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            [bytes] => self.write(bytes),
            _ => self.0.try_write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

macro_rules! readable {
    ($($type:ty),*) => {$(
        impl AsyncRead for $type {
            #[inline]
            fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
                let Self { tcp, layer } = self.get_mut();
                layer.poll_read(tcp, cx, into)
            }
        }
    )*};
}

macro_rules! writable {
    ($($type:ty),*) => {$(
        impl AsyncWrite for $type {
            #[inline]
            fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
                let Self { tcp, layer } = self.get_mut();
                layer.poll_write(tcp, cx, bytes)
            }

            fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                let Self { tcp, layer } = self.get_mut();
                layer.poll_shutdown(tcp, cx)
            }
        }
    )*};
}

readable!(Stream, ReadHalf);
writable!(Stream, WriteHalf);
