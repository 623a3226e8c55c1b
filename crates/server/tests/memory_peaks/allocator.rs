//! Counts the memory of a server in this process, and samples its reservations.

#![expect(unsafe_code, reason = "a counting allocator has to implement GlobalAlloc")]

use kvorum_memory::{MemoryPool, MemoryUse};
use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

/// Samples are taken when the allocated bytes pass a multiple of this.
const STEP: i64 = 32 << 10;

static ALLOCATED: AtomicI64 = AtomicI64::new(0);
static MEASUREMENT: Mutex<Option<(MemoryPool, Usage)>> = Mutex::new(None);

thread_local! {
    /// Set on the thread of the client, whose memory does not count.
    pub(crate) static IS_CLIENT: Cell<bool> = const { Cell::new(false) };
}

/// Peaks in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Usage {
    pub(crate) allocated: i64,
    pub(crate) reserved: i64,
    /// The part of `reserved` that is for running commands.
    pub(crate) scratch: i64,
    pub(crate) data: i64,
}

impl Usage {
    fn raise(&mut self, pool: &MemoryPool, allocated: i64) {
        let reserved: u64 = MemoryUse::ALL.iter().map(|purpose| pool.used(*purpose)).sum();
        self.allocated = self.allocated.max(allocated);
        self.reserved = self.reserved.max(reserved as i64);
        self.scratch = self.scratch.max(pool.used(MemoryUse::Scratch) as i64);
        self.data = self.data.max(pool.data_bytes() as i64);
    }

    /// The peak that no limit has seen. A result is reserved as scratch before it becomes data, so it counts once.
    pub(crate) fn unreserved(self) -> i64 {
        self.allocated - self.reserved - (self.data - self.scratch).max(0)
    }
}

/// How far each figure rises during `work`.
pub(crate) fn measure(pool: &MemoryPool, work: impl FnOnce()) -> Usage {
    let mut before = Usage::default();
    before.raise(pool, settled(pool));
    *MEASUREMENT.lock().unwrap() = Some((pool.clone(), before));
    work();
    let after = settled(pool);
    let (_, mut peak) = MEASUREMENT.lock().unwrap().take().unwrap();
    peak.raise(pool, after);
    Usage {
        allocated: peak.allocated - before.allocated,
        reserved: peak.reserved - before.reserved,
        scratch: peak.scratch,
        data: peak.data - before.data,
    }
}

/// The allocated bytes, once the last command has ended and its garbage has been freed.
fn settled(pool: &MemoryPool) -> i64 {
    loop {
        let before = ALLOCATED.load(Relaxed);
        let is_idle = pool.used(MemoryUse::Scratch) == 0;
        std::thread::sleep(Duration::from_millis(3));
        if is_idle && (ALLOCATED.load(Relaxed) - before).abs() < STEP {
            return before;
        }
    }
}

fn count(change: i64) {
    if IS_CLIENT.get() {
        return;
    }
    let before = ALLOCATED.fetch_add(change, Relaxed);
    if before / STEP != (before + change) / STEP
        && let Some((pool, peak)) = &mut *MEASUREMENT.lock().unwrap()
    {
        peak.raise(pool, before + change.max(0));
    }
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // A block that grows is copied, so its content is resident twice.
        let copied = if size > layout.size() { layout.size() as i64 } else { 0 };
        count(copied);
        count(size as i64 - layout.size() as i64 - copied);
        unsafe { System.realloc(block, layout, size) }
    }
}
