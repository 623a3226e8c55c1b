//! Requests on their way through the send buffer, the reader and the assembler.

use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
};

use futures::FutureExt;
use kvorum_proto::raft::{Entry, LogId, Vote};
use proptest::{collection::vec, prelude::*};
use tokio::io::{AsyncRead, ReadBuf};

use super::*;
use crate::transport::{
    ENTRY_BYTES,
    reader::{MessageReader, READ_BYTES},
};

const MAX: u64 = u64::MAX;

/// A request with payloads of these sizes, and the longest possible headers.
pub(crate) fn request(sizes: &[usize]) -> AppendRequest {
    let pattern: Vec<u8> = (0..251).collect();
    let entry = |size: &usize| {
        let payload = Bytes::from(pattern.repeat(size / 251 + 2)).slice(size % 251..).slice(..*size);
        Entry { term: MAX, index: MAX, payload, election: MAX }
    };
    let vote = Some(Vote { term: MAX, replica: MAX, committed: true, election: MAX });
    let id = Some(LogId { term: MAX, index: MAX, election: MAX });
    AppendRequest { vote, previous: id, entries: sizes.iter().map(entry).collect(), committed: id }
}

pub(crate) fn flatten(buffer: &SendBuffer) -> Vec<u8> {
    buffer.slices().collect::<Vec<_>>().concat()
}

fn address(number: u64) -> Frame {
    Frame { group: MAX - number, to: MAX, stream: MAX, request: MAX - number, content: None }
}

fn frame(number: u64, content: Content) -> Frame {
    Frame { content: Some(content), ..address(number) }
}

/// The frames of these requests, interleaved.
fn encode(requests: &[AppendRequest]) -> SendBuffer {
    let mut unsent: Vec<_> = (0..).zip(requests).map(|(n, it)| UnsentFrames::new(address(n), it)).collect();
    let mut buffer = SendBuffer::default();
    while !unsent.iter().all(UnsentFrames::is_empty) {
        for frames in &mut unsent {
            frames.put_next(&mut buffer);
        }
    }
    buffer
}

/// The frames of a request, encoded by prost alone.
fn prost_frames(request: &AppendRequest) -> Vec<Vec<u8>> {
    let mut rest = Bytes::from(request.encode_to_vec());
    let mut contents = Vec::new();
    while rest.len() > FRAME_BYTES {
        contents.push(Content::Part(rest.split_to(FRAME_BYTES)));
    }
    contents.push(if contents.is_empty() {
        Content::Append(request.clone())
    } else {
        Content::LastPart(rest)
    });
    contents.into_iter().map(|content| frame(0, content).encode_to_vec()).collect()
}

fn with_prefixes(messages: &[Vec<u8>]) -> Vec<u8> {
    let mut wire = Vec::new();
    for message in messages {
        wire.put_u32_le(message.len().try_into().unwrap());
        wire.put_slice(message);
    }
    wire
}

/// Yields at most `step` bytes per read, and records where they went.
struct Socket<'a> {
    wire: &'a [u8],
    step: usize,
    reads: Vec<Range<usize>>,
    was_short: bool,
}

impl AsyncRead for Socket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = self.step.min(self.wire.len()).min(into.remaining());
        if bytes > 0 {
            into.put_slice(&self.wire[..bytes]);
            self.wire.advance(bytes);
            self.reads.push(span(into.filled()));
            self.was_short = into.remaining() > 0;
        }
        Poll::Ready(Ok(()))
    }
}

fn span(slice: &[u8]) -> Range<usize> {
    slice.as_ptr().addr()..slice.as_ptr().addr() + slice.len()
}

/// How many bytes of `payload` lie at these addresses.
fn overlap(payload: &[u8], spans: impl IntoIterator<Item = Range<usize>>) -> usize {
    let payload = span(payload);
    spans.into_iter().map(|it| it.end.min(payload.end).saturating_sub(it.start.max(payload.start))).sum()
}

/// The requests in `wire`, ordered by number.
fn receive(wire: &[u8], step: usize) -> (Vec<AppendRequest>, Socket<'_>) {
    let mut socket = Socket { wire, step, reads: Vec::new(), was_short: false };
    let mut requests = BTreeMap::new();
    let mut assembler = FrameAssembler::new(|mut frame: Frame| {
        let Some(Content::Append(request)) = frame.content.take() else { panic!("not a whole request") };
        let number = MAX - frame.request;
        assert_eq!(frame, address(number));
        assert!(requests.insert(number, request).is_none());
        Ok(())
    });
    let mut reader = MessageReader::new(&mut socket);
    loop {
        match reader.read(&mut assembler).now_or_never().unwrap() {
            Err(ConnectionError::Closed) => return (requests.into_values().collect(), socket),
            result => result.unwrap(),
        }
    }
}

fn sizes() -> impl Strategy<Value = Vec<usize>> {
    let size = prop_oneof![
        0..100_usize,
        READ_BYTES - 250..READ_BYTES,
        FRAME_BYTES - 200..FRAME_BYTES,
        0..3 * FRAME_BYTES
    ];
    vec(size, 0..3)
}

