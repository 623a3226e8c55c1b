//! Sessions in a shard's log. Every entry is also applied to a replica restored from a snapshot.

use crate::support::{Rendered, growing, halting, pack};
use kvorum_cluster::{
    BATCH_REPLY_BYTES, BatchOptions, BatchRejection, BatchTag, Configure, EntryBuilder, EntryError,
    FEATURE_LEVEL, Header, LoggedReply, Mode, Phase, Predecessor, SESSION_EXPIRY_MS, SESSION_LANES,
    SessionKey, SessionPart, ShardMachine, SplitMix64, Step, Unobserved,
};
use kvorum_keyspace::command::blocking;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::{Budget, Halt, argv, lookup};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const HEADER: Header = Header {
    feature_level: FEATURE_LEVEL,
    clock_ms: 1000,
    seed: 1,
    out_of_memory: false,
    budget: Budget::NONE,
};

/// The first of two shards. It owns the key `b`.
struct Shard {
    machine: ShardMachine,
    header: Header,
    term: u64,
    checks_snapshots: bool,
}

fn tag(session: SessionKey, lane: u32, number: u64) -> BatchTag {
    BatchTag { session: session.id, lane, number, is_resp3: false }
}

fn batch(tag: BatchTag, parts: u64) -> SessionPart<'static> {
    SessionPart::Batch { tag, parts, options: BatchOptions::default() }
}

fn metered(tag: BatchTag, parts: u64) -> SessionPart<'static> {
    SessionPart::Batch {
        tag,
        parts,
        options: BatchOptions { user: 8, is_metered: true, ..BatchOptions::default() },
    }
}

/// A metered batch that has all its commands, and may follow the one with this lane and number.
fn chained(tag: BatchTag, parts: u64, follows: Option<(u32, u64)>) -> SessionPart<'static> {
    let follows = follows.map(|(lane, number)| Predecessor { lane, number });
    let options = BatchOptions { is_metered: true, is_whole: true, follows, ..BatchOptions::default() };
    SessionPart::Batch { tag, parts, options }
}

impl Shard {
    fn new() -> Shard {
        let topology = growing(3, 2);
        let mut shard =
            Shard { machine: ShardMachine::new(), header: HEADER, term: 1, checks_snapshots: true };
        shard.apply(|entry| entry.configure(&Configure::of(&topology, &topology.shards[0])));
        shard
    }

    fn next_index(&self) -> u64 {
        self.machine.applied().map_or(0, |last| last + 1)
    }

    fn dump(&self) -> Vec<u8> {
        self.machine.snapshot().dump()
    }

    fn apply(&mut self, parts: impl FnOnce(&mut EntryBuilder) -> &mut EntryBuilder) -> String {
        let entry = parts(&mut EntryBuilder::new(self.header)).clone().finish();
        let index = self.next_index();
        let restored = self.checks_snapshots.then(|| ShardMachine::restore(&mut &self.dump()[..]).unwrap());
        let mut replies = Rendered::default();
        self.machine.apply(index, self.term, &entry, &mut replies).unwrap();
        if let Some(mut restored) = restored {
            restored.apply(index, self.term, &entry, &mut Unobserved).unwrap();
            assert_eq!(restored.snapshot().dump(), self.dump());
        }
        replies.0.join(" ")
    }

    fn open(&mut self) -> SessionKey {
        let key = SessionKey { id: self.next_index(), token: !u128::from(self.next_index()) };
        self.apply(|entry| entry.session(SessionPart::Open { token: key.token }));
        key
    }

    fn close(&mut self, session: SessionKey) {
        self.apply(|entry| entry.session(SessionPart::Close { session, forgets: false }));
    }

    fn run(&mut self, tag: BatchTag, command: &str) -> String {
        self.apply(|entry| entry.session(batch(tag, 1)).command(0, &pack(command)))
    }

    fn has_run(&self, session: SessionKey, lane: u32, number: u64) -> Option<bool> {
        self.machine.sessions().has_run(session, lane, number)
    }
}

