//! The pages of mimalloc: how full they are, and when their memory returns to the system.
//!
//! A page holds blocks of one size class, and stays resident while one of them is allocated. A thread owns the pages
//! from which it allocates, and abandons full ones. Any thread can reuse an abandoned page once an eighth of it is free.
//!
//! This file depends on internals of the pinned mimalloc version, which `tests/heap.rs` checks. The public
//! `mi_unsafe_heap_page_is_under_utilized` reads the same counters, but ignores abandoned pages, which hold nearly all data.
//!
//! Only the thread that owns a page can reuse its blocks, and a shard changes threads after a long-running
//! command. So a thread reclaims at most five pages per size class when freeing blocks, and idle shard
//! threads exit after 250 ms.

use libmimalloc_sys::{mi_option_allow_thp, mi_option_arena_purge_mult, mi_option_page_max_reclaim};
use std::ffi::{c_int, c_long, c_void};

/// The first fields of `mi_page_t`, on a little-endian 64-bit system.
#[repr(C)]
struct PageHeader {
    owner: usize,
    start: *const c_void,
    free_lists: [*const c_void; 2],
    block_bytes: usize,
    /// Allocated blocks, including those that other threads have freed since the owner last collected them.
    used: u16,
    statistics: [u16; 3],
    own_address: *const c_void,
    /// Blocks that have been initialised.
    capacity: u16,
}

/// A thread that frees a block takes its page back only while it owns at most this many pages of the size class.
const OWNED_PAGES: c_long = 4;

/// Blocks move out of pages whose utilization is below this percentage.
const SPARSE_PERCENT: u32 = 95;

unsafe extern "C" {
    safe fn mi_collect(force: bool);
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_option_get(option: c_int) -> c_long;
    fn _mi_safe_ptr_page(address: *const c_void) -> *const PageHeader;
}

/// Limits the pages that one thread owns. Otherwise a thread that deletes many keys owns all their pages, and no
/// other thread can reuse or release them. Call this before threads start.
pub fn configure() {
    mi_option_set(mi_option_page_max_reclaim, OWNED_PAGES);
    // The memory budget expects free pages back within a second, also if they are smaller than a huge page.
    mi_option_set(mi_option_arena_purge_mult, 1);
    mi_option_set(mi_option_allow_thp, allows_huge_pages().into());
}

/// False with `MIMALLOC_ALLOW_THP=0`.
pub fn allows_huge_pages() -> bool {
    mi_option_get(mi_option_allow_thp) != 0
}

/// The percentage of allocated blocks in the page that holds `value`; `None` if mimalloc did not allocate it.
/// Other threads may change the page at any time, so this is only a hint.
pub fn page_utilization<T: ?Sized>(value: &T) -> Option<u32> {
    if size_of_val(value) == 0 {
        return None;
    }
    // SAFETY: the function accepts any address.
    let page = unsafe { _mi_safe_ptr_page(std::ptr::from_ref(value).cast()) };
    if page.is_null() {
        return None;
    }
    // SAFETY: the borrowed value keeps its page alive. C code on another thread may store to these aligned
    // counters meanwhile. Each is loaded once, and no memory access depends on the result.
    let used = unsafe { (&raw const (*page).used).read_volatile() };
    let capacity = unsafe { (&raw const (*page).capacity).read_volatile() };
    (100 * u32::from(used)).checked_div(u32::from(capacity))
}

/// Whether the page that holds `value` is worth emptying.
pub fn is_sparse<T: ?Sized>(value: &T) -> bool {
    page_utilization(value).is_some_and(|percent| percent < SPARSE_PERCENT)
}

/// Returns empty pages to the system now, except those that other threads own. That can take tens of milliseconds.
/// Otherwise any thread that allocates does it, a second after the memory was freed.
pub fn release() {
    mi_collect(true);
}
