//! macOS: libproc, sysctl and Mach.

#![expect(unsafe_code, reason = "rustix does not wrap libproc, sysctl or Mach")]

use std::ffi::{CStr, c_int};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, SystemTime};

use rustix::io::Errno;

use super::features::{Features, Native};
use super::posix;
use crate::cpu::CpuUsage;
use crate::memory::MemoryUsage;
use crate::process::ProcessState;

pub(crate) const MULTIPLEXING_API: &str = "kqueue";

/// The event of `poll` by which a socket reports that the other end sends no more.
pub(crate) const END_OF_INPUT: rustix::event::PollFlags = rustix::event::PollFlags::HUP;

/// `OPEN_MAX` of `sys/syslimits.h`.
const OPEN_MAX: u64 = 10_240;

impl Features for Native {
    // rustix's `fallocate` would truncate a longer file here, and allocate the existing length again.
    fn preallocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        let missing = bytes.saturating_sub(file.metadata()?.len());
        if missing == 0 {
            return Ok(());
        }
        let mut request = libc::fstore_t {
            fst_flags: libc::F_ALLOCATEALL,
            fst_posmode: libc::F_PEOFPOSMODE,
            fst_offset: 0,
            fst_length: missing.try_into().map_err(|_| Errno::FBIG)?,
            fst_bytesalloc: 0,
        };
        // SAFETY: the descriptor is open, and the command takes a pointer to this struct.
        match posix::check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PREALLOCATE, &raw mut request) }) {
            Ok(()) => file.set_len(bytes),
            Err(error) if Errno::from_io_error(&error).is_some_and(posix::is_unsupported) => {
                posix::extend_with_zeros(file, bytes)
            }
            Err(error) => Err(error),
        }
    }
}

pub(crate) fn since_boot() -> Duration {
    // Unlike on Linux, this clock counts during sleep. `CLOCK_MONOTONIC` does too, but it can go back.
    posix::read_clock(libc::CLOCK_MONOTONIC_RAW).expect("every supported macOS has this clock")
}

pub(crate) fn boot_id() -> Option<String> {
    let bytes = sysctl::<64>(c"kern.bootsessionuuid")?;
    Some(CStr::from_bytes_until_nul(&bytes).ok()?.to_str().ok()?.to_owned())
}

pub(crate) fn thread_usage() -> CpuUsage {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut info: libc::thread_basic_info = unsafe { std::mem::zeroed() };
    let mut count = libc::THREAD_BASIC_INFO_COUNT;
    // SAFETY: `count` is the size of `info` in words. A failure leaves the zeros.
    unsafe {
        let thread = libc::pthread_mach_thread_np(libc::pthread_self());
        libc::thread_info(thread, libc::THREAD_BASIC_INFO as _, (&raw mut info).cast(), &raw mut count);
    }
    let duration =
        |time: libc::time_value_t| Duration::new(time.seconds as u64, time.microseconds as u32 * 1_000);
    CpuUsage { user: duration(info.user_time), system: duration(info.system_time) }
}

#[expect(deprecated, reason = "libc refers to the crate mach2, which one call does not justify")]
pub(crate) fn cpu_time_of(pid: u32) -> io::Result<Duration> {
    let task = process_info(pid)?.ptinfo;
    // The times are in Mach ticks, which are not nanoseconds on arm64.
    let mut timebase = libc::mach_timebase_info { numer: 1, denom: 1 };
    // SAFETY: the pointer is valid for writes.
    unsafe { libc::mach_timebase_info(&raw mut timebase) };
    Ok(Duration::from_nanos(task.pti_total_user + task.pti_total_system) * timebase.numer / timebase.denom)
}