proptest! {
    #[test]
    fn frames_equal_prost_encoding(sizes in sizes()) {
        let request = request(&sizes);
        let expected = with_prefixes(&prost_frames(&request));
        if request.encoded_len() <= FRAME_BYTES {
            let mut buffer = SendBuffer::default();
            put_whole(&mut buffer, &address(0), &request, request.encoded_len());
            prop_assert!(flatten(&buffer) == expected);
        }
        prop_assert!(flatten(&encode(&[request])) == expected);
    }

    #[test]
    fn interleaved_requests_are_reassembled(
        sizes in vec(sizes(), 1..4),
        step in prop_oneof![100..2 * READ_BYTES, Just(usize::MAX)],
    ) {
        let requests: Vec<_> = sizes.iter().map(|sizes| request(sizes)).collect();
        prop_assert!(receive(&flatten(&encode(&requests)), step).0 == requests);
    }

    #[test]
    fn corrupt_headers_do_not_panic(changes in vec((0..130_usize, any::<u8>()), 1..4)) {
        let mut message = prost_frames(&request(&[FRAME_BYTES])).remove(0);
        for (at, byte) in changes {
            message[at] = byte;
        }
        let (head, rest) = message.split_at(LOOKAHEAD_BYTES);
        let mut assembler = FrameAssembler::new(|_| Ok(()));
        let mut buffer = assembler.begin(head, rest.len()).unwrap();
        buffer.extend_from_slice(rest);
        let _ = assembler.finish(buffer);
    }
}

#[test]
fn messages_may_arrive_byte_by_byte_and_a_truncated_one_is_dropped() {
    let requests = [request(&[1]), request(&[READ_BYTES]), request(&[]), request(&[READ_BYTES])];
    let wire = flatten(&encode(&requests));
    assert!(receive(&wire[..wire.len() - 1], 1).0 == requests[..3]);
}

#[test]
fn large_payloads_are_sent_by_reference() {
    for size in [READ_BYTES, FRAME_BYTES * 7 / 2] {
        let requests = [request(&[size])];
        assert_eq!(overlap(&requests[0].entries[0].payload, encode(&requests).slices().map(span)), size);
    }
}

#[test]
fn large_payloads_stay_where_the_socket_wrote_them() {
    for size in [FRAME_BYTES / 2, FRAME_BYTES * 7 / 2, ENTRY_BYTES] {
        let wire = flatten(&encode(&[request(&[size])]));
        let (requests, socket) = receive(&wire, usize::MAX);
        assert!(socket.reads.len() <= 1 + wire.len().div_ceil(FRAME_BYTES));
        assert!(socket.was_short, "another read would fail with EAGAIN");
        assert!(overlap(&requests[0].entries[0].payload, socket.reads) >= size - READ_BYTES);
    }
}

#[test]
fn a_payload_pins_only_its_own_request() {
    let sizes: [&[usize]; 5] = [&[10], &[READ_BYTES], &[10], &[FRAME_BYTES], &[FRAME_BYTES; 5]];
    for mut request in receive(&flatten(&encode(&sizes.map(request))), usize::MAX).0 {
        let payload = request.entries.pop().unwrap().payload;
        drop(request);
        let payload = payload.try_into_mut().unwrap();
        assert!(payload.capacity() <= payload.len() + 300);
    }
}

#[test]
fn an_unknown_field_after_a_part_is_skipped() {
    let request = request(&[2 * FRAME_BYTES]);
    let mut frames = prost_frames(&request);
    frames[1].extend([15 << 3, 1]);
    assert!(receive(&with_prefixes(&frames), usize::MAX).0 == [request]);
}

#[test]
fn incomplete_requests_are_limited_in_size_and_number() {
    let part = |number, size| {
        let mut part = vec![(3 << 3) | DELIMITED];
        prost::encode_length_delimiter(usize::MAX, &mut part).unwrap();
        part.put_bytes(0, size - part.len());
        frame(number, Content::Part(part.into()))
    };
    let mut assembler = FrameAssembler::new(|_| Ok(()));
    for _ in 0..APPEND_BYTES / FRAME_BYTES {
        assembler.take_frame(part(0, FRAME_BYTES)).unwrap();
        assert!(assembler.partial[&MAX].1.capacity() < APPEND_BYTES + 300);
    }
    assert!(matches!(assembler.take_frame(part(0, 20)), Err(ConnectionError::Overrun)));

    let mut assembler = FrameAssembler::new(|_| Ok(()));
    for number in 1..=PARTIAL_REQUESTS as u64 {
        assembler.take_frame(part(number, 20)).unwrap();
    }
    assert!(assembler.partial.values().all(|(_, request)| request.capacity() < 300));
    assert!(matches!(assembler.take_frame(part(0, 20)), Err(ConnectionError::Overrun)));
}

#[test]
fn parts_of_an_abandoned_stream_are_dropped() {
    let mut assembler = FrameAssembler::new(|_| Ok(()));
    for (group, stream, request) in [(1, 1, 1), (1, 1, 2), (9, 1, 3), (1, 2, 4), (1, 2, 4)] {
        let content = Some(Content::Part(vec![0; 10].into()));
        assembler.take_frame(Frame { group, to: 2, stream, request, content }).unwrap();
    }
    let kept: Vec<_> = assembler.partial.iter().map(|(number, (_, bytes))| (*number, bytes.len())).collect();
    assert_eq!(kept, [(3, 10), (4, 20)]);
}
