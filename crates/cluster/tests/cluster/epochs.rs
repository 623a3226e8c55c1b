//! Locks and the outbox in a shard's log. Every entry is also applied to a replica restored from a snapshot.

use crate::support::{Rendered, growing, halting, pack};
use kvorum_cluster::{
    BatchTag, CommittedBatch, Configure, Delivery, Effects, Entry, EntryBuilder, EpochId, EpochPart,
    FEATURE_LEVEL, Header, LockFate, MAX_MEMORY_POLICY, Part, Phase, ReadTerms, Refusal, SessionKey,
    SessionPart, ShardId, ShardMachine, SlotSet, StagedPiece, Step, Unobserved,
};
use kvorum_keyspace::{Budget, Evictor, Halt, lookup, slot_of};

const OWN: ShardId = ShardId(0);
const OTHER: ShardId = ShardId(1);

/// The first of two shards. It owns the keys `b`, `c` and `f`, but not `a`.
pub(crate) struct Shard {
    pub(crate) machine: ShardMachine,
    configuration: Configure,
    header: Header,
    term: u64,
}

fn slots(keys: &str) -> SlotSet {
    keys.split(' ').map(|key| slot_of(key.as_bytes())).collect()
}

fn delivery(shard: ShardId, epoch: EpochId, lock: u64, commands: &[&str]) -> Delivery<'static> {
    let effects: Vec<u8> = commands.iter().flat_map(|command| [vec![0; 9], pack(command)].concat()).collect();
    Delivery { effects: Effects::of_records(effects), ..Delivery::abort(shard, epoch, lock) }
}

impl Shard {
    pub(crate) fn new() -> Shard {
        let topology = growing(3, 2);
        let header = Header {
            feature_level: FEATURE_LEVEL,
            clock_ms: 1000,
            seed: 1,
            out_of_memory: false,
            budget: Budget::NONE,
        };
        let configuration = Configure::of(&topology, &topology.shards[0]);
        let mut shard =
            Shard { machine: ShardMachine::new(), configuration: configuration.clone(), header, term: 1 };
        shard.apply(|entry| entry.configure(&configuration));
        shard
    }

    fn epoch(&self, number: u64) -> EpochId {
        EpochId { shard: OWN, group: self.configuration.group, term: self.term, number, version: 1 }
    }

    fn next_index(&self) -> u64 {
        self.machine.applied().map_or(0, |last| last + 1)
    }

    pub(crate) fn apply(&mut self, parts: impl FnOnce(&mut EntryBuilder) -> &mut EntryBuilder) -> String {
        let entry = parts(&mut EntryBuilder::new(self.header)).clone().finish();
        let index = self.next_index();
        let mut restored = ShardMachine::restore(&mut &self.machine.snapshot().dump()[..]).unwrap();
        let mut replies = Rendered::default();
        self.machine.apply(index, self.term, &entry, &mut replies).unwrap();
        restored.apply(index, self.term, &entry, &mut Unobserved).unwrap();
        assert_eq!(restored.snapshot().dump(), self.machine.snapshot().dump());
        assert_eq!(restored.checksum(), self.machine.checksum());
        replies.0.join(" ")
    }

    pub(crate) fn run(&mut self, command: &str) -> String {
        self.apply(|entry| entry.command(0, &pack(command)))
    }

    fn read_on(&self, terms: ReadTerms<'_>, line: &str) -> Result<String, Refusal> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let mut out = Rendered::default();
        let command = lookup(args[0]).unwrap();
        let outcome = self.machine.read_on(terms, 0, command, &args, &mut out);
        // A long read runs on a frozen copy.
        if terms.supervisor.is_none() {
            assert_eq!(self.machine.frozen().read_on(terms, 0, command, &args, &mut Unobserved), outcome);
        }
        outcome.map(|()| out.0.join(" "))
    }

    pub(crate) fn read(&self, line: &str) -> Result<String, Refusal> {
        self.read_on(self.machine.terms(self.header.clock_ms), line)
    }

    /// Returns the index of the entry.
    fn lock(&mut self, epoch: EpochId, extends: u64, keys: &str) -> u64 {
        self.log(&EpochPart::Lock { epoch, extends, slots: slots(keys), is_open: false })
    }

    fn open_lock(&mut self, epoch: EpochId, keys: &str) -> u64 {
        self.log(&EpochPart::Lock { epoch, extends: 0, slots: slots(keys), is_open: true })
    }

