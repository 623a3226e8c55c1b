//! Moves of slots in the logs of two shards: the stream, steps that come twice or late, WATCH, and the owners that a recovery finds.

mod databases;
mod keyless;
mod streams;

use crate::determinism::{Generator, pack};
use crate::support::{self, Rendered, growing, halting};
use kvorum_cluster::{
    BASE_LEVEL, Configure, EntryBuilder, EntryError, FEATURE_LEVEL, Header, MAX_MEMORY_POLICY, MetaCommand,
    MoveEnd, Phase, ReadTerms, ShardId, ShardMachine, SlotSet, Step, Transfer, Unobserved, settle,
};
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{
    Budget, DATABASES, Evictor, Halt, POLICIES, Seen, Slot, Watched, argv, lookup, pinned_databases, slot_of,
};
use std::collections::{BTreeMap, VecDeque};

const SEEDS: u64 = 8;
/// Pinned databases of shard 0. The first has its home among the slots that move.
const MOVING_DB: u16 = 4;
const STAYING_DB: u16 = 3;
/// Hash tags of shard 0. The first four are in the slots that move.
const TAGS: [&str; 6] = ["f", "b", "j", "g", "c", "k"];

fn moving() -> SlotSet {
    "3000-7299".parse().unwrap()
}

/// A leader, and a follower that goes through snapshots.
struct Shard {
    machine: ShardMachine,
    follower: ShardMachine,
    /// That of the next entry.
    header: Header,
    /// All steps so far, with their pieces.
    steps: Vec<(Step, Vec<u8>)>,
    streams: streams::StreamChecks,
}

impl Shard {
    /// One of two shards.
    fn new(number: usize) -> Shard {
        Shard::at_level(number, FEATURE_LEVEL)
    }

    fn at_level(number: usize, feature_level: u16) -> Shard {
        Shard::with_databases(number, feature_level, if feature_level >= 4 { DATABASES } else { 1 })
    }

    fn with_databases(number: usize, feature_level: u16, databases: u16) -> Shard {
        let topology = growing(3, 2);
        let policy = POLICIES.iter().position(|name| *name == "allkeys-random").unwrap();
        let configure = Configure {
            databases,
            settings: [(MAX_MEMORY_POLICY.to_owned(), i64::try_from(policy).unwrap().into())].into(),
            ..Configure::of(&topology, &topology.shards[number])
        };
        let header = Header {
            feature_level,
            clock_ms: 1_000_000,
            seed: 1,
            out_of_memory: false,
            budget: Budget::NONE,
        };
        let mut shard = Shard {
            machine: ShardMachine::new(),
            follower: ShardMachine::new(),
            header,
            steps: Vec::new(),
            streams: Default::default(),
        };
        shard.apply(|entry| _ = entry.configure(&configure));
        shard
    }

    fn next_index(&self) -> u64 {
        self.machine.applied().map_or(0, |last| last + 1)
    }

    fn apply(&mut self, parts: impl FnOnce(&mut EntryBuilder)) -> Vec<String> {
        let mut entry = EntryBuilder::new(self.header);
        parts(&mut entry);
        let (index, entry, mut replies) = (self.next_index(), entry.finish(), Rendered::default());
        self.machine.apply(index, 1, &entry, &mut replies).unwrap();
        self.follower.apply(index, 1, &entry, &mut Unobserved).unwrap();
        assert_eq!(self.machine.checksum(), self.follower.checksum(), "at entry {index}");
        self.streams.after_entry(&entry, &self.machine);
        replies.0
    }

    fn run(&mut self, commands: &[&str]) -> Vec<String> {
        self.run_in(0, commands)
    }

    fn run_in(&mut self, db: u16, commands: &[&str]) -> Vec<String> {
        self.apply(|entry| commands.iter().for_each(|words| _ = entry.command(db, &support::pack(words))))
    }

    /// Applies a step. Returns the index of its entry.
    fn step(&mut self, step: Step, piece: &[u8]) -> u64 {
        self.apply(|entry| _ = entry.step(&step, piece));
        self.steps.push((step, piece.to_vec()));
        self.next_index() - 1
    }

    fn assert_ignores(&mut self, step: &Step, piece: &[u8]) {
        let state = |it: &ShardMachine| {
            let data = (it.checksum(), it.keyspace().sequence(), it.staged_bytes(), it.clock_ms());
            (it.last_move().cloned(), it.configured().cloned(), data)
        };
        let before = state(&self.machine);
        self.apply(|entry| _ = entry.step(step, piece));
        assert_eq!(state(&self.machine), before, "after {step:?}");
    }

