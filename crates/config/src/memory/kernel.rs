//! How much memory the process may use, and how much the kernel has left for it.

use crate::memory::budget::KernelLimits;
use kvorum_platform::memory::{self, Cgroup};
use parking_lot::Mutex;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Bytes that all processes together write into new memory in a microsecond, at most.
const FILLED_PER_MICROSECOND: u64 = 4_000;

/// How often the limits are read again. A container can be resized while it runs.
const LIMITS_INTERVAL: Duration = Duration::from_secs(1);

static LIMITS: LazyLock<Mutex<KernelLimits>> = LazyLock::new(|| Mutex::new(read_limits().0));

/// The limits, and the cgroup if it is tighter than the machine.
fn read_limits() -> (KernelLimits, Option<Cgroup>) {
    // An unknown size is no limit.
    let machine = memory::total_bytes().unwrap_or(1 << 60);
    let group = memory::cgroup().filter(|group| group.limit < machine);
    let cgroup = group.as_ref().map_or(u64::MAX, |group| group.limit);
    (
        KernelLimits { machine, cgroup, address_space: memory::address_space_limit().unwrap_or(u64::MAX) },
        group,
    )
}

/// The limits as they were last read.
pub(crate) fn kernel_limits() -> KernelLimits {
    *LIMITS.lock()
}

/// Memory that the process may use, in bytes: that of the machine, of its control group or of `ulimit -v`, whichever is least.
pub fn usable_memory_bytes() -> u64 {
    kernel_limits().lowest()
}

/// The kernel's view of this process, in bytes.
#[derive(Debug, Default)]
pub struct KernelMemory {
    /// The resident set size.
    pub resident: u64,
    /// Memory that the process could still take.
    pub spare: u64,
    cgroup: Option<Cgroup>,
    usage_due: Option<Instant>,
    limits_due: Option<Instant>,
}

impl KernelMemory {
    /// Reads again what may have changed enough to matter.
    pub fn refresh(&mut self) {
        let now = Instant::now();
        if self.usage_due.is_some_and(|due| now < due) {
            return;
        }
        let resident = memory::usage().resident_bytes;
        // Without a free file descriptor nothing can be read, which would look like no limit.
        if resident == 0 && self.usage_due.is_some() {
            return;
        }
        if self.limits_due.is_none_or(|due| now >= due) {
            let (limits, cgroup) = read_limits();
            *LIMITS.lock() = limits;
            self.cgroup = cgroup;
            self.limits_due = Some(now + LIMITS_INTERVAL);
        }
        let fatal = kernel_limits().fatal();
        let spare = self.cgroup.iter().map(Cgroup::spare_bytes).chain(memory::available_bytes());
        self.spare = spare.fold(fatal.saturating_sub(resident), u64::min);
        self.resident = resident;
        self.usage_due = Some(now + pause(self.spare.saturating_sub(fatal / 8)));
    }
}

/// The time in which other processes and this one cannot fill this many bytes; at most a second.
fn pause(bytes: u64) -> Duration {
    Duration::from_micros(bytes / FILLED_PER_MICROSECOND).min(Duration::from_secs(1))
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
