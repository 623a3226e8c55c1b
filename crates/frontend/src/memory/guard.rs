//! Decides what gives way when the process has less memory than its budget assumes. Pure.
//!
//! In order: the shared pool shrinks, frozen copies get less, a cache evicts, and only then writes are rejected.
//! The last two depend on allocated bytes, so the allocator's free blocks never cause them.

use kvorum_config::{MIB, MemoryBudget, less_margin};
use kvorum_memory::{MeasuredMemory, PoolLimits};

/// Resident pages of the binary, which the kernel also counts as reclaimable.
const BINARY_BYTES: u64 = 16 * MIB;

/// The process at one moment, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    /// Accounted size of all replicas.
    pub(crate) data: u64,
    /// All allocations.
    pub(crate) allocated: u64,
    pub(crate) copies: u64,
    /// Reservations of the shared uses.
    pub(crate) shared: u64,
    pub(crate) resident: u64,
    /// What the kernel could still give the process. Other processes and socket buffers lower it.
    pub(crate) spare: u64,
}

/// The consequences of a measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verdict {
    pub(crate) pool: PoolLimits,
    pub(crate) cache: MeasuredMemory,
    /// Whether the data must not grow.
    pub(crate) is_short: bool,
}

/// The state between measurements.
#[derive(Default)]
pub(crate) struct MemoryGuard {
    /// While a cache has to shrink: the size of the data when that began, and the lowest capacity since.
    shrinking: Option<MeasuredMemory>,
}

impl MemoryGuard {
    pub(crate) fn judge(&mut self, budget: MemoryBudget, now: Measurement) -> Verdict {
        let reachable = now.resident.saturating_add(now.spare).saturating_sub(BINARY_BYTES);
        let most = less_margin(budget.fatal).min(reachable);
        // Memory that no consumer gives back on request.
        let fixed = now.allocated.saturating_sub(now.copies + now.shared).max(now.data);
        // For the smallest limits of the pool, and for the writes until the leader knows of a shortage.
        let reserve = (most / 18).max((budget.fatal / 8).min(64 * MIB));
        let short_above = most.saturating_sub(reserve);

        let usual = budget.pool(now.data);
        let free_blocks = most / 32;
        let left = (most - free_blocks).saturating_sub(fixed);
        let copies = left.clamp(usual.copies / 4, usual.copies);
        let guaranteed = budget.guaranteed_shared();
        // Large buffers do not fit into the allocator's free blocks.
        let unfragmented = now.shared.saturating_add(now.spare).saturating_sub(reserve).max(guaranteed);
        let shared = usual.shared.min(unfragmented).min(left.saturating_sub(copies).max(guaranteed / 2));

        let is_short = fixed > short_above;
        // Evicting a key that a frozen copy retains frees nothing.
        let evicts_again = is_short && now.copies == 0;
        let capacity = self.capacity(now.data, fixed, short_above.saturating_sub(reserve / 4), evicts_again);
        let data = usual.data.min(now.data.saturating_add(left.saturating_sub(copies)));
        Verdict {
            pool: PoolLimits { data, copies, shared, ..usual },
            cache: MeasuredMemory { data: now.data, capacity },
            is_short,
        }
    }

    /// The size of the data at which `fixed` would be `target`. The data may not be the cause of an excess, so a cache
    /// pays for it only once, unless `evicts_again`, and never with more than half of its data.
    fn capacity(&mut self, data: u64, fixed: u64, target: u64, evicts_again: bool) -> u64 {
        if let Some(free) = target.checked_sub(fixed) {
            self.shrinking = None;
            return data + free;
        }
        // A loaded snapshot or a migration makes the first size meaningless.
        self.shrinking.take_if(|first| data > first.data + first.data / 8);
        let first = self.shrinking.get_or_insert(MeasuredMemory { data, capacity: data });
        let base = if evicts_again { data } else { first.data };
        let fitting = (u128::from(base) * u128::from(target) / u128::from(fixed)) as u64;
        first.capacity = first.capacity.min(fitting).max(first.data / 2);
        first.capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_config::KernelLimits;

    /// A process that is alone in a container of 512 MiB.
    fn process(data: u64, allocated: u64, resident: u64) -> Measurement {
        let [data, allocated, resident, spare] =
            [data, allocated, resident, 512 - resident].map(|mib| mib * MIB);
        Measurement { data, allocated, copies: 0, shared: 0, resident, spare }
    }

    fn budget() -> MemoryBudget {
        MemoryBudget::new(None, KernelLimits { machine: 1 << 40, cgroup: 512 * MIB, address_space: u64::MAX })
    }

    fn judge(now: Measurement) -> Verdict {
        MemoryGuard::default().judge(budget(), now)
    }

    #[test]
    fn free_blocks_copies_and_buffers_cost_no_data() {
        let busy = Measurement { copies: 44 * MIB, shared: 40 * MIB, ..process(352, 470, 500) };
        for verdict in [judge(process(352, 380, 505)), judge(busy)] {
            assert!(!verdict.is_short && verdict.cache.capacity > 352 * MIB, "{verdict:?}");
            assert!(verdict.pool.copies == 44 * MIB && verdict.pool.shared >= 32 * MIB, "{verdict:?}");
        }
    }

    #[test]
    fn the_pool_borrows_what_the_data_leaves_and_everything_fits() {
        assert!(judge(process(0, 10, 30)).pool.shared > 352 * MIB);
        for data in 0..=390 {
            let pool = judge(process(data, data + 30, data + 50)).pool;
            assert!((data + 30) * MIB + pool.copies + pool.shared <= less_margin(512 * MIB), "{data}");
        }
    }

    #[test]
    fn the_pool_shrinks_first_then_a_cache_and_writes_are_rejected_last() {
        let first = |has_happened: fn(Verdict) -> bool| {
            (100..500).find(|allocated| has_happened(judge(process(100, *allocated, *allocated)))).unwrap()
        };
        let sheds = first(|verdict| verdict.pool.shared < 32 * MIB);
        let evicts = first(|verdict| verdict.cache.capacity < 100 * MIB);
        assert!(sheds < evicts && evicts < first(|verdict| verdict.is_short));
    }

    #[test]
    fn eviction_that_frees_nothing_is_not_repeated() {
        let mut guard = MemoryGuard::default();
        let first = guard.judge(budget(), process(352, 420, 450)).cache.capacity;
        assert!(first < 352 * MIB);
        assert_eq!(guard.judge(budget(), process(first / MIB, 420, 450)).cache.capacity, first);
    }

    #[test]
    fn another_process_causes_a_shortage_that_does_not_empty_a_cache() {
        let mut guard = MemoryGuard::default();
        let mut data = 200;
        for _ in 0..20 {
            let verdict =
                guard.judge(budget(), Measurement { spare: MIB, ..process(data, data + 20, data + 40) });
            assert!(verdict.is_short);
            data = verdict.cache.capacity / MIB;
        }
        assert_eq!(data, 100);
    }
}