pub(crate) fn lower_thread_priority(_niceness: i32) -> io::Result<()> {
    // The class "background" is lower still, but it throttles disk writes too much for snapshots.
    // SAFETY: the call takes no pointers.
    match unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) } {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

#[cfg(test)]
pub(crate) const LOWEST_PRIORITY: u32 = libc::qos_class_t::QOS_CLASS_UTILITY as u32;

#[cfg(test)]
pub(crate) fn thread_priority() -> u32 {
    let mut class = 0_u32;
    let mut relative = 0;
    // SAFETY: both pointers are valid for writes, and a class is a `u32`.
    unsafe {
        libc::pthread_get_qos_class_np(libc::pthread_self(), (&raw mut class).cast(), &raw mut relative)
    };
    class
}

pub(crate) fn own_memory() -> io::Result<MemoryUsage> {
    memory_of(std::process::id())
}

pub(crate) fn memory_of(pid: u32) -> io::Result<MemoryUsage> {
    // The resident size would omit compressed pages, and include those that the allocator has released.
    let footprint = resource_usage(pid)?.ri_phys_footprint;
    Ok(MemoryUsage {
        resident_bytes: footprint,
        anonymous_bytes: footprint,
        virtual_bytes: process_info(pid)?.ptinfo.pti_virtual_size,
    })
}

pub(crate) fn peak_resident_bytes_of(pid: u32) -> io::Result<u64> {
    Ok(resource_usage(pid)?.ri_lifetime_max_phys_footprint)
}

pub(crate) fn available_memory_bytes() -> Option<u64> {
    // The count of free pages is always low, because caches fill the memory.
    let percent = sysctl_number(c"kern.memorystatus_level")?;
    Some(posix::total_memory_bytes()? / 100 * percent)
}

pub(crate) fn state_of(pid: u32) -> ProcessState {
    match process_info(pid).map(|info| info.pbsd.pbi_status) {
        Err(_) | Ok(libc::SZOMB) => ProcessState::Exited,
        Ok(libc::SSTOP) => ProcessState::Stopped,
        Ok(_) => ProcessState::Running,
    }
}

pub(crate) fn age() -> Option<Duration> {
    let info = process_info(std::process::id()).ok()?.pbsd;
    let started = Duration::from_secs(info.pbi_start_tvsec) + Duration::from_micros(info.pbi_start_tvusec);
    (SystemTime::UNIX_EPOCH + started).elapsed().ok()
}

pub(crate) fn threads() -> Option<u64> {
    process_info(std::process::id()).ok()?.ptinfo.pti_threadnum.try_into().ok()
}

pub(crate) fn max_open_files() -> u64 {
    sysctl_number(c"kern.maxfilesperproc").unwrap_or(OPEN_MAX)
}

fn process_info(pid: u32) -> io::Result<libc::proc_taskallinfo> {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut info: libc::proc_taskallinfo = unsafe { std::mem::zeroed() };
    let size = c_int::try_from(size_of_val(&info)).expect("the struct is small");
    let buffer = (&raw mut info).cast();
    // SAFETY: the kernel writes at most `size` bytes.
    let written =
        unsafe { libc::proc_pidinfo(pid.cast_signed(), libc::PROC_PIDTASKALLINFO, 0, buffer, size) };
    if written == size { Ok(info) } else { Err(io::Error::last_os_error()) }
}

fn resource_usage(pid: u32) -> io::Result<libc::rusage_info_v4> {
    // SAFETY: the struct consists of integers, for which zero is valid.
    let mut usage: libc::rusage_info_v4 = unsafe { std::mem::zeroed() };
    // Despite its declared type, the argument points to the struct itself.
    let buffer = (&raw mut usage).cast();
    // SAFETY: the struct is the one of the requested version.
    posix::check(unsafe { libc::proc_pid_rusage(pid.cast_signed(), libc::RUSAGE_INFO_V4, buffer) })?;
    Ok(usage)
}

/// A kernel variable of at most `N` bytes, padded with zeros.
fn sysctl<const N: usize>(name: &CStr) -> Option<[u8; N]> {
    let mut value = [0_u8; N];
    let mut length = N;
    // SAFETY: the name ends with a zero byte, and the kernel writes at most `length` bytes.
    let status = unsafe {
        libc::sysctlbyname(name.as_ptr(), value.as_mut_ptr().cast(), &raw mut length, std::ptr::null_mut(), 0)
    };
    (status == 0).then_some(value)
}

fn sysctl_number(name: &CStr) -> Option<u64> {
    Some(u32::from_ne_bytes(sysctl(name)?).into())
}
