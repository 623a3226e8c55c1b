//! Where the memory of a server goes, for INFO, MEMORY STATS, the metrics and the console.

use kvorum_memory::MemoryUse;
use serde::{Deserialize, Serialize};

/// The last measurement of a server, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryReport {
    /// The limit for the data of all replicas; 0 for none.
    pub data_limit: u64,
    /// Whether `server-memory` sets that limit, and not the size of the container or machine.
    pub limited_by_setting: bool,
    /// The limit that clients, tracking, scripts, migrations and sessions share now.
    pub shared_limit: u64,
    /// The data of all replicas.
    pub data: u64,
    /// Old versions of data that snapshots and long reads retain.
    pub copies: u64,
    /// Client buffers.
    pub clients: u64,
    /// The tables of client-side caching.
    pub tracking: u64,
    /// Running and compiled scripts.
    pub scripts: u64,
    /// Slot migrations.
    pub migration: u64,
    /// The in-memory part of the log.
    pub log: u64,
    /// The sessions of endpoints, and their cached replies.
    pub sessions: u64,
    /// Log segments on their way to the archive.
    pub archive: u64,
    /// The temporary memory of running commands.
    pub scratch: u64,
    /// All other allocations.
    pub other: u64,
    /// Resident memory that is not allocated: free blocks, stacks and the binary.
    pub overhead: u64,
}

impl MemoryReport {
    /// The bytes of each use, by name.
    pub fn uses(&self) -> [(&'static str, u64); 12] {
        [
            ("data", self.data),
            (MemoryUse::Copies.name(), self.copies),
            (MemoryUse::Clients.name(), self.clients),
            (MemoryUse::Tracking.name(), self.tracking),
            (MemoryUse::Scripts.name(), self.scripts),
            (MemoryUse::Migration.name(), self.migration),
            (MemoryUse::Log.name(), self.log),
            (MemoryUse::Sessions.name(), self.sessions),
            (MemoryUse::Archive.name(), self.archive),
            (MemoryUse::Scratch.name(), self.scratch),
            ("other", self.other),
            ("overhead", self.overhead),
        ]
    }

    /// The limits and the uses, by name.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, u64)> {
        [("data_limit", self.data_limit), ("shared_limit", self.shared_limit)].into_iter().chain(self.uses())
    }
}
