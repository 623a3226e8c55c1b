//! The fuzzer's entry point for link traffic: framing, decoding and validation.

use crate::link::origin::Origin;
use crate::link::validate::Validator;
use crate::testing::port;
use kvorum_cluster::{FEATURE_LEVEL, SlotSet, level_of};
use kvorum_endpoint::SizeLimit;
use kvorum_endpoint::wire::{Frame, FrameReader, Request, Response};
use kvorum_keyspace::{Keyspace, Settings};
use kvorum_resp::RespSink;

const MESSAGE_BYTES: usize = 1 << 20;
const DATABASES: u16 = 2;

/// Runs the commands that a leader would accept from these bytes, and returns their number. The first byte
/// chooses the mode, and whether the others are frames or one message.
///
/// # Panics
/// When replicas could not apply an accepted write, or a command does not have exactly one reply.
pub fn receive_link(bytes: &[u8]) -> usize {
    let Some((&choice, bytes)) = bytes.split_first() else { return 0 };
    let slots = (choice & 1 == 1).then(SlotSet::all);
    let frames = if choice & 2 == 2 {
        let mut reader = FrameReader::new(|| Box::new(SizeLimit(MESSAGE_BYTES)));
        reader.buffer().extend_from_slice(bytes);
        std::iter::from_fn(|| reader.next(MESSAGE_BYTES).ok()?).collect()
    } else {
        vec![Frame::whole(bytes.to_vec().into())]
    };
    let port = port();
    let mut keyspace = Keyspace::new(Settings { databases: DATABASES, hash_seed: [7; 16] });
    let mut accepted = 0;
    for frame in &frames {
        let _ = Response::decode(frame);
        let Ok(Request::Batch(request)) = Request::decode(frame) else { continue };
        let Some(origin) = Origin::new(&port, &request, None) else { continue };
        let validator =
            Validator { origin: &origin, databases: DATABASES, slots: slots.as_ref(), scope: &request.scope };
        for (command, db, args) in validator.check().unwrap_or_default().batch.commands() {
            let logged = kvorum_keyspace::lookup(args[0]).and_then(|row| row.resolve(&args).ok()).unwrap();
            assert_eq!(logged.is_write(), command.is_write());
            assert!(logged.check_arity(&args).is_ok() && db < DATABASES);
            assert!(level_of(logged, &args).is_ok_and(|level| level <= FEATURE_LEVEL));
            let mut out = RespSink::new(request.protocol);
            crate::testing::fuzzing::run(command, &args, &mut keyspace, db, &mut out);
            assert_eq!(out.replies(), 1, "{}", command.name);
            accepted += 1;
        }
    }
    accepted
}