    fn log(&mut self, part: &EpochPart<'_>) -> u64 {
        self.apply(|entry| entry.epoch(part));
        self.next_index() - 1
    }

    fn finish(&mut self, epoch: EpochId, lock: u64, commands: &[&str]) -> String {
        self.apply(|entry| entry.epoch(&EpochPart::Finish(delivery(OWN, epoch, lock, commands))))
    }

    fn locked(&self) -> Option<SlotSet> {
        self.machine.epochs().lock().map(kvorum_cluster::Lock::slots)
    }

    pub(crate) fn open(&mut self) -> SessionKey {
        let key = SessionKey { id: self.next_index(), token: 7 };
        self.apply(|entry| entry.session(SessionPart::Open { token: key.token }));
        key
    }

    fn commit(&mut self, epoch: EpochId, sessions: &[SessionKey], deliveries: Vec<Delivery<'_>>) -> bool {
        let batch = |session: &SessionKey| CommittedBatch {
            tag: BatchTag { session: session.id, lane: 0, number: epoch.number, is_resp3: false },
            user: 0,
            record: b"",
        };
        let batches = sessions.iter().map(batch).collect();
        self.apply(|entry| entry.epoch(&EpochPart::Commit { epoch, batches, deliveries }));
        self.machine.epochs().has_committed(epoch)
    }
}

#[test]
fn only_finish_changes_a_locked_slot() {
    let mut shard = Shard::new();
    shard.run("SET b 1");
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    for write in ["INCR b", "DEL c b", "FLUSHALL"] {
        assert_eq!(shard.run(write), "-SlotLocked", "{write}");
    }
    for read in ["GET b", "KEYS *", "DBSIZE", "SCAN 0"] {
        assert_eq!(shard.read(read), Err(Refusal::SlotLocked), "{read}");
    }
    let stale = ReadTerms { is_stale: true, ..shard.machine.terms(1000) };
    assert_eq!(shard.read_on(stale, "GET b").unwrap(), "$1");
    assert_eq!(shard.run("INCR c"), ":1");

    let supervisor = halting(1 << 30, Halt::Time);
    let supervised = ReadTerms { supervisor: Some(&supervisor), ..shard.machine.terms(1000) };
    let undeclared = shard.read_on(supervised, "EVAL_RO return(redis.pcall('GET','b')) 0");
    assert_eq!(undeclared, Err(Refusal::Halted(Halt::SlotLocked)));

    shard.finish(epoch, lock, &["INCRBY b 10"]);
    assert_eq!(shard.machine.jointly_changed(), [slot_of(b"b")]);
    assert_eq!((shard.locked(), shard.read("GET b").unwrap()), (None, "$11".to_owned()));
}

#[test]
fn the_effects_of_a_script_are_joint_if_they_use_several_slots() {
    let mut shard = Shard::new();
    for (commands, joint) in
        [(&["INCR b", "INCR c"][..], 2), (&["MSET b 1 c 1"], 2), (&["INCR b", "DEL b"], 0)]
    {
        let (index, effects) = (shard.next_index(), delivery(OWN, shard.epoch(1), 1, commands).effects);
        shard.apply(|entry| entry.guard(index, 0).effects(effects.records()));
        assert_eq!(shard.machine.jointly_changed(), &[slot_of(b"b"), slot_of(b"c")][..joint], "{commands:?}");
    }
}

#[test]
fn a_shard_has_one_lock_of_its_own_slots() {
    let mut shard = Shard::new();
    let (first, second) = (shard.epoch(1), shard.epoch(2));
    shard.lock(first, 0, "a b");
    shard.lock(first, 1, "b");
    assert_eq!(shard.locked(), None);
    let lock = shard.lock(first, 0, "b");
    shard.lock(second, 0, "c");
    shard.lock(second, lock, "c");
    shard.finish(second, 0, &[]);
    assert_eq!(shard.locked(), Some(slots("b")));
    shard.lock(first, lock, "f");
    assert_eq!(shard.locked(), Some(slots("b f")));
    shard.finish(first, 0, &[]);
    assert_eq!(shard.locked(), None);
}

#[test]
fn effects_apply_once_although_lock_and_finish_are_repeated() {
    let mut shard = Shard::new();
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    shard.finish(epoch, lock, &["INCR b"]);
    let again = shard.lock(epoch, 0, "b");
    shard.finish(epoch, lock, &["INCR b"]);
    shard.finish(epoch, again, &[]);
    assert_eq!(shard.read("GET b").unwrap(), "$1");
}

