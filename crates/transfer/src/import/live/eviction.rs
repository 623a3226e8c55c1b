//! Stops the export of a selection before it makes a Redis cache evict other keys, and reports the evictions that happen anyway.
//!
//! Redis has no `import-mode`, and evicts before it runs a command, so the exporter has to check for room before each batch.
//! Left out: what other clients write meanwhile.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::batches::BATCH_BYTES;
use super::source::Source;
use crate::destination::{Leader, Target};
use crate::error::{Result, TargetError};
use crate::export::redis;
use crate::format::rdb::Entry;
use crate::import::Plan;
use crate::import::capacity::Capacity;
use crate::import::footprint::Footprint;
use crate::net::connection::Connection;
use crate::net::info::Info;
use crate::net::retry::retrying;
use crate::report::{counted, warn};

/// Redis holds a value in the query buffer, as an argument, and in an encoding that may be twice as large as Kvorum's.
const COPIES: u64 = 4;
/// The most by which the overhead of keys and elements in Redis exceeds its estimate.
const OVERHEAD_FACTOR: u64 = 2;

pub(super) struct EvictionGuard {
    leaders: Mutex<Vec<Leader>>,
}

impl EvictionGuard {
    /// `None` if no key outside the selection is at risk, or the user accepts that.
    pub(super) fn of(plan: &Plan<'_>) -> Option<EvictionGuard> {
        let shares_redis = plan.router.redis_version.is_some() && !plan.router.selection().is_everything();
        let is_needed = shares_redis && plan.capacity.evicts && !plan.args.ignore_memory;
        is_needed.then(|| EvictionGuard { leaders: Mutex::new(plan.target.leaders()) })
    }

    /// Adds the free memory that the largest batch requires.
    pub(super) fn add_headroom(&self, footprint: &mut Footprint) {
        let headroom = COPIES * footprint.total().min(BATCH_BYTES).max(footprint.largest);
        let shards = self.leaders.lock().len();
        for shard in 0..shards {
            footprint.add(shard, headroom);
        }
    }

    /// Begins a batch of this size in Kvorum. The caller holds the reservation until the batch is written.
    pub(super) fn reserve(&self, batch_bytes: u64) -> Reservation<'_> {
        Reservation { leaders: self.leaders.lock(), batch_bytes, spare_bytes: 0 }
    }
}

/// The right to write one batch.
pub(super) struct Reservation<'a> {
    leaders: MutexGuard<'a, Vec<Leader>>,
    batch_bytes: u64,
    /// The least memory that a master has for the overhead of further keys.
    spare_bytes: u64,
}

impl Reservation<'_> {
    /// Checks that every master has room for a key. `settle` must wait for the earlier writes.
    pub(super) fn admit(&mut self, entry: &Entry, settle: impl FnOnce() -> Result<()>) -> Result<()> {
        let overhead = OVERHEAD_FACTOR * redis::extra_bytes(entry)?;
        if self.spare_bytes < overhead {
            settle()?;
            self.spare_bytes = u64::MAX;
            for leader in self.leaders.iter_mut() {
                let spare = leader.run(|connection| {
                    let spare = free_bytes(connection)?.saturating_sub(COPIES * self.batch_bytes);
                    if spare < overhead {
                        let address = connection.address.clone();
                        return Err(TargetError::WouldEvict { address, key: entry.key.clone() }.into());
                    }
                    Ok(spare)
                })?;
                self.spare_bytes = self.spare_bytes.min(spare);
            }
        }
        self.spare_bytes -= overhead;
        Ok(())
    }
}

fn free_bytes(connection: &mut Connection) -> Result<u64> {
    let info = Info::read(connection, &["memory"])?;
    let field = |name| info.number::<u64>(name).unwrap_or(0);
    let used = field("used_memory").saturating_sub(field("mem_not_counted_for_evict"));
    Ok(info.limit("maxmemory").map_or(u64::MAX, |limit| limit.saturating_sub(used)))
}

/// The eviction counters at the start of a transfer. A comparison cannot see keys that the source has evicted, nor those outside the selection.
pub(super) struct EvictionWatch {
    source: Arc<Source>,
    target: Arc<Target>,
    source_evictions: u64,
    /// `None` if the comparison covers the whole target, or nothing is written.
    target_evictions: Option<u64>,
}

impl EvictionWatch {
    pub(super) fn start(source: &Arc<Source>, plan: &Plan<'_>) -> Result<EvictionWatch> {
        let shares_target = !plan.router.selection().is_everything() && !plan.args.dry_run;
        Ok(EvictionWatch {
            source: Arc::clone(source),
            target: Arc::clone(&plan.target),
            source_evictions: retrying(|| evictions_of(source))?,
            target_evictions: shares_target.then_some(plan.capacity.evicted_keys),
        })
    }

    /// Warns of the evictions since the start.
    pub(super) fn report(&self) {
        let report = |side: &str, before: u64, now: Result<u64>, consequence: &str| match now {
            Ok(now) if now <= before => {}
            Ok(now) => warn(format_args!(
                "the {side} has evicted {} meanwhile, {consequence}",
                counted(now - before, "key")
            )),
            Err(error) => warn(format_args!("cannot check whether the {side} has evicted keys: {error}")),
        };
        let now = evictions_of(&self.source);
        report("source", self.source_evictions, now, "possibly to make room for this command's reads");
        if let Some(before) = self.target_evictions {
            let now = Capacity::of_leaders(&self.target).map(|now| now.evicted_keys);
            report("target", before, now, "possibly outside the selection");
        }
    }
}

fn evictions_of(source: &Source) -> Result<u64> {
    (0..source.masters())
        .map(|master| Ok(source.info(master)?.text("evicted_keys").parse::<u64>().unwrap_or(0)))
        .sum()
}
