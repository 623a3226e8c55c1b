//! The allocated memory of this process, and when it uses huge pages.

use kvorum_config::usable_memory_bytes;
use kvorum_platform::memory;
use parking_lot::Mutex;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Size of the data from which the process uses huge pages. Pipelines over 100,000 keys are already slower without them.
const HUGE_PAGES_FROM_BYTES: u64 = 1 << 20;
/// The same while a server reads its snapshots and its log, as resident memory. The buffers of that work touch about 50 MB of huge pages.
const HUGE_PAGES_AT_START_FROM_BYTES: u64 = 1 << 30;
/// A process with memory for fewer huge pages uses none. The kernel goes on counting the freed parts of a few dozen.
const MIN_HUGE_PAGES: u64 = 512;
/// Nor does one whose data has a lower limit. The kernel fills the gaps in huge pages again, which defragmentation has released.
const HUGE_PAGES_LIMIT_BYTES: u64 = 512 << 20;

/// Whether huge pages are on; `None` in a process that leaves them alone.
static HUGE_PAGES: Mutex<Option<bool>> = Mutex::new(None);

/// Allocated bytes that are never written, and so take no memory.
static UNTOUCHED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Excludes this many bytes from the measured allocations, because they are never written.
pub fn set_untouched_bytes(bytes: u64) {
    UNTOUCHED_BYTES.store(bytes, Ordering::Relaxed);
}

/// The live allocations that take memory.
pub fn allocated_bytes() -> u64 {
    kvorum_allocator::live_bytes().saturating_sub(UNTOUCHED_BYTES.load(Ordering::Relaxed))
}

/// Turns huge pages off for this process while it holds few data. With them, a server without data takes 40 MB more.
pub fn defer_huge_pages() {
    // Fails on a kernel without huge pages.
    if memory::allow_huge_pages(false).is_ok() {
        *HUGE_PAGES.lock() = Some(false);
    }
}

/// Turns huge pages off if the process has little memory, like a restore in the container of a small server.
pub fn avoid_huge_pages_if_small() {
    if !has_memory_for_huge_pages() {
        defer_huge_pages();
    }
}

fn has_memory_for_huge_pages() -> bool {
    static PAGE_BYTES: LazyLock<u64> = LazyLock::new(memory::huge_page_bytes);
    kvorum_allocator::allows_huge_pages() && fits_huge_pages(usable_memory_bytes(), *PAGE_BYTES)
}

fn fits_huge_pages(memory_bytes: u64, page_bytes: u64) -> bool {
    memory_bytes / MIN_HUGE_PAGES >= page_bytes
}

/// Turns huge pages on while the data is large, unless its `limit` is small. Must be called regularly.
///
/// In an emptied server, the kernel would otherwise fill the gaps between the remaining blocks to make huge pages.
pub fn look_at_data(
    is_allowed: bool,
    limit: Option<u64>,
    bytes: impl FnOnce() -> u64,
    is_ready: impl FnOnce() -> bool,
) {
    let mut state = HUGE_PAGES.lock();
    let Some(is_on) = *state else { return };
    let is_wanted = is_allowed
        && has_memory_for_huge_pages()
        && limit.is_none_or(|limit| limit >= HUGE_PAGES_LIMIT_BYTES)
        && (bytes() >= HUGE_PAGES_FROM_BYTES && (is_on || is_ready())
            || memory::usage().resident_bytes >= HUGE_PAGES_AT_START_FROM_BYTES);
    if is_wanted != is_on && memory::allow_huge_pages(is_wanted).is_ok() {
        *state = Some(is_wanted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_huge_pages_need_more_memory() {
        let least_gib = |page_mib: u64| (0..).find(|gib| fits_huge_pages(gib << 30, page_mib << 20)).unwrap();
        assert_eq!([2, 32, 512].map(least_gib), [1, 16, 256]);
    }
}
