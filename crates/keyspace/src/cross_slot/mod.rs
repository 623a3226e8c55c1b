//! Runs requests whose keys are on several shards, as calls that each use one slot.
//! `docs/internals/cross-slot.md` has the protocol.
//!
//! The coordinator [runs](run) the requests, and each participant runs their [calls](Call) on an [`Overlay`].
//!
//! Contract: the calls that have changed something, repeated on the shards without a memory budget, make the changes
//! that one keyspace would have made. Nothing is rolled back here: a request that fails ends its epoch.

mod call;
mod caller;
mod copies;
mod epoch;
mod key_args;
mod memory;
mod mirror;
mod overlay;
mod recording;
pub mod refusals;
mod script;
mod strategies;

pub use crate::command::across::{check, needs_coordinator, rejection};
use crate::{Args, Command, Error, Sink, Slot, Supervisor};
pub use call::{ANSWER_BYTES, Answer, CALL_BYTES, Call};
pub use epoch::run;
pub use key_args::{KeyArgs, KeyPosition};
pub use memory::{Account, Held};
pub use overlay::{Overlay, RoundAnswers, RoundTerms};
use std::ops::RangeInclusive;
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
    /// The answers to so many of its first calls may be predicted.
    pub predictable_calls: usize,
    /// An empty sink of its own. Its content counts only if the request [completes](Progress::completed).
    pub out: &'a mut dyn Sink,
}

/// The conditions under which the requests of an epoch run.
#[derive(Clone, Debug)]
pub struct Terms {
    /// The clock of the coordinator's shard.
    pub now_ms: u64,
    /// The seed of the random numbers.
    pub seed: u64,
    /// The feature level that all participants have.
    pub level: u16,
    /// Whether the epoch has one request, which may take long.
    pub is_long: bool,
    /// Pays for calls, answers and copied values.
    pub memory: Account,
}

/// The answers to the first calls of a round. If some are missing, the epoch ends before their request.
#[derive(Debug)]
pub struct Answers {
    /// In the order of the calls.
    pub list: Vec<Answer>,
    /// Their memory.
    pub held: Held,
}

/// What the requests of an epoch run on.
pub trait Participants {
    /// Locks the slots of the calls, and runs them in order on each shard.
    fn run(&mut self, calls: Vec<Call>) -> Answers;

    /// Whether no further request should begin, because the epoch is large or old.
    fn is_full(&self) -> bool;

    /// The supervisor of a command that runs Lua and begins now.
    fn supervise(&mut self, command: &Command) -> Rc<Supervisor>;

    /// All slots in ascending ranges, each of which has one owner.
    fn slot_ranges(&self) -> Vec<RangeInclusive<Slot>>;
}

/// How far the requests of an epoch have come. The calls of all others than the completed ones are discarded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// So many have their replies.
    pub completed: usize,
    /// Why the next one has none; `None` if it has not begun.
    pub stop: Option<Stop>,
}

/// Why a request has not completed. It has had no effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stop {
    /// It has failed for this reason.
    Failed(Error),
    /// It does not fit into a short epoch.
    Outgrown,
    /// The call with this number had another answer than the predicted one.
    Mispredicted(usize),
    /// One of its calls has got no answer.
    Interrupted,
}
