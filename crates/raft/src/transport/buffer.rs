//! A send buffer that copies small fields and keeps large payloads by reference, for vectored writes.

#![allow(unsafe_code, reason = "prost encodes into a BufMut, which is an unsafe trait")]

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut, buf::UninitSlice};
use prost::Message;

/// Payloads of at least this size are not copied.
const SHARED_BYTES: usize = 4 << 10;

/// An empty buffer keeps less than this capacity.
const RETAINED_BYTES: usize = 256 << 10;

/// A queue of encoded bytes.
#[derive(Default)]
pub(super) struct SendBuffer {
    copied: BytesMut,
    /// Each payload, with the number of copied bytes between it and the previous one.
    shared: VecDeque<(usize, Bytes)>,
    /// The sum of those numbers.
    gap_bytes: usize,
    /// The total length of the payloads.
    shared_bytes: usize,
}

impl SendBuffer {
    pub(super) fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Allocated and referenced bytes.
    pub(super) fn capacity(&self) -> usize {
        self.copied.capacity() + self.shared_bytes
    }

    /// Appends a message with its length prefix.
    pub(super) fn put_message(&mut self, message: &impl Message) {
        self.put_length(message.encoded_len());
        self.put_fields(message);
    }

    pub(super) fn put_length(&mut self, bytes: usize) {
        // Our messages are far shorter than 4 GiB. The peer would refuse a longer one.
        self.put_u32_le(u32::try_from(bytes).unwrap_or(u32::MAX));
    }

    /// Appends a message without a length prefix.
    pub(super) fn put_fields(&mut self, message: &impl Message) {
        // Fails only when a buffer cannot grow.
        let _ = message.encode(self);
    }

    /// Moves the first `bytes` of `source` to the end of this buffer.
    pub(super) fn put_from(&mut self, source: &mut SendBuffer, bytes: usize) {
        source.consume(bytes, |piece| match piece {
            Piece::Copied(slice) => self.put_slice(slice),
            Piece::Shared(payload) => self.put(payload),
        });
    }

    /// The whole content, if it is one slice.
    pub(super) fn contiguous(&self) -> Option<&[u8]> {
        self.shared.is_empty().then_some(&self.copied)
    }

    /// The content, in order.
    pub(super) fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let (mut gaps, last) = self.copied.split_at(self.gap_bytes);
        let pairs = self.shared.iter().flat_map(move |(gap, payload)| {
            let (before, rest) = gaps.split_at(*gap);
            gaps = rest;
            [before, &payload[..]]
        });
        pairs.chain([last]).filter(|slice| !slice.is_empty())
    }

    /// Removes the first `bytes`.
    pub(super) fn advance(&mut self, bytes: usize) {
        if bytes < self.len() {
            self.consume(bytes, |_| {});
            return;
        }
        self.copied.clear();
        self.shared.clear();
        self.gap_bytes = 0;
        self.shared_bytes = 0;
        // Unlike `capacity`, this also counts the consumed front of the allocation.
        if self.copied.try_reclaim(RETAINED_BYTES) {
            self.copied = BytesMut::new();
        }
    }

    fn consume(&mut self, mut bytes: usize, mut visit: impl FnMut(Piece<'_>)) {
        while let Some((gap, payload)) = self.shared.front_mut() {
            let copied = bytes.min(*gap);
            visit(Piece::Copied(&self.copied[..copied]));
            self.copied.advance(copied);
            *gap -= copied;
            self.gap_bytes -= copied;

            let shared = payload.len().min(bytes - copied);
            visit(Piece::Shared(payload.split_to(shared)));
            self.shared_bytes -= shared;
            if !payload.is_empty() {
                return;
            }
            self.shared.pop_front();
            bytes -= copied + shared;
        }
        visit(Piece::Copied(&self.copied[..bytes]));
        self.copied.advance(bytes);
    }
}

enum Piece<'a> {
    Copied(&'a [u8]),
    Shared(Bytes),
}

// SAFETY: The methods that concern uninitialized memory all delegate to the same `BytesMut`.
unsafe impl BufMut for SendBuffer {
    fn remaining_mut(&self) -> usize {
        self.copied.remaining_mut()
    }

    fn chunk_mut(&mut self) -> &mut UninitSlice {
        self.copied.chunk_mut()
    }

    unsafe fn advance_mut(&mut self, bytes: usize) {
        // SAFETY: The caller has initialized this many bytes of `chunk_mut`.
        unsafe { self.copied.advance_mut(bytes) }
    }

    #[inline]
    fn put_slice(&mut self, slice: &[u8]) {
        self.copied.extend_from_slice(slice);
    }

    /// prost passes a `bytes` field as `Bytes`, whose `copy_to_bytes` does not copy.
    fn put<T: Buf>(&mut self, mut source: T) {
        let bytes = source.remaining();
        if bytes < SHARED_BYTES {
            self.copied.reserve(bytes);
            self.copied.put(source);
        } else {
            self.shared.push_back((self.copied.len() - self.gap_bytes, source.copy_to_bytes(bytes)));
            self.gap_bytes = self.copied.len();
            self.shared_bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};

    use super::*;
    use crate::transport::frames::tests::{flatten, request};

    proptest! {
        #[test]
        fn content_equals_prost_encoding_after_partial_writes(
            steps in vec((vec(0..2 * SHARED_BYTES, 0..4), any::<Option<Index>>()), 1..8),
        ) {
            let mut buffer = SendBuffer::default();
            let mut expected = Vec::new();
            for (sizes, written) in steps {
                let request = request(&sizes);
                buffer.put_fields(&request);
                request.encode(&mut expected).unwrap();
                let written = written.map_or(expected.len(), |at| at.index(expected.len()));
                buffer.advance(written);
                expected.drain(..written);
                prop_assert_eq!(buffer.len(), expected.len());
                prop_assert!(flatten(&buffer) == expected);
                prop_assert!(buffer.contiguous().is_none_or(|all| all == expected));
            }
        }
    }

    #[test]
    fn a_small_allocation_is_reused_and_a_large_one_is_freed() {
        let mut buffer = SendBuffer::default();
        buffer.put_bytes(1, 1000);
        buffer.advance(1000);
        assert!(buffer.capacity() >= 1000);
        buffer.put_bytes(1, 4 * RETAINED_BYTES);
        buffer.advance(buffer.len() - 1);
        buffer.advance(1);
        assert!(!buffer.copied.try_reclaim(1));
    }
}