#[test]
fn the_persisted_form_of_session_parts() {
    let session = SessionKey { id: 300, token: u128::from_le_bytes(*b"0123456789abcdef") };
    let parts: [(_, &[u8]); 11] = [
        (
            chained(tag(session, 5, 6), 7, Some((2, 3))),
            b"\x22\xac\x02\x05\x06\x00\x07\x00\x01\x01\x01\x02\x03",
        ),
        (SessionPart::Open { token: session.token }, b"\x0c0123456789abcdef"),
        (SessionPart::Close { session, forgets: true }, b"\x0d\xac\x020123456789abcdef\x01"),
        (batch(tag(session, 5, 6), 7), b"\x0e\xac\x02\x05\x06\x00\x07"),
        (metered(tag(session, 5, 6), 7), b"\x12\xac\x02\x05\x06\x00\x07\x08\x01"),
        (SessionPart::End, b"\x13"),
        (
            SessionPart::Reply(LoggedReply::Referring { checksum: 9, record: b"x" }),
            b"\x10\x03\x09\0\0\0\x01x",
        ),
        (SessionPart::Read { db: 1, packed: b"\x01\x01x" }, b"\x0f\x01\x03\x01\x01x"),
        (SessionPart::Reply(LoggedReply::Withheld), b"\x10\x00"),
        (SessionPart::Reply(LoggedReply::Script { checksum: 9, record: b"x" }), b"\x10\x01\x09\0\0\0\x01x"),
        (SessionPart::Reply(LoggedReply::DiskFull { is_transaction: true }), b"\x10\x02\x01"),
    ];
    for (part, bytes) in parts {
        assert_eq!(EntryBuilder::new(HEADER).session(part).parts(), bytes);
    }
}

#[test]
fn a_batch_runs_only_behind_a_predecessor_that_has_run_whole() {
    let mut shard = Shard::new();
    let session = shard.open();
    let incr =
        |shard: &mut Shard, part| shard.apply(|entry| entry.session(part).command(0, &pack("INCR {b}n")));
    assert_eq!(incr(&mut shard, chained(tag(session, 1, 2), 1, Some((0, 1)))), "", "it has not arrived");
    assert_eq!(incr(&mut shard, chained(tag(session, 0, 1), 1, None)), ":1");
    assert_eq!(incr(&mut shard, chained(tag(session, 2, 3), 1, Some((1, 2)))), "", "it was skipped");
    assert_eq!(incr(&mut shard, chained(tag(session, 1, 4), 1, Some((0, 1)))), ":2");
    assert_eq!(
        [(0, 1), (1, 4), (2, 3)].map(|it| shard.has_run(session, it.0, it.1)),
        [true, true, false].map(Some)
    );

    assert_eq!(incr(&mut shard, batch(tag(session, 0, 5), 1)), ":3");
    assert_eq!(
        incr(&mut shard, chained(tag(session, 2, 6), 1, Some((0, 5)))),
        "",
        "it has unlogged commands"
    );

    shard.checks_snapshots = false;
    shard.run(tag(session, 0, 7), &format!("SETRANGE b {BATCH_REPLY_BYTES} x"));
    shard.apply(|entry| {
        let cut = entry.session(chained(tag(session, 0, 8), 2, None));
        cut.command(0, &pack("GETDEL b")).command(0, &pack("INCR {b}n"))
    });
    assert_eq!(shard.has_run(session, 0, 8), Some(true));
    assert_eq!(incr(&mut shard, chained(tag(session, 2, 9), 1, Some((0, 8)))), "", "it has ended early");
}

#[test]
fn a_closed_session_skips_its_whole_batch_and_nothing_else() {
    let mut shard = Shard::new();
    let session = shard.open();
    shard.close(session);
    let large = pack("INCRBY b 100");
    let total = large.len() as u64;
    let replies = shard.apply(|entry| {
        entry.chunk(0, total, &large).session(batch(tag(session, 0, 1), 21));
        for _ in 0..20 {
            entry.command(0, &pack("INCR b"));
        }
        entry.assembled(0, total).command(0, &pack("INCR b"))
    });
    assert_eq!(replies, ":1");
    assert_eq!(shard.has_run(session, 0, 1), Some(false));
    assert_eq!(shard.machine.assembling_bytes(), 0);
}

