//! The socket of a client, and what the kernel knows about it.

use kvorum_platform::unix_socket::UnixStream;
use kvorum_tls::Stream;
use socket2::SockRef;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream of bytes between a client and this server.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Whether there may be bytes to read.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// How long ago the last bytes arrived; zero if the kernel does not report it.
    fn since_last_bytes(&self) -> Duration;

    /// Its file descriptor, if the kernel knows it.
    fn descriptor(&self) -> Option<SockRef<'_>>;
}

impl Socket for Stream {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Stream::poll_readable(self, cx)
    }

    fn since_last_bytes(&self) -> Duration {
        kvorum_platform::net::since_last_data(&SockRef::from(self.tcp())).unwrap_or_default()
    }

    fn descriptor(&self) -> Option<SockRef<'_>> {
        Some(self.tcp().into())
    }
}

/// Either kind of socket, so that the connection code is compiled once.
pub enum ClientSocket {
    Tcp(Stream),
    Unix(UnixStream),
}

impl Socket for ClientSocket {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            ClientSocket::Tcp(stream) => stream.poll_readable(cx),
            ClientSocket::Unix(stream) => stream.poll_read_ready(cx),
        }
    }

    fn since_last_bytes(&self) -> Duration {
        match self {
            ClientSocket::Tcp(stream) => stream.since_last_bytes(),
            ClientSocket::Unix(_) => Duration::ZERO,
        }
    }

    fn descriptor(&self) -> Option<SockRef<'_>> {
        match self {
            ClientSocket::Tcp(stream) => stream.descriptor(),
            ClientSocket::Unix(stream) => Some(stream.into()),
        }
    }
}

impl AsyncRead for ClientSocket {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientSocket::Tcp(stream) => Pin::new(stream).poll_read(cx, into),
            ClientSocket::Unix(stream) => Pin::new(stream).poll_read(cx, into),
        }
    }
}

impl AsyncWrite for ClientSocket {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            ClientSocket::Tcp(stream) => Pin::new(stream).poll_write(cx, bytes),
            ClientSocket::Unix(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientSocket::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            ClientSocket::Unix(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    #[inline]
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ClientSocket::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            ClientSocket::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

/// Both ends are in one process, so no bytes wait in a kernel.
#[cfg(any(test, feature = "testing"))]
impl Socket for tokio::io::DuplexStream {
    fn poll_readable(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn since_last_bytes(&self) -> Duration {
        Duration::ZERO
    }

    fn descriptor(&self) -> Option<SockRef<'_>> {
        None
    }
}
