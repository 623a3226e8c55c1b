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
    len: u64,
    /// Kept separately, so that no bytes move when more arrive. Shared with snapshots, which are taken without copying.
    chunks: Vec<Arc<[u8]>>,
}

impl Assembly {
    /// The chunks after one more has arrived. If the new chunk does not continue the ones before, none is left.
    pub(super) fn follow(
        so_far: Option<Assembly>,
        offset: u64,
        total: u64,
        bytes: &[u8],
    ) -> Option<Assembly> {
        let mut assembly = if offset == 0 {
            // A command of length 0 only discards the chunks before it.
            (total > 0).then(|| Assembly::new(total))?
        } else {
            so_far.filter(|assembly| assembly.total == total && assembly.len == offset)?
        };
        assembly.push(bytes);
        Some(assembly)
    }

    /// A command of this length, without chunks yet.
    pub(super) fn new(total: u64) -> Assembly {
        Assembly { total, len: 0, chunks: Vec::new() }
    }

    /// Adds the next chunk.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        self.chunks.push(bytes.into());
    }

    /// Length of the whole command.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Length of the chunks so far.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// The chunks so far.
    pub(super) fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.iter().map(|chunk| &**chunk)
    }

    /// The whole packed command, if it has this length and all its chunks have arrived.
    pub(super) fn complete(self, total: u64) -> Option<Vec<u8>> {
        (self.total == total && self.len == total).then(|| {
            // Each chunk is freed as soon as it is copied.
            let mut whole = Vec::with_capacity(self.len as usize);
            self.chunks.into_iter().for_each(|chunk| whole.extend_from_slice(&chunk));
            whole
        })
    }
}
