//! Where the memory of a server goes, for INFO, MEMORY STATS, the metrics and the console.

use super::rejections::{OomCause, OomRejections};
use kvorum_node::{MemoryUse, Metrics, Shard};
use serde::{Deserialize, Serialize};

/// The last measurement of a server, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemoryReport {
    /// The limit for the data of all replicas; 0 for none.
    pub(crate) data_limit: u64,
    /// Whether `server-memory` sets that limit, and not the size of the container or machine.
    pub(crate) limited_by_setting: bool,
    /// The limit that clients, tracking, scripts and migrations share now.
    pub(crate) shared_limit: u64,
    pub(crate) data: u64,
    pub(crate) copies: u64,
    pub(crate) clients: u64,
    pub(crate) tracking: u64,
    pub(crate) scripts: u64,
    pub(crate) migration: u64,
    pub(crate) log: u64,
    /// All other allocations.
    pub(crate) other: u64,
    /// Resident memory that is not allocated: free blocks, stacks and the binary.
    pub(crate) overhead: u64,
}

impl MemoryReport {
    fn uses(&self) -> [(&'static str, u64); 9] {
        [
            ("data", self.data),
            (MemoryUse::Copies.name(), self.copies),
            (MemoryUse::Clients.name(), self.clients),
            (MemoryUse::Tracking.name(), self.tracking),
            (MemoryUse::Scripts.name(), self.scripts),
            (MemoryUse::Migration.name(), self.migration),
            (MemoryUse::Log.name(), self.log),
            ("other", self.other),
            ("overhead", self.overhead),
        ]
    }

    /// The limits and the uses, by name.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&'static str, u64)> {
        [("data_limit", self.data_limit), ("shared_limit", self.shared_limit)].into_iter().chain(self.uses())
    }

    pub(crate) fn metrics(&self, out: &mut dyn Metrics) {
        for (name, bytes) in self.uses() {
            out.gauge(
                "kvorum_server_memory_bytes",
                "Memory of the server, by use.",
                &[("use", name)],
                bytes as f64,
            );
        }
        for (name, bytes) in [("data", self.data_limit), ("shared", self.shared_limit)] {
            out.gauge(
                "kvorum_server_memory_limit_bytes",
                "Limit for the data of all replicas, and the one that clients, tracking, scripts and migrations share; 0 for none.",
                &[("use", name)],
                bytes as f64,
            );
        }
    }
}

/// The metrics about the rejections of one port.
pub(crate) fn rejection_metrics(
    id: &str,
    shard: Option<Shard>,
    rejections: &OomRejections,
    out: &mut dyn Metrics,
) {
    for cause in OomCause::ALL {
        out.counter(
            "kvorum_memory_rejections_total",
            "Commands rejected for lack of memory.",
            &[("shard", id), ("cause", cause.name())],
            rejections.count(cause) as f64,
        );
    }
    let is_full = shard.is_some_and(|shard| shard.serves_for_sure() && shard.occupancy().is_full)
        || OomCause::ALL.into_iter().any(|cause| rejections.is_recent(cause));
    out.gauge(
        "kvorum_memory_full",
        "1 while the replica leads a shard that is out of memory, and for 10 s after it rejected a command for lack of memory.",
        &[("shard", id)],
        f64::from(u8::from(is_full)),
    );
}
