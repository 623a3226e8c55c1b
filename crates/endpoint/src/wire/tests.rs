//! Seeded properties of the codec, and its limits.

use super::*;
use crate::{Message, Outcome, Replies, Scope, SizeLimit};
use bytes::Bytes;
use kvorum_cluster::{Ballot, Mandate, ReplicaId, SessionKey, ShardId, SplitMix64};
use kvorum_keyspace::{Seen, Slot, Watched};
use kvorum_resp::Protocol;

const TAG: Tag = Tag { lane: 300, number: u64::MAX >> 1 };
const KEY: SessionKey = SessionKey { id: 7, token: u128::MAX - 1 };

fn requests() -> Vec<Request<'static>> {
    let batch = BatchRequest {
        tag: TAG,
        session: 7,
        protocol: Protocol::Resp3,
        tracking: true,
        is_local: true,
        reply_limit: Some(1000),
        client: 5,
        user: b"app",
        address: b"10.0.0.1:5",
        name: b"worker",
        databases: [0, 200].into_iter().collect(),
        packed: Bytes::from_static(b"\r\n$1"),
        ..BatchRequest::default()
    };
    let watched_on = vec![(Slot::new(0).unwrap(), ShardId(300)), (Slot::new(16_383).unwrap(), ShardId(0))];
    vec![
        Request::Batch(BatchRequest { scope: Scope::Shard { reports_quiet: true }, ..batch.clone() }),
        Request::Batch(BatchRequest { scope: Scope::Declared, reports_last_change: true, ..batch.clone() }),
        Request::Batch(BatchRequest {
            part: Some(crate::PartOptions {
                coordinator: kvorum_cluster::ShardId(3),
                prepare_timeout: std::time::Duration::from_millis(70),
            }),
            ..batch.clone()
        }),
        Request::Batch(BatchRequest { follows: Some(TAG), scope: Scope::Declared, ..batch.clone() }),
        Request::Batch(BatchRequest { is_witnessed: true, reports_lifetimes: true, ..batch.clone() }),
        Request::AskVote(300),
        Request::Barrier(4),
        Request::Discard(batch.tag),
        Request::Batch(BatchRequest {
            scope: Scope::Cluster { watched_on: watched_on.into() },
            ..batch.clone()
        }),
        Request::Batch(BatchRequest { is_standalone: true, ..batch.clone() }),
        Request::Batch(batch),
        Request::Open { previous: Some(KEY), unanswered: vec![Tag { lane: 0, number: 1 }, TAG] },
        Request::Forget(KEY),
        Request::Cancel(TAG),
        Request::Abandon(TAG),
        Request::Ping,
        Request::Heartbeat,
        Request::Subscribe(3, Some(b"prefix")),
        Request::Subscribe(4, None),
    ]
}

fn reply(lane: u32, bytes: usize) -> Response {
    let replies = Replies {
        encoded: vec![lane as u8; bytes + 1].into(),
        count: 2,
        errors: vec![(1, 0)],
        watched: vec![Watched { db: 1, key: b"key".to_vec(), seen: Seen::Absent(9) }],
        messages: vec![Message {
            channel: "news".into(),
            message: "hello".into(),
            sharded: true,
            reply_offset: usize::from(lane.is_multiple_of(4)),
        }],
        quiet_us: u64::from(lane % 2) << 40,
        last_change: (lane % 4 == 2).then(Box::default),
        provisos: (lane % 3 == 2).then(|| {
            let lifetimes_ms = vec![None, Some(300)];
            Box::new(crate::Provisos { is_unlogged: true, mandate: Some(mandate()), lifetimes_ms })
        }),
    };
    Response::Reply(Tag { lane, ..TAG }, Status::Done(Outcome::Replies(replies)))
}

fn mandate() -> Mandate {
    let ballot = Ballot { group: 2, term: 300, leader: ReplicaId(7), election: u64::MAX };
    Mandate { ballot, witnesses: vec![ReplicaId(8), ReplicaId(900)], needed: 1 }
}

fn responses() -> Vec<Response> {
    let outcomes = [
        Outcome::Unknown,
        Outcome::Cancelled,
        Outcome::MissingScript,
        Outcome::NeedsCoordinator(300),
        Outcome::TooLarge,
        Outcome::Refused("OOM".into()),
    ];
    let statuses = outcomes.into_iter().map(Status::Done).chain([Status::NotRun, Status::InDoubt]);
    let others = [
        reply(1, 10),
        reply(2, 10),
        Response::Opened(KEY, "0-5 9".parse().unwrap()),
        Response::NotOpened(None),
        Response::Closed(7),
        Response::Alive(None),
        Response::Alive(Some(ShardClock { term: 3, time_ms: 1 << 41 })),
        Response::OpenedAt(ShardClock { term: 300, time_ms: 1 }),
        Response::Busy(Some("BUSY".into())),
        Response::Pong,
        Response::Vote(9, None),
        Response::Vote(300, Some((ReplicaId(8), mandate().ballot))),
        Response::Mandate(mandate()),
        Response::Settled(4, true),
        Response::Subscribed(3),
        Response::Push("keys".into()),
    ];
    statuses.map(|status| Response::Reply(TAG, status)).chain(others).collect()
}

