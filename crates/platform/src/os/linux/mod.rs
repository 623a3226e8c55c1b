//! Linux: `/proc`, and the system calls that only Linux has.

#![expect(unsafe_code, reason = "rustix does not wrap TCP_INFO, other processes' clocks or glibc's settings")]

mod ports;

use std::fs::{File, read_to_string};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{
    Advice, FallocateFlags, IFlags, fadvise, fallocate, ioctl_getflags, ioctl_setflags, statfs,
};
use rustix::time::{ClockId, clock_gettime};

use super::cgroup::Cgroup;
use super::features::{Features, Native};
use super::posix;
use super::text::{field, number, read};
use crate::cpu::CpuUsage;
use crate::memory::MemoryUsage;
use crate::net::PortHolder;
use crate::process::ProcessState;

pub(crate) const MULTIPLEXING_API: &str = "epoll";

/// The event of `poll` by which a socket reports that the other end sends no more.
pub(crate) const END_OF_INPUT: rustix::event::PollFlags = rustix::event::PollFlags::RDHUP;

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// Positions in the result of [`stat`].
const STAT_THREADS: usize = 17;
const STAT_START_TICKS: usize = 19;
const STAT_ARGUMENTS_START: usize = 45;
const STAT_ARGUMENTS_END: usize = 46;

impl Features for Native {
    fn preallocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        match fallocate(file, FallocateFlags::empty(), 0, bytes) {
            // NFSv3 and some FUSE file systems.
            Err(error) if posix::is_unsupported(error) => posix::extend_with_zeros(file, bytes),
            result => Ok(result?),
        }
    }

    fn start_writeback(&self, file: &File, bytes: Range<u64>) {
        if let Some(length) = NonZeroU64::new(bytes.end.saturating_sub(bytes.start)) {
            // Linux starts to write the dirty pages that it is asked to drop. An error loses only the hint.
            let _ = fadvise(file, bytes.start, Some(length), Advice::DontNeed);
        }
    }

    fn disable_copy_on_write(&self, dir: &Path) -> io::Result<()> {
        if !statfs(dir).is_ok_and(|system| system.f_type as u32 == BTRFS_MAGIC) {
            return Ok(());
        }
        let dir = File::open(dir)?;
        Ok(ioctl_setflags(&dir, ioctl_getflags(&dir)? | IFlags::NOCOW)?)
    }

    fn total_memory_bytes(&self) -> Option<u64> {
        meminfo_bytes("MemTotal:")
    }

    fn cgroup(&self) -> Option<Cgroup> {
        Cgroup::find(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
    }

    fn allow_huge_pages(&self, allow: bool) -> io::Result<()> {
        Ok(rustix::thread::disable_transparent_huge_pages(!allow)?)
    }

    fn port_holder(&self, addr: SocketAddr) -> Option<PortHolder> {
        ports::holder_of(addr)
    }

    fn caller_user(&self, from: SocketAddr, to: SocketAddr) -> Option<u32> {
        ports::caller_user(from, to)
    }

    fn listener_user(&self, addr: SocketAddr) -> Option<u32> {
        ports::listener_user(addr)
    }

    fn since_last_data(&self, socket: BorrowedFd<'_>) -> Option<Duration> {
        // SAFETY: the struct consists of integers, for which zero is valid.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        let buffer = (&raw mut info).cast();
        // SAFETY: the descriptor is open while it is borrowed, and the kernel writes at most `length` bytes.
        let status = unsafe {
            libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, buffer, &raw mut length)
        };
        (status == 0).then(|| Duration::from_millis(info.tcpi_last_data_recv.into()))
    }

    fn terminate_with_parent(&self) -> io::Result<()> {
        Ok(rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?)
    }

    fn executable(&self) -> io::Result<PathBuf> {
        // A package manager may have replaced the file. The kernel still has the running binary.
        let path = std::env::current_exe().ok().filter(|path| path.exists());
        Ok(path.unwrap_or_else(|| "/proc/self/exe".into()))
    }

    fn overwrite_arguments(&self, terminated: &[u8]) -> io::Result<()> {
        let stat = stat("/proc/self/stat");
        match (number(&stat, STAT_ARGUMENTS_START), number(&stat, STAT_ARGUMENTS_END)) {
            (Some(start), Some(end)) if end.checked_sub(start) == Some(terminated.len() as u64) => {
                File::options().write(true).open("/proc/self/mem")?.write_all_at(terminated, start)
            }
            // A loader or an emulator has arguments of its own there.
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn open_files(&self) -> u64 {
        posix::count_descriptors("/proc/self/fd")
    }
}

#[inline]
pub(crate) fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("the time since boot is not negative")
}

