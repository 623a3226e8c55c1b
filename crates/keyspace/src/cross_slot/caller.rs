//! Makes the calls of an epoch, sends them, and holds each request to its limits.

use super::call::{Answer, Call, Fault, MALFORMED, MAX_LOGGED_BYTES, Options, Reply, WRITES_TOO_LARGE};
use super::{Interrupted, Participants, Request};
use crate::keyspace::scripts::Sha;
use crate::{Args, Command, KeyMisses, Keyspace, Sink, Slot, SplitMix64, Supervisor, argv, slot_of};
use std::collections::BTreeSet;
use std::rc::Rc;

/// A round takes no further call once it has this many bytes.
pub(super) const ROUND_BYTES: usize = 256 << 10;
/// About the bytes of a call beside its command, in a message or in the log.
pub(super) const CALL_BYTES: usize = 16;

pub(super) struct Caller<'a> {
    /// The settings and scripts of the coordinator's shard, without keys.
    pub(super) home: &'a Keyspace,
    pub(super) now_ms: u64,
    pub(super) random: SplitMix64,
    pub(super) participants: &'a mut dyn Participants,
    /// The scripts that this epoch has added to the cache.
    pub(super) added_scripts: BTreeSet<Sha>,
    /// The request whose calls are being made, and the options that all of them have.
    request: u32,
    options: Options,
    supervisor: Option<Rc<Supervisor>>,
    /// These two belong to the request whose answers are being read, which may be an earlier one.
    logged_bytes: usize,
    pub(super) misses: KeyMisses,
}

impl<'a> Caller<'a> {
    pub(super) fn new(
        home: &'a Keyspace,
        (now_ms, seed): (u64, u64),
        participants: &'a mut dyn Participants,
    ) -> Caller<'a> {
        Caller {
            home,
            now_ms,
            random: SplitMix64::new(seed),
            participants,
            added_scripts: BTreeSet::new(),
            request: 0,
            options: Options::NONE,
            supervisor: None,
            logged_bytes: 0,
            misses: KeyMisses::default(),
        }
    }

    /// The following calls belong to this request.
    pub(super) fn begin(&mut self, index: u32, request: &Request<'_>) {
        self.request = index;
        self.options =
            Options::NO_TOUCH.when(!request.touches) | Options::MISSES.when(request.out.wants_misses());
        self.supervisor = None;
    }

    /// All answers of a request have been [accepted](Self::accept).
    pub(super) fn end(&mut self, out: &mut dyn Sink) {
        self.logged_bytes = 0;
        if out.wants_misses() {
            std::mem::take(&mut self.misses).report(out);
        }
    }

    pub(super) fn wants_misses(&self) -> bool {
        self.options.has(Options::MISSES)
    }

    /// The scripts of a request share one supervisor. `request` is its row.
    pub(super) fn supervisor(&mut self, request: &Command) -> Rc<Supervisor> {
        Rc::clone(self.supervisor.get_or_insert_with(|| self.participants.supervise(request)))
    }

    pub(super) fn call(&mut self, slot: Slot, options: Options, args: Args<'_>) -> Call {
        let mut packed = Vec::new();
        argv::pack(&mut packed, args.iter().copied());
        let options = (self.options | options).0;
        Call { request: self.request, slot, seed: self.random.draw(), options, packed }
    }

    /// A call whose key follows its name.
    pub(super) fn call_on_key(&mut self, options: Options, args: Args<'_>) -> Call {
        self.call(slot_of(args[1]), options, args)
    }

    /// Runs calls in one round trip. Returns their answers, each with the size of its call.
    pub(super) fn send(
        &mut self,
        calls: Vec<Call>,
    ) -> Result<impl Iterator<Item = (Answer, usize)> + use<>, Fault> {
        let sizes: Vec<usize> = calls.iter().map(size_of_call).collect();
        let answers = match calls.is_empty() {
            true => Vec::new(),
            false => self.participants.run(calls).map_err(|Interrupted| Fault::Interrupted)?,
        };
        if answers.len() != sizes.len() {
            return Err(Fault::Request(MALFORMED));
        }
        Ok(answers.into_iter().zip(sizes))
    }

    pub(super) fn accept(&mut self, (answer, call_bytes): (Answer, usize)) -> Result<Reply, Fault> {
        let reply = Reply::decode(answer.reply, |key| self.misses.record(0, key, 0))?;
        if answer.has_changed {
            self.logged_bytes += call_bytes;
        }
        if self.logged_bytes > MAX_LOGGED_BYTES { Err(Fault::Request(WRITES_TOO_LARGE)) } else { Ok(reply) }
    }

    /// Runs calls of the current request, in as few rounds as their size allows.
    pub(super) fn exchange(&mut self, calls: Vec<Call>) -> Result<Vec<Reply>, Fault> {
        check_sizes(&calls)?;
        let mut replies = Vec::with_capacity(calls.len());
        let mut calls = calls.into_iter();
        while calls.len() > 0 {
            let mut round = Vec::new();
            let mut bytes = 0;
            while bytes < ROUND_BYTES
                && let Some(call) = calls.next()
            {
                bytes += size_of_call(&call);
                round.push(call);
            }
            for answer in self.send(round)? {
                replies.push(self.accept(answer)?);
            }
        }
        Ok(replies)
    }

    /// Like [`exchange`](Self::exchange), for a fixed number of calls.
    pub(super) fn exchange_all<const N: usize>(&mut self, calls: [Call; N]) -> Result<[Reply; N], Fault> {
        self.exchange(calls.into())?.try_into().map_err(|_| Fault::Request(MALFORMED))
    }
}

pub(super) fn size_of_call(call: &Call) -> usize {
    CALL_BYTES + call.packed.len()
}

/// Rejects a call that could never be logged, before it is sent.
pub(super) fn check_sizes(calls: &[Call]) -> Result<(), Fault> {
    let fits = calls.iter().all(|call| size_of_call(call) <= MAX_LOGGED_BYTES);
    if fits { Ok(()) } else { Err(Fault::Request(WRITES_TOO_LARGE)) }
}