fn encoded<T>(messages: &[T], encode: fn(&T, &mut FrameWriter)) -> Vec<u8> {
    let mut writer = FrameWriter::default();
    for message in messages {
        encode(message, &mut writer);
    }
    let mut all = Vec::new();
    while !writer.is_empty() {
        let mut next = Vec::new();
        writer.take(&mut next);
        all.append(&mut next);
    }
    all
}

/// Reads `bytes` in pieces, with a size limit and a memory limit.
fn frames(bytes: &[u8], piece: usize, (size, memory): (usize, usize)) -> Result<Vec<Frame>, LinkError> {
    let mut reader = FrameReader::new(move || Box::new(SizeLimit(memory)));
    let mut frames = Vec::new();
    for piece in bytes.chunks(piece) {
        reader.buffer().extend_from_slice(piece);
        while let Some(frame) = reader.next(size)? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

const AMPLE: (usize, usize) = (1 << 20, 1 << 20);

fn transmit(sent: &[Response], piece: usize, limits: (usize, usize)) -> Vec<Response> {
    let frames = frames(&encoded(sent, Response::encode), piece, limits).unwrap();
    frames.iter().map(|frame| Response::decode(frame).unwrap()).collect()
}

/// What the proxy and the server of 0.4.0 sent each other: see `tests/released/recorders/link.py`.
fn released(direction: &str) -> (Vec<u8>, Vec<Frame>) {
    let bytes = std::fs::read(format!("../../tests/released/ffd3d35-link/{direction}")).unwrap();
    let frames = frames(&bytes, 1000, AMPLE).unwrap();
    (bytes, frames)
}

/// Encodes each message after the previous one was sent, so that none overtakes a large one.
fn encoded_in_order<T>(messages: &[T], encode: fn(&T, &mut FrameWriter)) -> Vec<u8> {
    messages.chunks(1).flat_map(|message| encoded(message, encode)).collect()
}

fn kinds(frames: &[Frame]) -> Vec<u8> {
    (0..=u8::MAX).filter(|kind| frames.iter().any(|frame| frame.bytes[0] == *kind)).collect()
}

#[test]
fn released_requests_keep_their_bytes_and_meaning() {
    let (bytes, frames) = released("requests");
    assert_eq!(kinds(&frames), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    let requests: Vec<_> = frames.iter().map(|frame| Request::decode(frame).unwrap()).collect();
    assert!(encoded_in_order(&requests, Request::encode) == bytes);
    // Each client is named after the one option that it has set.
    for name in ["resp3", "no-touch", "tracking", "db-3"] {
        let is_named =
            |request: &&Request| matches!(request, Request::Batch(it) if it.name == name.as_bytes());
        let Some(Request::Batch(batch)) = requests.iter().rfind(is_named) else {
            panic!("{name} is missing")
        };
        assert_eq!(batch.protocol == Protocol::Resp3, name == "resp3");
        assert_eq!(batch.no_touch, name == "no-touch");
        assert_eq!(batch.tracking, name == "tracking");
        assert_eq!(batch.databases[..] == [3], name == "db-3");
        assert_eq!(batch.packed, b"\x02\x03GET\x01k"[..]);
    }
}

#[test]
fn released_responses_keep_their_bytes_and_meaning() {
    let (bytes, frames) = released("responses");
    assert_eq!(kinds(&frames), [1, 2, 4, 6, 7, 8]);
    let responses: Vec<_> = frames.iter().map(|frame| Response::decode(frame).unwrap()).collect();
    assert!(encoded_in_order(&responses, Response::encode) == bytes);
    let has = |is_wanted: fn(&Replies) -> bool| {
        responses
            .iter()
            .any(|it| matches!(it, Response::Reply(_, Status::Done(Outcome::Replies(it))) if is_wanted(it)))
    };
    assert!(has(|it| it.errors == [(0, 0)] && it.encoded.starts_with(b"-WRONGTYPE")));
    assert!(has(|it| it.watched.iter().any(|watched| watched.key == b"k")));
    assert!(has(|it| it.messages
        == [Message { channel: "news".into(), message: "hello".into(), sharded: false, reply_offset: 0 }]));
}

#[test]
fn messages_survive_any_segmentation() {
    for piece in 1..40 {
        let frames = frames(&encoded(&requests(), Request::encode), piece, AMPLE).unwrap();
        assert_eq!(
            frames.iter().map(|frame| Request::decode(frame).unwrap()).collect::<Vec<_>>(),
            requests()
        );
        assert_eq!(transmit(&responses(), piece, AMPLE), responses());
    }
}

#[test]
fn interleaved_messages_arrive_intact_and_never_overtake_a_push() {
    let mut random = SplitMix64::new(1);
    for _ in 0..20 {
        let mut message = |lane| {
            let bytes =
                (random.draw() as usize % 4 * PART_BYTES + random.draw() as usize % 100).saturating_sub(50);
            if lane % 5 == 0 {
                Response::Push(vec![lane as u8; bytes + 1].into())
            } else {
                reply(lane, bytes)
            }
        };
        let sent: Vec<_> = (0..30).map(&mut message).collect();
        let received = transmit(&sent, 1000 + random.draw() as usize % 100_000, AMPLE);
        assert_eq!(received.len(), sent.len());
        let position = |index: usize| received.iter().position(|response| *response == sent[index]).unwrap();
        assert!((0..30).all(|index| position(index / 5 * 5) <= position(index)));
    }
}

#[test]
fn smaller_replies_overtake_a_large_one() {
    let sent = [reply(0, 10 * PART_BYTES), reply(1, 2 * PART_BYTES), reply(2, 10)];
    assert!(transmit(&sent, 4096, AMPLE).iter().eq(sent.iter().rev()));
}

#[test]
fn a_reply_over_a_limit_fails_alone() {
    let sent = [reply(TAG.lane, 4 * PART_BYTES), reply(1, 2 * PART_BYTES)];
    for limits in [(3 * PART_BYTES, AMPLE.1), (AMPLE.0, 3 * PART_BYTES)] {
        let expected = [sent[1].clone(), Response::Reply(TAG, Status::Done(Outcome::TooLarge))];
        assert!(transmit(&sent, 4096, limits) == expected);
    }
}

#[test]
fn a_batch_over_a_limit_keeps_its_tag_in_every_scope() {
    for request in requests() {
        let Request::Batch(batch) = request else { continue };
        let large = Request::Batch(BatchRequest { packed: vec![0; 4 * PART_BYTES].into(), ..batch });
        let frames = frames(&encoded(&[large], Request::encode), 4096, (3 * PART_BYTES, AMPLE.1)).unwrap();
        let expected = Request::Batch(BatchRequest { tag: TAG, ..BatchRequest::default() });
        assert_eq!(Request::decode(&frames[0]).unwrap(), expected);
    }
}

#[test]
fn errors_name_what_is_malformed() {
    let streams: Vec<u8> =
        (0..10).flat_map(|stream| [&b"$3\r\n\0"[..], &[stream], b"\x09\r\n"].concat()).collect();
    let repeated = encoded(&[Request::Open { previous: None, unanswered: vec![TAG, TAG] }], Request::encode);
    for (bytes, cause) in [
        (&b"*1\r\n"[..], "frame header"),
        (&[b'$'; 2000], "frame header"),
        (b"$70000\r\n", "frame length"),
        (b"$-1\r\n", "frame length"),
        (b"$1\r\n\x06xx", "frame terminator"),
        (b"$5\r\n\0\x01\x01ab\r\n", "part length"),
        (&streams, "stream count"),
        (b"$1\r\n\x63\r\n", "message kind"),
        (b"$2\r\n\x06\x06\r\n", "message length"),
        (b"$3\r\n\x04\0\0\r\n", "batch number"),
        (b"$12\r\n\x04\0\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01\r\n", "batch number"),
        (b"$8\r\n\x09\0\x01\x01\x80\x80\x01\0\r\n", "slot"),
        (b"$6\r\n\x09\0\x01\x81\x80\x01\r\n", "list length"),
        (&repeated, "lane order"),
        (b"-ERR bye\r\n", "ERR bye"),
    ] {
        let error =
            frames(bytes, 7, AMPLE).and_then(|frames| Request::decode(&frames[0]).map(drop)).unwrap_err();
        assert!(error.to_string().ends_with(cause), "{cause}: {error}");
    }
}

#[test]
fn a_corrupt_response_is_rejected_or_can_be_encoded_again() {
    let mut random = SplitMix64::new(2);
    let mut rejected = 0;
    for frame in frames(&encoded(&responses(), Response::encode), 100, AMPLE).unwrap() {
        for _ in 0..300 {
            let mut bytes = frame.bytes.to_vec();
            bytes[random.draw() as usize % frame.bytes.len()] = random.draw() as u8;
            match Response::decode(&Frame::whole(bytes.into())).map(|response| [response]) {
                Ok(response) => assert_eq!(transmit(&response, 100, AMPLE), response),
                Err(_) => rejected += 1,
            }
        }
    }
    assert!(rejected > 1000);
}
