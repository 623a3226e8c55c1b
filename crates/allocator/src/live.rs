//! Counts the bytes of all allocated blocks.
//!
//! Each thread sums its allocations and frees in a plain variable. It adds the sum to the shared total when that
//! exceeds [`BATCH_BYTES`] in either direction, and when the thread exits.

use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, Ordering};

const BATCH_BYTES: isize = 64 << 10;

/// The sum of a thread whose [`FlushOnExit`] is not registered yet, or has run. It forces the slow path.
const UNREGISTERED: isize = isize::MIN;

static TOTAL: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    static PENDING: Cell<isize> = const { Cell::new(UNREGISTERED) };
    static FLUSH_ON_EXIT: FlushOnExit = const { FlushOnExit };
}

/// Bytes in all allocated blocks, rounded up to their size classes, to within 64 KiB per thread. Costs one atomic
/// load. It is 0 in a process with another global allocator.
pub fn live_bytes() -> u64 {
    u64::try_from(TOTAL.load(Ordering::Relaxed)).unwrap_or(0)
}

/// The size of the block that holds `size` bytes. There are four size classes between two powers of two.
#[inline]
pub(crate) fn block_bytes(size: usize) -> isize {
    let last = size.wrapping_sub(1);
    let padding = if size <= 8 { 7 } else { (usize::MAX >> 3 >> (last | 64).leading_zeros()) & 0xffff };
    ((last | padding) + 1).cast_signed()
}

/// Records allocated bytes, or freed bytes if negative.
#[inline]
pub(crate) fn record(bytes: isize) {
    let sum = PENDING.get().wrapping_add(bytes);
    if (-BATCH_BYTES..=BATCH_BYTES).contains(&sum) { PENDING.set(sum) } else { flush(bytes) }
}

#[cold]
fn flush(bytes: isize) {
    let mut pending = PENDING.replace(0);
    if pending == UNREGISTERED {
        pending = 0;
        if FLUSH_ON_EXIT.try_with(|_| ()).is_err() {
            PENDING.set(UNREGISTERED);
        }
    }
    TOTAL.fetch_add(pending + bytes, Ordering::Relaxed);
}

struct FlushOnExit;

impl Drop for FlushOnExit {
    fn drop(&mut self) {
        TOTAL.fetch_add(PENDING.replace(UNREGISTERED), Ordering::Relaxed);
    }
}
