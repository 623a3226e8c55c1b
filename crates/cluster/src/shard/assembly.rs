//! A write too large for one entry, while its chunks arrive.
//!
//! Contract: a command is complete exactly when all its chunks have arrived in order, in one term, with no chunk of
//! another command in between. An incomplete command is not an error of the log: its leader lost the leadership, or
//! gave the command up.

use std::sync::Arc;

/// The chunks that have come so far.
#[derive(Clone, Debug)]
pub(super) struct Assembly {
    total: u64,
    /// Shared with snapshots, which are taken without copying.
    bytes: Arc<Vec<u8>>,
}

impl Assembly {
    /// The chunks after one more has arrived. If the new chunk does not continue the ones before, none is left.
    pub(super) fn follow(
        so_far: Option<Assembly>,
        offset: u64,
        total: u64,
        bytes: &[u8],
    ) -> Option<Assembly> {
        if offset == 0 {
            // A command of length 0 only discards the chunks before it.
            return (total > 0).then(|| Assembly::new(total, bytes.to_vec()));
        }
        let mut assembly = so_far.filter(|assembly| assembly.total == total && assembly.len() == offset)?;
        let buffer = Arc::make_mut(&mut assembly.bytes);
        // Only from the second chunk on, so that a replica can wait for this memory after the first.
        buffer.reserve_exact(total.saturating_sub(offset) as usize);
        buffer.extend_from_slice(bytes);
        Some(assembly)
    }

    /// A command of this length, which begins with these bytes.
    pub(super) fn new(total: u64, bytes: Vec<u8>) -> Assembly {
        Assembly { total, bytes: Arc::new(bytes) }
    }

    /// Length of the whole command.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Length of the chunks so far.
    pub(super) fn len(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// The chunks so far.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The whole packed command, if it has this length and all its chunks have arrived.
    pub(super) fn complete(self, total: u64) -> Option<Vec<u8>> {
        (self.total == total && self.len() == total).then(|| Arc::unwrap_or_clone(self.bytes))
    }
}
