//! Three shards with a coordinator, without a log or a network.

use crate::support::{Bare, TreeSink};
use kvorum_keyspace::command::transaction::{Transaction, refused};
use kvorum_keyspace::cross_slot::{
    self, Account, Answers, Call, Overlay, Participants, Progress, Request, RoundTerms, Stop, Terms,
};
use kvorum_keyspace::{
    Args, Budget, Called, ClockOffset, Command, EncodingLimits, Error, FEATURE_LEVEL, Halt, KeyMiss,
    NullSink, Outcome, Run, Sink, Slot, Supervisor, Surroundings, Watched, argv, lookup, slot_of,
};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::rc::Rc;

pub(super) type Words = Vec<Vec<u8>>;

pub(super) fn words(line: &str) -> Words {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

pub(super) fn args(words: &Words) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

pub(super) fn row(args: Args<'_>) -> &'static Command {
    lookup(args[0]).unwrap().resolve(args).unwrap()
}

pub(super) fn eval(source: &str) -> Words {
    vec![b"EVAL".to_vec(), source.into(), b"0".to_vec()]
}

pub(super) fn transaction(watched: &[Watched], commands: &[Words]) -> Words {
    let mut transaction = Transaction::default();
    for key in watched {
        transaction.watch(key);
    }
    for command in commands {
        transaction.push(row(&args(command)), 0, &args(command));
    }
    packed(&transaction)
}

pub(super) fn packed(transaction: &Transaction) -> Words {
    transaction.command().1.iter().map(|word| word.to_vec()).collect()
}

pub(super) fn multi(lines: &[&str]) -> Words {
    transaction(&[], &Vec::from_iter(lines.iter().map(|line| words(line))))
}

/// A sink that also notes what is no reply.
#[derive(Default)]
pub(super) struct Client {
    pub(super) reply: TreeSink,
    pub(super) is_resp3: bool,
    pub(super) notes: Vec<String>,
    pub(super) watched: Vec<Watched>,
    pub(super) missed: Vec<Vec<u8>>,
}

impl Sink for Client {
    fn simple(&mut self, text: &str) {
        self.reply.simple(text);
    }
    fn error(&mut self, text: &[u8]) {
        self.reply.error(text);
    }
    fn int(&mut self, value: i64) {
        self.reply.int(value);
    }
    fn bulk(&mut self, bytes: &[u8]) {
        self.reply.bulk(bytes);
    }
    fn null(&mut self) {
        self.reply.null();
    }
    fn null_array(&mut self) {
        self.reply.null_array();
    }
    fn array(&mut self, len: usize) {
        self.reply.array(len);
    }
    fn map(&mut self, len: usize) {
        self.notes.push("map".into());
        self.reply.map(len);
    }
    fn set(&mut self, len: usize) {
        self.notes.push("set".into());
        self.reply.set(len);
    }
    fn double(&mut self, value: f64) {
        self.notes.push("double".into());
        self.reply.double(value);
    }
    fn boolean(&mut self, value: bool) {
        self.reply.boolean(value);
    }
    fn verbatim(&mut self, format: &str, text: &[u8]) {
        self.reply.verbatim(format, text);
    }
    fn is_resp3(&self) -> bool {
        self.is_resp3
    }
    fn set_resp3(&mut self, is_resp3: bool) {
        self.is_resp3 = is_resp3;
    }
    fn watched(&mut self, watched: Watched) {
        self.watched.push(watched);
    }
    fn publish(&mut self, channel: &[u8], message: &[u8], _: bool) {
        self.notes.push(format!("publish {} {}", channel.escape_ascii(), message.escape_ascii()));
    }
    fn called(&mut self, called: Called<'_>) {
        self.notes.push(format!("called {} {}", called.command.name, called.error.is_some()));
    }
    fn permits(&mut self, _: u16, args: Args<'_>, _: bool) -> Outcome {
        if args.contains(&&b"secret"[..]) { Err(Error::new("NOPERM secret")) } else { Ok(()) }
    }
    fn wants_misses(&self) -> bool {
        true
    }
    fn missed(&mut self, misses: Vec<KeyMiss>) {
        self.missed.extend(misses.into_iter().map(|miss| miss.key));
    }
}

/// A server that halts a script at its second check.
#[derive(Default)]
pub(super) struct Server {
    halt: Option<Halt>,
    checks: Cell<u64>,
    now_us: Cell<u64>,
}

impl Surroundings for Server {
    fn check(&self, _: u64) -> Result<(), Halt> {
        self.checks.set(self.checks.get() + 1);
        self.halt.filter(|_| self.checks.get() > 1).map_or(Ok(()), Err)
    }
    fn now_us(&self) -> u64 {
        self.now_us.set(self.now_us.get() + 1);
        self.now_us.get()
    }
    fn holds_lock(&self) -> bool {
        false
    }
    fn leads(&self) -> bool {
        true
    }
    fn is_stale(&self) -> bool {
        false
    }
}

#[derive(Default)]
pub(super) struct Shards {
    pub(super) shards: Vec<Bare>,
    /// The conditions of the next epochs.
    pub(super) is_full: [Option<Error>; 3],
    pub(super) budget: Budget,
    pub(super) clock_ahead_ms: Option<u64>,
    pub(super) halt: Option<Halt>,
    pub(super) is_epoch_full: bool,
    pub(super) max_rounds: Option<usize>,
    pub(super) level: Option<u16>,
    /// Each request runs as a long one.
    pub(super) is_long: bool,
    /// The overlays keep one changed slot at a time.
    pub(super) has_tiny_cache: bool,
    /// The memory of the coordinator, and that of each participant.
    pub(super) coordinator_bytes: Option<usize>,
    pub(super) participant_bytes: Option<usize>,
    /// The bytes of the calls in each round of the last epoch, and those of all its answers.
    pub(super) rounds: Vec<usize>,
    pub(super) answer_bytes: usize,
    /// How often a request has started again.
    pub(super) mispredictions: usize,
    overlays: Vec<Overlay>,
    locked: BTreeSet<Slot>,
    effects: Vec<Call>,
    memory: Account,
}

const RANGE_SLOTS: u16 = 1024;

pub(super) fn owner(slot: Slot) -> usize {
    [0, 1, 2, 1, 0, 1, 0, 2, 1, 2, 0, 2, 1, 2, 1, 0][usize::from(slot.number() / RANGE_SLOTS)]
}

fn account(limit: Option<usize>) -> Account {
    Account::new(move |bytes| limit.is_none_or(|limit| bytes <= limit))
}

impl Shards {
    /// The clocks of two shards have offsets.
    pub(super) fn new() -> Shards {
        let shard = |offset_ms| {
            let mut shard = Bare::new();
            let limits = EncodingLimits { clock_offset: ClockOffset(offset_ms), ..EncodingLimits::default() };
            shard.keyspace.set_limits(limits);
            shard.keyspace.keep_effects(true);
            shard.now_ms += offset_ms;
            shard
        };
        Shards { shards: [0, 7_000, 3_600_000].map(shard).into(), ..Shards::default() }
    }

    pub(super) fn shard_of(&mut self, key: &[u8]) -> &mut Bare {
        &mut self.shards[owner(slot_of(key))]
    }

    /// Runs a command whose key follows its name on that key's shard.
    pub(super) fn line(&mut self, line: &str) -> String {
        let words = words(line);
        self.shard_of(&words[1]).run(&args(&words)).render()
    }

    pub(super) fn watch(&mut self, key: &[u8]) -> Watched {
        let mut client = Client::default();
        self.shard_of(key).dispatch(&[b"WATCH", key], &mut client).unwrap();
        client.watched.remove(0)
    }

    /// Runs and commits one epoch, or one for each long request, and another after a wrong prediction. Returns the clients that have a reply.
    pub(super) fn epoch(&mut self, requests: &[Words], seed: u64) -> Vec<Client> {
        let mut clients = Vec::new();
        for mut rest in requests.chunks(if self.is_long { 1 } else { usize::MAX }) {
            let mut predictable_calls = usize::MAX;
            loop {
                let (answered, stop) = self.attempt(rest, seed, predictable_calls);
                rest = &rest[answered.len()..];
                if !answered.is_empty() {
                    predictable_calls = usize::MAX;
                }
                clients.extend(answered);
                let Some(Stop::Mispredicted(call)) = stop else { break };
                assert!(call < predictable_calls);
                predictable_calls = if predictable_calls == usize::MAX { call } else { 0 };
                self.mispredictions += 1;
            }
        }
        clients
    }

    pub(super) fn run_requests(&mut self, requests: &mut [Request<'_>], seed: u64) -> Progress {
        self.rounds.clear();
        self.answer_bytes = 0;
        self.memory = account(self.coordinator_bytes);
        let overlay = |shard: &Bare| Overlay::new(&shard.keyspace, &account(self.participant_bytes));
        self.overlays = self.shards.iter().map(overlay).collect();
        let home = overlay(&self.shards[0]);
        let terms = Terms {
            now_ms: self.shards[0].now_ms,
            seed,
            level: self.level.unwrap_or(FEATURE_LEVEL),
            is_long: self.is_long,
            memory: self.memory.clone(),
        };
        let progress = cross_slot::run(requests, &home, &terms, self);
        self.overlays.clear();
        self.locked.clear();
        progress
    }

    fn attempt(
        &mut self,
        requests: &[Words],
        seed: u64,
        predictable_calls: usize,
    ) -> (Vec<Client>, Option<Stop>) {
        let lists: Vec<_> = requests.iter().map(args).collect();
        let mut clients: Vec<Client> = requests.iter().map(|_| Client::default()).collect();
        let request = |(args, out): (_, _)| Request {
            command: row(args),
            args,
            has_void_watch: false,
            touches: true,
            predictable_calls,
            out,
        };
        let sinks = clients.iter_mut().map(|client| client as &mut dyn Sink);
        let mut requests: Vec<_> = lists.iter().map(Vec::as_slice).zip(sinks).map(request).collect();
        let progress = self.run_requests(&mut requests, seed);
        for call in std::mem::take(&mut self.effects) {
            if (call.request as usize) < progress.completed {
                self.redo(&call);
            }
        }
        clients.truncate(progress.completed);
        if let Some(Stop::Failed(error)) = &progress.stop {
            let mut failed = Client::default();
            failed.error(&refused(row(&lists[progress.completed]), error.text()));
            clients.push(failed);
        }
        (clients, progress.stop)
    }

    /// The replies of one epoch.
    pub(super) fn replies(&mut self, requests: &[Words]) -> Vec<String> {
        self.epoch(requests, 1).into_iter().map(|client| client.reply.into_reply().render()).collect()
    }

    pub(super) fn reply(&mut self, request: Words) -> String {
        self.replies(&[request]).remove(0)
    }

    fn redo(&mut self, call: &Call) {
        let args = argv::unpack(&mut &call.packed[..]).unwrap();
        let command = row(&args);
        command.for_each_key(&args, &mut |key| assert_eq!(slot_of(key), call.slot));
        let Run::Write(run) = command.run else { panic!("{} has changed something", command.name) };
        let shard = &mut self.shards[owner(call.slot)];
        let _ = shard.keyspace.writer(0, shard.now_ms, call.seed).run((command, run), &args, &mut NullSink);
    }
}

impl Participants for Shards {
    fn run(&mut self, mut calls: Vec<Call>) -> Answers {
        if self.max_rounds == Some(self.rounds.len()) {
            calls.clear();
        }
        self.rounds.push(calls.iter().map(|call| call.packed.len()).sum());
        let mut list = Vec::new();
        for mut call in calls {
            let index = owner(call.slot);
            let (shard, overlay) = (&self.shards[index], &mut self.overlays[index]);
            let added = Vec::from_iter(call.slots().filter(|slot| self.locked.insert(*slot)));
            if !added.is_empty() {
                overlay.add_slots(&shard.keyspace, added.into_iter());
                overlay.limit(&shard.keyspace, self.budget, self.is_full[index].clone());
            }
            if self.has_tiny_cache {
                overlay.set_cache_bytes(0);
            }
            let terms = RoundTerms {
                clock_of: &|_| Some(shard.now_ms),
                answer_bytes: usize::MAX,
                answer_copies: 1,
                may_decline: false,
                may_rewrite: true,
                clock_ahead_ms: self.clock_ahead_ms,
                runner: |work| work(),
            };
            let answer = overlay.run([call.clone()].into_iter(), terms).list.remove(0);
            self.answer_bytes += answer.reply.len();
            if answer.has_changed {
                call.packed = answer.rewritten.clone().unwrap_or(call.packed);
                self.effects.push(call);
            }
            list.push(answer);
        }
        Answers { list, held: self.memory.empty() }
    }

    fn slot_ranges(&self) -> Vec<RangeInclusive<Slot>> {
        let slot = |number| Slot::new(number).unwrap();
        (0..16).map(|index| slot(index * RANGE_SLOTS)..=slot((index + 1) * RANGE_SLOTS - 1)).collect()
    }

    fn is_full(&self) -> bool {
        self.is_epoch_full
    }

    fn supervise(&mut self, _: &Command) -> Rc<Supervisor> {
        Supervisor::new(Server { halt: self.halt, ..Server::default() })
    }
}
