//! Windows, for the proxy only.

#![expect(unsafe_code, reason = "windows-sys has no safe wrappers")]

mod callers;
mod sockets;

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::net::SocketAddr;
use std::os::windows::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};
use windows_sys::Win32::Foundation::FILETIME;
use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
use windows_sys::Win32::System::SystemInformation::{GlobalMemoryStatusEx, MEMORYSTATUSEX};
use windows_sys::Win32::System::Threading::{
    GetCurrentProcess, GetCurrentThread, GetProcessHandleCount, GetProcessTimes, SetThreadPriority,
    THREAD_PRIORITY_BELOW_NORMAL,
};
use windows_sys::core::BOOL;

pub(crate) use self::callers::is_own_user;
pub(crate) use self::sockets::*;
use super::cgroup::Cgroup;
use crate::cpu::CpuUsage;
use crate::memory::MemoryUsage;
use crate::net::PortHolder;
use crate::signals::StopSignal;

pub(crate) const HAS_ANSI_TERMINALS: bool = false;

/// The time from 1601, when a `FILETIME` begins, to the Unix epoch.
const UNIX_EPOCH_OFFSET: Duration = Duration::from_secs(11_644_473_600);

/// The calls that have a portable fallback on other systems.
pub(crate) struct Features;

pub(crate) fn features() -> Features {
    Features
}

impl Features {
    pub(crate) fn total_memory_bytes(&self) -> Option<u64> {
        memory_status().map(|status| status.ullTotalPhys)
    }

    pub(crate) fn cgroup(&self) -> Option<Cgroup> {
        None
    }

    pub(crate) fn allow_huge_pages(&self, _allow: bool) -> io::Result<()> {
        Err(unsupported())
    }

    pub(crate) fn port_holder(&self, _addr: SocketAddr) -> Option<PortHolder> {
        None
    }

    pub(crate) fn open_files(&self) -> u64 {
        let mut handles = 0;
        // SAFETY: the pointer is valid for writes. A failure leaves the zero.
        unsafe { GetProcessHandleCount(GetCurrentProcess(), &raw mut handles) };
        handles.into()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FileVersion {
    bytes: u64,
    created: u64,
    written: u64,
}

impl FileVersion {
    pub(crate) fn of(file: &Metadata) -> FileVersion {
        FileVersion {
            bytes: file.file_size(),
            created: file.creation_time(),
            written: file.last_write_time(),
        }
    }
}

pub(crate) fn copy_owner(_from: &Metadata, _to: &File) -> io::Result<()> {
    Err(unsupported())
}

pub(crate) fn os_string(bytes: Vec<u8>) -> OsString {
    String::from_utf8_lossy(&bytes).into_owned().into()
}

#[derive(Debug)]
pub(crate) struct Signals {
    ctrl_c: CtrlC,
    ctrl_break: CtrlBreak,
    close: CtrlClose,
}

impl Signals {
    pub(crate) fn catch() -> io::Result<Signals> {
        Ok(Signals { ctrl_c: ctrl_c()?, ctrl_break: ctrl_break()?, close: ctrl_close()? })
    }

    pub(crate) async fn next(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.ctrl_c.recv() => StopSignal::Interrupt,
            _ = self.ctrl_break.recv() => StopSignal::Terminate,
            _ = self.close.recv() => StopSignal::Terminate,
        }
    }
}

/// There is no such signal.
pub(crate) fn ignore_hangup() -> io::Result<()> {
    Ok(())
}

pub(crate) fn terminate_with_parent(_parent: u32) -> io::Result<()> {
    Err(unsupported())
}

pub(crate) fn lower_thread_priority(_niceness: i32) -> io::Result<()> {
    // SAFETY: the calls take no pointers.
    check(unsafe { SetThreadPriority(GetCurrentThread(), THREAD_PRIORITY_BELOW_NORMAL) })
}

pub(crate) fn process_usage() -> CpuUsage {
    process_times().map(|times| times.usage).unwrap_or_default()
}

pub(crate) fn age() -> Option<Duration> {
    let started = process_times()?.created.checked_sub(UNIX_EPOCH_OFFSET)?;
    (SystemTime::UNIX_EPOCH + started).elapsed().ok()
}

/// Counting them would take a snapshot of all processes.
pub(crate) fn threads() -> Option<u64> {
    None
}

pub(crate) fn own_memory() -> io::Result<MemoryUsage> {
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let size = size_of_val(&counters) as u32;
    // SAFETY: the system writes at most `size` bytes.
    check(unsafe { K32GetProcessMemoryInfo(GetCurrentProcess(), &raw mut counters, size) })?;
    let resident_bytes = counters.WorkingSetSize as u64;
    let committed_bytes = counters.PagefileUsage as u64;
    Ok(MemoryUsage {
        resident_bytes,
        anonymous_bytes: resident_bytes.min(committed_bytes),
        virtual_bytes: committed_bytes,
    })
}

pub(crate) fn available_memory_bytes() -> Option<u64> {
    memory_status().map(|status| status.ullAvailPhys)
}

pub(crate) fn address_space_limit() -> Option<u64> {
    None
}

pub(crate) fn open_file_limit() -> Option<u64> {
    None
}

/// There is no such limit.
pub(crate) fn raise_open_file_limit() -> io::Result<()> {
    Ok(())
}

struct ProcessTimes {
    /// Since 1601.
    created: Duration,
    usage: CpuUsage,
}

fn process_times() -> Option<ProcessTimes> {
    let [mut created, mut exited, mut system, mut user] = [FILETIME::default(); 4];
    // SAFETY: the pointers are valid for writes.
    let status = unsafe {
        GetProcessTimes(
            GetCurrentProcess(),
            &raw mut created,
            &raw mut exited,
            &raw mut system,
            &raw mut user,
        )
    };
    check(status).ok()?;
    Some(ProcessTimes {
        created: duration(created),
        usage: CpuUsage { user: duration(user), system: duration(system) },
    })
}

fn duration(time: FILETIME) -> Duration {
    let ticks = (u64::from(time.dwHighDateTime) << 32) | u64::from(time.dwLowDateTime);
    // A tick has 100 ns.
    Duration::from_micros(ticks / 10)
}

fn memory_status() -> Option<MEMORYSTATUSEX> {
    let mut status = MEMORYSTATUSEX { dwLength: size_of::<MEMORYSTATUSEX>() as u32, ..Default::default() };
    // SAFETY: the pointer is valid for writes, and the struct states its size.
    check(unsafe { GlobalMemoryStatusEx(&raw mut status) }).ok()?;
    Some(status)
}

/// The result of a call that returns false and sets the last error when it fails.
fn check(status: BOOL) -> io::Result<()> {
    if status == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "not supported on Windows")
}
