//! Runs requests whose keys are on several shards, as calls that each use one slot.
//! `docs/internals/cross-slot.md` has the protocol.
//!
//! The coordinator [runs](run) the requests, and each participant runs their [calls](Call) on an [`Overlay`].
//!
//! Contract: the calls that have changed something, repeated on the shards without a memory budget, make the changes
//! that one keyspace would have made. Nothing is rolled back here: a request that fails ends its epoch.

mod by_key;
mod call;
mod caller;
mod command;
mod elements;
mod epoch;
mod key_args;
mod overlay;
mod queries;
mod recording;
mod script;
mod values;

pub use crate::command::across::{UNSUPPORTED, check, rejection};
use crate::{Args, Command, Error, Sink, Supervisor};
pub use call::{Answer, Call, MAX_EPOCH_REPLY_BYTES};
pub use epoch::run;
pub use overlay::Overlay;
use std::rc::Rc;

/// A client's transaction, script or multi-key command.
pub struct Request<'a> {
    /// Its row.
    pub command: &'static Command,
    /// Its name and arguments.
    pub args: Args<'a>,
    /// A watched slot has another owner than at its WATCH, so the transaction gets null.
    pub has_void_watch: bool,
    /// CLIENT NO-TOUCH is off.
    pub touches: bool,
    /// An empty sink of its own. Its content counts only if the request [completes](Progress::completed).
    pub out: &'a mut dyn Sink,
}

/// The epoch cannot go on with the current request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Interrupted;

/// What the requests of an epoch run on.
pub trait Participants {
    /// Locks the slots of the calls, and runs them in order on each shard, in one round trip.
    fn run(&mut self, calls: Vec<Call>) -> Result<Vec<Answer>, Interrupted>;

    /// Whether no further request should begin, because the epoch is large or old.
    fn is_full(&self) -> bool;

    /// The supervisor of a command that runs Lua and begins now.
    fn supervise(&mut self, command: &Command) -> Rc<Supervisor>;
}

/// How far the requests of an epoch have come. The calls of all others than the completed ones are discarded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// So many have their replies.
    pub completed: usize,
    /// The whole error reply of the next one, if that has failed without any effect. The rest runs in a later epoch.
    pub failure: Option<Error>,
}
