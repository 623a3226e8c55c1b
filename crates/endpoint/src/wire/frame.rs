//! Framing, without I/O. A frame is a RESP bulk string that holds a message or a part of one.
//!
//! The parts of large batches and replies alternate with all other traffic, so that they delay nobody. Later
//! messages may overtake them, but they never overtake an earlier ordered message.

use super::fields::{Decoder, Encoder};
use super::{LinkError, Tag};
use bytes::{Buf, Bytes, buf::Chain};
use kvorum_resp::BufferMeter;
use std::collections::{BTreeMap, VecDeque};

/// Larger messages are sent in parts of this size.
pub const PART_BYTES: usize = 64 << 10;
/// The maximum size of a part's header, and of a message's kind and tag.
const HEADER_BYTES: usize = 32;
/// The maximum length of a RESP header or error.
const LINE_BYTES: usize = 1024;
/// The number of large messages that are sent at a time. An ordered one may come on top.
const STREAMS: usize = 8;
/// The kind of a frame that holds a part.
const PART: u8 = 0;

/// Queues outgoing messages.
#[derive(Debug, Default)]
pub struct FrameWriter {
    frames: Vec<u8>,
    large: VecDeque<Outgoing>,
    last_stream: u64,
    head: Vec<u8>,
}

#[derive(Debug)]
struct Outgoing {
    stream: u64,
    tag: Option<Tag>,
    total: usize,
    rest: Chain<Bytes, Bytes>,
}

impl FrameWriter {
    /// Queues a message. One with a `body` may be overtaken if it is large; the others keep their order.
    pub(super) fn push(&mut self, body: Option<(Tag, &Bytes)>, head: impl FnOnce(&mut Encoder<'_>)) {
        let (tag, body) = body.unzip();
        self.head.clear();
        head(&mut Encoder(&mut self.head));
        let tail = body.map_or(&[][..], |body| body);
        let total = self.head.len() + tail.len();
        if total <= PART_BYTES {
            return put_frame(&mut self.frames, &self.head, tail);
        }
        self.last_stream += 1;
        let rest = Bytes::from(std::mem::take(&mut self.head)).chain(body.cloned().unwrap_or_default());
        let mut message = Outgoing { stream: self.last_stream, tag, total, rest };
        match body {
            Some(_) => self.large.push_back(message),
            None => while message.put_part(&mut self.frames) {},
        }
    }

    /// Queues the error that ends the link.
    pub fn fail(&mut self, error: &LinkError) {
        self.large.clear();
        self.frames.extend_from_slice(format!("-ERR {error}\r\n").as_bytes());
    }

    /// Replaces the contents of `out` by the queued frames and one part of a large message.
    pub fn take(&mut self, out: &mut Vec<u8>) {
        out.clear();
        out.shrink_to(4 * PART_BYTES);
        std::mem::swap(out, &mut self.frames);
        if let Some(mut message) = self.large.pop_front()
            && message.put_part(out)
        {
            self.large.insert(self.large.len().min(STREAMS - 1), message);
        }
    }

    /// Whether a large batch or reply with this tag can still be overtaken.
    pub fn is_sending(&self, tag: Tag) -> bool {
        self.large.iter().any(|message| message.tag == Some(tag))
    }

    /// Whether a large batch or reply is queued.
    pub fn has_large(&self) -> bool {
        !self.large.is_empty()
    }

    /// Whether nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.large.is_empty()
    }

    /// The size of the queue, counting one part of each large message. Their bodies have their own meters.
    pub fn backlog_bytes(&self) -> usize {
        self.frames.len() + self.large.len() * PART_BYTES
    }

    /// The size of everything that is queued.
    pub fn size_bytes(&self) -> usize {
        self.frames.len() + self.large.iter().map(|message| message.total).sum::<usize>()
    }
}

impl Outgoing {
    /// Returns whether more parts follow.
    fn put_part(&mut self, out: &mut Vec<u8>) -> bool {
        let mut header = Vec::with_capacity(HEADER_BYTES);
        Encoder(&mut header).number(PART).number(self.stream).size(self.total);
        let part = self.rest.copy_to_bytes(self.rest.remaining().min(PART_BYTES));
        put_frame(out, &header, &part);
        self.rest.has_remaining()
    }
}

fn put_frame(out: &mut Vec<u8>, head: &[u8], body: &[u8]) {
    let mut len = itoa::Buffer::new();
    for piece in [b"$", len.format(head.len() + body.len()).as_bytes(), b"\r\n", head, body, b"\r\n"] {
        kvorum_keyspace::append(out, piece);
    }
}

/// A received message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The message, or only its first bytes if it is truncated.
    pub bytes: Bytes,
    /// The message exceeded the size limit or the memory for clients.
    pub is_truncated: bool,
    /// It exceeded the size limit, so sending it again cannot help.
    pub is_oversized: bool,
}

impl Frame {
    /// A message that is not truncated.
    pub fn whole(bytes: Bytes) -> Frame {
        Frame { bytes, is_truncated: false, is_oversized: false }
    }

    /// The tag of a truncated message. Only a message of the given kinds can be dropped without ending the link.
    pub(super) fn truncated_tag(&self, kinds: &[u8]) -> Result<Tag, LinkError> {
        let mut fields = Decoder(&self.bytes);
        if kinds.contains(&fields.number()?) { fields.tag() } else { Err(LinkError::OutOfMemory) }
    }
}

