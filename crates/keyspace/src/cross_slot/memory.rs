//! Reserves the buffers of an epoch in its server's pool, before they are allocated.

use super::refusals::NO_MEMORY;
use crate::{Error, Outcome};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// The pool is asked for multiples of this, so that most buffers do not reach it.
const STEP_BYTES: usize = 256 << 10;

/// The memory of one epoch on one server. Clones share it. The default has no limit.
#[derive(Clone)]
pub struct Account(Arc<Mutex<Balance>>);

struct Balance {
    held_bytes: usize,
    granted_bytes: usize,
    resize: Box<dyn FnMut(usize) -> bool + Send>,
}

/// The bytes of one buffer. Dropping it returns them to its [`Account`].
#[derive(Debug)]
pub struct Held {
    account: Account,
    bytes: usize,
}

impl Account {
    /// `resize` sets the size of a reservation in the pool, and returns false if that may not grow.
    pub fn new(resize: impl FnMut(usize) -> bool + Send + 'static) -> Account {
        Account(Arc::new(Mutex::new(Balance { held_bytes: 0, granted_bytes: 0, resize: Box::new(resize) })))
    }

    /// A reservation without bytes.
    pub fn empty(&self) -> Held {
        Held { account: self.clone(), bytes: 0 }
    }

    /// Reserves bytes.
    ///
    /// # Errors
    /// [`NO_MEMORY`], if the pool lacks them.
    pub fn hold(&self, bytes: usize) -> Result<Held, Error> {
        let mut held = self.empty();
        held.resize(bytes)?;
        Ok(held)
    }
}

impl Default for Account {
    fn default() -> Account {
        Account::new(|_| true)
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Account")
    }
}

impl Held {
    /// The reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size.
    ///
    /// # Errors
    /// [`NO_MEMORY`], if it cannot grow. The size is unchanged then.
    pub fn resize(&mut self, bytes: usize) -> Outcome {
        if bytes == self.bytes {
            return Ok(());
        }
        let mut balance = self.account.0.lock().unwrap_or_else(PoisonError::into_inner);
        let total = (balance.held_bytes - self.bytes).checked_add(bytes).ok_or(NO_MEMORY)?;
        let wanted = total.checked_next_multiple_of(STEP_BYTES).ok_or(NO_MEMORY)?;
        if wanted > balance.granted_bytes || wanted + STEP_BYTES < balance.granted_bytes {
            if (balance.resize)(wanted) {
                balance.granted_bytes = wanted;
            } else if wanted > balance.granted_bytes {
                return Err(NO_MEMORY);
            }
        }
        balance.held_bytes = total;
        self.bytes = bytes;
        Ok(())
    }

    /// Adds bytes.
    ///
    /// # Errors
    /// Those of [`resize`](Self::resize).
    pub fn grow(&mut self, bytes: usize) -> Outcome {
        self.resize(self.bytes.saturating_add(bytes))
    }

    /// Returns all bytes above this size to the account.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.resize(bytes.min(self.bytes)).expect("shrinking needs no memory");
    }

    /// Moves up to `bytes` into a reservation of their own.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Held {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Held { account: self.account.clone(), bytes }
    }

    /// Makes room for `more` items in the buffer that this reservation stands for.
    ///
    /// # Errors
    /// Those of [`resize`](Self::resize).
    pub fn reserve_in<T>(&mut self, buffer: &mut Vec<T>, more: usize) -> Outcome {
        /// A buffer up to this size is covered by the charge for each call.
        const SMALL_BYTES: usize = 1 << 10;
        let needed = buffer.len().saturating_add(more);
        if needed <= buffer.capacity() || needed <= SMALL_BYTES / size_of::<T>() {
            return Ok(());
        }
        let capacity = tight_capacity(buffer, needed);
        self.resize(capacity.saturating_mul(size_of::<T>()))?;
        buffer.reserve_exact(capacity - buffer.len());
        Ok(())
    }
}

/// The capacity to which a full buffer grows. Doubling it would halve the size of a request on a full server.
pub(super) fn tight_capacity<T>(buffer: &[T], needed: usize) -> usize {
    needed.max(buffer.len() + buffer.len() / 8)
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
