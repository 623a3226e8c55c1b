//! The socket of a client, and what the kernel knows about it.

use kvorum_tls::Stream;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// A stream of bytes between a client and this server.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Whether there may be bytes to read.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// How long ago the last bytes arrived.
    fn since_last_bytes(&self) -> Duration;
}

impl Socket for Stream {
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Stream::poll_readable(self, cx)
    }

    fn since_last_bytes(&self) -> Duration {
        since_last_packet(self.tcp().as_fd())
    }
}

/// Both ends are in one process, so no bytes wait in a kernel.
#[cfg(feature = "simulation")]
impl Socket for tokio::io::DuplexStream {
    fn poll_readable(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn since_last_bytes(&self) -> Duration {
        Duration::ZERO
    }
}

/// How long ago the last packet with data arrived on a TCP connection; zero when the kernel does not say.
#[expect(unsafe_code, reason = "neither std nor the crates here that wrap system calls have TCP_INFO")]
pub(super) fn since_last_packet(socket: BorrowedFd<'_>) -> Duration {
    let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the descriptor is open while it is borrowed, and the kernel writes at most `length` bytes.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if status != 0 {
        return Duration::ZERO;
    }
    // SAFETY: the structure consists of integers, for which zero is a valid value.
    let info = unsafe { info.assume_init() };
    Duration::from_millis(info.tcpi_last_data_recv.into())
}