    /// Repeats all steps so far, except the `Open` of an open move, which begins another attempt.
    fn assert_ignores_repetitions(&mut self) {
        let open = self.machine.last_move().filter(|last| last.phase == Phase::Sending).map(|last| last.id);
        for (step, piece) in self.steps.clone() {
            if !matches!(step, Step::Open { id, .. } if Some(id) == open) {
                self.assert_ignores(&step, &piece);
            }
        }
        self.reload_follower();
    }

    fn reload_follower(&mut self) {
        let dump = self.follower.snapshot().dump();
        assert!(dump == self.machine.snapshot().dump(), "the replicas differ");
        self.follower = ShardMachine::restore(&mut dump.as_slice()).unwrap();
    }

    fn copy(&self) -> ShardMachine {
        restored(&self.machine)
    }

    fn phase(&self) -> &Phase {
        &self.machine.last_move().unwrap().phase
    }

    /// A transaction that watches a key from now on, and sets another one.
    fn watching(&self, key: &str, written: &str) -> Vec<u8> {
        let (keyspace, mut transaction) = (self.machine.keyspace(), Transaction::default());
        let seen = if keyspace.has_record(0, key.as_bytes()) { Seen::Present } else { Seen::Absent };
        transaction.watch(&Watched { db: 0, key: key.into(), seen: seen(keyspace.sequence()) });
        transaction.push(lookup(b"set").unwrap(), 0, &[b"SET", written.as_bytes(), b"mine"]);
        pack(&transaction.command().1)
    }

    fn exec(&mut self, transaction: &[u8]) -> Vec<String> {
        self.apply(|entry| _ = entry.command(0, transaction))
    }
}

fn restored(machine: &ShardMachine) -> ShardMachine {
    ShardMachine::restore(&mut machine.snapshot().dump().as_slice()).unwrap()
}

/// The value, deadline and encoding of each key in these slots, and in the databases that are pinned to them.
fn contents(machine: &ShardMachine, slots: &SlotSet) -> BTreeMap<(u16, String), Vec<String>> {
    let (terms, mut all) =
        (ReadTerms { touches: false, ..machine.terms(machine.clock_ms()) }, BTreeMap::new());
    let (keyspace, every_slot) = (machine.keyspace(), SlotSet::all());
    let pinned = pinned_databases(keyspace.databases())
        .filter(|(db, home)| slots.contains(*home) && keyspace.len(*db) > 0);
    let pinned = pinned.flat_map(|(db, _)| every_slot.iter().map(move |slot| (db, slot)));
    for (db, slot) in slots.iter().map(|slot| (0, slot)).chain(pinned) {
        for key in machine.keyspace().keys_in_slot(db, slot, usize::MAX) {
            let mut replies = Rendered::default();
            for words in [&["dump"][..], &["pexpiretime"], &["object", "encoding"]] {
                let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).chain([&key[..]]).collect();
                let command = lookup(args[0]).unwrap().resolve(&args).unwrap();
                machine.read_on(terms, db, command, &args, &mut replies).unwrap();
            }
            all.insert((db, String::from_utf8(key).unwrap()), replies.0);
        }
    }
    all
}

fn assert_same(machine: &ShardMachine, twin: &ShardMachine, slots: &SlotSet, when: &str) {
    let (own, wanted) = (contents(machine, slots), contents(twin, slots));
    for key in own.keys().chain(wanted.keys()) {
        assert_eq!(own.get(key), wanted.get(key), "{key:?} {when}");
    }
}

/// An attempt at moving the slots, as the leader of the source drives it.
struct Attempt {
    id: u64,
    number: u64,
    pieces: u64,
    /// The slots that are not exported yet.
    rest: Vec<Slot>,
    unsent: VecDeque<Vec<u8>>,
    /// The change sequence at the end of the stream so far.
    sequence: u64,
}

impl Attempt {
    fn open(id: u64, source: &mut Shard, target: &mut Shard) -> Attempt {
        let attempt = source.step(Step::Open { id, slots: moving() }, b"");
        source.machine.outlet().begin_redo();
        let settings = source.machine.configured().unwrap().settings.clone();
        target.step(Step::Begin { id, attempt, slots: moving(), settings }, b"");
        let rest = moving().iter().collect();
        Attempt { id, number: attempt, pieces: 0, rest, unsent: VecDeque::new(), sequence: 0 }
    }