#[test]
fn each_slot_keeps_the_clock_at_which_it_was_locked() {
    let mut shard = Shard::new();
    for key in ["b", "c", "f"] {
        shard.run(&format!("SET {key} 5 PX 100"));
    }
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    shard.header.clock_ms += 200;
    shard.lock(epoch, lock, "c");
    shard.apply(|entry| entry.tick(100));
    assert_eq!(shard.machine.keyspace().len(0), 2, "only the key that is not locked is removed");
    assert_eq!(shard.machine.keyspace().next_unlocked_deadline(), None);
    shard.finish(epoch, lock, &["PERSIST b", "INCR b", "INCR c"]);
    assert_eq!([shard.read("GET b").unwrap(), shard.read("GET c").unwrap()], ["$6", "$1"]);
}

#[test]
fn no_limit_or_setting_comes_between_lock_and_finish() {
    let mut shard = Shard::new();
    let mut evicting = Configure { version: 100, ..shard.configuration.clone() };
    evicting.settings.insert(MAX_MEMORY_POLICY.to_owned(), 6.into());
    shard.apply(|entry| entry.configure(&evicting));
    shard.run("SET b 1");
    shard.run("SET c 1");
    let victims = Evictor::default().choose(shard.machine.keyspace(), 0, usize::MAX, true, 1000, 1).victims;
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    shard.apply(|entry| entry.eviction(&[], &victims));
    assert_eq!(shard.read("EXISTS c").unwrap(), ":0");
    let later = Configure { version: 101, ..shard.configuration.clone() };
    shard.apply(|entry| entry.configure(&later));
    assert_eq!(shard.machine.configured(), Some(&evicting));
    shard.header.budget = Budget { max_memory: 1, ceiling: 1, room: 1 };
    shard.finish(epoch, lock, &["SETRANGE b 99999 x", "APPEND b y"]);
    assert_eq!(shard.read("GETRANGE b 0 0").unwrap(), "$1");
    assert_eq!(shard.read("STRLEN b").unwrap(), ":100001");
}

#[test]
fn finish_serves_blocked_clients() {
    let mut shard = Shard::new();
    assert_eq!(shard.run("BLPOP b 0"), "");
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    assert_eq!(shard.finish(epoch, lock, &["RPUSH b x"]), "*2 $b $x");
}

#[test]
fn an_epoch_commits_only_in_its_term_and_with_all_sessions_open() {
    let mut shard = Shard::new();
    let (open, closed) = (shard.open(), shard.open());
    shard.apply(|entry| entry.session(SessionPart::Close { session: closed, forgets: false }));
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    let deliveries = vec![delivery(OWN, epoch, lock, &["INCR b"]), delivery(OTHER, epoch, 9, &["DECR a"])];
    assert!(!shard.commit(epoch, &[open, closed], deliveries.clone()));
    assert!(!shard.commit(EpochId { term: 0, ..epoch }, &[open], deliveries.clone()));
    assert_eq!(shard.machine.sessions().has_run(open, 0, 1), Some(false));
    assert!(shard.machine.epochs().outbox().is_empty() && shard.locked().is_some());

    assert!(shard.commit(epoch, &[open], deliveries.clone()));
    assert_eq!(shard.machine.sessions().has_run(open, 0, 1), Some(true));
    assert_eq!(
        (shard.machine.epochs().outbox(), shard.read("GET b").unwrap()),
        (&deliveries[1..], "$1".to_owned())
    );
    shard.apply(|entry| {
        entry.epoch(&EpochPart::Forget { shard: OTHER, epoch: EpochId { number: 2, ..epoch } })
    });
    assert_eq!(shard.machine.epochs().outbox().len(), 1);
    shard.apply(|entry| entry.epoch(&EpochPart::Forget { shard: OTHER, epoch }));
    assert!(shard.machine.epochs().is_empty());
}

