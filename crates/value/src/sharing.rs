//! Measures what the change of a value leaves to its clones. A value does not know its keyspace, so the counter belongs to the thread,
//! and only its difference across one edit has a meaning.

use std::cell::Cell;

/// Stands for all of a value.
pub const WHOLE_VALUE: u64 = 1 << 40;

thread_local! {
    static UNSHARED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Bytes of the blocks that this thread has copied or released while a clone held them. Wraps around.
pub fn unshared_bytes() -> u64 {
    UNSHARED_BYTES.get()
}

/// Adds to [`unshared_bytes`].
#[cold]
pub fn count_unshared(bytes: u64) {
    UNSHARED_BYTES.set(unshared_bytes().wrapping_add(bytes));
}
