//! The socket of a client, and what the kernel knows about it.

use kvorum_tls::Stream;
use std::io;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// A stream of bytes between a client and this server.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Whether there may be bytes to read.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// How long ago the last bytes arrived; zero if the kernel does not report it.
    fn since_last_bytes(&self) -> Duration;
}

impl Socket for Stream {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Stream::poll_readable(self, cx)
    }

    fn since_last_bytes(&self) -> Duration {
        kvorum_platform::net::since_last_data(self.tcp()).unwrap_or_default()
    }
}

/// Both ends are in one process, so no bytes wait in a kernel.
#[cfg(any(test, feature = "simulation"))]
impl Socket for tokio::io::DuplexStream {
    fn poll_readable(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn since_last_bytes(&self) -> Duration {
        Duration::ZERO
    }
}
