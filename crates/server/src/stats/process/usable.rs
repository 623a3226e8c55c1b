//! How much memory the process may use, and whether that is running out.

use kvorum_platform::memory::{self, Cgroup};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Bytes that all processes together write into new memory in a microsecond, at most.
const FILLED_PER_MICROSECOND: u64 = 4_000;

/// About the address space that the process takes beside its resident memory.
const UNUSED_ADDRESS_BYTES: u64 = 128 << 20;

/// The limits of the kernel, read once.
struct KernelLimits {
    machine: u64,
    /// Only if it is tighter than the machine.
    cgroup: Option<Cgroup>,
    /// `ulimit -v`.
    address_space: Option<u64>,
}

static LIMITS: LazyLock<KernelLimits> = LazyLock::new(|| {
    // An unknown size is no limit.
    let machine = memory::total_bytes().unwrap_or(1 << 60);
    KernelLimits {
        machine,
        cgroup: memory::cgroup().filter(|group| group.limit < machine),
        address_space: memory::address_space_limit(),
    }
});

/// Memory that the process may use, in bytes: that of the machine, of its control group or of `ulimit -v`, whichever is least.
pub(crate) fn usable_memory_bytes() -> u64 {
    LIMITS.cgroup.iter().map(|group| group.limit).chain(LIMITS.address_space).fold(LIMITS.machine, u64::min)
}

/// Looks from time to time whether hardly any memory is left that this process could take.
#[derive(Default)]
pub(crate) struct MemoryLook {
    is_short: bool,
    due: Option<Instant>,
}

impl MemoryLook {
    /// Whether memory was short at the last look. Looks again when it may have become short since then.
    pub(crate) fn is_short(&mut self) -> bool {
        let now = Instant::now();
        if self.due.is_none_or(|due| now >= due) {
            let (spare, least) = (spare_memory_bytes(), least_spare(usable_memory_bytes()));
            self.is_short = spare < least;
            self.due = Some(now + pause(spare.saturating_sub(least)));
        }
        self.is_short
    }
}

/// Memory is short below this: a thirty-second of all, and in a small container enough for the writes between two looks.
fn least_spare(usable: u64) -> u64 {
    (usable / 32).max((usable / 8).min(64 << 20))
}

/// The time in which other processes and this one cannot fill this many bytes; at most a second.
fn pause(bytes: u64) -> Duration {
    Duration::from_micros(bytes / FILLED_PER_MICROSECOND).min(Duration::from_secs(1))
}

/// Memory that this process could still take, in bytes.
fn spare_memory_bytes() -> u64 {
    let of_machine = memory::available_bytes().unwrap_or(u64::MAX);
    let of_addresses = LIMITS
        .address_space
        .map(|limit| limit.saturating_sub(memory::usage().resident_bytes + UNUSED_ADDRESS_BYTES));
    LIMITS.cgroup.iter().map(Cgroup::spare_bytes).chain(of_addresses).fold(of_machine, u64::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_looked_at_again_before_it_can_be_full() {
        assert_eq!(pause(0), Duration::ZERO);
        assert_eq!(pause(400_000_000), Duration::from_millis(100));
        assert_eq!(pause(u64::MAX), Duration::from_secs(1));
    }
}
