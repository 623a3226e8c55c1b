//! Facts about this process, from the kernel.

mod cgroup;
mod usable;

use rustix::thread::disable_transparent_huge_pages;
use std::fs;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

pub(crate) use usable::{MemoryLook, usable_memory_bytes};

/// Clock tick of every supported Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// Size of the data from which the process uses huge pages. Pipelines over 100,000 keys are already slower without them.
const HUGE_PAGES_FROM_BYTES: u64 = 1 << 20;
/// The same while a server reads its snapshots and its log, as resident memory. The buffers of that work touch about 50 MB of huge pages.
const HUGE_PAGES_AT_START_FROM_BYTES: u64 = 1 << 30;
/// A process with less memory uses none. The kernel goes on counting the freed parts of huge pages, some tens of megabytes.
const HUGE_PAGES_MEMORY_BYTES: u64 = 1 << 30;

/// Huge pages are off, and will be turned on when the data are large.
static HUGE_PAGES_WAIT: AtomicBool = AtomicBool::new(false);

/// When the process started, by the wall clock at the first use.
static STARTED: LazyLock<Duration> = LazyLock::new(|| {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // Both values count from the start of the machine.
    let uptime =
        read("/proc/uptime").split(' ').next().and_then(|seconds| seconds.parse().ok()).unwrap_or(0.0);
    let started = number(&stat("/proc/self/stat"), 19) as f64 / TICKS_PER_SECOND;
    now.saturating_sub(Duration::try_from_secs_f64(uptime - started).unwrap_or_default())
});

/// The `n`-th number of a line in /proc, from 0; 0 if it is missing.
fn number(text: &str, n: usize) -> u64 {
    text.split_ascii_whitespace().nth(n).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// The number behind a name that begins a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find(|line| line.split(' ').next() == Some(name)).map(|line| number(line, 1))
}

fn read(path: impl AsRef<std::path::Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// When the process started, since the Unix epoch.
pub(crate) fn start() -> Duration {
    *STARTED
}

/// Resident and virtual memory of the process, in bytes.
pub(crate) fn memory_bytes() -> (u64, u64) {
    let pages = read("/proc/self/statm");
    let page_bytes = rustix::param::page_size() as u64;
    (number(&pages, 1) * page_bytes, number(&pages, 0) * page_bytes)
}

/// Memory of the machine, in bytes.
pub(crate) fn total_memory_bytes() -> u64 {
    field(&read("/proc/meminfo"), "MemTotal:").map_or(0, |kib| kib * 1024)
}

/// Turns huge pages off for this process while it holds few data. With them, a server without data takes 40 MB more.
pub fn defer_huge_pages() {
    // Fails on a kernel without huge pages.
    if disable_transparent_huge_pages(true).is_ok() {
        HUGE_PAGES_WAIT.store(true, Ordering::Relaxed);
    }
}

/// Turns huge pages on as soon as the data are large. Must be called regularly.
pub(crate) fn look_at_data(bytes: impl FnOnce() -> u64, is_ready: impl FnOnce() -> bool) {
    if HUGE_PAGES_WAIT.load(Ordering::Relaxed)
        && usable_memory_bytes() >= HUGE_PAGES_MEMORY_BYTES
        && (bytes() >= HUGE_PAGES_FROM_BYTES && is_ready()
            || memory_bytes().0 >= HUGE_PAGES_AT_START_FROM_BYTES)
    {
        HUGE_PAGES_WAIT.store(false, Ordering::Relaxed);
        // Turning them off has worked before, so this does, too.
        let _ = disable_transparent_huge_pages(false);
    }
}

/// CPU time in user and in kernel mode, in seconds, of the process and of its children that have ended.
pub(crate) struct CpuTime {
    pub(crate) user: f64,
    pub(crate) system: f64,
    pub(crate) user_children: f64,
    pub(crate) system_children: f64,
}

/// The numbers in /proc/…/stat behind the command's name. The name stands in parentheses and may contain spaces.
fn stat(path: &str) -> String {
    read(path).rsplit_once(')').map_or_else(String::new, |(_, numbers)| numbers.to_owned())
}

/// CPU time used so far.
pub(crate) fn cpu_time() -> CpuTime {
    let numbers = stat("/proc/self/stat");
    let seconds = |n| number(&numbers, n) as f64 / TICKS_PER_SECOND;
    CpuTime {
        user: seconds(11),
        system: seconds(12),
        user_children: seconds(13),
        system_children: seconds(14),
    }
}

/// CPU time of the calling thread in user and in kernel mode, in seconds.
pub(crate) fn thread_cpu_time() -> (f64, f64) {
    let numbers = stat("/proc/thread-self/stat");
    let seconds = |n| number(&numbers, n) as f64 / TICKS_PER_SECOND;
    (seconds(11), seconds(12))
}

/// Number of threads.
pub(crate) fn threads() -> u64 {
    number(&stat("/proc/self/stat"), 17)
}

/// Number of open files, and the limit on it.
pub(crate) fn files() -> (u64, Option<u64>) {
    let open = fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64);
    // The open directory itself is one of them.
    let most = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    (open.saturating_sub(1), most)
}

/// Name, release and architecture of the operating system.
pub(crate) fn operating_system() -> String {
    let kernel = |name: &str| read(format!("/proc/sys/kernel/{name}")).trim().to_owned();
    format!("{} {} {}", kernel("ostype"), kernel("osrelease"), std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_knows_us() {
        let (resident, reserved) = memory_bytes();
        assert!(resident > 1 << 20 && reserved >= resident, "{resident} of {reserved}");
        assert!(total_memory_bytes() > resident);
        let (open, most) = files();
        assert!(open >= 3 && most.is_none_or(|most| open <= most));
        assert!(threads() >= 1);
        assert!(cpu_time().user >= 0.0);
        assert!(operating_system().starts_with("Linux "));
    }

    #[test]
    fn the_process_started_before_anybody_asked() {
        let before = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        // The kernel counts in steps of 10 ms.
        let latest = before + Duration::from_millis(20);
        assert!(start() <= latest && start() + Duration::from_secs(3_600) > before, "{:?}", start());
    }
}
