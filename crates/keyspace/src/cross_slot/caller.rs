//! Makes the calls of an epoch and sends them.
//!
//! A call whose answer can be predicted is queued instead, and its request goes on without a round trip. The queue
//! leads the next round. Contract: a request completes only after [`Caller::settle`] has compared all predictions
//! with the owners' answers.

use super::call::{Answer, CALL_BYTES, Call, Fault, Options, Reply};
use super::memory::Held;
use super::mirror::Mirror;
use super::{Answers, Participants, Request, Stop, Terms};
use crate::command::remote::ReplyUse;
use crate::keyspace::scripts::Sha;
use crate::{
    Args, Command, Error, Feature, FeatureLevel, KeyMisses, Keyspace, Sink, Slot, SplitMix64, Supervisor,
    argv, slot_of,
};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::mem;
use std::ops::RangeInclusive;
use std::rc::Rc;

/// A round takes no further call once its calls have this [size](Call::bytes).
pub(super) const ROUND_BYTES: usize = 512 << 10;

pub(super) struct Caller<'a> {
    /// The settings and scripts of the coordinator's shard, without keys.
    pub(super) home: &'a Keyspace,
    pub(super) terms: &'a Terms,
    pub(super) random: SplitMix64,
    pub(super) participants: &'a mut dyn Participants,
    /// The scripts that this epoch has added to the cache.
    pub(super) added_scripts: BTreeSet<Sha>,
    /// Those of the request whose answers are being read, which may be an earlier one than `request`.
    pub(super) misses: KeyMisses,
    /// Those of its queued calls, whose answers arrive during any later command.
    queued_misses: KeyMisses,
    /// The COUNT of the current script's last SCAN.
    pub(super) scan_count: usize,
    /// Only a long request has one.
    pub(super) mirror: Option<Mirror>,
    request: CurrentRequest,
    /// The memory of the calls that are not sent yet, and why one of them could not be made.
    unsent: Held,
    memory_error: Option<Error>,
    queue: Vec<Call>,
    predictions: Vec<Prediction>,
}

/// The request whose calls are being made.
#[derive(Default)]
struct CurrentRequest {
    index: u32,
    /// All its calls have these.
    options: Options,
    supervisor: Option<Rc<Supervisor>>,
    calls: usize,
    predictable_calls: usize,
}

/// What the request has assumed of a queued call.
struct Prediction {
    /// The number of the call within its request.
    number: usize,
    expected: Expected,
}

enum Expected {
    Anything,
    Success,
    Reply(Bytes),
}

/// The answers to a round that have not been read yet.
pub(super) struct Unread {
    list: std::vec::IntoIter<Answer>,
    held: Held,
}

impl Unread {
    fn of(answers: Answers) -> Unread {
        Unread { list: answers.list.into_iter(), held: answers.held }
    }

    fn next_answer(&mut self) -> Result<Answer, Fault> {
        self.list.next().ok_or(Fault::Stop(Stop::Interrupted))
    }

    fn decode(&mut self, answer: &Answer, misses: &KeyMisses) -> Result<Reply, Fault> {
        Reply::decode(&answer.reply, self.held.split(answer.bytes()), |key| misses.record(0, key, 0))
    }

    /// The next reply. The keys that its call has missed are added to `misses`.
    pub(super) fn next(&mut self, misses: &KeyMisses) -> Result<Reply, Fault> {
        let answer = self.next_answer()?;
        self.decode(&answer, misses)
    }
}

