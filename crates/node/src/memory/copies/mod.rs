//! Keeps the memory that all copies of a server retain below [`MemoryUse::Copies`](crate::MemoryUse::Copies).
//!
//! The keyspace counts what each copy retains. As the sum grows, snapshots stop pausing, slow receivers get their bytes through a
//! spill file, and finally writes wait. `docs/internals/snapshots.md` has the thresholds.
//!
//! Contract: a write waits only for copies that go on without it. A stream is fed by the waiting write and never waits for its
//! receiver then, a long read has all its data, and a script is stopped. Only the task that applies entries or runs trials waits, so
//! heartbeats, votes and replication continue. A simulation runs each copy to its end at once, and never waits.

mod ledger;
mod replica;
mod spill;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use ledger::{CopyKind, CopyLedger};
pub(crate) use replica::{CopyLease, FrozenState, ReplicaCopies};
pub(crate) use spill::SpillDirectory;
pub use stream::CopyStream;