    /// Takes the changes so far, and then exports at most so many slots.
    fn export(&mut self, source: &mut Shard, slots: usize) {
        let keyspace = source.machine.outlet();
        let changes = if self.rest.is_empty() { keyspace.take_last_redo() } else { keyspace.take_redo() };
        self.unsent.extend(changes.unwrap().into_iter().map(|piece| piece.bytes));
        self.sequence = keyspace.sequence();
        let group: Vec<Slot> = self.rest.drain(..slots.min(self.rest.len())).collect();
        let written = keyspace.export(&group).write(&mut |piece| {
            self.unsent.push_back(piece.bytes);
            Ok(())
        });
        written.unwrap();
    }

    /// Stages at most so many bytes of the next piece.
    fn send(&mut self, target: &mut Shard, bytes: usize) {
        let Some(mut piece) = self.unsent.pop_front() else { return };
        if bytes < piece.len() {
            self.unsent.push_front(piece.split_off(bytes));
        }
        target.step(Step::Stage { id: self.id, attempt: self.number, piece: self.pieces }, &piece);
        self.pieces += 1;
        let phase = target.phase();
        assert!(matches!(phase, Phase::Receiving { pieces, .. } if *pieces == self.pieces), "{phase:?}");
    }

    /// Sends everything that the target lacks.
    fn catch_up(&mut self, source: &mut Shard, target: &mut Shard) {
        self.export(source, usize::MAX);
        self.export(source, 0);
        while !self.unsent.is_empty() {
            self.send(target, usize::MAX);
        }
    }

    fn release(&self) -> Step {
        Step::Release { attempt: self.number, sequence: self.sequence, pieces: self.pieces }
    }

    fn activate(&self, source: &Shard) -> Step {
        let Phase::Released { clock_ms, .. } = *source.phase() else { panic!("{:?}", source.phase()) };
        Step::Activate { id: self.id, attempt: self.number, clock_ms }
    }

    fn finish(&mut self, source: &mut Shard, target: &mut Shard) {
        self.catch_up(source, target);
        source.step(self.release(), b"");
        target.step(self.activate(source), b"");
        assert_eq!(*target.phase(), Phase::Arrived);
    }
}

/// A source with a key that moves and one that stays, and a target with a key of its own.
fn pair() -> (Shard, Shard) {
    let (mut source, mut target) = (Shard::new(0), Shard::new(1));
    source.run(&["SET {b}n 1", "SET {c}n 1"]);
    target.run(&["SET {a}n 1"]);
    (source, target)
}

fn not_owner() -> [String; 1] {
    [format!("-NotOwner({:?})", slot_of(b"b"))]
}

/// A random command that a cluster accepts. Its keys are few, so that commands meet. In database 0, they get this hash tag.
fn command(log: &mut Generator, db: u16, mut tag: &'static str) -> Vec<Vec<u8>> {
    let stays = |words: &Vec<Vec<u8>>| {
        !matches!(&words[0][..], b"SWAPDB" | b"MOVE") && !words.contains(&b"DB".to_vec())
    };
    let mut words = std::iter::repeat_with(|| log.command()).find(stays).unwrap();
    let is_script = words[0].starts_with(b"eval");
    for word in words.iter_mut().filter(|word| word.contains(&b':') && !word.starts_with(b"#!lua")) {
        // A script may use any slot of its shard.
        if db > 0 || is_script && log.chance(4) {
            tag = any_tag(log);
        }
        let kind = word.split(|byte| *byte == b':').next().unwrap();
        *word = [b"{", tag.as_bytes(), b"}", kind, &[b'0' + word.last().unwrap() % 2]].concat();
    }
    words
}

fn any_tag(log: &mut Generator) -> &'static str {
    TAGS[log.below(TAGS.len() as u64) as usize]
}

/// A random command or transaction.
fn write(log: &mut Generator, db: u16) -> Vec<u8> {
    let (tag, mut transaction) = (any_tag(log), Transaction::default());
    if log.chance(1500) {
        return pack(&[if log.chance(3) { "FLUSHALL" } else { "FLUSHDB" }]);
    } else if !log.chance(10) {
        return pack(&command(log, db, tag));
    }
    loop {
        let words = command(log, db, tag);
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        transaction.push(lookup(args[0]).unwrap().resolve(&args).unwrap(), db, &args);
        let (row, args) = transaction.command();
        if row.is_write() && log.chance(3) {
            return pack(&args);
        }
    }
}

