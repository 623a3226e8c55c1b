//! Splits append requests into frames and reassembles them, without copying large payloads.
//!
//! The bytes are prost's encoding of a [`Frame`]. Only the key and the length of its last field, the content, are handled here,
//! because the generated type needs each part in a buffer of its own.
//!
//! The leader copies a payload under 4 KiB into its send buffer. It queues a larger one by reference, and
//! sends it with `writev`.
//!
//! A follower decodes a frame of up to 8 KiB in its read buffer, and copies the payloads out so that they do
//! not pin it. It reads larger frames into one allocation per request, which the log keeps. Their start, at
//! most 8 KiB, arrives with the length prefix and is copied. With TLS, rustls also copies the data.

#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use kvorum_proto::{
    peer::{Frame, frame::Content},
    raft::AppendRequest,
};
use prost::Message;

use super::{
    APPEND_BYTES, FRAME_BYTES,
    buffer::SendBuffer,
    error::ConnectionError,
    reader::{LOOKAHEAD_BYTES, MessageSink, message_buffer},
};

/// Protobuf wire types, and the keys of the variants of [`Content`].
const VARINT: u8 = 0;
const DELIMITED: u8 = 2;
const APPEND_KEY: u8 = (5 << 3) | DELIMITED;
const PART_KEY: u8 = (6 << 3) | DELIMITED;
const LAST_PART_KEY: u8 = (7 << 3) | DELIMITED;

/// Requests of one connection that may be incomplete at one time.
const PARTIAL_REQUESTS: usize = 256;

/// Upper bound for the fields that follow the entries of a request.
const TRAILER_BYTES: usize = 64;

/// Appends a request of `length` encoded bytes as one frame. `address` is a frame without content.
pub(super) fn put_whole(buffer: &mut SendBuffer, address: &Frame, request: &AppendRequest, length: usize) {
    put_header(buffer, address, APPEND_KEY, length);
    buffer.put_fields(request);
}

fn put_header(buffer: &mut SendBuffer, address: &Frame, key: u8, length: usize) {
    buffer.put_length(address.encoded_len() + 1 + prost::length_delimiter_len(length) + length);
    buffer.put_fields(address);
    buffer.put_u8(key);
    // Fails only when a buffer cannot grow.
    let _ = prost::encode_length_delimiter(length, buffer);
}

/// The unsent frames of a request.
pub(super) struct UnsentFrames {
    address: Frame,
    rest: SendBuffer,
    /// The key of the final frame; `None` once it is sent.
    last_key: Option<u8>,
}

impl UnsentFrames {
    pub(super) fn new(address: Frame, request: &AppendRequest) -> UnsentFrames {
        let mut rest = SendBuffer::default();
        rest.put_fields(request);
        let last_key = Some(if rest.len() > FRAME_BYTES { LAST_PART_KEY } else { APPEND_KEY });
        UnsentFrames { address, rest, last_key }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last_key.is_none()
    }

    /// Moves the next frame to `buffer`.
    pub(super) fn put_next(&mut self, buffer: &mut SendBuffer) {
        let key = if self.rest.len() > FRAME_BYTES { Some(PART_KEY) } else { self.last_key.take() };
        let Some(key) = key else { return };
        let length = self.rest.len().min(FRAME_BYTES);
        put_header(buffer, &self.address, key, length);
        buffer.put_from(&mut self.rest, length);
    }
}

/// Decodes the messages of an append connection, and delivers each request as one frame.
///
/// The log accounts for payload lengths only, so no payload keeps more memory alive than about the size of its request.
pub(super) struct FrameAssembler<F> {
    deliver: F,
    /// The address and the received bytes of incomplete requests, by request number.
    partial: BTreeMap<u64, (Frame, Vec<u8>)>,
    /// The part that the reader is appending to its request.
    reading: Option<PartHeader>,
}

struct PartHeader {
    address: Frame,
    is_last: bool,
}

impl<F: FnMut(Frame) -> Result<(), ConnectionError>> FrameAssembler<F> {
    pub(super) fn new(deliver: F) -> FrameAssembler<F> {
        FrameAssembler { deliver, partial: BTreeMap::new(), reading: None }
    }

