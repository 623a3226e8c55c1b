//! What the coordinator and the participants exchange. Only a call's seed and command are logged.

use super::recording::{self, is_memory_error};
use crate::{Error, KeyMiss, Sink, Slot, argv};
use std::ops::BitOr;

/// Most bytes of one call, and of the calls of one request that have changed something.
pub(super) const MAX_LOGGED_BYTES: usize = 6 << 20;
/// Most bytes of one reply, and of the values or the calls of one command.
pub(super) const MAX_DATA_BYTES: usize = 16 << 20;
/// An overlay runs no further call once its answers exceed this. The last one may add 16 MiB.
pub const MAX_EPOCH_REPLY_BYTES: usize = 48 << 20;

pub(super) const WRITES_TOO_LARGE: Error = Error::new(
    "ERR The request has changed nothing: a cross-slot request may write at most 6 MiB; use a pinned database or a hash tag",
);
pub(super) const DATA_TOO_LARGE: Error = Error::new(
    "ERR The request has changed nothing: a command across slots may read at most 16 MiB; use a pinned database or a hash tag",
);
pub(super) const REPLIES_TOO_LARGE: Error = Error::new(
    "ERR The request has changed nothing: a cross-slot request may read at most 48 MiB from one shard; use a pinned database or a hash tag",
);
pub(super) const MALFORMED: Error =
    Error::new("ERR The request has changed nothing: a message between two shards was malformed");

/// A command on one slot of database 0.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The position of its [`Request`](super::Request) in the epoch.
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

/// The bits of [`Call::options`].
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Options(pub(super) u8);

impl Options {
    pub(super) const NONE: Options = Options(0);
    pub(super) const RESP3: Options = Options(1);
    /// A script gets the reply.
    pub(super) const SCRIPT: Options = Options(2);
    /// CLIENT NO-TOUCH is on.
    pub(super) const NO_TOUCH: Options = Options(4);
    /// The missing keys are reported, for `keymiss` notifications.
    pub(super) const MISSES: Options = Options(8);
    /// The client has not asked for this read, so it counts neither as a hit, a miss nor a use.
    pub(super) const UNCOUNTED: Options = Options(16);
    /// `maxmemory` does not concern the client's command.
    pub(super) const MAY_GROW: Options = Options(32);
    /// The changes are discarded at once.
    pub(super) const DRY_RUN: Options = Options(64);

    /// The options of a call whose reply goes to this sink.
    pub(super) fn of_sink(out: &dyn Sink) -> Options {
        Options::RESP3.when(out.is_resp3()) | Options::SCRIPT.when(out.is_script())
    }

    pub(super) fn when(self, is_set: bool) -> Options {
        if is_set { self } else { Options::NONE }
    }

    pub(super) fn has(self, other: Options) -> bool {
        self.0 & other.0 != 0
    }
}

impl BitOr for Options {
    type Output = Options;

    fn bitor(self, other: Options) -> Options {
        Options(self.0 | other.0)
    }
}

/// Why a command has no regular reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The command replies with this error, and the request goes on.
    Command(Error),
    /// The request fails as a whole.
    Request(Error),
    /// The replies of the epoch have reached their limit.
    EpochFull,
    /// The request has to run in a later epoch.
    Interrupted,
}

impl Fault {
    /// The fault of a command that may be half done.
    pub(super) fn escalate(self) -> Fault {
        match self {
            Fault::Command(error) => Fault::Request(error),
            other => other,
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        // Such errors depend on the budget, which the log does not repeat.
        if is_memory_error(error.text()) || error == Error::REPLY_TOO_LARGE {
            Fault::Request(error)
        } else {
            Fault::Command(error)
        }
    }
}

/// The last byte of [`Answer::reply`]. A recording or the text of an error precedes it.
const DONE: u8 = 0;
const COMMAND_FAILED: u8 = 1;
const REQUEST_FAILED: u8 = 2;
const EPOCH_FULL: u8 = 3;
/// Wraps one of the others: the number of missing keys and their names precede that.
const WITH_MISSES: u8 = 4;

/// The reply of a call: a recording, or the command's error.
pub(super) struct Reply(Result<Vec<u8>, Error>);

impl Reply {
    /// The form that [`Answer::reply`] has.
    pub(super) fn encode(result: Result<Vec<u8>, Fault>, misses: &[KeyMiss]) -> Vec<u8> {
        let (mut bytes, status) = match result {
            Ok(recording) => (recording, DONE),
            Err(Fault::Command(error)) => (error.text().to_vec(), COMMAND_FAILED),
            Err(Fault::Request(error)) => (error.text().to_vec(), REQUEST_FAILED),
            Err(Fault::EpochFull | Fault::Interrupted) => (Vec::new(), EPOCH_FULL),
        };
        bytes.push(status);
        if misses.is_empty() {
            return bytes;
        }
        let mut wrapped = Vec::new();
        argv::pack(&mut wrapped, misses.iter().map(|miss| miss.key.as_slice()));
        wrapped.append(&mut bytes);
        wrapped.push(WITH_MISSES);
        wrapped
    }

    /// The inverse of [`encode`](Self::encode).
    pub(super) fn decode(mut bytes: Vec<u8>, mut missed: impl FnMut(&[u8])) -> Result<Reply, Fault> {
        if bytes.pop_if(|status| *status == WITH_MISSES).is_some() {
            let mut rest = bytes.as_slice();
            for key in argv::unpack(&mut rest).map_err(|_| Fault::Request(MALFORMED))? {
                missed(key);
            }
            bytes = rest.to_vec();
        }
        match bytes.pop() {
            Some(DONE) => Ok(Reply(Ok(bytes))),
            Some(COMMAND_FAILED) => Ok(Reply(Err(Error::owned(bytes)))),
            #[cfg(feature = "bugs")]
            Some(REQUEST_FAILED) if kvorum_bugs::has(kvorum_bugs::Bug::MemoryErrorTearsRequest) => {
                Ok(Reply(Err(Error::owned(bytes))))
            }
            Some(REQUEST_FAILED) => Err(Fault::Request(Error::owned(bytes))),
            Some(EPOCH_FULL) => Err(Fault::EpochFull),
            _ => Err(Fault::Request(MALFORMED)),
        }
    }

    pub(super) fn recording(&self) -> Result<&[u8], Fault> {
        self.0.as_deref().map_err(|error| Fault::Command(error.clone()))
    }

    pub(super) fn replay(&self, out: &mut dyn Sink) -> Result<(), Fault> {
        replay(self.recording()?, out)
    }

    /// The first item of the recording, and the rest.
    pub(super) fn split_first(&self) -> Result<(recording::Item<'_>, &[u8]), Fault> {
        let mut rest = self.recording()?;
        let item = recording::take(&mut rest).ok_or(Fault::Request(MALFORMED))?;
        Ok((item, rest))
    }

    pub(super) fn first(&self) -> Result<recording::Item<'_>, Fault> {
        Ok(self.split_first()?.0)
    }
}

/// Sends a recording to a sink.
pub(super) fn replay(recorded: &[u8], out: &mut dyn Sink) -> Result<(), Fault> {
    recording::replay(recorded, out).ok_or(Fault::Request(MALFORMED))
}
