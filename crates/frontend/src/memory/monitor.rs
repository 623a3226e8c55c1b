//! Measures the process several times a second, applies the guard's verdict, and logs rejections.

use super::guard::{Measurement, MemoryGuard};
use kvorum_cluster::ShardId;
use kvorum_config::{KernelMemory, MemoryBudget, ServerMemory};
use kvorum_connection::limits::memory::process::allocated_bytes;
use kvorum_connection::limits::memory::rejections::{OOM_WINDOW, OomCause, OomRejections};
use kvorum_connection::limits::memory::report::MemoryReport;
use kvorum_memory::{MemoryUse, Reservation};
use kvorum_node::Node;
use std::collections::BTreeMap;
use tokio::time::Instant;
use tracing::{info, warn};

/// Keeps one server within its memory.
pub(crate) struct MemoryMonitor {
    node: Node,
    kernel: KernelMemory,
    guard: MemoryGuard,
    budget: Option<MemoryBudget>,
    log: Reservation,
    /// Client memory that has no reservation of its own: small buffers, watched keys and subscriptions.
    small_buffers: Reservation,
    /// When rejections were last logged, and their number until then.
    logged: BTreeMap<(ShardId, OomCause), (Instant, u64)>,
    shortage_logged: Option<Instant>,
}

impl MemoryMonitor {
    pub(crate) fn new(node: &Node) -> MemoryMonitor {
        MemoryMonitor {
            node: node.clone(),
            kernel: KernelMemory::default(),
            guard: MemoryGuard::default(),
            budget: None,
            log: node.memory_pool().reservation(MemoryUse::Log),
            small_buffers: node.memory_pool().reservation(MemoryUse::Clients),
            logged: BTreeMap::new(),
            shortage_logged: None,
        }
    }

    /// Sets the limits of the node and its pool. Clients hold `unreserved_bytes` outside the pool.
    pub(crate) fn measure(&mut self, setting: ServerMemory, unreserved_bytes: u64) -> MemoryReport {
        self.kernel.refresh();
        let budget = setting.budget();
        let node = &self.node;
        let data_limit = Some(budget.data).filter(|limit| *limit < u64::MAX).unwrap_or(0);
        if self.budget.replace(budget) != Some(budget) {
            info!(memory = budget.memory, data_limit, "memory budget");
        }
        let pool = node.memory_pool();
        self.log.set(node.log_memory_bytes());
        self.small_buffers.set(unreserved_bytes);
        let [copies, clients, tracking, scripts, migration, log, sessions, archive, scratch] =
            MemoryUse::ALL.map(|purpose| pool.used(purpose));
        let now = Measurement {
            data: node.shards_here().iter().map(|shard| shard.used_bytes() + shard.staged_bytes()).sum(),
            allocated: allocated_bytes(),
            copies,
            shared: clients + tracking + scripts + migration + sessions + archive + scratch,
            resident: self.kernel.resident,
            spare: self.kernel.spare,
        };
        let verdict = self.guard.judge(budget, now);
        if verdict.is_short && self.shortage_logged.is_none_or(|at| at.elapsed() >= OOM_WINDOW) {
            self.shortage_logged = Some(Instant::now());
            warn!(
                now.data,
                now.allocated,
                now.spare,
                "the server is almost out of memory: add memory or stop other processes"
            );
        }
        pool.set_limits(verdict.pool);
        node.set_memory_short(verdict.is_short);
        node.set_data_memory(budget.data);
        node.set_measured_memory(verdict.cache);
        MemoryReport {
            data_limit,
            limited_by_setting: budget.is_below_kernel_limit(),
            shared_limit: verdict.pool.shared,
            data: now.data,
            copies,
            clients,
            tracking,
            scripts,
            migration,
            log,
            sessions,
            archive,
            scratch,
            other: now.allocated.saturating_sub(now.data + copies + now.shared + log),
            overhead: now.resident.saturating_sub(now.allocated),
        }
    }

    /// Logs the new rejections of a port, at most once in ten seconds for each cause.
    pub(crate) fn log_rejections(&mut self, shard: ShardId, rejections: &OomRejections) {
        for cause in OomCause::ALL {
            let total = rejections.count(cause);
            let last = self.logged.get(&(shard, cause));
            let before = last.map_or(0, |(_, count)| *count);
            if total == 0 || total == before || last.is_some_and(|(at, _)| at.elapsed() < OOM_WINDOW) {
                continue;
            }
            self.logged.insert((shard, cause), (Instant::now(), total));
            let data = self.node.shard(shard).map(|shard| shard.occupancy()).unwrap_or_default();
            warn!(
                shard = shard.0,
                cause = cause.name(),
                // A port that was reopened counts from zero.
                commands = total.checked_sub(before).unwrap_or(total),
                used = data.bytes,
                limit = data.limit,
                limited_by = match cause {
                    OomCause::Quota => "database-maxmemory",
                    _ if data.limited_by_maxmemory => "maxmemory",
                    _ => "server-memory",
                },
                remedy = cause.remedy(),
                "commands rejected with OOM; `kvorum cluster status` shows which limit to raise"
            );
        }
    }
}
