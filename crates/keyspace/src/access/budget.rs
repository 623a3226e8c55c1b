//! How much memory the commands of an entry may take.
//!
//! Contract: all sizes are accounted bytes, which are equal on all replicas. A command asks before it allocates, and one that is refused has
//! changed nothing.

use crate::{Args, Command, Error, Feature, FeatureLevel, Flags, Keyspace, Outcome, scratch};

/// The leader's limits for the data of a shard, in accounted bytes; `u64::MAX` stands for none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    /// The setting `maxmemory`. Above it, commands that may grow the data are refused.
    pub max_memory: u64,
    /// What `server-memory` leaves beside the other shards. It counts in the same way.
    pub ceiling: u64,
    /// The size up to which a command may add much more than it has brought. The shards of a server divide their free memory for this, because
    /// such commands fill it before one shard hears of another.
    pub room: u64,
}

impl Budget {
    /// No limits.
    pub const NONE: Budget = Budget { max_memory: u64::MAX, ceiling: u64::MAX, room: u64::MAX };
}

impl Default for Budget {
    fn default() -> Budget {
        Budget::NONE
    }
}

/// Growth up to this size needs no [room](Budget::room).
pub(crate) const SMALL_BYTES: usize = 4 << 10;

/// Memory that any command may use while it runs.
pub(crate) const SCRATCH_BYTES: u64 = 16 << 20;

/// The size limit of a result that a module command computes.
pub const MAX_REPLY_BYTES: u64 = 256 << 20;

/// Beyond the ceiling, this part of it is for small changes within transactions and scripts.
const GROWTH_PART: u64 = 64;
/// The same for scratch memory.
const SCRATCH_PART: u64 = 32;
/// Both of them without [`Feature::AllocatedSizes`].
const NOMINAL_PART: u64 = 8;

/// About the bytes that a stored argument takes beside its content.
const ARGUMENT_BYTES: usize = 16;

/// Commands that can grow the data, but run when memory is full, as in Redis.
const GROWING_ANYWAY: &str = "expire pexpire expireat pexpireat getex hexpire hpexpire hexpireat hpexpireat hgetex \
    rename renamenx move smove xclaim xautoclaim xreadgroup";

impl Error {
    /// The data take more than `maxmemory`.
    pub const OVER_MAX_MEMORY: Error = Error::new("OOM command not allowed when used memory > 'maxmemory'.");
    /// The data would take more than `server-memory` allows.
    pub const OVER_SERVER_MEMORY: Error =
        Error::new("OOM command not allowed when used memory would be > 'server-memory'.");
    /// The reply would exceed its size limit.
    pub(crate) const REPLY_TOO_LARGE: Error =
        Error::new("ERR the reply exceeds 256 MiB or a quarter of the free memory");
}

/// The accounted bytes by which a command may grow the data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryAllowance(usize);

impl MemoryAllowance {
    pub(crate) fn bytes(self) -> usize {
        self.0
    }

    pub(crate) fn admit(self, bytes: usize) -> Outcome {
        if bytes <= self.0 { Ok(()) } else { Err(Error::OVER_SERVER_MEMORY) }
    }
}

/// Reserves temporary memory that a command has already checked against its allowance.
#[inline]
pub(crate) fn reserve(bytes: usize) -> Outcome {
    if scratch::reserve(bytes) { Ok(()) } else { Err(Error::OVER_SERVER_MEMORY) }
}

impl Keyspace {
    /// Sets the budget of the commands from now on.
    pub fn set_budget(&mut self, budget: Budget) {
        self.budget = budget;
    }

    /// The budget of the commands.
    pub fn budget(&self) -> Budget {
        self.budget
    }

    /// The error for commands that may grow the data, if the data have reached a limit.
    #[inline]
    pub fn out_of_memory(&self) -> Option<Error> {
        match self.used_memory() {
            used if used > self.budget.max_memory => Some(Error::OVER_MAX_MEMORY),
            used if used > self.budget.ceiling => Some(Error::OVER_SERVER_MEMORY),
            _ => None,
        }
    }

    /// Checks that the data may grow by this many bytes.
    pub(crate) fn admit_growth(&self, bytes: usize) -> Outcome {
        self.admit_up_to(if bytes <= SMALL_BYTES { self.hard_limit() } else { self.budget.room }, bytes)
    }

    /// The most that [`admit_growth`](Self::admit_growth) permits.
    pub(crate) fn growth_bytes(&self) -> usize {
        let free = |most: u64| usize::try_from(most.saturating_sub(self.used_memory())).unwrap_or(usize::MAX);
        free(self.budget.room).max(free(self.hard_limit()).min(SMALL_BYTES))
    }

    /// The growth that [`admit_value`](Self::admit_value) permits, for a command that cannot borrow the keyspace while it decides.
    #[inline]
    pub(crate) fn allowance(&self) -> MemoryAllowance {
        let free = self.budget.room.saturating_sub(self.used_memory());
        MemoryAllowance(usize::try_from(free).unwrap_or(usize::MAX).max(SMALL_BYTES))
    }

    /// The size limit of a computed result. Its encoded reply needs memory, too.
    pub(crate) fn reply_bytes(&self) -> usize {
        (self.scratch_bytes() / 4).min(MAX_REPLY_BYTES) as usize
    }

