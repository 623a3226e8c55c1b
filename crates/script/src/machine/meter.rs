//! The budget of a call: work and memory, both counted and never measured, so that every replica stops a script at the same place.
//! A [`Watchdog`] may end the call earlier.

use crate::host::{Demand, Watchdog};
use crate::machine::powers::Powers;
use std::cell::Cell;
use std::rc::Rc;

/// The reason why an operation did not finish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// An error of Lua. Its value is in [`Machine::error`](crate::machine::Machine::error), and `pcall` catches it.
    Error,
    /// The script has used up its work. Nothing catches this.
    Work,
    /// The script has used up its memory. Nothing catches this.
    Memory,
    /// A client has killed the script. Nothing catches this.
    Killed,
    /// The host has stopped the script. Nothing catches this.
    Stopped,
    /// A coroutine yields; its values are on the stack.
    Yield,
}

/// A script that has done more work than this is long. It takes some milliseconds.
const LONG_WORK: i64 = 500_000;

/// The most work by which a prepaid loop exceeds the budget.
const LONG_LOOP_STEPS: usize = 10_000;

/// With a watchdog, the collector runs when the used memory has doubled, and has grown by at least this much.
const GARBAGE_BYTES: i64 = 32 << 20;

/// The watchdog is asked before an allocation of this size.
const LARGE_BYTES: usize = 1 << 20;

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
    watchdog: Option<Rc<dyn Watchdog>>,
    /// The watchdog is asked when less work than this is left; 0 without one.
    watch_below: Cell<i64>,
    /// Whether the watchdog denied the used memory when it was last asked.
    was_denied: Cell<bool>,
    budget: i64,
    limit: i64,
    /// Native under a watchdog.
    pub(crate) powers: Powers,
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
            watchdog: None,
            watch_below: Cell::new(0),
            was_denied: Cell::new(false),
            budget,
            limit,
            powers: Powers::default(),
            #[cfg(test)]
            always_collects: Cell::new(false),
        }
    }

    /// The same budget, under a watchdog if there is one.
    pub(crate) fn watched(mut self, watchdog: Option<Rc<dyn Watchdog>>) -> Meter {
        if watchdog.is_some() {
            self.watchdog = watchdog;
            self.powers.are_native = true;
            self.watch_below.set(self.attend_below.get());
            self.collected();
        }
        self
    }

    /// Whether the script runs once, and not on every replica.
    pub(crate) fn is_watched(&self) -> bool {
        self.watchdog.is_some()
    }

    /// Fails when no work is left, or the watchdog ends the script.
    #[cold]
    pub(super) fn watch(&self) -> Result<(), Fault> {
        match self.watchdog.as_ref().map(|watchdog| watchdog.demand(LONG_WORK.unsigned_abs())) {
            Some(Demand::Stop) => Err(Fault::Stopped),
            Some(Demand::Die) => Err(Fault::Killed),
            _ if self.work.get() < 0 => Err(Fault::Work),
            _ => {
                self.watch_below.set((self.work.get() - LONG_WORK).max(0));
                self.report_memory()
            }
        }
    }

    /// Fails when the watchdog denies the used memory twice in a row. In between, the collector gets a chance.
    fn report_memory(&self) -> Result<(), Fault> {
        let is_denied = !self.is_granted(0);
        if self.was_denied.replace(is_denied) && is_denied {
            return Err(Fault::Memory);
        }
        if is_denied {
            self.demand_collection();
        }
        Ok(())
    }

    #[cold]
    fn is_granted(&self, more: usize) -> bool {
        let bytes = self.memory_used().saturating_add(more as u64);
        self.watchdog.as_ref().is_none_or(|watchdog| watchdog.grants_memory(bytes))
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
        if self.work.get() < self.watch_below.get() { self.watch() } else { Ok(()) }
    }

    /// Pays in advance for a loop whose length a script chooses freely. A long one that does not fit is not counted, because it never runs.
    pub(crate) fn prepay(&self, steps: usize) -> Result<(), Fault> {
        if steps > LONG_LOOP_STEPS && steps as i64 > self.work.get() {
            Err(Fault::Work)
        } else {
            self.pay(steps)
        }
    }

    /// Lets the watchdog end a [prepaid](Self::prepay) loop, which spends no work that would wake it.
    #[inline]
    pub(crate) fn count_down(&self, steps_left: usize) -> Result<(), Fault> {
        if steps_left as i64 % LONG_WORK == 0 && self.is_watched() { self.watch() } else { Ok(()) }
    }

    /// Subtracts memory without a check. The work of filling it is included.
    #[inline]
    pub(crate) fn take(&self, bytes: usize) {
        self.memory.set(self.memory.get() - bytes as i64);
        self.spend(bytes / 8);
    }

    /// Subtracts memory that is filled already.
    pub(crate) fn hold(&self, bytes: usize) {
        self.memory.set(self.memory.get() - bytes as i64);
    }

    /// Fails when this much memory is not left, or the work of filling it. Comes before a large allocation.
    #[inline]
    pub(crate) fn afford(&self, bytes: usize) -> Result<(), Fault> {
        if bytes as i64 > self.memory.get() || bytes >= LARGE_BYTES && !self.is_granted(bytes) {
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
    fn is_long(&self) -> bool {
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
        self.pay(0)?;
        if self.memory.get() < 0 { Err(Fault::Memory) } else { Ok(()) }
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
        let free = self.memory.get();
        // A large limit must not fill up with garbage.
        let early = self.watchdog.as_ref().map(|_| free - GARBAGE_BYTES.max(self.limit - free));
        self.collect_below.set(early.map_or(free / 2, |early| early.max(free / 2)));
    }

    pub(crate) fn work_used(&self) -> u64 {
        (self.budget - self.work.get()).max(0) as u64
    }

    pub(crate) fn memory_used(&self) -> u64 {
        (self.limit - self.memory.get()).max(0) as u64
    }
}