#[test]
fn a_lock_is_aborted_only_if_its_epoch_can_never_commit() {
    let mut shard = Shard::new();
    let session = shard.open();
    let epoch = shard.epoch(1);
    shard.commit(epoch, &[session], vec![delivery(OTHER, epoch, 9, &["DECR a"])]);
    let running = shard.epoch(2);
    let fate =
        |epoch, lock| shard.machine.epochs().fate((running.group, 1), Some(running), (OTHER, epoch, lock));
    assert_eq!(fate(epoch, 9), LockFate::Keep);
    assert_eq!(fate(epoch, 10), LockFate::Abort);
    assert_eq!(fate(running, 11), LockFate::Keep);
    assert_eq!(fate(EpochId { term: 2, ..epoch }, 11), LockFate::Keep);
    assert_eq!(fate(EpochId { group: epoch.group + 1, term: 0, ..epoch }, 11), LockFate::Keep);
    assert_eq!(fate(EpochId { group: epoch.group - 1, term: 5, ..epoch }, 11), LockFate::Abort);
}

#[test]
fn a_migration_takes_neither_locked_slots_nor_the_coordinator_with_an_outbox() {
    let is_released = |shard: &mut Shard, id, slots: SlotSet| {
        let attempt = shard.next_index();
        shard.apply(|entry| entry.step(&Step::Open { id, slots }, &[]));
        let release = Step::Release { attempt, sequence: shard.machine.keyspace().sequence(), pieces: 0 };
        shard.apply(|entry| entry.step(&release, &[]));
        matches!(shard.machine.last_move().unwrap().phase, Phase::Released { .. })
    };
    let mut shard = Shard::new();
    let session = shard.open();
    let epoch = shard.epoch(1);
    shard.commit(epoch, &[session], vec![delivery(OTHER, epoch, 9, &["DECR a"])]);
    shard.lock(shard.epoch(2), 0, "b");
    assert!(!is_released(&mut shard, 1, slots("b c")));
    assert!(!is_released(&mut shard, 2, "0".parse().unwrap()));
    assert!(is_released(&mut shard, 3, slots("c")));
}

#[test]
fn recovery_keeps_the_lock_and_a_backup_drops_it() {
    let mut shard = Shard::new();
    let epoch = shard.epoch(1);
    let lock = shard.lock(epoch, 0, "b");
    let backup = ShardMachine::restore(&mut &shard.machine.frozen().snapshot().dump()[..]).unwrap();
    assert!(backup.epochs().is_empty() && !backup.keyspace().has_lock());
    let successor = Configure { version: 100, group: 100, ..shard.configuration.clone() };
    shard.machine = std::mem::take(&mut shard.machine).succeeded_by(successor);
    assert_eq!(shard.read("GET b"), Err(Refusal::SlotLocked));
    shard.finish(epoch, lock, &["SET b 1"]);
    assert_eq!(shard.read("GET b").unwrap(), "$1");
}

#[test]
fn the_parts_need_their_level_and_are_decoded_strictly() {
    let shard = Shard::new();
    let epoch = shard.epoch(1);
    let tag = BatchTag { session: 1, lane: 2, number: 3, is_resp3: true };
    let parts = [
        EpochPart::Lock { epoch, extends: 4, slots: "0-9 77".parse().unwrap(), is_open: false },
        EpochPart::Finish(delivery(OWN, epoch, 4, &["INCR b"])),
        EpochPart::Commit {
            epoch,
            batches: vec![CommittedBatch { tag, user: 5, record: b"reply" }],
            deliveries: vec![Delivery::abort(OTHER, epoch, 0)],
        },
        EpochPart::Forget { shard: OTHER, epoch },
    ];
    let staged = Delivery { effects: Effects::Staged(9), flushes: true, ..Delivery::abort(OTHER, epoch, 4) };
    let extended = [
        EpochPart::Lock { epoch, extends: 0, slots: slots("b"), is_open: true },
        EpochPart::Stage(StagedPiece { epoch, lock: 4, offset: 2, total: 9, growth: 300, bytes: b"piece" }),
        EpochPart::Finish(Delivery { time_ms: 1234, ..delivery(OWN, epoch, 4, &["INCR b"]) }),
        EpochPart::Commit {
            epoch,
            batches: vec![CommittedBatch { tag, user: 5, record: b"" }],
            deliveries: vec![staged, Delivery::abort(OWN, epoch, 0)],
        },
    ];
    for (level, part) in parts.map(|part| (4, part)).into_iter().chain(extended.map(|part| (5, part))) {
        let encode = |header| EntryBuilder::new(header).epoch(&part).clone().finish();
        let (entry, start) = (encode(shard.header), EntryBuilder::new(shard.header).len_bytes());
        let decodes = |bytes: &[u8]| Entry::decode(bytes).unwrap().parts().all(|part| part.is_ok());
        assert_eq!(
            Entry::decode(&entry).unwrap().parts().next(),
            Some(Ok(Part::Epoch(Box::new(part.clone()))))
        );
        assert!((start + 1..entry.len()).all(|cut| !decodes(&entry[..cut])));
        assert!(decodes(&encode(Header { feature_level: level, ..shard.header })));
        assert!(!decodes(&encode(Header { feature_level: level - 1, ..shard.header })));
    }
}