    /// Checks a command of a transaction or a script, which was admitted as a whole when the data took `start` bytes.
    pub(crate) fn admit_part(&self, command: &Command, args: Args<'_>, start: u64) -> Outcome {
        let grows = command.flags.has(Flags::DENYOOM);
        if !self.rules.level.supports(Feature::AllocatedSizes) {
            return if grows { self.admit_growth(0) } else { Ok(()) };
        }
        let has_grown =
            || self.used_memory() > start.max(self.budget.ceiling).saturating_add(self.margin(GROWTH_PART));
        if grows || has_grown() && GROWING_ANYWAY.split(' ').any(|name| name == command.name) {
            let bytes = args.iter().map(|arg| arg.len() + ARGUMENT_BYTES).sum();
            return self.admit_up_to(self.hard_limit(), if bytes > SMALL_BYTES { bytes } else { 0 });
        }
        Ok(())
    }

    /// The allocated bytes that the data and the journal may take together in a trial that begins now. Only the leader checks this, so it
    /// holds at every level.
    pub(crate) fn trial_limit(&self) -> u64 {
        let free = self.budget.ceiling.saturating_sub(self.used_memory());
        (self.allocated_memory() + self.least_scratch_bytes()).saturating_add(free)
    }

    /// Frees removed values now if their memory is needed. Otherwise one entry could replace a large value again and again, and hold all
    /// versions until it ends.
    pub(crate) fn limit_garbage(&mut self) {
        let garbage = self.garbage_bytes();
        if garbage > self.margin(GROWTH_PART) && self.used_memory() + garbage > self.budget.room {
            drop(self.take_garbage());
        }
    }

    /// Frees removed values before a long command, whose allowance counts their memory as free.
    pub(crate) fn free_garbage_for(&mut self, command: &Command, is_long: impl FnOnce(&Keyspace) -> bool) {
        if command.flags.has(Flags::DENYOOM)
            && self.garbage_bytes() > self.margin(GROWTH_PART)
            && is_long(self)
        {
            drop(self.take_garbage());
        }
    }

    fn margin(&self, part: u64) -> u64 {
        self.budget.ceiling
            / if self.rules.level.supports(Feature::AllocatedSizes) { part } else { NOMINAL_PART }
    }

    fn hard_limit(&self) -> u64 {
        self.budget.ceiling.saturating_add(self.margin(GROWTH_PART))
    }

    fn least_scratch_bytes(&self) -> u64 {
        self.margin(SCRATCH_PART).max(SCRATCH_BYTES)
    }

    fn admit_up_to(&self, most: u64, bytes: usize) -> Outcome {
        let fits = self.used_memory().saturating_add(bytes as u64) <= most;
        if fits { Ok(()) } else { Err(Error::OVER_SERVER_MEMORY) }
    }

    /// Bytes that a command may use while it runs.
    pub(crate) fn scratch_bytes(&self) -> u64 {
        self.budget.room.saturating_sub(self.used_memory()).max(self.least_scratch_bytes())
    }

    /// [`scratch_bytes`](Self::scratch_bytes) for DUMP, geo searches and distinct random elements, which have no limit in
    /// logs of lower levels.
    pub(crate) fn result_bytes(&self) -> usize {
        if self.rules.level.supports(Feature::AllocatedSizes) {
            usize::try_from(self.scratch_bytes()).unwrap_or(usize::MAX)
        } else {
            usize::MAX
        }
    }

    /// Checks that a command may hold `count` items of `bytes` each while it runs.
    #[inline]
    pub(crate) fn admit_scratch(&self, count: usize, bytes: usize) -> Outcome {
        let bytes = count.saturating_mul(bytes) as u64;
        let fits = bytes <= SCRATCH_BYTES || bytes <= self.scratch_bytes();
        if fits { self.hold(bytes as usize) } else { Err(Error::OVER_SERVER_MEMORY) }
    }

    /// Reserves the peak of a command: all the scratch space and results that it is about to hold at once.
    ///
    /// Logs below [`Feature::PeakMemory`] may have commands whose peak exceeds their allowance, and those must still run.
    #[inline]
    pub(crate) fn hold(&self, bytes: usize) -> Outcome {
        if bytes <= scratch::UNRESERVED_BYTES { Ok(()) } else { self.hold_large(bytes) }
    }

    #[cold]
    fn hold_large(&self, bytes: usize) -> Outcome {
        let is_rejected = bytes as u64 > self.scratch_bytes()
            && (self.rules.level.supports(Feature::PeakMemory) || scratch::reject());
        if is_rejected { Err(Error::OVER_SERVER_MEMORY) } else { reserve(bytes) }
    }

    /// Like [`hold`](Self::hold), for memory that only makes a command faster.
    pub(crate) fn can_spare(&self, bytes: usize) -> bool {
        bytes as u64 <= self.scratch_bytes() && scratch::reserve(bytes)
    }

    /// Checks that a value of `new` bytes may be built beside one of `old` bytes, and take its place.
    #[inline]
    pub(crate) fn admit_value(&self, old: usize, new: usize) -> Outcome {
        if new <= SMALL_BYTES {
            return Ok(());
        }
        self.admit_scratch(1, new)?;
        if new > old { self.admit_growth(new - old) } else { Ok(()) }
    }

    /// Checks that a string of `len` bytes may be extended to `end` bytes.
    #[inline]
    pub(crate) fn admit_extension(&self, len: usize, end: usize) -> Outcome {
        if end > len { self.admit_value(len, end) } else { Ok(()) }
    }
}
