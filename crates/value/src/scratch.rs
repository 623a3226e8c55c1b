//! Reserves the temporary memory of a command in its server's pool, before that memory is allocated.
//!
//! Parsers and builders know neither their keyspace nor their server, and a command never changes its thread. So the
//! reservation belongs to the thread, between [`Scope::enter`] and the end of that scope. Without a scope, every
//! request is granted.
//!
//! Contract: the pool differs between replicas, so it rejects only [optional](Demand::Optional) requests.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::sync::Arc;

/// A command may use this much without a reservation. Reservations grow in steps of the same size.
pub const UNRESERVED_BYTES: usize = 256 << 10;

/// Whether a command may fail because this server lacks memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Demand {
    /// It is in the log, so the pool can only delay it.
    Required,
    /// It is a read, or its changes can be rolled back.
    Optional,
}

/// The memory pool of a server, as one replica sees it.
pub trait ScratchPool: Send + Sync {
    /// Raises this thread's reservation to `bytes`, and returns whether it did. May block.
    fn reserve(&self, bytes: u64, demand: Demand) -> bool;

    /// Ends this thread's reservation.
    fn release(&self);

    /// Reserves up to `bytes` for the replica's compiled scripts, in place of the last amount. Returns how many it got.
    fn resize_script_cache(&self, bytes: u64) -> u64;
}

struct State {
    pool: Arc<dyn ScratchPool>,
    demand: Demand,
    reserved_bytes: usize,
    /// Added to every request of an [`attempt`].
    base_bytes: usize,
    was_rejected: bool,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

/// Connects the commands of this thread to a pool. Dropping it releases their reservation.
#[must_use]
pub struct Scope {
    outer: Option<State>,
    /// A scope must not be held across an `await`.
    _thread: PhantomData<*const ()>,
}

impl Scope {
    /// Begins a scope between two commands.
    pub fn enter(pool: Arc<dyn ScratchPool>, demand: Demand) -> Scope {
        let state = State { pool, demand, reserved_bytes: 0, base_bytes: 0, was_rejected: false };
        let mut outer = STATE.replace(Some(state));
        if let Some(outer) = &mut outer {
            outer.release();
        }
        Scope { outer, _thread: PhantomData }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        if let Some(mut state) = STATE.replace(self.outer.take()) {
            state.release();
        }
    }
}

impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Scope")
    }
}

impl State {
    fn reserve(&mut self, bytes: usize) -> bool {
        let bytes = bytes.saturating_add(self.base_bytes);
        if bytes > self.reserved_bytes {
            let bytes = bytes.checked_next_multiple_of(UNRESERVED_BYTES).unwrap_or(bytes);
            if !self.pool.reserve(bytes as u64, self.demand) {
                return !self.reject();
            }
            self.reserved_bytes = bytes;
        }
        true
    }

    fn reject(&mut self) -> bool {
        let is_optional = self.demand == Demand::Optional;
        self.was_rejected |= is_optional;
        is_optional
    }

    fn release(&mut self) {
        if std::mem::take(&mut self.reserved_bytes) > 0 {
            self.pool.release();
        }
    }
}

fn with_state<T>(work: impl FnOnce(&mut State) -> T) -> Option<T> {
    STATE.with_borrow_mut(|state| state.as_mut().map(work))
}

/// The running command is about to hold this many bytes in all. If the result is false, it must fail with `OOM`.
#[inline]
#[must_use]
pub fn reserve(bytes: usize) -> bool {
    #[cold]
    fn reserve_large(bytes: usize) -> bool {
        with_state(|state| state.reserve(bytes)).unwrap_or(true)
    }
    bytes <= UNRESERVED_BYTES || reserve_large(bytes)
}

/// Like [`reserve`], for copies of a large element during a change, which can no longer fail.
#[inline]
pub fn require(bytes: usize) {
    if bytes > UNRESERVED_BYTES {
        with_demand(Demand::Required, || _ = reserve(bytes));
    }
}

/// Rejects the running command if it is optional, as the pool could. Returns whether it must fail with `OOM`.
#[must_use]
pub fn reject() -> bool {
    with_state(State::reject).unwrap_or(false)
}

/// Whether the running command is [optional](Demand::Optional).
pub fn is_optional() -> bool {
    with_state(|state| state.demand == Demand::Optional).unwrap_or(false)
}

/// Releases the reservation of a command that has ended, while its scope continues.
pub fn release() {
    with_state(State::release);
}

/// Runs `work` with another demand than that of the scope.
pub fn with_demand<T>(demand: Demand, work: impl FnOnce() -> T) -> T {
    let before = with_state(|state| std::mem::replace(&mut state.demand, demand));
    let result = work();
    with_state(|state| state.demand = before.unwrap_or(demand));
    result
}

/// Runs a write that needs `base_bytes` beside its own requests. Returns `None` if a request was rejected: other
/// replicas would then get another result, so the caller must roll the write back.
pub fn attempt<T>(base_bytes: usize, write: impl FnOnce() -> T) -> Option<T> {
    if !reserve(base_bytes) {
        return None;
    }
    with_state(|state| {
        state.base_bytes = base_bytes;
        state.was_rejected = false;
    });
    let result = write();
    let was_rejected = with_state(|state| {
        state.base_bytes = 0;
        state.was_rejected
    });
    (was_rejected != Some(true)).then_some(result)
}

/// See [`ScratchPool::resize_script_cache`].
pub fn resize_script_cache(bytes: usize) -> usize {
    with_state(|state| state.pool.resize_script_cache(bytes as u64) as usize).unwrap_or(bytes)
}

/// The buffer that a stable sort allocates for a slice of this size.
pub fn sort_bytes(slice_bytes: usize) -> usize {
    const FULL_COPY_BYTES: usize = 8_000_000;
    (slice_bytes / 2).max(slice_bytes.min(FULL_COPY_BYTES))
}