    fn take_frame(&mut self, frame: Frame) -> Result<(), ConnectionError> {
        let (part, is_last) = match frame.content {
            Some(Content::Part(part)) => (part, false),
            Some(Content::LastPart(part)) => (part, true),
            _ => return (self.deliver)(frame),
        };
        let address = Frame { content: None, ..frame };
        let request = self.begin_part(&address, &part, 0)?;
        self.finish_part(PartHeader { address, is_last }, request)
    }

    /// Returns the bytes of the request so far, including `head`, with capacity for the rest of the part.
    fn begin_part(
        &mut self,
        address: &Frame,
        head: &[u8],
        missing: usize,
    ) -> Result<Vec<u8>, ConnectionError> {
        let length = head.len() + missing;
        let mut request = match self.partial.remove(&address.request) {
            Some((_, request)) => request,
            None => {
                // Incomplete requests of an earlier stream are never continued.
                self.partial.retain(|_, (other, _)| {
                    (other.group, other.to) != (address.group, address.to) || other.stream == address.stream
                });
                if self.partial.len() >= PARTIAL_REQUESTS {
                    return Err(ConnectionError::Overrun);
                }
                // A peer has to send a full frame for each allocation ahead of its data.
                let expected = if length < FRAME_BYTES { length } else { expected_length(head).max(length) };
                Vec::with_capacity(expected + TRAILER_BYTES + LOOKAHEAD_BYTES)
            }
        };
        if request.len() + length > APPEND_BYTES {
            return Err(ConnectionError::Overrun);
        }
        request.reserve(length + LOOKAHEAD_BYTES);
        request.extend_from_slice(head);
        Ok(request)
    }

    fn finish_part(&mut self, header: PartHeader, mut request: Vec<u8>) -> Result<(), ConnectionError> {
        let PartHeader { address, is_last } = header;
        if !is_last {
            self.partial.insert(address.request, (address, request));
            return Ok(());
        }
        request.shrink_to(request.len() + TRAILER_BYTES + LOOKAHEAD_BYTES);
        let request = AppendRequest::decode(Bytes::from(request))?;
        (self.deliver)(Frame { content: Some(Content::Append(request)), ..address })
    }
}

impl<F: FnMut(Frame) -> Result<(), ConnectionError>> MessageSink for FrameAssembler<F> {
    fn take(&mut self, message: &[u8]) -> Result<(), ConnectionError> {
        self.take_frame(Frame::decode(message)?)
    }

    fn begin(&mut self, head: &[u8], missing: usize) -> Result<Vec<u8>, ConnectionError> {
        let Some((header, part)) = split_part(head, missing) else {
            return Ok(message_buffer(head, missing));
        };
        let request = self.begin_part(&header.address, part, missing)?;
        self.reading = Some(header);
        Ok(request)
    }

    fn finish(&mut self, buffer: Vec<u8>) -> Result<(), ConnectionError> {
        match self.reading.take() {
            Some(header) => self.finish_part(header, buffer),
            None => self.take_frame(Frame::decode(Bytes::from(buffer))?),
        }
    }
}

/// Splits the start of a frame that ends with a part into its header and the start of the part. Any other frame is left to prost.
fn split_part(head: &[u8], missing: usize) -> Option<(PartHeader, &[u8])> {
    let mut rest = head;
    loop {
        let address = &head[..head.len() - rest.len()];
        match next_field(&mut rest)? {
            (key @ (PART_KEY | LAST_PART_KEY), length) if length == rest.len() + missing => {
                let address = Frame::decode(address).ok()?;
                return Some((PartHeader { address, is_last: key == LAST_PART_KEY }, rest));
            }
            (key, _) if key & 7 == VARINT => {}
            _ => return None,
        }
    }
}

/// The end of the last field that starts in `head`, the start of a request. The wire format has no total length, but a request
/// exceeds a frame because of a single large entry. A wrong estimate only costs a reallocation.
fn expected_length(head: &[u8]) -> usize {
    let mut rest = head;
    while let Some((_, length)) = next_field(&mut rest).filter(|(key, _)| key & 7 == DELIMITED) {
        if length > rest.len() {
            return (head.len() - rest.len()).saturating_add(length).min(APPEND_BYTES);
        }
        rest.advance(length);
    }
    head.len()
}

/// Consumes a one-byte key and the varint after it, which is the value or the length of the field.
fn next_field(bytes: &mut &[u8]) -> Option<(u8, usize)> {
    let key = bytes.try_get_u8().ok().filter(|key| *key < 0x80)?;
    Some((key, prost::decode_length_delimiter(bytes).ok()?))
}
