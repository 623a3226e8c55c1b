//! Memory usage and limits. All sizes are in bytes.

use std::io;

pub use crate::os::cgroup::Cgroup;
use crate::os::{family, features, native};

/// The memory of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUsage {
    /// Physical memory: the resident set on Linux, the footprint on macOS, the working set on Windows.
    pub resident_bytes: u64,
    /// The part of that which no file backs: the heap and the stacks.
    pub anonymous_bytes: u64,
    /// Reserved address space; on Windows, committed memory.
    pub virtual_bytes: u64,
}

/// The memory of this process; zeros if the kernel does not report it.
pub fn usage() -> MemoryUsage {
    native::own_memory().unwrap_or_default()
}

/// The memory of any process of this user.
///
/// # Errors
/// When there is no such process.
#[cfg(unix)]
pub fn usage_of(pid: u32) -> io::Result<MemoryUsage> {
    native::memory_of(pid)
}

/// The highest resident memory that a process has had.
///
/// # Errors
/// When there is no such process.
#[cfg(unix)]
pub fn peak_resident_bytes_of(pid: u32) -> io::Result<u64> {
    native::peak_resident_bytes_of(pid)
}

/// Physical memory of the machine, if known.
pub fn total_bytes() -> Option<u64> {
    features().total_memory_bytes()
}

/// The kernel's estimate of the memory that processes can still allocate, if known.
pub fn available_bytes() -> Option<u64> {
    native::available_memory_bytes()
}

/// The control group that limits this process's memory, if any.
pub fn cgroup() -> Option<Cgroup> {
    features().cgroup()
}

/// The limit of `ulimit -v`, if any.
pub fn address_space_limit() -> Option<u64> {
    family::address_space_limit()
}

/// Allows or forbids transparent huge pages for this process.
///
/// # Errors
/// When the system has no such switch.
pub fn allow_huge_pages(allow: bool) -> io::Result<()> {
    features().allow_huge_pages(allow)
}

/// The size of a transparent huge page: 2 MiB, or up to 512 MiB on arm64 kernels with larger base pages.
pub fn huge_page_bytes() -> u64 {
    let reported = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/hpage_pmd_size");
    reported.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(2 << 20)
}

/// Keeps glibc's allocator, which only the C library itself uses, from reserving 64 MiB of address space for
/// each thread. That would count against `ulimit -v`. Call this before threads start.
pub fn limit_system_arenas() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    native::limit_system_arenas();
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;

    #[test]
    fn written_memory_is_resident() {
        let block = std::hint::black_box(vec![1_u8; 64 << 20]);
        let bytes = block.len() as u64;
        for usage in [usage(), usage_of(std::process::id()).unwrap()] {
            assert!((bytes / 2..bytes * 3).contains(&usage.resident_bytes), "{usage:?}");
            assert!(usage.virtual_bytes >= usage.resident_bytes, "{usage:?}");
        }
        drop(block);
        assert!(peak_resident_bytes_of(std::process::id()).unwrap() >= bytes / 2);
    }
}
