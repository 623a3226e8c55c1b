//! Measures what the change of a tree leaves to its clones. A tree does not know its keyspace, so the counter belongs to the thread,
//! and only its difference across one edit has a meaning.

use std::cell::Cell;

/// Stands for all of a tree.
pub(super) const WHOLE_TREE: u64 = 1 << 40;

thread_local! {
    static UNSHARED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Bytes of the leaves that this thread has let go of while a clone held them. Wraps around.
pub(crate) fn unshared_bytes() -> u64 {
    UNSHARED_BYTES.get()
}

#[cold]
pub(super) fn count_unshared(bytes: u64) {
    UNSHARED_BYTES.set(unshared_bytes().wrapping_add(bytes));
}
