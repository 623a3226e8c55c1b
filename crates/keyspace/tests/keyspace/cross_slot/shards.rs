//! Three shards with a coordinator, without a log or a network.

use crate::support::{Bare, TreeSink};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::cross_slot::{self, Answer, Call, Interrupted, Overlay, Participants, Request};
use kvorum_keyspace::{
    Args, Budget, Called, ClockOffset, Command, EncodingLimits, Error, Halt, KeyMiss, NullSink, Outcome, Run,
    Sink, Slot, Supervisor, Surroundings, Watched, argv, lookup, slot_of,
};
use std::cell::Cell;
use std::collections::BTreeSet;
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
    fn permits(&mut self, args: Args<'_>, _: bool) -> Outcome {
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
    /// The bytes of each round of the last epoch.
    pub(super) rounds: Vec<usize>,
    overlays: Vec<Overlay>,
    locked: BTreeSet<Slot>,
    effects: Vec<Call>,
}

pub(super) fn owner(slot: Slot) -> usize {
    slot.index() % 46 % 3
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

    /// Runs and commits one epoch. Returns the clients that have a reply.
    pub(super) fn epoch(&mut self, requests: &[Words], seed: u64) -> Vec<Client> {
        let lists: Vec<_> = requests.iter().map(args).collect();
        let mut clients: Vec<Client> = requests.iter().map(|_| Client::default()).collect();
        let request = |(args, out): (_, _)| Request {
            command: row(args),
            args,
            has_void_watch: false,
            touches: true,
            out,
        };
        let sinks = clients.iter_mut().map(|client| client as &mut dyn Sink);
        let mut requests: Vec<_> = lists.iter().map(Vec::as_slice).zip(sinks).map(request).collect();
        self.rounds.clear();
        self.overlays = self.shards.iter().map(|shard| Overlay::new(&shard.keyspace)).collect();
        let home = Overlay::new(&self.shards[0].keyspace);
        let progress = cross_slot::run(&mut requests, &home, (self.shards[0].now_ms, seed), self);
        self.overlays.clear();
        self.locked.clear();
        for call in std::mem::take(&mut self.effects) {
            if (call.request as usize) < progress.completed {
                self.redo(&call);
            }
        }
        clients.truncate(progress.completed);
        if let Some(error) = progress.failure {
            let mut failed = Client::default();
            failed.error(error.text());
            clients.push(failed);
        }
        clients
    }

    /// The replies of one epoch.
    pub(super) fn replies(&mut self, requests: &[Words]) -> Vec<String> {
        self.epoch(requests, 1).into_iter().map(|client| client.reply.into_reply().render()).collect()
    }

    pub(super) fn reply(&mut self, request: Words) -> String {
        self.replies(&[request]).remove(0)
    }

    fn redo(&mut self, call: &Call) {
        let args = argv::unpack(&mut call.packed.as_slice()).unwrap();
        let command = row(&args);
        command.for_each_key(&args, &mut |key| assert_eq!(slot_of(key), call.slot));
        let Run::Write(run) = command.run else { panic!("{} has changed something", command.name) };
        let shard = &mut self.shards[owner(call.slot)];
        let _ = shard.keyspace.writer(0, shard.now_ms, call.seed).run((command, run), &args, &mut NullSink);
    }
}

impl Participants for Shards {
    fn run(&mut self, calls: Vec<Call>) -> Result<Vec<Answer>, Interrupted> {
        if self.max_rounds == Some(self.rounds.len()) {
            return Err(Interrupted);
        }
        self.rounds.push(calls.iter().map(|call| call.packed.len()).sum());
        let mut answers = Vec::new();
        for call in calls {
            let index = owner(call.slot);
            let (shard, overlay) = (&self.shards[index], &mut self.overlays[index]);
            if self.locked.insert(call.slot) {
                overlay.add_slots(&shard.keyspace, std::iter::once(call.slot));
                overlay.limit(&shard.keyspace, self.budget, self.is_full[index].clone());
            }
            overlay.clock_ahead_ms = self.clock_ahead_ms;
            let answer = overlay.run(&call, shard.now_ms, |work| work());
            if answer.has_changed {
                self.effects.push(call);
            }
            answers.push(answer);
        }
        Ok(answers)
    }

    fn is_full(&self) -> bool {
        self.is_epoch_full
    }

    fn supervise(&mut self, _: &Command) -> Rc<Supervisor> {
        Supervisor::new(Server { halt: self.halt, ..Server::default() })
    }
}