pub(crate) fn boot_id() -> Option<String> {
    Some(read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

pub(crate) fn thread_usage() -> CpuUsage {
    posix::cpu_usage(libc::RUSAGE_THREAD)
}

pub(crate) fn cpu_time_of(pid: u32) -> io::Result<Duration> {
    let mut clock = 0;
    // SAFETY: the pointer is valid for writes.
    match unsafe { libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) } {
        0 => posix::read_clock(clock),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

pub(crate) fn lower_thread_priority(niceness: i32) -> io::Result<()> {
    // Unlike POSIX, Linux has a niceness for each thread.
    Ok(rustix::process::setpriority_process(None, niceness)?)
}

#[cfg(test)]
pub(crate) const LOWEST_PRIORITY: i32 = 19;

#[cfg(test)]
pub(crate) fn thread_priority() -> i32 {
    rustix::process::getpriority_process(None).unwrap()
}

pub(crate) fn own_memory() -> io::Result<MemoryUsage> {
    read_statm("/proc/self/statm")
}

pub(crate) fn memory_of(pid: u32) -> io::Result<MemoryUsage> {
    read_statm(&format!("/proc/{pid}/statm"))
}

fn read_statm(path: &str) -> io::Result<MemoryUsage> {
    let pages = read_to_string(path)?;
    let bytes = |n| number(&pages, n).unwrap_or(0) * rustix::param::page_size() as u64;
    match bytes(0) {
        // A zombie.
        0 => Err(io::ErrorKind::NotFound.into()),
        virtual_bytes => Ok(MemoryUsage {
            resident_bytes: bytes(1),
            anonymous_bytes: bytes(1).saturating_sub(bytes(2)),
            virtual_bytes,
        }),
    }
}

pub(crate) fn peak_resident_bytes_of(pid: u32) -> io::Result<u64> {
    let status = read_to_string(format!("/proc/{pid}/status"))?;
    Ok(field(&status, "VmHWM:").ok_or(io::ErrorKind::NotFound)? * 1024)
}

pub(crate) fn available_memory_bytes() -> Option<u64> {
    meminfo_bytes("MemAvailable:")
}

fn meminfo_bytes(name: &str) -> Option<u64> {
    Some(field(&read("/proc/meminfo"), name)? * 1024)
}

pub(crate) fn state_of(pid: u32) -> ProcessState {
    let stat = stat(&format!("/proc/{pid}/stat"));
    match stat.chars().next() {
        None => ProcessState::Exited,
        // The main thread becomes a zombie while other threads may still hold files and ports.
        Some('Z' | 'X') if number(&stat, STAT_THREADS) <= Some(1) => ProcessState::Exited,
        Some('T') => ProcessState::Stopped,
        Some(_) => ProcessState::Running,
    }
}

pub(crate) fn age() -> Option<Duration> {
    let ticks = number(&stat("/proc/self/stat"), STAT_START_TICKS)?;
    since_boot().checked_sub(Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second()))
}

pub(crate) fn threads() -> Option<u64> {
    number(&stat("/proc/self/stat"), STAT_THREADS)
}

/// The fields of a `stat` file after the process name, which is in parentheses and may contain spaces.
fn stat(path: &str) -> String {
    read(path).rsplit_once(") ").map_or_else(String::new, |(_, fields)| fields.to_owned())
}

/// The default of `fs.nr_open`.
pub(crate) fn max_open_files() -> u64 {
    1 << 20
}

#[cfg(target_env = "gnu")]
pub(crate) fn limit_system_arenas() {
    // SAFETY: the call takes no pointers.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

#[cfg(target_env = "gnu")]
pub(crate) fn use_built_in_resolver() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: both strings are static and end with a zero byte.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::time::Instant;

    use super::*;

    #[test]
    fn the_clock_is_the_uptime_of_the_machine() {
        let before = since_boot().as_secs();
        let uptime: u64 = read("/proc/uptime").split('.').next().unwrap().parse().unwrap();
        assert!((before..=since_boot().as_secs()).contains(&uptime));
    }

    #[test]
    fn the_kernel_reports_how_long_data_has_waited() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = listener.accept().unwrap().0;
        let sent = Instant::now();
        client.write_all(b"x").unwrap();
        socket.peek(&mut [0]).unwrap();
        let waited = || Native.since_last_data(socket.as_fd()).unwrap();
        kvorum_testkit::wait::blocking("the data is old", || waited() >= Duration::from_millis(200)).unwrap();
        // The kernel counts in ticks, which lag on a busy machine.
        assert!(sent.elapsed() >= Duration::from_millis(100));
    }
}
