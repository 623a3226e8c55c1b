//! The memory of one process beside its data. Every consumer holds a [`Reservation`] in the [`MemoryPool`].

mod copy;
mod measured;
mod pool;

pub use copy::{block_in_place, copying};
pub use measured::MeasuredMemory;
pub use pool::{MemoryPool, MemoryUse, PoolLimits, Reservation};
