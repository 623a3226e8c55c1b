//! How much memory the commands of an entry may take.
//!
//! Contract: all sizes are accounted bytes, which are equal on all replicas. A command asks before it allocates, and one that is refused has
//! changed nothing.

use crate::{Error, Keyspace, Outcome};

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
const SMALL_BYTES: usize = 4 << 10;

/// Memory that any command may use while it runs.
const SCRATCH_BYTES: u64 = 16 << 20;

/// Beyond the ceiling, this part of it is for scratch memory, and for small changes within transactions and scripts.
const MARGIN: u64 = 8;

impl Error {
    /// The data take more than `maxmemory`.
    pub const OVER_MAX_MEMORY: Error = Error::new("OOM command not allowed when used memory > 'maxmemory'.");
    /// The data would take more than `server-memory` allows.
    pub const OVER_SERVER_MEMORY: Error =
        Error::new("OOM command not allowed when used memory would be > 'server-memory'.");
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
        let Budget { ceiling, room, .. } = self.budget;
        let most = if bytes <= SMALL_BYTES { ceiling.saturating_add(ceiling / MARGIN) } else { room };
        let fits = self.used_memory().saturating_add(bytes as u64) <= most;
        if fits { Ok(()) } else { Err(Error::OVER_SERVER_MEMORY) }
    }

    /// Bytes that a command may use while it runs.
    pub(crate) fn scratch_bytes(&self) -> u64 {
        let Budget { ceiling, room, .. } = self.budget;
        room.saturating_sub(self.used_memory()).max(ceiling / MARGIN).max(SCRATCH_BYTES)
    }

    /// Checks that a command may hold `count` items of `bytes` each while it runs.
    #[inline]
    pub(crate) fn admit_scratch(&self, count: usize, bytes: usize) -> Outcome {
        let bytes = count.saturating_mul(bytes) as u64;
        let fits = bytes <= SCRATCH_BYTES || bytes <= self.scratch_bytes();
        if fits { Ok(()) } else { Err(Error::OVER_SERVER_MEMORY) }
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
