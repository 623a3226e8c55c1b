//! The errors of requests that fail only because their keys are on several shards.

use crate::command::Across;
use crate::{Command, Error, Flags};

/// The coordinator or a participant lacks memory.
pub const NO_MEMORY: Error = Error::new(
    "OOM The request has changed nothing: across slots, it needs more memory than server-memory leaves; divide it, or use a pinned database",
);
/// The request has reached its time limit.
pub const TOO_SLOW: Error = Error::new(
    "ERR The request was stopped and has changed nothing: it ran across slots for longer than cross-slot-script-limit-ms allows; divide it, or use a pinned database",
);
/// The effects on one shard exceed what its log can stage.
pub const WRITES_TOO_LARGE: Error = Error::new(
    "ERR The request has changed nothing: across slots, it may write at most 1 GiB to each shard; divide it",
);
/// A script has left its declared slots after later commands of its pipeline were ordered behind it.
pub const UNDECLARED_KEY: Error = Error::new(
    "TRYAGAIN The script was stopped and has changed nothing: in a pipeline across slots, it used a key that it had not declared; send it again, and pass all its keys in KEYS",
);
/// The request needs a feature level that is not active yet.
pub const NEEDS_UPGRADE: Error = Error::new(
    "ERR Across slots, this request needs Kvorum 0.5 on all servers, and then `kvorum cluster upgrade --finish`",
);

/// The error for a command that does not run across slots.
pub fn unsupported(command: &Command) -> Error {
    let remedy = if command.across != Across::OneKey {
        "use a pinned database, or give its keys the same hash tag"
    } else if command.flags.has(Flags::ADMIN) || command.routes_without_keys() {
        "send it to a data port"
    } else {
        "send it outside of transactions and scripts"
    };
    let name = command.name.to_uppercase().replace('|', " ");
    Error::owned(format!("ERR {name} is not supported across slots; {remedy}"))
}

/// Whether an error reply has one of these reasons.
pub fn is_refusal(error: &[u8]) -> bool {
    memchr::memmem::find(error, b"cross slots").is_some()
}
