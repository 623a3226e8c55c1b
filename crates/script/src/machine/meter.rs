//! The budget of a call: work and memory, both counted and never measured, so that every replica stops a script at the same place.

use std::cell::Cell;

/// The reason why an operation did not finish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// An error of Lua. Its value is in [`Machine::error`](crate::machine::Machine::error), and `pcall` catches it.
    Error,
    /// The script has used up its work. Nothing catches this.
    Work,
    /// The script has used up its memory. Nothing catches this.
    Memory,
    /// A client has killed the script. The text for the client is in [`Machine::error`](crate::machine::Machine::error). Nothing catches this.
    Killed,
    /// The host has stopped the script. Nothing catches this.
    Stopped,
    /// A coroutine yields; its values are on the stack.
    Yield,
}

/// A script that has done more work than this is long. It takes some milliseconds.
const LONG_WORK: i64 = 500_000;

/// Counts work and memory down. Small costs are only subtracted; loops and large allocations also check.
pub(crate) struct Meter {
    work: Cell<i64>,
    memory: Cell<i64>,
    /// The collector runs when less memory than this is left.
    collect_below: Cell<i64>,
    /// A script with less work left than this needs attention: it has worked for some more milliseconds, or must stop.
    attend_below: Cell<i64>,
    /// Whether the script has worked for some milliseconds and [`becomes_long`](Self::becomes_long) has said so.
    was_long: Cell<bool>,
    budget: i64,
    limit: i64,
    /// Whether the collector runs as often as it can, to find values that it forgets.
    #[cfg(test)]
    pub(crate) always_collects: Cell<bool>,
}

impl Meter {
    pub(crate) fn new(work: u64, memory: u64) -> Meter {
        let budget = i64::try_from(work).unwrap_or(i64::MAX / 2).min(i64::MAX / 2);
        let limit = i64::try_from(memory).unwrap_or(i64::MAX / 2).min(i64::MAX / 2);
        Meter {
            work: Cell::new(budget),
            memory: Cell::new(limit),
            collect_below: Cell::new(limit / 2),
            attend_below: Cell::new(budget.saturating_sub(LONG_WORK).max(0)),
            was_long: Cell::new(false),
            budget,
            limit,
            #[cfg(test)]
            always_collects: Cell::new(false),
        }
    }

    /// Subtracts work without a check.
    #[inline]
    pub(crate) fn spend(&self, work: usize) {
        self.work.set(self.work.get() - work as i64);
    }

    /// Subtracts work; fails when none is left.
    #[inline]
    pub(crate) fn pay(&self, work: usize) -> Result<(), Fault> {
        self.spend(work);
        if self.work.get() < 0 { Err(Fault::Work) } else { Ok(()) }
    }

    /// Subtracts memory without a check. The work of filling it is included.
    #[inline]
    pub(crate) fn take(&self, bytes: usize) {
        self.memory.set(self.memory.get() - bytes as i64);
        self.spend(bytes / 8);
    }

    /// Fails when this much memory is not left, or the work of filling it. Comes before a large allocation.
    #[inline]
    pub(crate) fn afford(&self, bytes: usize) -> Result<(), Fault> {
        if bytes as i64 > self.memory.get() {
            return Err(Fault::Memory);
        }
        if (bytes / 8) as i64 > self.work.get() {
            return Err(Fault::Work);
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn release(&self, bytes: usize) {
        self.memory.set(self.memory.get() + bytes as i64);
    }

    /// Whether the script must stop or the collector must run.
    #[inline]
    pub(crate) fn needs_attention(&self) -> bool {
        self.work.get() < self.attend_below.get() || self.memory.get() < self.collect_below.get()
    }

    /// Whether the script has worked for some more milliseconds. It stays true until [`becomes_long`](Self::becomes_long) is called.
    pub(crate) fn is_long(&self) -> bool {
        self.work.get() < self.attend_below.get()
    }

    /// Whether the script has just become long. True only once.
    pub(crate) fn becomes_long(&self) -> bool {
        if !self.is_long() {
            return false;
        }
        self.attend_below.set((self.work.get() - LONG_WORK).max(0));
        !self.was_long.replace(true)
    }

    pub(crate) fn check(&self) -> Result<(), Fault> {
        if self.work.get() < 0 {
            Err(Fault::Work)
        } else if self.memory.get() < 0 {
            Err(Fault::Memory)
        } else {
            Ok(())
        }
    }

    /// Lets the collector run as soon as it can.
    pub(crate) fn demand_collection(&self) {
        self.collect_below.set(i64::MAX);
    }

    pub(crate) fn wants_collection(&self) -> bool {
        self.memory.get() < self.collect_below.get()
    }

    /// After a collection: the next one comes when half of the free memory is used, so its cost stays a part of the cost of allocations.
    pub(crate) fn collected(&self) {
        #[cfg(test)]
        if self.always_collects.get() {
            return;
        }
        self.collect_below.set(self.memory.get() / 2);
    }

    pub(crate) fn work_used(&self) -> u64 {
        (self.budget - self.work.get()).max(0) as u64
    }

    pub(crate) fn memory_used(&self) -> u64 {
        (self.limit - self.memory.get()).max(0) as u64
    }
}
