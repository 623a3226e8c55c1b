//! What the coordinator and the participants exchange. Only a call's seed and command are logged.

use super::Stop;
use super::memory::Held;
use super::recording::{self, Items, is_memory_error};
use crate::command::routed;
use crate::{Error, KeyMiss, Sink, Slot, argv};
use bytes::Bytes;
use std::ops::BitOr;

/// About the memory of a call beside its command, in all its forms.
pub const CALL_BYTES: usize = 192;
/// The same for an answer beside its reply.
pub const ANSWER_BYTES: usize = 128;

pub(super) const MALFORMED: Error =
    Error::new("ERR The request has changed nothing: a message between two shards was malformed");

/// A command or a query on database 0 of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The position of its [`Request`](super::Request) in the epoch.
    pub request: u32,
    /// The slot of its keys; slot 0 if it has none.
    pub slot: Slot,
    /// The same, unless it covers all keys from `slot` up to this one.
    pub last_slot: Slot,
    /// The seed of its random numbers.
    pub seed: u64,
    /// Bits that say how to run it and how to shape its reply. Only this module knows them.
    pub options: u8,
    /// The [packed](crate::argv::pack) command.
    pub packed: Bytes,
}

impl Call {
    /// The options of a call that repeats an effect on another replica.
    pub const REPLAY_OPTIONS: u8 = Options::MAY_GROW.0 | Options::UNCOUNTED.0;

    /// The slots that it needs.
    pub fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        (self.slot.number()..=self.last_slot.number()).filter_map(Slot::new)
    }

    /// Whether it removes all keys of its slots.
    pub fn is_flush(&self) -> bool {
        argv::argument(&self.packed, 0) == Some(routed::FLUSHDB.name())
    }

    /// Its memory.
    pub fn bytes(&self) -> usize {
        CALL_BYTES + self.packed.len()
    }
}

/// The result of a [`Call`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Answer {
    /// Whether it has changed something, so that the log must repeat it.
    pub has_changed: bool,
    /// The reply, in a form that only this module knows.
    pub reply: Bytes,
    /// The packed command that the log must repeat instead, because the call has done less than it was asked to.
    pub rewritten: Option<Bytes>,
}

impl Answer {
    /// The answer to a call that has not run.
    pub(super) fn of_fault(fault: Fault) -> Answer {
        Answer { has_changed: false, reply: Reply::encode(Err(fault), &[]), rewritten: None }
    }

    /// Its memory.
    pub fn bytes(&self) -> usize {
        ANSWER_BYTES + self.reply.len()
    }

    /// Whether its request fails as a whole.
    pub(super) fn ends_request(&self) -> bool {
        self.reply.last() == Some(&REQUEST_FAILED)
    }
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
    /// The request ends without any effect.
    Stop(Stop),
}

impl Fault {
    /// The request fails as a whole.
    pub(super) fn fatal(error: Error) -> Fault {
        Fault::Stop(Stop::Failed(error))
    }

    pub(super) fn malformed() -> Fault {
        Fault::fatal(MALFORMED)
    }

    /// The fault of a command that may be half done.
    pub(super) fn escalate(self) -> Fault {
        match self {
            Fault::Command(error) => Fault::fatal(error),
            other => other,
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        // Such errors depend on the budget, which the log does not repeat.
        if is_memory_error(error.text()) || error == Error::REPLY_TOO_LARGE {
            Fault::fatal(error)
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
pub(super) struct Reply {
    result: Result<Bytes, Error>,
    _held: Held,
}

impl Reply {
    /// The form that [`Answer::reply`] has.
    pub(super) fn encode(result: Result<Vec<u8>, Fault>, misses: &[KeyMiss]) -> Bytes {
        let (mut bytes, status) = match result {
            Ok(recording) => (recording, DONE),
            Err(Fault::Command(error)) => (error.text().to_vec(), COMMAND_FAILED),
            Err(Fault::Stop(Stop::Failed(error))) => (error.text().to_vec(), REQUEST_FAILED),
            Err(Fault::Stop(_)) => (Vec::new(), EPOCH_FULL),
        };
        bytes.push(status);
        if misses.is_empty() || status == REQUEST_FAILED {
            return bytes.into();
        }
        let mut wrapped = Vec::new();
        argv::pack(&mut wrapped, misses.iter().map(|miss| miss.key.as_slice()));
        wrapped.append(&mut bytes);
        wrapped.push(WITH_MISSES);
        wrapped.into()
    }

    /// The inverse of [`encode`](Self::encode).
    pub(super) fn decode(bytes: &Bytes, held: Held, mut missed: impl FnMut(&[u8])) -> Result<Reply, Fault> {
        let mut rest = &bytes[..];
        if let Some(wrapped) = rest.strip_suffix(&[WITH_MISSES]) {
            rest = wrapped;
            for key in argv::unpack(&mut rest).map_err(|_| Fault::malformed())? {
                missed(key);
            }
        }
        let result = match rest.split_last() {
            Some((&DONE, recording)) => Ok(bytes.slice_ref(recording)),
            Some((&COMMAND_FAILED, text)) => Err(Error::owned(text)),
            #[cfg(feature = "bugs")]
            Some((&REQUEST_FAILED, text)) if kvorum_bugs::has(kvorum_bugs::Bug::MemoryErrorTearsRequest) => {
                Err(Error::owned(text))
            }
            Some((&REQUEST_FAILED, text)) => return Err(Fault::fatal(Error::owned(text))),
            Some((&EPOCH_FULL, _)) => return Err(Fault::Stop(Stop::Outgrown)),
            _ => return Err(Fault::malformed()),
        };
        Ok(Reply { result, _held: held })
    }

    pub(super) fn recording(&self) -> Result<&[u8], Fault> {
        self.result.as_deref().map_err(|error| Fault::Command(error.clone()))
    }

    pub(super) fn replay(&self, out: &mut dyn Sink) -> Result<(), Fault> {
        replay(self.recording()?, out)
    }

    /// The first item of the recording, and the rest.
    pub(super) fn split_first(&self) -> Result<(recording::Item<'_>, &[u8]), Fault> {
        let mut rest = self.recording()?;
        let item = recording::take(&mut rest).ok_or_else(Fault::malformed)?;
        Ok((item, rest))
    }

    pub(super) fn items(&self) -> Result<Items<'_>, Fault> {
        Ok(Items(self.recording()?))
    }

    pub(super) fn first(&self) -> Result<recording::Item<'_>, Fault> {
        Ok(self.split_first()?.0)
    }
}

/// Sends a recording to a sink.
pub(super) fn replay(recorded: &[u8], out: &mut dyn Sink) -> Result<(), Fault> {
    recording::replay(recorded, out).ok_or_else(Fault::malformed)
}
