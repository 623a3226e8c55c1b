//! The packed commands of a batch. A large buffer starts with headroom, so that it can become a log entry in place.

use bytes::Bytes;
use std::ops::Deref;

/// Smaller buffers are cheap to copy, and get no headroom.
const LARGE_BYTES: usize = 16 << 10;

/// Enough for an entry's header, a tick and the header of a session's batch.
const HEADROOM_BYTES: usize = 256;

/// Spare capacity for length prefixes and for the byte that Raft appends.
const TAILROOM_BYTES: usize = 64;

#[derive(Debug)]
pub(super) enum BatchBuffer {
    /// The commands follow `headroom` unused bytes.
    Owned { bytes: Vec<u8>, headroom: usize },
    /// The commands are part of a log entry.
    Shared(Bytes),
}

impl BatchBuffer {
    /// Reserves capacity, and returns the vector to append to.
    #[inline]
    pub(super) fn reserve(&mut self, additional: usize) -> &mut Vec<u8> {
        match self {
            BatchBuffer::Owned { bytes, .. } if bytes.capacity() - bytes.len() >= additional => {}
            _ => self.grow(additional),
        }
        let BatchBuffer::Owned { bytes, .. } = self else { unreachable!("a grown buffer is owned") };
        bytes
    }

    fn grow(&mut self, additional: usize) {
        match self {
            BatchBuffer::Owned { bytes, headroom } if bytes.len() > *headroom || additional < LARGE_BYTES => {
                bytes.reserve(additional);
            }
            _ => {
                let mut bytes = Vec::with_capacity(HEADROOM_BYTES + self.len() + additional + TAILROOM_BYTES);
                bytes.resize(HEADROOM_BYTES, 0);
                bytes.extend_from_slice(self);
                *self = BatchBuffer::Owned { bytes, headroom: HEADROOM_BYTES };
            }
        }
    }

    pub(super) fn truncate(&mut self, len: usize) {
        match self {
            BatchBuffer::Owned { bytes, headroom } => bytes.truncate(*headroom + len),
            BatchBuffer::Shared(bytes) => bytes.truncate(len),
        }
    }

    /// Whether it has headroom and little spare capacity, which the log would keep in memory.
    pub(super) fn can_become_entry(&self) -> bool {
        matches!(self, BatchBuffer::Owned { bytes, headroom: 1.. } if bytes.capacity() - bytes.len() < bytes.len() / 8)
    }

    /// Returns `prefix` followed by the commands, which are copied only if the prefix exceeds the headroom.
    pub(super) fn share_as_entry<E>(
        &mut self,
        prefix: &[u8],
        wrap: impl FnOnce(Vec<u8>, usize) -> (E, Bytes),
    ) -> E {
        let (entry, content) = match std::mem::take(self) {
            BatchBuffer::Owned { mut bytes, headroom } if prefix.len() <= headroom => {
                let start = headroom - prefix.len();
                bytes[start..headroom].copy_from_slice(prefix);
                wrap(bytes, start)
            }
            commands => {
                let mut bytes = Vec::with_capacity(prefix.len() + commands.len() + TAILROOM_BYTES);
                bytes.extend_from_slice(prefix);
                bytes.extend_from_slice(&commands);
                wrap(bytes, 0)
            }
        };
        *self = BatchBuffer::Shared(content.slice(prefix.len()..));
        entry
    }
}

impl Default for BatchBuffer {
    fn default() -> BatchBuffer {
        BatchBuffer::Owned { bytes: Vec::new(), headroom: 0 }
    }
}

impl Deref for BatchBuffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            BatchBuffer::Owned { bytes, headroom } => bytes.split_at(*headroom).1,
            BatchBuffer::Shared(bytes) => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffer(reserved: usize, commands: &[u8]) -> BatchBuffer {
        let mut buffer = BatchBuffer::default();
        buffer.reserve(reserved);
        buffer.reserve(commands.len()).extend_from_slice(commands);
        buffer
    }

    #[test]
    fn commands_stay_in_place_unless_the_prefix_exceeds_the_headroom() {
        let commands = vec![7; LARGE_BYTES];
        for prefix_bytes in [1, HEADROOM_BYTES, HEADROOM_BYTES + 1] {
            let prefix = vec![1; prefix_bytes];
            let mut buffer = buffer(100, &commands);
            let address = buffer.as_ptr();
            let entry = buffer.share_as_entry(&prefix, |bytes, start| {
                let content = Bytes::from(bytes).slice(start..);
                (content.clone(), content)
            });
            assert_eq!(entry[prefix_bytes..].as_ptr() == address, prefix_bytes <= HEADROOM_BYTES);
            assert_eq!(*buffer, commands);

            buffer.truncate(2);
            buffer.reserve(1).push(9);
            assert_eq!(*buffer, [7, 7, 9]);
            assert_eq!(entry, [prefix, commands.clone()].concat());
        }
    }

    #[test]
    fn small_or_oversized_buffers_do_not_become_entries() {
        assert!(buffer(LARGE_BYTES + 30, &[0; LARGE_BYTES]).can_become_entry());
        assert!(!buffer(2 * LARGE_BYTES, &[0; LARGE_BYTES]).can_become_entry());
        assert!(!buffer(0, &[0; LARGE_BYTES - 1]).can_become_entry());
    }
}