/// Applies one random entry to the source and to its twin, whose log has no steps.
fn work(log: &mut Generator, source: &mut Shard, twin: &mut Shard) {
    log.clock_ms += log.below(60);
    let (used, seed) = (source.machine.keyspace().used_memory(), log.below(u64::MAX));
    let ceiling = if log.chance(10) { used + log.below(3000) } else { u64::MAX };
    let budget = Budget { ceiling, room: ceiling, ..Budget::NONE };
    let header =
        Header { clock_ms: log.clock_ms, seed, out_of_memory: log.chance(30), budget, ..source.header };
    let mut trial = source.machine.trial(header, |work| work());
    for _ in 0..log.below(30) {
        let has_pinned = trial.machine().keyspace().databases() > 1;
        let db = if has_pinned { [0, 0, MOVING_DB, MOVING_DB, STAYING_DB][log.below(5) as usize] } else { 0 };
        let packed = write(log, db);
        let args = argv::unpack(&mut packed.as_slice()).unwrap();
        let row = lookup(args[0]).unwrap().resolve(&args).unwrap();
        match row.runs_lua(&args) {
            true => trial.script((row, db, &args), &halting(2000, Halt::Killed), &mut Unobserved).unwrap(),
            false => trial.command(db, &packed),
        }
    }
    let mut parts = trial.finish();
    if log.chance(3) {
        parts.tick(log.below(10));
    }
    if log.chance(8) {
        let limit = used.saturating_sub(300);
        let choice =
            Evictor::default().choose(source.machine.keyspace(), limit, usize::MAX, true, log.clock_ms, seed);
        parts.eviction(&[], &choice.victims);
    }
    let replies = [source, twin].map(|shard| {
        let index = shard.next_index();
        shard.header = header;
        shard.apply(|entry| _ = entry.guard(index, 0).extend(parts.parts()))
    });
    assert_eq!(replies[0], replies[1], "a move changes no reply");
}

#[test]
fn invariant_moved_keys_equal_those_of_a_shard_that_kept_them() {
    let mut pinned_keys = 0;
    let (mut keys, mut evicted, mut expired, mut restarts) = (0, 0, 0, 0);
    for seed in 0..SEEDS {
        let mut log = Generator::new(seed, 12);
        let level = if seed < SEEDS / 2 { 2 } else { FEATURE_LEVEL };
        let [mut source, mut twin, mut target] = [0, 0, 1].map(|number| Shard::at_level(number, level));
        if seed % 4 == 0 {
            // Values of more than one piece, by their bytes and by their texts.
            let list = format!("RPUSH {{b}}list0{}", " item".repeat(9000));
            for shard in [&mut source, &mut twin] {
                shard.run(&[&list, "SETRANGE {f}key0 300000 end"]);
            }
        }
        (0..40).for_each(|_| work(&mut log, &mut source, &mut twin));
        let mut attempt = Attempt::open(1, &mut source, &mut target);
        let before = source.machine.keyspace().stats();
        for round in 0..80 {
            work(&mut log, &mut source, &mut twin);
            if log.chance(3) {
                attempt.export(&mut source, log.below(800) as usize);
            }
            for _ in 0..log.below(3) {
                let bytes = if log.chance(2) { usize::MAX } else { log.below(300) as usize };
                attempt.send(&mut target, bytes);
            }
            if log.chance(10) {
                source.reload_follower();
                target.reload_follower();
                // At level 2, a flush does not concern the staged keys.
                if level == 2 {
                    target.run(&["FLUSHALL"]);
                }
            }
            if round == 20 && seed % 3 == 1 {
                source.machine = source.copy();
                assert!(source.machine.outlet().take_redo().is_err(), "a snapshot has no stream");
                attempt = Attempt::open(1, &mut source, &mut target);
                restarts += 1;
            }
        }
        let after = source.machine.keyspace().stats();
        evicted += after.evicted_keys.saturating_sub(before.evicted_keys);
        expired += after.expired_keys.saturating_sub(before.expired_keys);
        target.run(&["SET {a}own 1"]);
        attempt.finish(&mut source, &mut target);

        let staying = source.machine.configured().unwrap().slots.clone();
        assert_eq!(staying, "0-2999 7300-8191".parse().unwrap());
        assert_eq!(source.machine.keyspace().totals_of(moving().iter()).keys, 0, "seed {seed}");
        assert_same(&source.machine, &twin.machine, &staying, &format!("stays, seed {seed}"));
        assert_same(&target.machine, &twin.machine, &moving(), &format!("has moved, seed {seed}"));
        assert_eq!(target.run(&["INCR {a}own"]), [":2"]);
        let arrived = contents(&target.machine, &moving());
        keys += arrived.len();
        pinned_keys += arrived.keys().filter(|(db, _)| *db == MOVING_DB).count();
        // The deadlines have arrived in the target's index, too.
        for shard in [&mut source, &mut target, &mut twin] {
            shard.header.clock_ms = log.clock_ms + 100_000;
            shard.apply(|entry| _ = entry.tick(100_000));
            shard.reload_follower();
        }
        let totals = |shard: &Shard| shard.machine.keyspace().totals_of(moving().iter());
        assert_eq!(totals(&target), totals(&twin), "seed {seed}");
        assert_same(&target.machine, &twin.machine, &moving(), &format!("after the deadlines, seed {seed}"));
    }
    // The test is meaningful only if all of this happened.
    assert!(
        keys > 150 && pinned_keys > 30 && evicted > 10 && expired > 10 && restarts > 0,
        "{keys} {pinned_keys} {evicted} {expired} {restarts}"
    );
}

