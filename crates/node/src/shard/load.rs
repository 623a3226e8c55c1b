//! The size and the command rate of a set of slots.

use serde::{Deserialize, Serialize};

/// The load of some slots.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Load {
    /// Their number.
    pub slots: u64,
    /// Their keys.
    pub keys: u64,
    /// Accounted bytes.
    pub bytes: u64,
    /// Commands that the leader has run; in a plan, per second.
    pub commands: u64,
    /// The part of `bytes` that the policy may evict, estimated from the share of such keys in each slot.
    #[serde(default)]
    pub evictable: u64,
}

impl std::ops::Add for Load {
    type Output = Load;

    fn add(self, other: Load) -> Load {
        Load {
            slots: self.slots + other.slots,
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            commands: self.commands + other.commands,
            evictable: self.evictable + other.evictable,
        }
    }
}
