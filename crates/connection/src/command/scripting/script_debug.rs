//! SCRIPT DEBUG, and the scripts that follow it on a connection.
//!
//! Contract: after YES or SYNC, no script of the connection runs on the real data until NO. This holds even if the
//! mode was rejected: see `adaptations::REJECTED_DEBUG_MODE`.

use crate::command::{Answer, Call, DONE, Next};
use crate::port::OpenPort;
use crate::port::outcome::BatchOutcome;
use kvorum_keyspace::{Args, Command, DebugConsole, Error, Flags, Outcome, Sink};
use std::rc::Rc;
use std::sync::Arc;

pub(in crate::command) const IN_TRANSACTION: Error =
    Error::new("ERR Scripts cannot be debugged in a transaction");
const NO_SYNC: Error = Error::new(
    "ERR SCRIPT DEBUG SYNC is not supported, because a paused script would stall the shard's replicated log: use SCRIPT DEBUG YES",
);

/// The debugging state of a connection.
#[derive(Debug, Default)]
pub(crate) struct Debugging {
    mode: DebugMode,
    /// The session that follows the last reply, or why it cannot start.
    pub(crate) due: Option<Box<Result<DebugRequest, Error>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum DebugMode {
    #[default]
    No,
    Yes,
    Sync,
}

/// An EVAL or EVAL_RO that is to be debugged.
#[derive(Debug)]
pub struct DebugRequest {
    pub command: &'static Command,
    pub args: Vec<Vec<u8>>,
}

impl Debugging {
    pub(in crate::command) fn is_requested(&self) -> bool {
        self.mode != DebugMode::No
    }

    /// Whether [`run`] answers this command instead of the keyspace.
    #[inline]
    pub(in crate::command) fn intercepts(&self, command: &Command) -> bool {
        command.flags.has(Flags::DEBUGS_SCRIPTS)
            || self.is_requested() && command.flags.has(Flags::RUNS_SCRIPT)
    }
}

pub(in crate::command) fn run(Call { session, command, args, out, .. }: Call<'_>) -> Answer {
    let debugging = &mut session.debugging;
    if command.flags.has(Flags::DEBUGS_SCRIPTS) {
        debugging.mode = match args[2].to_ascii_lowercase().as_slice() {
            b"no" => DebugMode::No,
            b"yes" => DebugMode::Yes,
            b"sync" => DebugMode::Sync,
            _ => return Err(Error::new("ERR Use SCRIPT DEBUG YES/SYNC/NO")),
        };
        if debugging.mode == DebugMode::Sync {
            return Err(NO_SYNC);
        }
        out.ok();
        return DONE;
    }
    if command.flags.has(Flags::NAMES_SCRIPT) {
        return Err(Error::new("ERR Please use EVAL instead of EVALSHA for debugging"));
    }
    if command.flags.has(Flags::CALLS_FUNCTION) {
        return Err(Error::new("ERR Functions cannot be debugged: use EVAL, or SCRIPT DEBUG NO"));
    }
    debugging.due = Some(Box::new(match debugging.mode {
        DebugMode::Sync => Err(NO_SYNC),
        _ => Ok(DebugRequest { command, args: args.iter().map(|arg| arg.to_vec()).collect() }),
    }));
    Ok(Next::Close)
}

/// Where a script is debugged.
pub struct DebugTarget {
    pub copy: Box<dyn DataCopy>,
    /// The data port of the replica that was copied.
    pub port: Arc<dyn OpenPort>,
}

/// A copy of a shard's data. Its writes are discarded.
pub trait DataCopy: Send {
    /// Runs a command with its database and arguments. It ends early when `is_attended` returns false.
    fn run(
        self: Box<Self>,
        call: (&'static Command, u16, Args<'_>),
        console: Rc<dyn DebugConsole>,
        is_attended: Box<dyn Fn() -> bool>,
        out: &mut BatchOutcome,
    ) -> Outcome;
}