/// Splits incoming bytes into messages.
pub struct FrameReader {
    buffer: Vec<u8>,
    consumed: usize,
    partial: BTreeMap<u64, Incoming>,
    meter: Box<dyn Fn() -> Box<dyn BufferMeter> + Send>,
}

struct Incoming {
    bytes: Vec<u8>,
    missing: usize,
    /// `None` once the message is truncated.
    meter: Option<Box<dyn BufferMeter>>,
}

impl FrameReader {
    /// Each large message counts against a new `meter` until it is dropped.
    pub fn new(meter: impl Fn() -> Box<dyn BufferMeter> + Send + 'static) -> FrameReader {
        FrameReader { buffer: Vec::new(), consumed: 0, partial: BTreeMap::new(), meter: Box::new(meter) }
    }

    /// The buffer to append received bytes to.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        &mut self.buffer
    }

    /// The size of the messages that have arrived in part.
    pub fn partial_bytes(&self) -> usize {
        self.partial.values().map(|message| message.bytes.len()).sum()
    }

    /// The next complete message. A large one is truncated if it exceeds `limit` bytes.
    pub fn next(&mut self, limit: usize) -> Result<Option<Frame>, LinkError> {
        while let Some((payload, rest)) = split_frame(&self.buffer[self.consumed..])? {
            self.consumed = self.buffer.len() - rest.len();
            let [PART, part @ ..] = payload else {
                return Ok(Some(Frame::whole(Bytes::copy_from_slice(payload))));
            };
            let mut fields = Decoder(part);
            let stream = fields.number()?;
            let total = fields.number()?;
            let mut message = match self.partial.remove(&stream) {
                Some(message) => message,
                None if self.partial.len() > STREAMS => return Err(LinkError::Invalid("stream count")),
                None => {
                    // The memory becomes resident, and is counted, only as the parts arrive.
                    let mut bytes = Vec::new();
                    let fits = total <= limit && bytes.try_reserve_exact(total).is_ok();
                    Incoming { bytes, missing: total, meter: fits.then(&self.meter) }
                }
            };
            message.append(fields.rest())?;
            if message.missing == 0 {
                return Ok(Some(match message.meter {
                    Some(meter) => Frame::whole(metered(message.bytes, meter)),
                    None => {
                        Frame { bytes: message.bytes.into(), is_truncated: true, is_oversized: total > limit }
                    }
                }));
            }
            self.partial.insert(stream, message);
        }
        Ok(None)
    }
}

impl Incoming {
    fn append(&mut self, part: &[u8]) -> Result<(), LinkError> {
        self.missing = self.missing.checked_sub(part.len()).ok_or(LinkError::Invalid("part length"))?;
        self.bytes.extend_from_slice(part);
        if !self.meter.as_mut().is_some_and(|meter| meter.raise(self.bytes.len())) {
            self.meter = None;
            self.bytes.truncate(HEADER_BYTES);
            self.bytes.shrink_to_fit();
        }
        Ok(())
    }
}

/// A frame's payload, and the bytes behind the frame.
type Split<'a> = (&'a [u8], &'a [u8]);

fn split_frame(bytes: &[u8]) -> Result<Option<Split<'_>>, LinkError> {
    let Some((&kind, bytes)) = bytes.split_first() else { return Ok(None) };
    let end = match bytes.windows(2).take(LINE_BYTES).position(|pair| pair == b"\r\n") {
        Some(end) if kind == b'$' => end,
        Some(end) if kind == b'-' => {
            return Err(LinkError::Rejected(String::from_utf8_lossy(&bytes[..end]).into_owned()));
        }
        None if matches!(kind, b'$' | b'-') && bytes.len() <= LINE_BYTES => return Ok(None),
        _ => return Err(LinkError::Invalid("frame header")),
    };
    let len = decimal(&bytes[..end]).filter(|&len| len <= PART_BYTES + HEADER_BYTES);
    match bytes[end + 2..].split_at_checked(len.ok_or(LinkError::Invalid("frame length"))?) {
        Some((payload, [b'\r', b'\n', rest @ ..])) => Ok(Some((payload, rest))),
        Some((_, [_, _, ..])) => Err(LinkError::Invalid("frame terminator")),
        _ => Ok(None),
    }
}

/// Parses the length in a RESP header.
fn decimal(digits: &[u8]) -> Option<usize> {
    digits.first()?;
    digits.iter().try_fold(0usize, |number, &digit| {
        number.checked_mul(10)?.checked_add(char::from(digit).to_digit(10)? as usize)
    })
}

/// Bytes that keep the meter which counts them until their last reference is dropped.
pub fn metered(bytes: Vec<u8>, meter: Box<dyn BufferMeter>) -> Bytes {
    struct Metered {
        bytes: Vec<u8>,
        _meter: Box<dyn BufferMeter>,
    }
    impl AsRef<[u8]> for Metered {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Metered { bytes, _meter: meter })
}

/// A meter that allows buffers up to this size, and has no shared budget.
#[derive(Debug)]
pub struct SizeLimit(pub usize);

impl BufferMeter for SizeLimit {
    fn raise(&mut self, bytes: usize) -> bool {
        bytes <= self.0
    }

    fn release(&mut self) {}
}