/// The target cannot repeat a command that has used keys of other slots.
#[test]
fn a_script_cannot_call_what_a_cluster_refuses() {
    let (mut source, _) = pair();
    source.run(&["RPUSH {b}list n"]);
    for (call, wanted) in [
        ("'sort', '{b}list', 'alpha', 'get', '{c}*', 'store', '{b}out'", "-ERR GET option of SORT denied"),
        ("'sort', '{b}list', 'by', '{c}*', 'store', '{b}out'", "-ERR BY option of SORT denied"),
        ("'swapdb', 0, 1", "-ERR SWAPDB is not allowed in cluster mode"),
        ("'sort', '{b}list', 'alpha', 'get', '{b}*', 'store', '{b}out'", ":1"),
        ("'move', '{b}list', 1", "-ERR MOVE is not allowed in cluster mode"),
    ] {
        let (script, mut replies) = (format!("return redis.pcall({call})"), Rendered::default());
        let args: [&[u8]; 3] = [b"eval", script.as_bytes(), b"0"];
        let mut trial = source.machine.trial(source.header, |work| work());
        trial.script((lookup(b"eval").unwrap(), 0, &args), &halting(2000, Halt::Time), &mut replies).unwrap();
        assert!(replies.0[0].starts_with(wanted), "{call}: {replies:?}");
    }
}

#[test]
fn a_step_that_comes_twice_or_late_changes_nothing() {
    let (mut first, mut second) = pair();
    let repeat = |shards: [&mut Shard; 2]| shards.into_iter().for_each(Shard::assert_ignores_repetitions);
    // A move that is undone, one that takes two attempts, and one back.
    Attempt::open(1, &mut first, &mut second).catch_up(&mut first, &mut second);
    first.step(Step::Undo { id: 1, end: MoveEnd::Cancelled }, b"");
    second.step(Step::Discard { id: 1 }, b"");
    repeat([&mut first, &mut second]);
    Attempt::open(2, &mut first, &mut second).catch_up(&mut first, &mut second);
    for id in [2, 3] {
        let (source, target) = if id == 2 { (&mut first, &mut second) } else { (&mut second, &mut first) };
        let mut attempt = Attempt::open(id, source, target);
        repeat([source, target]);
        attempt.export(source, usize::MAX);
        source.run(&["INCR {b}n"]);
        attempt.export(source, 0);
        while !attempt.unsent.is_empty() {
            attempt.send(target, 16);
            repeat([source, target]);
        }
        source.step(attempt.release(), b"");
        source.assert_ignores(&Step::Undo { id, end: MoveEnd::Cancelled }, b"");
        repeat([source, target]);
        target.step(attempt.activate(source), b"");
        target.assert_ignores(&Step::Discard { id }, b"");
        target.run(&["INCR {b}n"]);
        repeat([source, target]);
    }
    assert_eq!(first.run(&["INCR {b}n"]), [":6"]);
    assert_eq!(second.run(&["INCR {b}n"]), not_owner());
}

