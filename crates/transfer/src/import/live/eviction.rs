//! Stops the export of a selection before it makes a Redis cache evict other keys.
//!
//! Redis has no `import-mode`, and evicts before it runs a command, so the exporter has to check for room before each batch.
//! Left out: what other clients write meanwhile.

use parking_lot::{Mutex, MutexGuard};

use super::batches::BATCH_BYTES;
use crate::destination::Leader;
use crate::error::{Result, TargetError};
use crate::import::Plan;
use crate::import::footprint::Footprint;
use crate::net::info::Info;

/// Redis holds a value in the query buffer, as an argument, and in an encoding that may be twice as large as Kvorum's.
const COPIES: u64 = 4;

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

    /// Checks that every master has room for a batch. The caller holds the lock until the batch is written.
    pub(super) fn reserve(&self, first_key: &[u8], bytes: u64) -> Result<MutexGuard<'_, Vec<Leader>>> {
        let mut leaders = self.leaders.lock();
        // Deletions need no room.
        for leader in leaders.iter_mut().filter(|_| bytes > 0) {
            leader.run(|connection| {
                let info = Info::read(connection, &["memory"])?;
                let field = |name| info.number::<u64>(name).unwrap_or(0);
                let used = field("used_memory").saturating_sub(field("mem_not_counted_for_evict"));
                if info.limit("maxmemory").is_some_and(|limit| limit.saturating_sub(used) / COPIES < bytes) {
                    let address = connection.address.clone();
                    return Err(TargetError::WouldEvict { address, key: first_key.to_vec() }.into());
                }
                Ok(())
            })?;
        }
        Ok(leaders)
    }
}