#[test]
fn a_metered_batch_ends_after_the_command_that_reaches_the_limit() {
    let mut shard = Shard::new();
    let session = shard.open();
    shard.apply(|entry| entry.command(0, &pack(&format!("SETRANGE {{b}}v {} x", BATCH_REPLY_BYTES / 3))));
    let (get, increment) = (pack("GET {b}v"), pack("INCR b"));
    let read = SessionPart::Read { db: 0, packed: &get };
    let count = |shard: &mut Shard| shard.apply(|entry| entry.command(0, &pack("INCRBY b 0")));
    let mut pairs = |header, expected: &str| {
        shard.apply(|entry| {
            entry.session(header);
            for _ in 0..20 {
                entry.session(read).command(0, &increment);
            }
            entry.command(0, &pack("INCRBY b 100"))
        });
        assert_eq!(count(&mut shard), expected);
    };
    pairs(metered(tag(session, 0, 1), 40), ":102");
    pairs(batch(tag(session, 0, 2), 40), ":222");

    shard.apply(|entry| {
        let total = increment.len() as u64;
        entry.chunk(0, total, &increment).session(metered(tag(session, 1, 1), 4));
        entry.session(read).session(read).session(read).assembled(0, total);
        entry.session(batch(tag(session, 2, 1), 9)).command(0, &increment).session(SessionPart::End)
    });
    assert_eq!(count(&mut shard), ":223");
    assert_eq!(shard.machine.assembling_bytes(), 0);
    assert_eq!([1, 2].map(|lane| shard.has_run(session, lane, 1)), [Some(false), Some(true)]);
}

/// The restored replica of `Shard::apply` must draw the same members, or it would end the batches elsewhere.
#[test]
fn random_reads_end_a_batch_at_the_same_command_on_every_replica() {
    let mut shard = Shard::new();
    let session = shard.open();
    let add = pack(&format!("SADD {{b}}s 1 2 3 {}", "x".repeat(BATCH_REPLY_BYTES / 8)));
    shard.apply(|entry| entry.command(0, &add));
    let mut transaction = Transaction::default();
    transaction.push(lookup(b"srandmember").unwrap(), 0, &[b"SRANDMEMBER", b"{b}s"]);
    let mut in_transaction = Vec::new();
    argv::pack(&mut in_transaction, transaction.command().1.iter().copied());
    let mut ends = BTreeSet::new();
    for (seed, read) in (1..=10).zip([pack("SRANDMEMBER {b}s"), in_transaction].iter().cycle()) {
        shard.header.seed = seed;
        let replies = shard.apply(|entry| {
            entry.session(metered(tag(session, 0, seed), 400));
            for _ in 0..200 {
                entry.session(SessionPart::Read { db: 0, packed: read }).command(0, &pack("INCR b"));
            }
            entry
        });
        ends.insert(replies.split(' ').count());
    }
    assert!(ends.len() > 3 && ends.last() < Some(&200), "{ends:?}");
}

#[test]
fn only_its_token_closes_or_queries_a_session() {
    let mut shard = Shard::new();
    let session = shard.open();
    let forged = SessionKey { token: 1, ..session };
    shard.apply(|entry| entry.session(SessionPart::Close { session: forged, forgets: true }));
    assert_eq!(shard.run(tag(session, 0, 1), "INCR b"), ":1");
    assert_eq!([forged, session].map(|key| shard.has_run(key, 0, 1)), [None, Some(true)]);
}

#[test]
fn a_change_of_slots_closes_sessions_and_sessions_do_not_prevent_it() {
    let mut shard = Shard::new();
    let attempt = shard.next_index();
    shard.apply(|entry| entry.step(&Step::Open { id: 1, slots: "0-9".parse().unwrap() }, &[]));
    let sequence = shard.machine.keyspace().sequence();
    let [closed, open] = [shard.open(), shard.open()];
    shard.close(closed);
    shard.run(tag(open, 0, 1), "BLPOP b 0");
    shard.apply(|entry| entry.step(&Step::Release { attempt, sequence, pieces: 0 }, &[]));
    assert!(matches!(shard.machine.last_move().unwrap().phase, Phase::Released { .. }));
    assert!(!shard.machine.sessions().is_open(open.id));
    assert_eq!(shard.machine.keyspace().waiters(), 0);

    let open = shard.open();
    let begin = Step::Begin { id: 2, attempt, slots: "0-9".parse().unwrap(), settings: BTreeMap::new() };
    shard.apply(|entry| entry.step(&begin, &[]));
    assert!(shard.machine.sessions().is_open(open.id));
    shard.apply(|entry| entry.step(&Step::Activate { id: 2, attempt, clock_ms: 0 }, &[]));
    assert!(!shard.machine.sessions().is_open(open.id));
}