#[test]
fn a_release_counts_only_for_the_last_attempt_and_the_present_sequence() {
    let (mut source, mut target) = pair();
    let mut old = Attempt::open(1, &mut source, &mut target);
    old.catch_up(&mut source, &mut target);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    assert_eq!(old.sequence, source.machine.keyspace().sequence());
    source.assert_ignores(&old.release(), b"");
    target.assert_ignores(&Step::Activate { id: 1, attempt: old.number, clock_ms: 0 }, b"");
    target.assert_ignores(&Step::Stage { id: 1, attempt: old.number, piece: 0 }, &target.steps[1].1.clone());
    attempt.catch_up(&mut source, &mut target);
    assert_eq!(source.run(&["INCR {b}n"]), [":2"]);
    source.assert_ignores(&attempt.release(), b"");
    attempt.catch_up(&mut source, &mut target);
    source.step(attempt.release(), b"");
    // The slots have no owner now.
    assert_eq!([source.run(&["INCR {b}n"]), target.run(&["INCR {b}n"])], [not_owner(), not_owner()]);
    target.step(attempt.activate(&source), b"");
    assert_eq!(target.run(&["INCR {b}n"]), [":3"]);
}

#[test]
fn an_undone_move_leaves_the_keys_at_the_source() {
    let (mut source, mut target) = pair();
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    source.assert_ignores(&Step::Undo { id: 1, end: MoveEnd::Finished }, b"");
    source.step(Step::Undo { id: 1, end: MoveEnd::Cancelled }, b"");
    source.assert_ignores(&attempt.release(), b"");
    assert!(target.machine.staged_bytes() > 0);
    target.step(Step::Discard { id: 1 }, b"");
    target.assert_ignores(&Step::Activate { id: 1, attempt: attempt.number, clock_ms: 0 }, b"");
    assert_eq!((target.machine.staged_bytes(), target.machine.keyspace().len(0)), (0, 1));
    assert_eq!((source.phase(), target.phase()), (&Phase::Undone(MoveEnd::Cancelled), &Phase::Discarded));
    assert_eq!(source.run(&["INCR {b}n"]), [":2"]);
}

#[test]
fn a_shard_sends_only_its_own_slots_and_receives_only_others() {
    let mut shard = Shard::new(0);
    let slots: SlotSet = "8191-8193".parse().unwrap();
    shard.assert_ignores(&Step::Begin { id: 1, attempt: 1, slots: slots.clone(), settings: [].into() }, b"");
    shard.step(Step::Open { id: 1, slots }, b"");
    let why = "the source does not own the slots 8192-8193".to_owned();
    assert_eq!(*shard.phase(), Phase::Undone(MoveEnd::Failed(why)));
}

#[test]
fn a_target_refuses_a_stream_with_a_gap() {
    let (mut source, mut target) = pair();
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.export(&mut source, usize::MAX);
    attempt.unsent.pop_back();
    attempt.export(&mut source, 0);
    let piece = Vec::from_iter(attempt.unsent.drain(..).flatten());
    target.step(Step::Stage { id: 1, attempt: attempt.number, piece: 0 }, &piece);
    assert!(matches!(target.phase(), Phase::Refused(why) if why.starts_with("the copy has [0, 0, 0] keys")));
    target.assert_ignores(&Step::Activate { id: 1, attempt: attempt.number, clock_ms: 0 }, b"");
}

#[test]
fn a_configuration_from_before_a_move_does_not_change_the_owner() {
    let (mut source, mut target) = pair();
    let old =
        [&source, &target].map(|it| Configure { version: 9, ..it.machine.configured().unwrap().clone() });
    Attempt::open(1, &mut source, &mut target).finish(&mut source, &mut target);
    source.apply(|entry| _ = entry.configure(&old[0]));
    target.apply(|entry| _ = entry.configure(&old[1]));
    assert_eq!(source.run(&["INCR {b}n"]), not_owner());
    assert_eq!(target.run(&["INCR {b}n"]), [":2"]);
}

#[test]
fn a_step_stops_a_shard_below_level_2() {
    let shard = Shard::new(0);
    let mut entry = EntryBuilder::new(Header { feature_level: BASE_LEVEL, ..shard.header });
    entry.configure(shard.machine.configured().unwrap()).step(&Step::Open { id: 1, slots: moving() }, b"");
    let mut machine = ShardMachine::new();
    let outcome = machine.apply(0, 1, &entry.finish(), &mut Unobserved);
    assert!(matches!(outcome, Err(EntryError::Malformed { .. })), "{outcome:?}");
    assert_eq!(machine.last_move(), None);
}

