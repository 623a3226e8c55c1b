//! Lets other tasks run during a large copy.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs work that takes long or waits for the disk, and lets other tasks run meanwhile. Otherwise the tasks that this thread
/// would run next have to wait: heartbeats and votes are among them, and there may be no other thread for them.
pub fn block_in_place<R>(work: impl FnOnce() -> R) -> R {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if flavor.is_ok_and(|flavor| flavor == RuntimeFlavor::MultiThread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Runs work that copies this many bytes, and [gives way](block_in_place) if they are megabytes. New memory is slow, because the kernel clears it
/// first.
#[inline]
pub fn copying<R>(bytes: usize, work: impl FnOnce() -> R) -> R {
    if bytes > 1 << 20 { block_in_place(work) } else { work() }
}
