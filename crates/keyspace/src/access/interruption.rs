//! Stops a long read whose reply nobody wants any more.
//!
//! Commands do not look for that themselves. The walks over keys and over large values check between two of their
//! nodes, and unwind the command's stack. A read changes nothing, so only its sink is left with a part of a reply.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The read was stopped before its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interrupted;

/// Whether the running read has to stop. It is called every few microseconds.
type Condition = Box<dyn Fn() -> bool>;

thread_local! {
    static MUST_STOP: RefCell<Option<Condition>> = const { RefCell::new(None) };
}

/// Runs a read until it ends, or until `must_stop` is true. `read` must run no Lua, and must change nothing but its sink.
///
/// # Errors
/// When it was stopped.
pub fn run<T>(must_stop: impl Fn() -> bool + 'static, read: impl FnOnce() -> T) -> Result<T, Interrupted> {
    MUST_STOP.set(Some(Box::new(must_stop)));
    let outcome = catch_unwind(AssertUnwindSafe(read));
    MUST_STOP.set(None);
    outcome.map_err(|cause| if cause.is::<Interrupted>() { Interrupted } else { resume_unwind(cause) })
}

/// Does not return if this thread [runs](run) a read that has to stop.
#[inline]
pub(crate) fn check() {
    // The condition is taken, because a destructor that unwinds again would abort the process.
    if MUST_STOP.with_borrow_mut(|condition| condition.take_if(|must_stop| must_stop()).is_some()) {
        resume_unwind(Box::new(Interrupted));
    }
}
