//! Implementations that work on both Linux and macOS.

#![expect(unsafe_code, reason = "rustix does not wrap getrusage, sysconf or arbitrary clocks")]

mod sockets;

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::os::unix::process::parent_id;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{self, SignalKind};

pub(crate) use self::sockets::*;
use super::{features, native};
use crate::cpu::CpuUsage;
use crate::process::{Signal, send_signal};
use crate::signals::StopSignal;

pub(crate) const HAS_ANSI_TERMINALS: bool = true;

const PARENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a file system lacks an operation. The two codes are equal on Linux and differ on macOS.
pub(crate) fn is_unsupported(error: Errno) -> bool {
    [Errno::NOTSUP, Errno::OPNOTSUPP].contains(&error)
}

/// Appends zeros until the file has at least `bytes`, which allocates their blocks.
pub(super) fn extend_with_zeros(file: &File, bytes: u64) -> io::Result<()> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    for offset in (file.metadata()?.len()..bytes).step_by(ZEROS.len()) {
        let length = (bytes - offset).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..length as usize], offset)?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileVersion {
    inode: u64,
    bytes: u64,
    changed_s: i64,
    changed_ns: i64,
}

impl FileVersion {
    pub(crate) fn of(file: &Metadata) -> FileVersion {
        FileVersion {
            inode: file.ino(),
            bytes: file.size(),
            changed_s: file.ctime(),
            changed_ns: file.ctime_nsec(),
        }
    }
}

pub(crate) fn copy_owner(from: &Metadata, to: &File) -> io::Result<()> {
    fchown(to, Some(from.uid()), Some(from.gid()))
}

pub(crate) fn os_string(bytes: Vec<u8>) -> OsString {
    OsString::from_vec(bytes)
}

#[derive(Debug)]
pub(crate) struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    pub(crate) fn catch() -> io::Result<Signals> {
        Ok(Signals {
            interrupt: unix::signal(SignalKind::interrupt())?,
            terminate: unix::signal(SignalKind::terminate())?,
        })
    }

    pub(crate) async fn next(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.interrupt.recv() => StopSignal::Interrupt,
            _ = self.terminate.recv() => StopSignal::Terminate,
        }
    }
}

pub(crate) fn ignore_hangup() -> io::Result<()> {
    // tokio never removes a handler.
    unix::signal(SignalKind::hangup()).map(drop)
}

pub(crate) fn terminate_with_parent(parent: u32) -> io::Result<()> {
    features().terminate_with_parent()?;
    // The parent may have ended before that call.
    if parent_id() != parent {
        return Err(io::Error::other("the parent process has exited"));
    }
    Ok(())
}

/// Starts a thread that sends one SIGTERM to this process when it has been orphaned.
pub(super) fn watch_parent() -> io::Result<()> {
    let parent = parent_id();
    std::thread::Builder::new().name("kvorum-parent".to_owned()).spawn(move || {
        while parent_id() == parent {
            std::thread::sleep(PARENT_POLL_INTERVAL);
        }
        send_signal(std::process::id(), Signal::Terminate).expect("a process may signal itself");
    })?;
    Ok(())
}

/// Counts the descriptors that a directory lists, except the one that reads it.
pub(super) fn count_descriptors(dir: &str) -> u64 {
    std::fs::read_dir(dir).map_or(0, |entries| entries.skip(1).count() as u64)
}

pub(super) fn total_memory_bytes() -> Option<u64> {
    // SAFETY: the call has no preconditions.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    Some(u64::try_from(pages).ok()? * rustix::param::page_size() as u64)
}

pub(crate) fn address_space_limit() -> Option<u64> {
    getrlimit(Resource::As).current
}

pub(crate) fn open_file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

pub(crate) fn raise_open_file_limit() -> io::Result<()> {
    match raised(getrlimit(Resource::Nofile), native::max_open_files()) {
        Some(limit) => Ok(setrlimit(Resource::Nofile, limit)?),
        None => Ok(()),
    }
}

/// The higher limit, if there is one. It is finite, because macOS rejects an infinite soft limit.
fn raised(limit: Rlimit, system_max: u64) -> Option<Rlimit> {
    let wanted = limit.maximum.map_or(system_max, |maximum| maximum.min(system_max));
    (limit.current? < wanted).then_some(Rlimit { current: Some(wanted), ..limit })
}

pub(crate) fn process_usage() -> CpuUsage {
    cpu_usage(libc::RUSAGE_SELF)
}

/// The CPU time of one of the `RUSAGE_*` subjects.
pub(crate) fn cpu_usage(subject: libc::c_int) -> CpuUsage {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for writes. A failure leaves the zeros.
    unsafe { libc::getrusage(subject, &raw mut usage) };
    let duration = |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1_000);
    CpuUsage { user: duration(usage.ru_utime), system: duration(usage.ru_stime) }
}

pub(super) fn read_clock(clock: libc::clockid_t) -> io::Result<Duration> {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid for writes.
    check(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// The result of a call that returns -1 and sets `errno` when it fails.
pub(super) fn check(status: libc::c_int) -> io::Result<()> {
    if status == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_limit_rises_to_a_finite_value_and_never_falls() {
        let raise = |current, maximum| raised(Rlimit { current, maximum }, 10_240).map(|new| new.current);
        assert_eq!(raise(Some(256), None), Some(Some(10_240)));
        assert_eq!(raise(Some(256), Some(4_096)), Some(Some(4_096)));
        assert_eq!(raise(Some(20_000), None), None);
        assert_eq!(raise(None, None), None);
    }

    #[test]
    fn the_system_accepts_the_raised_file_limit() {
        raise_open_file_limit().unwrap();
        assert_eq!(raised(getrlimit(Resource::Nofile), native::max_open_files()), None);
    }
}