/// The effects of a long request in pieces of 16 bytes, and the `Finish` that names them.
fn staged<'a>(delivery: &'a Delivery<'_>) -> (Vec<EpochPart<'a>>, EpochPart<'static>) {
    let &Delivery { shard, epoch, lock, .. } = delivery;
    let total = delivery.effects.records().len() as u64;
    let piece =
        |(offset, bytes)| EpochPart::Stage(StagedPiece { epoch, lock, offset, total, growth: 0, bytes });
    let pieces = (0..).step_by(16).zip(delivery.effects.records().chunks(16)).map(piece).collect();
    let finish = Delivery { effects: Effects::Staged(total), ..Delivery::abort(shard, epoch, lock) };
    (pieces, EpochPart::Finish(finish))
}

#[test]
fn reads_pass_an_open_lock_until_its_last_piece() {
    let mut shard = Shard::new();
    shard.run("SET b 1");
    let epoch = shard.epoch(1);
    let lock = shard.open_lock(epoch, "b c");
    let delivery = delivery(OWN, epoch, lock, &["INCRBY b 10", "APPEND c once"]);
    let (pieces, finish) = staged(&delivery);
    assert_eq!(pieces.len(), 3);
    for piece in [0, 0, 2, 1, 0, 1] {
        shard.log(&pieces[piece]);
        assert_eq!((shard.read("GET b").unwrap(), shard.run("INCR b")), ("$1".into(), "-SlotLocked".into()));
    }
    shard.log(&pieces[2]);
    assert_eq!(shard.read("GET b"), Err(Refusal::SlotLocked));
    shard.log(&finish);
    assert_eq!([shard.read("GET b").unwrap(), shard.read("GET c").unwrap()], ["$11", "$once"]);
    assert!(shard.machine.epochs().is_empty() && shard.machine.epochs().lost_effects().is_none());
}

#[test]
fn incomplete_or_aborted_pieces_change_nothing() {
    for is_aborted in [false, true] {
        let mut shard = Shard::new();
        let epoch = shard.epoch(1);
        let lock = shard.open_lock(epoch, "b");
        let delivery = delivery(OWN, epoch, lock, &["SET b 1", "SET b 2"]);
        let (pieces, finish) = staged(&delivery);
        for piece in &pieces[..pieces.len() - usize::from(!is_aborted)] {
            shard.log(piece);
        }
        shard.log(&if is_aborted { EpochPart::Finish(Delivery::abort(OWN, epoch, lock)) } else { finish });
        assert_eq!(shard.machine.epochs().lost_effects().is_none(), is_aborted);
        assert!(shard.machine.epochs().is_empty() && shard.machine.keyspace().is_empty());
    }
}

#[test]
fn a_read_waits_for_a_key_that_expires_under_an_open_lock() {
    let mut shard = Shard::new();
    shard.run("SET b 1 PX 50");
    shard.run("SET {b}kept 1");
    shard.open_lock(shard.epoch(1), "b");
    assert_eq!(shard.read("GET b").unwrap(), "$1");
    shard.header.clock_ms += 100;
    assert_eq!(shard.read("GET b"), Err(Refusal::SlotLocked));
    assert_eq!(shard.read("GET {b}kept").unwrap(), "$1");
}

#[test]
fn effects_run_at_the_time_of_their_epoch_unless_their_lock_is_later() {
    for (time_ms, deadline) in [(1007, ":1107"), (990, ":1100")] {
        let mut shard = Shard::new();
        let epoch = shard.epoch(1);
        let lock = shard.lock(epoch, 0, "b");
        shard
            .log(&EpochPart::Finish(Delivery { time_ms, ..delivery(OWN, epoch, lock, &["SET b 1 PX 100"]) }));
        assert_eq!(shard.read("PEXPIRETIME b").unwrap(), deadline);
        assert_eq!(shard.machine.clock_ms(), time_ms.max(1000));
    }
}