impl<'a> Caller<'a> {
    pub(super) fn new(
        home: &'a Keyspace,
        terms: &'a Terms,
        participants: &'a mut dyn Participants,
    ) -> Caller<'a> {
        let has_mirror = terms.is_long && terms.level.supports(Feature::LongRequests);
        Caller {
            home,
            terms,
            random: SplitMix64::new(terms.seed),
            participants,
            added_scripts: BTreeSet::new(),
            misses: KeyMisses::default(),
            queued_misses: KeyMisses::default(),
            scan_count: 0,
            mirror: has_mirror.then(|| Mirror::new(home, &terms.memory)),
            request: CurrentRequest::default(),
            unsent: terms.memory.empty(),
            memory_error: None,
            queue: Vec::new(),
            predictions: Vec::new(),
        }
    }

    /// The following calls belong to this request.
    pub(super) fn begin(&mut self, index: u32, request: &Request<'_>) {
        let options =
            Options::NO_TOUCH.when(!request.touches) | Options::MISSES.when(request.out.wants_misses());
        let predictable_calls = request.predictable_calls;
        self.request = CurrentRequest { index, options, predictable_calls, ..CurrentRequest::default() };
    }

    /// All answers of a request have been read.
    pub(super) fn end(&mut self, request: usize, out: &mut dyn Sink) {
        let is_verified = self.queue.iter().all(|call| call.request as usize > request);
        #[cfg(feature = "bugs")]
        let is_verified = is_verified || kvorum_bugs::has(kvorum_bugs::Bug::PredictionsUnverified);
        assert!(is_verified, "a request has completed with predictions that are not verified");
        if out.wants_misses() {
            mem::take(&mut self.misses).report(out);
            mem::take(&mut self.queued_misses).report(out);
        }
    }

    pub(super) fn wants_misses(&self) -> bool {
        self.request.options.has(Options::MISSES)
    }

    /// Whether the participants know the queries of long requests.
    pub(super) fn has_new_queries(&self) -> bool {
        self.terms.level.supports(Feature::LongRequests)
    }

    /// The scripts of a request share one supervisor. `request` is its row.
    pub(super) fn supervisor(&mut self, request: &Command) -> Rc<Supervisor> {
        Rc::clone(self.request.supervisor.get_or_insert_with(|| self.participants.supervise(request)))
    }

    /// A call on all keys of these slots. If it does not fit into memory, its round fails.
    pub(super) fn call_on_slots(
        &mut self,
        slots: RangeInclusive<Slot>,
        options: Options,
        args: Args<'_>,
    ) -> Call {
        /// The longest number before an argument.
        const LENGTH_BYTES: usize = 5;
        let bytes = args.iter().map(|arg| LENGTH_BYTES + arg.len()).sum::<usize>() + LENGTH_BYTES;
        let mut packed = Vec::new();
        match self.unsent.grow(CALL_BYTES + bytes) {
            Ok(()) => {
                packed.reserve_exact(bytes);
                argv::pack(&mut packed, args.iter().copied());
            }
            Err(error) => self.memory_error = Some(error),
        }
        Call {
            request: self.request.index,
            slot: *slots.start(),
            last_slot: *slots.end(),
            seed: self.random.draw(),
            options: (self.request.options | options).0,
            packed: packed.into(),
        }
    }

    pub(super) fn call(&mut self, slot: Slot, options: Options, args: Args<'_>) -> Call {
        self.call_on_slots(slot..=slot, options, args)
    }

    /// A call whose key follows its name.
    pub(super) fn call_on_key(&mut self, options: Options, args: Args<'_>) -> Call {
        self.call(slot_of(args[1]), options, args)
    }

    /// Whether the calls that are not sent yet fill a round.
    pub(super) fn has_full_round(&self) -> bool {
        self.unsent.bytes() >= ROUND_BYTES
    }

    /// Whether so many further calls may be predicted.
    pub(super) fn may_predict(&self, calls: usize) -> bool {
        self.request.calls + calls <= self.request.predictable_calls && self.memory_error.is_none()
    }

    /// Queues a call whose reply a script does not look at.
    pub(super) fn defer(&mut self, call: Call, reply_use: ReplyUse) -> Result<(), Fault> {
        if let Some(mirror) = &mut self.mirror
            && mirror.predict(std::slice::from_ref(&call)).is_err()
        {
            mirror.forget_keys_of(&call);
        }
        let expected = if reply_use == ReplyUse::None { Expected::Anything } else { Expected::Success };
        self.enqueue(call, expected);
        if self.has_full_round() { self.settle() } else { Ok(()) }
    }

    fn enqueue(&mut self, call: Call, expected: Expected) {
        self.predictions.push(Prediction { number: self.request.calls, expected });
        self.request.calls += 1;
        self.queue.push(call);
    }

    /// Sends the queue, and verifies its predictions.
    pub(super) fn settle(&mut self) -> Result<(), Fault> {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::PredictionsUnverified) {
            return Ok(());
        }
        self.run_behind_queue(Vec::new()).map(drop)
    }

    /// Gets the answers to calls, in at most one round.
    pub(super) fn send(&mut self, mut calls: Vec<Call>) -> Result<Unread, Fault> {
        let mut wanted = None;
        // Calls that fill a round by themselves have no round trip to save.
        if calls.iter().map(Call::bytes).sum::<usize>() < ROUND_BYTES / 2
            && self.may_predict(calls.len())
            && let Some(mirror) = &mut self.mirror
        {
            match mirror.predict(&calls) {
                Ok(answers) => return self.accept_predicted(calls, answers),
                Err(missing) => wanted = missing.key.map(|key| mirror.keys_to_copy(key)),
            }
        }
        if let Some(mirror) = &mut self.mirror {
            calls.iter().for_each(|call| mirror.forget_keys_of(call));
        }
        self.request.calls += calls.iter().filter(|call| call.request == self.request.index).count();
        let Some(wanted) = wanted else { return self.run_behind_queue(calls) };
        let own = calls.len();
        for key in &wanted.keys {
            calls.push(self.copy_call(key, wanted.max_bytes, Options::UNCOUNTED));
        }
        let mut unread = self.run_behind_queue(calls)?;
        let mut list = Vec::from_iter(unread.list);
        let copies = list.split_off(own.min(list.len()));
        unread.list = list.into_iter();
        let mirror = self.mirror.as_mut().expect("it has asked for the keys");
        for (key, answer) in wanted.keys.into_iter().zip(copies) {
            mirror.learn(key, &unread.decode(&answer, &self.misses)?)?;
        }
        Ok(unread)
    }

    /// A call that gets the size of a value, and the value itself up to `max_bytes`.
    pub(super) fn copy_call(&mut self, key: &[u8], max_bytes: usize, options: Options) -> Call {
        let mut limit = itoa::Buffer::new();
        self.call_on_key(options, &[super::overlay::queries::COPY, key, limit.format(max_bytes).as_bytes()])
    }

    fn accept_predicted(&mut self, calls: Vec<Call>, list: Vec<Answer>) -> Result<Unread, Fault> {
        self.unsent.grow(list.iter().map(Answer::bytes).sum())?;
        for (call, answer) in calls.into_iter().zip(&list) {
            self.enqueue(call, Expected::Reply(answer.reply.clone()));
        }
        if self.has_full_round() {
            self.settle()?;
        }
        Ok(Unread::of(Answers { list, held: self.terms.memory.empty() }))
    }

    fn run_behind_queue(&mut self, mut calls: Vec<Call>) -> Result<Unread, Fault> {
        if let Some(error) = self.memory_error.take() {
            return Err(Fault::fatal(error));
        }
        calls.splice(..0, self.queue.drain(..));
        let mut unread = Unread::of(match calls.is_empty() {
            true => Answers { list: Vec::new(), held: self.terms.memory.empty() },
            false => self.participants.run(calls),
        });
        for Prediction { number, expected } in self.predictions.drain(..) {
            let answer = unread.next_answer()?;
            // The request has seen the misses of a predicted reply already.
            let ignored = KeyMisses::default();
            let misses = if matches!(expected, Expected::Reply(_)) { &ignored } else { &self.queued_misses };
            let reply = unread.decode(&answer, misses)?;
            let is_right = match expected {
                Expected::Anything => true,
                Expected::Success => reply.recording().is_ok(),
                Expected::Reply(predicted) => predicted == answer.reply,
            };
            // The mirror has run the whole call.
            if !is_right || answer.rewritten.is_some() && self.mirror.is_some() {
                return Err(Fault::Stop(Stop::Mispredicted(number)));
            }
        }
        self.unsent.shrink_to(0);
        Ok(unread)
    }

    /// Makes `count` calls of the current request, in as few rounds as their size allows, and passes on each reply.
    pub(super) fn exchange_each(
        &mut self,
        count: usize,
        mut make: impl FnMut(&mut Self, usize) -> Call,
        mut take: impl FnMut(Reply) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let mut made = 0;
        while made < count {
            let mut round = Vec::new();
            while made < count && (round.is_empty() || !self.has_full_round()) {
                round.push(make(self, made));
                made += 1;
            }
            let len = round.len();
            let mut unread = self.send(round)?;
            for _ in 0..len {
                take(unread.next(&self.misses)?)?;
            }
        }
        Ok(())
    }

    /// Like [`exchange_each`](Self::exchange_each), and returns all replies.
    pub(super) fn exchange(
        &mut self,
        count: usize,
        make: impl FnMut(&mut Self, usize) -> Call,
    ) -> Result<Vec<Reply>, Fault> {
        let mut replies = Vec::new();
        self.exchange_each(count, make, |reply| {
            replies.push(reply);
            Ok(())
        })?;
        Ok(replies)
    }

    /// Runs a few calls in one round.
    pub(super) fn exchange_all<const N: usize>(&mut self, calls: [Call; N]) -> Result<[Reply; N], Fault> {
        let mut unread = self.send(calls.into())?;
        let replies: Vec<Reply> = (0..N).map(|_| unread.next(&self.misses)).collect::<Result<_, _>>()?;
        replies.try_into().map_err(|_| Fault::malformed())
    }
}
