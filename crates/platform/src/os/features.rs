//! The calls of Linux and macOS that have a portable fallback, and the choice between the two implementations.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use super::cgroup::Cgroup;
use super::posix;
use crate::PORTABLE_VARIABLE;
use crate::net::PortHolder;

/// Calls that have a portable fallback. The public functions that use them state their contracts.
pub(crate) trait Features {
    fn preallocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        posix::extend_with_zeros(file, bytes)
    }

    fn start_writeback(&self, _file: &File, _bytes: Range<u64>) {}

    fn disable_copy_on_write(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn total_memory_bytes(&self) -> Option<u64> {
        posix::total_memory_bytes()
    }

    fn cgroup(&self) -> Option<Cgroup> {
        None
    }

    fn allow_huge_pages(&self, _allow: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn port_holder(&self, _addr: SocketAddr) -> Option<PortHolder> {
        None
    }

    fn caller_user(&self, _from: SocketAddr, _to: SocketAddr) -> Option<u32> {
        Some(crate::process::user())
    }

    fn listener_user(&self, _addr: SocketAddr) -> Option<u32> {
        Some(crate::process::user())
    }

    fn since_last_data(&self, _socket: BorrowedFd<'_>) -> Option<Duration> {
        None
    }

    fn terminate_with_parent(&self) -> io::Result<()> {
        posix::watch_parent()
    }

    fn executable(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }

    fn overwrite_arguments(&self, _terminated: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open_files(&self) -> u64 {
        posix::count_descriptors("/dev/fd")
    }
}

/// Uses what this system offers.
pub(super) struct Native;

/// Uses only the fallbacks.
pub(super) struct Portable;

impl Features for Portable {}

/// The implementation for this process.
pub(crate) fn features() -> &'static dyn Features {
    static IS_PORTABLE: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(PORTABLE_VARIABLE).is_some_and(|value| value == "1"));
    if *IS_PORTABLE { &Portable } else { &Native }
}
