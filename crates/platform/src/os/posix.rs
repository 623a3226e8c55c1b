//! Implementations that work on both systems.

#![expect(unsafe_code, reason = "rustix does not wrap getrusage, sysconf or arbitrary clocks")]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::os::unix::process::parent_id;
use std::time::Duration;

use rustix::io::Errno;

use crate::cpu::CpuUsage;
use crate::process::{Signal, send_signal};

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
