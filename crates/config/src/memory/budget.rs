//! Divides the memory of a server. Pure: it depends only on `server-memory` and the limits of the kernel.
//!
//! The sizing rule is that data may take three quarters of the memory, less 32 MiB. `docs/internals/memory.md` says
//! what the rest is for.

use crate::limits::MemoryLimit;
use kvorum_memory::PoolLimits;

/// Bytes in a mebibyte.
pub const MIB: u64 = 1 << 20;

/// The fixed part of the sizing rule.
const FIXED_BYTES: u64 = 32 * MIB;

/// About the address space that the process takes beside its resident memory.
const UNUSED_ADDRESS_BYTES: u64 = 160 * MIB;

/// The limits of the kernel in bytes; `u64::MAX` for none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KernelLimits {
    /// The physical memory.
    pub machine: u64,
    /// The limit of the control group.
    pub cgroup: u64,
    /// `ulimit -v`.
    pub address_space: u64,
}

impl KernelLimits {
    /// The lowest limit. Percentages in settings refer to it.
    pub(crate) fn lowest(self) -> u64 {
        self.machine.min(self.cgroup).min(self.address_space)
    }

    /// The resident memory at which the process is killed.
    pub(crate) fn fatal(self) -> u64 {
        self.lowest().min(self.address_space - UNUSED_ADDRESS_BYTES.min(self.address_space / 2))
    }

    /// The memory that a server takes by default. A tenth of a machine is left to the operating system.
    pub(crate) fn for_server(self) -> u64 {
        self.fatal().min(self.machine - self.machine / 10)
    }
}

/// The division of one server's memory, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryBudget {
    /// The memory that is divided.
    pub memory: u64,
    /// The resident memory at which the process is killed.
    pub fatal: u64,
    /// The limit for the data of all replicas.
    pub data: u64,
}

impl MemoryBudget {
    /// The budget for a value of `server-memory`; `None` stands for `auto`.
    pub fn new(setting: Option<MemoryLimit>, kernel: KernelLimits) -> MemoryBudget {
        let fatal = kernel.fatal();
        let Some(bytes) = setting.unwrap_or(MemoryLimit::Percent(75)).bytes(|| kernel.lowest()) else {
            return MemoryBudget { memory: fatal, fatal, data: u64::MAX };
        };
        let explicit_data = bytes - (bytes / 4).min(64 * MIB);
        let (memory, data) = match setting {
            None => (kernel.for_server(), data_in(kernel.for_server())),
            Some(_) => (memory_for(explicit_data).min(fatal), explicit_data.min(data_in(fatal))),
        };
        MemoryBudget { memory, fatal, data }
    }

    /// Whether `server-memory` allows less data than the kernel's limit would.
    pub fn is_below_kernel_limit(self) -> bool {
        self.memory < self.fatal - self.fatal / 10
    }

    /// The limits of the pool beside this much data. The shared uses borrow what the data leaves.
    pub fn pool(self, data_bytes: u64) -> PoolLimits {
        let data_limit = data_in(self.memory);
        let shared = (self.memory / 8).max(self.guaranteed_shared()) + data_limit.saturating_sub(data_bytes);
        PoolLimits { data: data_limit, copies: data_limit / 8, log: self.memory / 16, shared }
    }

    /// The part of the shared limit that does not depend on fragmentation.
    pub fn guaranteed_shared(self) -> u64 {
        (self.memory / 16).max((self.fatal / 16).min(32 * MIB))
    }
}

/// The sizing rule. A server with less than 64 MiB keeps a quarter for data.
fn data_in(memory: u64) -> u64 {
    (memory - memory / 4).saturating_sub(FIXED_BYTES).max(memory / 4)
}

/// The memory that this much data needs.
pub fn memory_for(data_bytes: u64) -> u64 {
    data_bytes.saturating_add(FIXED_BYTES).div_ceil(3).saturating_mul(4)
}

/// The explicit `server-memory` that allows this much data.
pub fn setting_for(data_bytes: u64) -> u64 {
    data_bytes.saturating_add(data_bytes.div_ceil(3).min(64 * MIB))
}

/// What the process may allocate of this much memory. A cgroup also counts the binary, stacks, page tables, socket
/// buffers and dirty page cache.
pub fn less_margin(memory: u64) -> u64 {
    memory.saturating_sub(16 * MIB + memory / 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(mib: u64) -> KernelLimits {
        KernelLimits { machine: 1 << 40, cgroup: mib * MIB, address_space: u64::MAX }
    }

    fn explicit(mib: u64, kernel: KernelLimits) -> u64 {
        MemoryBudget::new(Some(MemoryLimit::Bytes(mib * MIB)), kernel).data
    }

    #[test]
    fn the_manual_has_the_sizing_rule() {
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/deploy/sizing.md");
        let manual = std::fs::read_to_string(manual).unwrap();
        assert!(manual.contains("data limit = 75 % of the server's memory − 32 MiB"));
        for mib in [256, 512, 2048, 8192] {
            let data = MemoryBudget::new(None, container(mib)).data;
            assert_eq!(data, (mib * 3 / 4 - 32) * MIB);
            assert_eq!(memory_for(data), mib * MIB);
            assert!(manual.contains(&format!("| {mib} MiB | {} MiB |", data / MIB)), "{mib}");
        }
        let machine = KernelLimits { machine: 10_000 * MIB, ..container(20_000) };
        assert_eq!(MemoryBudget::new(None, machine).memory, 9_000 * MIB);
    }

    #[test]
    fn an_explicit_setting_gives_the_data_all_but_64_mib_if_that_is_safe() {
        for (setting, data) in [(96, 72), (128, 96), (400, 336), (8192, 8128)] {
            assert_eq!(explicit(setting, container(1 << 16)), data * MIB);
            assert_eq!(setting_for(data * MIB), setting * MIB);
        }
        for setting in [480, 512, 4096] {
            assert_eq!(explicit(setting, container(512)), 352 * MIB);
        }
        assert_eq!(explicit(0, container(512)), u64::MAX);
    }
}