#[test]
fn a_trial_rejects_closed_sessions_and_marks_no_lane() {
    let mut shard = Shard::new();
    let [closed, open] = [shard.open(), shard.open()];
    shard.close(closed);
    shard.run(tag(open, 0, 1), "BLPOP b 0");
    let before = shard.dump();
    for machine in [&mut shard.machine.fork(), &mut shard.machine] {
        let mut trial = machine.trial(HEADER, |work| work());
        assert_eq!(trial.admit(tag(closed, 0, 1)), Err(BatchRejection::SessionClosed));
        assert_eq!(trial.admit(tag(open, 1, 2)), Ok(()));
        let args: [&[u8]; 4] = [b"EVAL", b"redis.call('RPUSH', KEYS[1], 1)", b"1", b"b"];
        trial
            .script((lookup(b"eval").unwrap(), 0, &args), &halting(1 << 30, Halt::Time), &mut Unobserved)
            .unwrap();
        assert_eq!(trial.machine().keyspace().waiters(), 0);
    }
    assert_eq!(shard.dump(), before);
}

#[test]
fn sessions_are_in_checksums_but_not_in_backups_or_recovered_shards() {
    let mut shard = Shard::new();
    let session = shard.open();
    let before = shard.machine.checksum();
    shard.run(tag(session, 0, 1), "DEL b");
    assert_ne!(shard.machine.checksum(), before);
    assert_eq!([shard.dump()[3], shard.machine.frozen().snapshot().dump()[3]], [3, 2], "formats");
    let configuration = shard.machine.configured().unwrap().clone();
    assert!(shard.machine.succeeded_by(configuration).sessions().is_empty());
}

#[test]
fn the_oldest_closed_sessions_make_room_and_then_new_ones_are_rejected() {
    let mut shard = Shard { checks_snapshots: false, ..Shard::new() };
    let keys: Vec<_> = (0..4096).map(|_| shard.open()).collect();
    let rejected = shard.open();
    assert!(!shard.machine.sessions().contains(rejected.id));
    for n in [100, 99] {
        shard.header.clock_ms += 1;
        shard.close(keys[n]);
    }
    let admitted = shard.open();
    assert_eq!(
        [keys[100], keys[99], admitted].map(|key| shard.machine.sessions().matches(key)),
        [false, true, true]
    );

    let fill = |shard: &mut Shard, n: usize| shard.run(tag(keys[n], SESSION_LANES - 1, 1), "INCR b");
    assert_eq!(shard.run(tag(keys[0], SESSION_LANES, 1), "INCR b"), "");
    for n in 0..15 {
        fill(&mut shard, n);
    }
    assert_eq!(fill(&mut shard, 15), "");
    shard.close(keys[0]);
    assert_eq!(fill(&mut shard, 15), ":16");
    assert_eq!(shard.has_run(keys[0], SESSION_LANES - 1, 1), None);
}

#[test]
fn a_malformed_batch_stops_the_replica() {
    let header = batch(tag(SessionKey { id: 1, token: 1 }, 0, 1), 1);
    let reply = SessionPart::Reply(LoggedReply::Withheld);
    for parts in [&[header][..], &[reply], &[SessionPart::End], &[header, SessionPart::Open { token: 1 }]] {
        let mut entry = EntryBuilder::new(HEADER);
        for part in parts {
            entry.session(*part);
        }
        let outcome = Shard::new().machine.apply(1, 1, &entry.finish(), &mut Unobserved);
        assert_eq!(outcome, Err(EntryError::MalformedBatch));
    }
}

#[test]
fn corrupt_sessions_in_a_snapshot_never_panic() {
    let mut shard = Shard::new();
    let [closed, open] = [shard.open(), shard.open()];
    shard.close(closed);
    shard.run(tag(open, 2, 1), "BLPOP b 0");
    let dump = shard.dump();
    let sessions = 35..=35 + usize::from(dump[35]);
    for at in sessions {
        assert!(ShardMachine::restore(&mut &dump[..at]).is_err());
        for byte in [0, 1, 2, 0x7f, 0xff] {
            let mut changed = dump.clone();
            changed[at] = byte;
            if let Ok(mut machine) = ShardMachine::restore(&mut &changed[..]) {
                machine.advance(shard.next_index(), 2).unwrap();
            }
        }
    }
}

/// What the sessions must report.
#[derive(Default)]
struct Model {
    /// With their closing times.
    sessions: Vec<(SessionKey, Option<u64>)>,
    /// By position in `sessions` and lane: the number of the last batch, and whether it ran.
    lanes: BTreeMap<(usize, u32), (u64, bool)>,
    blocked: VecDeque<((usize, u32), u64)>,
    elements: usize,
}

