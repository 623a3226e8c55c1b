//! What a server has measured of its own process.

/// A measurement of a server's process, in accounted bytes. A cache evicts keys to stay within it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MeasuredMemory {
    /// The data of all replicas at that time.
    pub data: u64,
    /// How much data the process could hold.
    pub capacity: u64,
}

impl MeasuredMemory {
    /// The capacity for replicas that take `all` bytes by now. A server that is loading a snapshot has allocated data
    /// that it does not count yet, so data that is missing from the measurement never causes evictions.
    pub fn capacity_for(self, all: u64) -> u64 {
        self.capacity.saturating_add(all.saturating_sub(self.data))
    }
}
