//! Bytes that are stored inline or in the smallest allocator block that fits.

use kvorum_value::{DefragStep, Defragment, allocation::block};
use smallvec::SmallVec;
use std::ops::{ControlFlow, Deref, DerefMut, Range};

const INLINE_BYTES: usize = 16;

#[derive(Default, Debug)]
pub(crate) struct Buffer(SmallVec<u8, INLINE_BYTES>);

impl Buffer {
    #[inline]
    pub(super) fn concat(parts: &[&[u8]]) -> Buffer {
        let len = parts.iter().map(|part| part.len()).sum();
        if len <= INLINE_BYTES {
            let mut bytes = [0; INLINE_BYTES];
            let mut end = 0;
            for part in parts {
                bytes[end..end + part.len()].copy_from_slice(part);
                end += part.len();
            }
            return Buffer(SmallVec::inline_with_length(bytes, len));
        }
        let mut bytes = Vec::with_capacity(block(len));
        for part in parts {
            bytes.extend_from_slice(part);
        }
        Buffer(SmallVec::from_vec(bytes))
    }

    /// The first `len` bytes of a little-endian number.
    #[inline]
    pub(super) fn from_le(bits: u128, len: usize) -> Buffer {
        Buffer(SmallVec::inline_with_length(bits.to_le_bytes(), len))
    }

    /// The heap memory of a buffer of this length.
    pub(super) fn allocated(len: usize) -> usize {
        if len <= INLINE_BYTES { 0 } else { block(len) }
    }

    pub(super) fn splice(&mut self, range: Range<usize>, new: &[u8]) {
        if new.len() != range.len() {
            let old_len = self.len();
            let len = old_len - range.len() + new.len();
            if Buffer::allocated(len) != Buffer::allocated(old_len) {
                *self = Buffer::concat(&[&self[..range.start], new, &self[range.end..]]);
                return;
            }
            self.0.resize(len.max(old_len), 0);
            self.copy_within(range.end..old_len, range.start + new.len());
            self.0.truncate(len);
        }
        self[range.start..][..new.len()].copy_from_slice(new);
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Buffer {
        Buffer::concat(&[self])
    }
}

impl Deref for Buffer {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Defragment for Buffer {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        if self.0.spilled() && step.should_move_slice(self) {
            *self = self.clone();
        }
        ControlFlow::Continue(())
    }
}