/// A key that WATCH sees, and commands that change it.
const CHANGES: [(&str, &[&str]); 4] = [
    ("{b}n", &["INCR {b}n"]),
    ("{b}n", &["DEL {b}n"]),
    ("{b}absent", &["SET {b}absent 1"]),
    ("{b}absent", &["SET {b}absent 1", "DEL {b}absent"]),
];

#[test]
fn a_watched_key_that_changes_during_or_after_its_move_stops_the_transaction() {
    for (key, commands) in CHANGES {
        let (mut source, mut target) = pair();
        let (early, mut attempt) = (source.watching(key, "{b}x"), Attempt::open(1, &mut source, &mut target));
        attempt.catch_up(&mut source, &mut target);
        assert_eq!(source.exec(&early), ["*1", "+OK"], "a copy is no change");
        source.run(commands);
        assert_eq!(source.exec(&early), ["_"], "{commands:?}");

        let (mut source, mut target) = pair();
        let (moved, staying) = (source.watching(key, "{b}x"), source.watching(key, "{c}x"));
        let unrelated = source.watching("{c}n", "{c}x");
        Attempt::open(1, &mut source, &mut target).finish(&mut source, &mut target);
        target.run(commands);
        assert_eq!(source.exec(&moved), not_owner());
        let reply = source.exec(&staying);
        assert!(reply == ["_"] || reply == not_owner(), "{commands:?}: {reply:?}");
        assert_eq!(source.exec(&unrelated), ["*1", "+OK"]);
    }
}

#[test]
fn a_watched_key_that_changes_elsewhere_and_comes_back_stops_the_transaction() {
    for (key, commands) in CHANGES {
        let (mut home, mut away) = pair();
        // The sequences of the other shard stay below the one that WATCH has seen.
        home.run(&["INCR {c}n"; 100]);
        let transaction = home.watching(key, "{b}x");
        Attempt::open(1, &mut home, &mut away).finish(&mut home, &mut away);
        away.run(commands);
        Attempt::open(2, &mut away, &mut home).finish(&mut away, &mut home);
        home.reload_follower();
        assert_eq!(home.exec(&transaction), ["_"], "{commands:?}");
        assert_eq!(home.exec(&home.watching(key, "{b}x")), ["*1", "+OK"], "a new WATCH, {commands:?}");
    }
}

/// Recovers from copies of both shards while the topology has the move. Returns the shard that gets the slots, whether their keys count as
/// complete, and whether the key that moves is there.
fn recover(copies: [Option<&ShardMachine>; 2]) -> (u16, bool, bool) {
    let transfers = vec![Transfer { slots: moving(), source: ShardId(0), target: ShardId(1) }];
    let topology = support::after(
        &growing(3, 2),
        &MetaCommand::MoveSlots { transfers, bandwidth: 0, may_evict: false, leaving: None },
    );
    let claims = (0..).map(ShardId).zip(copies.map(|copy| copy.map(ShardMachine::claim).unwrap_or_default()));
    let settlement = settle(&topology, &claims.collect());
    assert_eq!((settlement.topology.moves.last, settlement.topology.moves.queue.len()), (1, 0));
    let (owner, mut has_key) = (settlement.topology.shard_of_slot(slot_of(b"b")).unwrap().id, false);
    for ((shard, old), copy) in settlement.topology.shards.iter().zip(&topology.shards).zip(copies) {
        let own = old.slots.without(&moving());
        assert_eq!(shard.slots, if shard.id == owner { own.with(&moving()) } else { own });
        let Some(mut copy) = copy.map(restored) else { continue };
        copy.keep_slots(&shard.slots);
        let is_here = copy.keyspace().has_record(0, b"{b}n");
        assert!(!is_here || shard.id == owner, "only the owner keeps the key");
        assert_eq!(copy.keyspace().len(0), 1 + usize::from(is_here));
        has_key |= is_here;
    }
    let is_complete = settlement.incomplete.is_empty();
    assert!(is_complete || settlement.incomplete == [(owner, moving())].into());
    (owner.0, is_complete, has_key)
}

