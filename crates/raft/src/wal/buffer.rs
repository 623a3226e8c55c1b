//! The bytes of a frame before it is written. Large payloads are referenced instead of copied.

use std::io::{self, IoSlice};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::env::disk::DiskFile;

/// A smaller payload is copied, to keep the number of parts in a write low.
const SHARED_BYTES_MIN: usize = 2 << 10;

/// A reusable buffer for one write.
#[derive(Default)]
pub(super) struct FrameBuffer {
    /// Everything except the shared payloads.
    pub(super) inline: Vec<u8>,
    /// Large payloads, each with the number of inline bytes before it.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl FrameBuffer {
    pub(super) fn len(&self) -> usize {
        self.inline.len() + self.shared_bytes
    }

    /// Appends a payload. Returns whether it is shared, and thus absent from the inline bytes.
    pub(super) fn push_payload(&mut self, payload: &Bytes) -> bool {
        let is_shared = payload.len() >= SHARED_BYTES_MIN;
        if is_shared {
            self.shared.push((self.inline.len(), payload.clone()));
            self.shared_bytes += payload.len();
        } else {
            self.inline.extend_from_slice(payload);
        }
        is_shared
    }

    /// Appends zeros up to a total length of `len`.
    pub(super) fn pad_to(&mut self, len: usize) {
        self.inline.resize(len - self.shared_bytes, 0);
    }

    /// Passes the content to `file` as one write.
    pub(super) fn write_to(&self, file: &dyn DiskFile, offset: u64) -> io::Result<()> {
        if self.shared.is_empty() {
            return file.write_at(&self.inline, offset);
        }
        let mut parts = SmallVec::<IoSlice<'_>, 16>::with_capacity(2 * self.shared.len() + 1);
        let mut start = 0;
        for (end, payload) in &self.shared {
            parts.push(IoSlice::new(&self.inline[start..*end]));
            parts.push(IoSlice::new(payload));
            start = *end;
        }
        parts.push(IoSlice::new(&self.inline[start..]));
        file.write_vectored_at(&mut parts, offset)
    }

    /// Empties the buffer and releases the payloads.
    pub(super) fn clear(&mut self) {
        self.inline.clear();
        self.shared.clear();
        self.shared_bytes = 0;
    }
}
