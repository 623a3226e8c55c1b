//! The archive's small objects, and the envelope of all its objects. Persisted and frozen.

use super::error::ArchiveError;
use kvorum_cluster::{Shard, Topology};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 3] = b"KvA";
const FORMAT: u8 = 1;

/// The length of the envelope, which precedes an object's content.
pub(super) const ENVELOPE_BYTES: usize = 8;

/// A consistent cut across all shards.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The time of the cut, in milliseconds since the Unix epoch. It increases within a history.
    pub(crate) at_ms: u64,
    /// The time of the mark that was stored before this one, if known. It reveals a deleted mark.
    pub(crate) previous_ms: Option<u64>,
    /// The topology, with the slots that the shards had at the cut.
    pub(crate) topology: Topology,
    /// The shards, in the order of the topology.
    pub(crate) shards: Vec<ShardMark>,
}

/// A shard at a mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ShardMark {
    /// The last entry to replay. Later entries before the cut have not changed the checksum.
    pub(crate) index: u64,
    /// The term of that entry.
    pub(crate) term: u64,
    /// See [`kvorum_cluster::ShardMachine::checksum`].
    pub(crate) checksum: u64,
}

/// A backup that holds the shards' whole state machines, so that entries can be applied to it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Base {
    /// The backup's folder in the store.
    pub(crate) folder: String,
    /// Its cut.
    pub(crate) mark: Mark,
}

/// Why a history ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Gap {
    /// When it ended, in milliseconds since the Unix epoch.
    pub(crate) from_ms: u64,
    /// The cause, for people.
    pub(crate) reason: String,
}

/// The part of the writer's cursor that reveals when the newest marks were deleted.
#[derive(Deserialize)]
pub(super) struct LastMark {
    pub(super) history_ms: u64,
    pub(super) mark_ms: u64,
}

impl Mark {
    /// Each shard with its position.
    pub(super) fn positions(&self) -> impl Iterator<Item = (&Shard, ShardMark)> {
        self.topology.shards.iter().zip(self.shards.iter().copied())
    }

    pub(super) fn position_of(&self, group: u64) -> Option<ShardMark> {
        self.positions().find(|(shard, _)| shard.group == group).map(|(_, position)| position)
    }

    /// Whether the cut lies before an entry. Group IDs only grow, which tells future groups from removed ones.
    pub(super) fn precedes(&self, group: u64, index: u64) -> bool {
        match self.position_of(group) {
            Some(position) => position.index < index,
            None => group > self.topology.last_group(),
        }
    }

    /// Whether the cluster had only one shard until a later mark, so that every entry is a consistent cut.
    pub(super) fn has_one_log_until(&self, later: &Mark) -> bool {
        self.shards.len() == 1 && self.topology.last_group() == later.topology.last_group()
    }
}

/// The envelope of an object. Its checksum covers the name, so an object is valid in one place only.
pub(super) fn envelope(name: &str, content: &[impl AsRef<[u8]>]) -> Vec<u8> {
    [&MAGIC[..], &[FORMAT], &checksum(FORMAT, name, content)].concat()
}

/// Verifies the bytes of an object. `object` is its location, for people.
pub(super) fn verify(name: &str, bytes: &[u8], object: String) -> Result<(), ArchiveError> {
    let parts = bytes.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk::<5>());
    let Some((&[format, ref stored @ ..], content)) = parts else {
        return Err(ArchiveError::Corrupt { object, reason: "invalid header".to_owned() });
    };
    if *stored != checksum(format, name, &[content]) {
        return Err(ArchiveError::Corrupt { object, reason: "checksum mismatch".to_owned() });
    }
    if format != FORMAT {
        return Err(ArchiveError::NewerFormat { object, format });
    }
    Ok(())
}

fn checksum(format: u8, name: &str, content: &[impl AsRef<[u8]>]) -> [u8; 4] {
    let start = crc32c::crc32c_append(crc32c::crc32c(&[format]), name.as_bytes());
    content.iter().map(AsRef::as_ref).fold(start, crc32c::crc32c_append).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flipped_bits_truncation_and_renaming_are_corruption() {
        let is_corrupt = |name: &str, bytes: &[u8]| {
            matches!(verify(name, bytes, String::new()), Err(ArchiveError::Corrupt { .. }))
        };
        let bytes = [envelope("a", &[b"content"]), b"content".to_vec()].concat();
        verify("a", &bytes, String::new()).unwrap();
        assert!(is_corrupt("b", &bytes));
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_corrupt("a", &flipped));
            assert!(is_corrupt("a", &bytes[..bit / 8]));
        }
    }

    #[test]
    fn a_later_format_asks_for_a_newer_version() {
        let bytes = [&MAGIC[..], &[2], &checksum(2, "a", &[b""])].concat();
        assert!(verify("a", &bytes, String::new()).unwrap_err().to_string().contains("version newer than"));
    }
}