#[test]
fn lanes_report_exactly_the_batches_that_ran() {
    for seed in 0..10 {
        let mut random = SplitMix64::new(seed);
        let mut below = |bound: usize| random.draw() as usize % bound;
        let mut shard = Shard::new();
        let mut model = Model { sessions: vec![(shard.open(), None)], ..Model::default() };
        for number in 1..150 {
            let n = model.sessions.len().saturating_sub(1 + below(3));
            let (key, closed_ms) = model.sessions[n];
            let lane = (n, below(4) as u32);
            let now_ms = shard.header.clock_ms;
            match below(24) {
                0..3 => model.sessions.push((shard.open(), None)),
                3 => {
                    shard.close(key);
                    model.sessions[n].1.get_or_insert(now_ms);
                }
                4 => {
                    shard.term += 1;
                    for (_, closed_ms) in &mut model.sessions {
                        closed_ms.get_or_insert(now_ms);
                    }
                }
                5 => shard.header.clock_ms += SESSION_EXPIRY_MS / 2,
                6 if !model.blocked.is_empty() => {
                    let stop = blocking::stop(model.blocked.pop_back().unwrap().1).1.join(&b' ');
                    shard.apply(|entry| entry.command(0, &pack(str::from_utf8(&stop).unwrap())));
                }
                _ if model.blocked.iter().any(|(busy, _)| *busy == lane) => {}
                choice => {
                    let pushes = choice < 14;
                    shard.run(tag(key, lane.1, number), if pushes { "RPUSH b x" } else { "BLPOP b 0" });
                    model.lanes.insert(lane, (number, closed_ms.is_none() && pushes));
                    model.elements += usize::from(closed_ms.is_none() && pushes);
                    model.blocked.extend((!pushes).then(|| (lane, shard.machine.keyspace().last_waiter())));
                }
            }
            shard.apply(|entry| entry);
            model.blocked.retain(|((n, _), _)| model.sessions[*n].1.is_none());
            if model.elements > 0
                && let Some((lane, _)) = model.blocked.pop_front()
            {
                model.elements -= 1;
                model.lanes.get_mut(&lane).unwrap().1 = true;
            }
            assert_eq!(shard.machine.keyspace().waiters(), model.blocked.len(), "seed {seed}");
            for (&(n, lane), &(number, has_run)) in &model.lanes {
                let (key, closed_ms) = model.sessions[n];
                let is_known = closed_ms.is_none_or(|at| shard.header.clock_ms < at + SESSION_EXPIRY_MS);
                assert_eq!(shard.has_run(key, lane, number), is_known.then_some(has_run), "seed {seed}");
            }
        }
    }
}

#[test]
fn a_conversion_ends_sessions_and_waits_and_cannot_be_reversed() {
    let topology = growing(3, 1);
    let configuration =
        |version, mode| Configure { version, mode, ..Configure::of(&topology, &topology.shards[0]) };
    let standalone = |feature_level| {
        let header = Header { feature_level, ..HEADER };
        let mut shard = Shard { machine: ShardMachine::new(), header, term: 1, checks_snapshots: true };
        shard.apply(|entry| entry.configure(&configuration(1, Mode::Standalone)));
        shard
    };
    let fails = |mut shard: Shard, next: Configure| {
        let entry = EntryBuilder::new(shard.header).configure(&next).clone().finish();
        let outcome = shard.machine.apply(shard.next_index(), 1, &entry, &mut Unobserved);
        assert_eq!(outcome, Err(EntryError::Reconfigured { version: next.version }));
    };
    fails(standalone(3), configuration(2, Mode::Cluster));

    let mut shard = standalone(FEATURE_LEVEL);
    let session = shard.open();
    shard.run(tag(session, 0, 1), "BLPOP a b 0");
    shard.apply(|entry| entry.command(0, &pack("BLMOVE a c LEFT LEFT 0")));
    shard.apply(|entry| entry.configure(&configuration(2, Mode::Cluster)));
    assert_eq!(shard.has_run(session, 0, 1), Some(false));
    shard.apply(|entry| entry.command(0, &pack("RPUSH a 1 2")));
    assert_eq!(shard.apply(|entry| entry.command(0, &pack("RPUSH a 3"))), ":3");
    fails(shard, configuration(3, Mode::Standalone));
}
