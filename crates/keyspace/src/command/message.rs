//! PUBLISH and SPUBLISH as reads, so that a message takes its place among the writes of a pipeline or a transaction. Clients cannot name these rows:
//! the server chooses them, and no log holds them.

use super::{Command, Run, key};
use crate::{Args, Keyspace, Outcome, Reader, Sink};

static ROWS: [Command; 2] = [
    Command::new("publish", 3, Run::Read(publish)).flags("pubsub fast publishes"),
    Command::new("spublish", 3, Run::Read(spublish))
        .flags("pubsub fast publishes sharded")
        .keys(&[key(1, "not_key")]),
];

/// The row with this name, in upper or lower case.
pub fn row(name: &[u8]) -> Option<&'static Command> {
    ROWS.iter().find(|row| row.name.as_bytes().eq_ignore_ascii_case(name))
}

fn publish(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    send(reader.keyspace(), &args[1..], false, out);
    Ok(())
}

fn spublish(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    send(reader.keyspace(), &args[1..], true, out);
    Ok(())
}

/// Publishes a message, and replies with the number of its receivers. `argv` has the channel and the message.
pub(super) fn send(keyspace: &Keyspace, argv: Args<'_>, sharded: bool, out: &mut dyn Sink) {
    out.publish(argv[0], argv[1], sharded);
    out.place_messages(keyspace.event_place());
    out.count(out.receivers(argv[0], sharded));
}
