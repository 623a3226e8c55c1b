//! Runs requests whose keys are on several shards, as calls that each use one slot.
//! `docs/internals/cross-slot.md` has the protocol.

pub use crate::command::across::{UNSUPPORTED, check};
use crate::{Args, Command, Error, Keyspace, Sink, Slot, Supervisor};
use std::rc::Rc;

/// A command on one slot of database 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The position of its [`Request`] in the epoch.
    pub request: u32,
    /// The slot of its keys; slot 0 if it has none.
    pub slot: Slot,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Bits that say how to run it and how to shape its reply. Only this module knows them.
    pub options: u8,
    /// The [packed](crate::argv::pack) command.
    pub packed: Vec<u8>,
}

/// The result of a [`Call`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// Whether it has changed something, so that the log must repeat it.
    pub has_changed: bool,
    /// The reply, in a form that only this module knows.
    pub reply: Vec<u8>,
}

/// A copy of a shard's locked slots, with the changes of one epoch.
#[derive(Debug)]
pub struct Overlay {
    keyspace: Keyspace,
}

impl Overlay {
    /// An overlay without slots. It has the level, the settings and the scripts of `source`.
    pub fn new(source: &Keyspace) -> Overlay {
        Overlay { keyspace: source.fork() }
    }

    /// Shares these slots of `source`, which it does not have yet.
    pub fn add_slots(&mut self, _source: &Keyspace, _slots: impl Iterator<Item = Slot>) {}

    /// Sets the memory limits. `budget` is that of the whole shard `source`. With `is_full`, nothing may grow.
    pub fn limit(&mut self, _source: &Keyspace, _budget: crate::Budget, _is_full: Option<Error>) {}

    /// Runs a call at the clock of its slot. `runner` is that of a [`Context`](crate::Context).
    pub fn run(&mut self, _call: &Call, _clock_ms: u64, _runner: fn(&mut dyn FnMut())) -> Answer {
        Answer { has_changed: self.keyspace.is_empty(), reply: Vec::new() }
    }
}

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

/// Runs requests in order. `home` is an overlay without slots of the coordinator's shard, at `now_ms`.
pub fn run(
    _requests: &mut [Request<'_>],
    _home: &Overlay,
    (_now_ms, _seed): (u64, u64),
    _participants: &mut dyn Participants,
) -> Progress {
    Progress { completed: 0, failure: None }
}