#[test]
fn a_recovery_finds_one_owner_for_copies_from_any_phases() {
    let (mut source, mut target) = pair();
    let (idle, unaware) = (source.copy(), target.copy());
    let mut old = Attempt::open(1, &mut source, &mut target);
    old.catch_up(&mut source, &mut target);
    let outdated = target.copy();
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    let (sending, begun) = (source.copy(), target.copy());
    attempt.catch_up(&mut source, &mut target);
    source.step(attempt.release(), b"");
    let (released, staged) = (source.copy(), target.copy());
    target.step(attempt.activate(&source), b"");
    let arrived = target.copy();
    Attempt::open(2, &mut target, &mut source).finish(&mut target, &mut source);
    let back = source.copy();

    for source in [&idle, &sending] {
        for target in [None, Some(&unaware), Some(&outdated), Some(&begun), Some(&staged)] {
            assert_eq!(recover([Some(source), target]), (0, true, true));
        }
        assert_eq!(recover([Some(source), Some(&arrived)]), (1, true, true));
    }
    for (case, copies, expected) in [
        ("arrived", [Some(&released), Some(&arrived)], (1, true, true)),
        ("staged", [Some(&released), Some(&staged)], (1, true, true)),
        ("pieces are missing", [Some(&released), Some(&begun)], (1, false, false)),
        ("another attempt", [Some(&released), Some(&outdated)], (1, false, true)),
        ("before the move", [Some(&released), Some(&unaware)], (0, false, false)),
        ("no target", [Some(&released), None], (0, false, false)),
        ("no source, staged", [None, Some(&staged)], (1, false, true)),
        ("no source, arrived", [None, Some(&arrived)], (1, true, true)),
        ("no source, before the move", [None, Some(&unaware)], (0, true, false)),
        ("moved back", [Some(&back), Some(&arrived)], (0, true, true)),
    ] {
        assert_eq!(recover(copies), expected, "{case}");
    }
}

#[test]
fn idempotent_ids_migrate_and_expire_on_the_way() {
    let (mut source, mut target) = pair();
    source.run(&["XADD {b}s 1 a b", "XCFGSET {b}s IDMP-DURATION 1"]);
    let add = |shard: &mut Shard, iid: &str| shard.run(&[&format!("XADD {{b}}s IDMP p {iid} * a b")]);
    let expired = add(&mut source, "expired");
    source.header.clock_ms += 800;
    let copied = add(&mut source, "copied");
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    source.header.clock_ms += 400;
    source.apply(|entry| _ = entry.tick(10));
    let redone = add(&mut source, "redone");
    attempt.finish(&mut source, &mut target);
    assert!(target.machine.next_deadline().is_some());
    assert_eq!([add(&mut target, "copied"), add(&mut target, "redone")], [copied, redone]);
    assert_ne!(add(&mut target, "expired"), expired);
}

#[test]
fn field_order_and_conversions_reach_the_target() {
    let (mut source, mut target) = pair();
    source.run(&[
        "HSET {b}h a 1 b 2 c 3 d 4 e 5",
        "HEXPIRE {b}h 100 FIELDS 2 d b",
        "RPUSH {b}l a",
        "ZADD {b}z 1 1",
    ]);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    let failing = format!("LSET {{b}}l 5 {}", "x".repeat(9000));
    source.run(&["HEXPIRE {b}h 100 FIELDS 1 c", &failing, "SORT {b}z STORE {b}s", "SET {b}n 2 PXAT 1"]);
    let before = source.copy();
    attempt.finish(&mut source, &mut target);
    assert_same(&target.machine, &before, &moving(), "after the migration");
}

#[test]
fn a_partial_delivery_to_a_group_reaches_the_target_as_it_was_made() {
    let (mut source, mut target) = pair();
    source.run(&["XADD {b}s * f v"; 5000]);
    source.run(&["XGROUP CREATE {b}s g 0"]);
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.catch_up(&mut source, &mut target);
    let full = source.machine.keyspace().used_memory();
    source.header.budget = Budget { ceiling: full, room: full, ..Budget::NONE };
    let reply = source.run(&["XREADGROUP GROUP g c STREAMS {b}s >"]).concat();
    assert!((1..5000).contains(&reply.matches("1000000-").count()), "{reply:.200}");
    let before = source.copy();
    attempt.finish(&mut source, &mut target);
    assert_same(&target.machine, &before, &moving(), "after the migration");
}
