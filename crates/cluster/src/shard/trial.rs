//! Trials: the leader runs scripts on its own state, puts their writes into an entry, and takes everything back. Replicas redo these writes.
//!
//! Contract: the entry has the effect of the trial if it is applied to the state that the trial began with. Its [guard](Part::Guard) makes all
//! replicas skip it anywhere else. Other writes stand in the entry as they are, and are tried only if a script follows them.

use super::sessions::ReplyMeter;
use super::{ApplyObserver, ReadTerms, RecordPrefetcher, Refusal, ShardMachine, Unobserved, owned_slots};
use crate::{
    BatchRejection, BatchTag, Entry, EntryBuilder, EntryError, Header, Part, Predecessor, RoundState,
    RunOrder, SessionPart, Sessions, SplitMix64,
};
use kvorum_keyspace::command::precaution;
use kvorum_keyspace::scratch::{self, Demand};
use kvorum_keyspace::{
    Args, Budget, Clients, Command, Context, DATABASES, Key, Recorded, Run, Sink, Supervisor, records,
};
use std::rc::Rc;

/// More records than this many bytes take long, whatever their commands are.
pub(super) const LONG_BYTES: usize = 256 << 10;

/// Removed values of so many records are left to the caller. More are freed at once, because a script may build and remove one in a loop.
const GARBAGE_RECORDS: usize = 4;

/// A trial on a replica. Dropping it takes its changes back.
#[derive(Debug)]
pub struct Trial<'m> {
    machine: &'m mut ShardMachine,
    header: Header,
    parts: EntryBuilder,
    /// Bytes of the parts that have run.
    tried_bytes: usize,
    /// Bytes of the parts up to the first one that may change something.
    idle_bytes: Option<usize>,
    seeds: SplitMix64,
    runner: fn(&mut dyn FnMut()),
    /// The clock and the budget of the replica.
    before: (u64, Budget),
    /// Taken out of the replica, so that serving a waiter marks no lane.
    sessions: Sessions,
    /// Set if the trial has begun with the entries in flight.
    predicted: Option<Predicted>,
    /// The batches of sessions that have run in this trial with all their commands.
    whole: Vec<BatchTag>,
    /// The replica's rounds without the parts that this trial has run; `None` before the first.
    rounds: Option<RoundState>,
    /// At least the number of lanes that the admitted batches add.
    added_lanes: usize,
    /// A plain write has lacked memory, so the state is no longer that of the entry.
    is_exhausted: bool,
    /// The reply of the last plain write that has run.
    last_reply: ReplyMeter,
    /// Bytes of the parts before the effects of the last script.
    effects_start: usize,
}

/// The state behind the entries in flight.
#[derive(Debug)]
struct Predicted {
    fingerprint: u64,
    sessions: Sessions,
}

impl ShardMachine {
    /// Like [`trial`](Self::trial), on the state that the replica will have once it has applied these entries. `None`
    /// if that cannot be predicted cheaply.
    pub fn trial_behind<'a>(
        &mut self,
        in_flight: impl IntoIterator<Item = &'a [u8]>,
        header: Header,
        runner: fn(&mut dyn FnMut()),
    ) -> Option<Trial<'_>> {
        let first_index = self.applied.filter(|_| self.can_predict())? + 1;
        let mut trial = self.trial(header, runner);
        let machine = &mut *trial.machine;
        machine.clock_ms = trial.before.0;
        machine.sessions = trial.sessions.clone();
        #[cfg(feature = "bugs")]
        let in_flight = in_flight
            .into_iter()
            .filter(|_| !kvorum_bugs::has(kvorum_bugs::Bug::TrialIgnoresEntriesInFlight));
        for (index, entry) in (first_index..).zip(in_flight) {
            if !machine.predict(index, entry) {
                return None;
            }
        }
        machine.clock_ms = machine.clock_ms.max(header.clock_ms);
        machine.keyspace.set_budget(header.budget);
        machine.sessions.expire(machine.clock_ms);
        let fingerprint = machine.fingerprint();
        trial.predicted = Some(Predicted { fingerprint, sessions: std::mem::take(&mut machine.sessions) });
        Some(trial)
    }

    /// Begins a trial for an entry with this header, whose level the replica must have. `runner` is that of [`ApplyObserver::runner`].
    pub fn trial(&mut self, header: Header, runner: fn(&mut dyn FnMut())) -> Trial<'_> {
        let before = (self.clock_ms, self.keyspace.budget());
        self.clock_ms = self.clock_ms.max(header.clock_ms);
        self.keyspace.set_budget(header.budget);
        self.keyspace.begin_trial(self.clock_ms);
        let (parts, seeds) = (EntryBuilder::new(header), SplitMix64::new(header.seed));
        let sessions = std::mem::take(&mut self.sessions);
        Trial {
            machine: self,
            header,
            parts,
            tried_bytes: 0,
            idle_bytes: None,
            seeds,
            runner,
            before,
            sessions,
            predicted: None,
            whole: Vec::new(),
            rounds: None,
            added_lanes: 0,
            is_exhausted: false,
            last_reply: ReplyMeter::default(),
            effects_start: 0,
        }
    }

    /// A copy for a long trial, while this replica continues.
    pub fn fork(&self) -> ShardMachine {
        ShardMachine {
            keyspace: self.keyspace.fork(),
            sessions: self.sessions.clone(),
            rounds: self.rounds.clone(),
            ..self.frozen()
        }
    }

    /// Applies the `n`-th command of an entry, which consists of records.
    pub(super) fn redo(
        &mut self,
        (n, work): (usize, &mut usize),
        effects: &[u8],
        seed: u64,
        mut prefetcher: Option<&mut RecordPrefetcher<'_>>,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let author = witness.sink(n, self).author();
        self.keyspace.set_author(author);
        let (mut records, mut garbage) = (records(effects), 0);
        let changed_before = self.jointly_changed.len();
        let aside = Context { runner: witness.runner(), ..Context::default() };
        aside.run(effects.len() > LONG_BYTES, || {
            records.try_for_each(|record| {
                witness.between_records(self);
                let before = self.keyspace.garbage();
                let key = prefetcher.as_mut().and_then(|prefetcher| prefetcher.next_key(&self.keyspace));
                self.redo_record(record.map_err(|_| EntryError::NoEffects)?, key, work, witness)?;
                garbage += usize::from(self.keyspace.garbage() > before);
                if garbage > GARBAGE_RECORDS {
                    garbage = 0;
                    aside.run(true, || drop(self.take_garbage()));
                }
                Ok::<(), EntryError>(())
            })
        })?;
        if self.jointly_changed[changed_before..].windows(2).all(|pair| pair[0] == pair[1]) {
            self.jointly_changed.truncate(changed_before);
        }
        witness.between_records(self);
        self.serve_waiters(seed, witness);
        witness.redone(self);
        Ok(())
    }

    /// The trial has admitted the command. Its own checks of the budget end as they did there.
    pub(super) fn redo_record(
        &mut self,
        record: Recorded<'_>,
        key: Option<Key<'_>>,
        work: &mut usize,
        witness: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        let Recorded { db, seed, argv } = record;
        let (command, run) = self.write_of(&argv)?;
        if command.transaction || command.runs_lua(&argv) {
            return Err(EntryError::NoEffects);
        }
        if db >= self.keyspace.databases() {
            return Err(EntryError::UnknownDatabase(db));
        }
        let is_long = self.is_long(command, db, (&argv, key), work);
        witness.begins(command, is_long);
        let owns = owned_slots(self.configuration.as_ref(), db);
        if owns.is_some() {
            command.for_each_key(&argv, &mut |key| self.jointly_changed.push(kvorum_keyspace::slot_of(key)));
        }
        let context = Context {
            owns: owns.as_ref().map(|owns| owns as _),
            is_pinned: self.is_pinned(db),
            runner: witness.runner(),
            key,
            ..Context::default()
        };
        let clock_ms = self.clock_ms;
        #[cfg(feature = "bugs")]
        let clock_ms = match kvorum_bugs::has(kvorum_bugs::Bug::LocalClockInScripts) {
            true => kvorum_bugs::local_clock_ms(),
            false => clock_ms,
        };
        let mut writer = self.keyspace.writer(db, clock_ms, seed).within(context);
        let mut discarded = Unobserved;
        let sink = witness.record_sink().unwrap_or(&mut discarded);
        // The script has seen the error.
        let _ = context.run(is_long, || writer.run((command, run), &argv, sink));
        Ok(())
    }
}

impl Trial<'_> {
    /// Checks that the replicas will run a batch of a session. Otherwise it must stay out of the trial,
    /// because later scripts would see its writes.
    pub fn admit(&mut self, tag: BatchTag) -> Result<(), BatchRejection> {
        self.added_lanes += self.sessions().check(tag, self.added_lanes)?;
        Ok(())
    }

    /// The same for a batch that follows another. It needs its entry even if it changes no key, so that it can be
    /// followed in turn. The entry must not repeat this condition, because later scripts rely on the answer.
    pub fn admit_behind(&mut self, tag: BatchTag, predecessor: Predecessor) -> Result<(), BatchRejection> {
        let is_named = |it: &BatchTag| {
            it.session == tag.session && Predecessor { lane: it.lane, number: it.number } == predecessor
        };
        if !self.whole.iter().rev().any(is_named) && !self.sessions().has_completed(tag.session, predecessor)
        {
            return Err(BatchRejection::NotDue);
        }
        self.admit(tag)?;
        self.idle_bytes.get_or_insert(self.len_bytes());
        Ok(())
    }

    /// Records that all commands of an admitted batch are in the entry.
    pub fn record_whole(&mut self, tag: BatchTag) {
        self.whole.push(tag);
    }

    fn sessions(&self) -> &Sessions {
        self.predicted.as_ref().map_or(&self.sessions, |predicted| &predicted.sessions)
    }

    /// The value for [`Part::Expect`], if the trial has begun with entries in flight.
    pub fn predicted_state(&self) -> Option<u64> {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::TrialIgnoresEntriesInFlight) {
            return None;
        }
        self.predicted.as_ref().map(|predicted| predicted.fingerprint)
    }

    /// The same for the `Run` of a prepared part. It needs its entry even if it changes no key.
    pub fn admit_run(&mut self, order: RunOrder) -> Result<(), BatchRejection> {
        let rounds = self.rounds.get_or_insert_with(|| self.machine.rounds.clone());
        rounds.take_due(order).ok_or(BatchRejection::NotDue)?;
        self.idle_bytes.get_or_insert(self.len_bytes());
        Ok(())
    }

    /// Adds a split write of such a part, which no limit stops.
    pub fn split_write(&mut self, db: u16, packed: &[u8]) {
        self.catch_up();
        self.command(db, packed);
        self.machine.is_in_run = true;
        self.catch_up();
        self.machine.is_in_run = false;
    }

    /// Adds the header, a read, a reply or the end of an admitted batch.
    pub fn session(&mut self, part: SessionPart<'_>) {
        assert!(!matches!(part, SessionPart::Open { .. } | SessionPart::Close { .. }), "not part of a batch");
        self.parts.session(part);
    }

    /// Like [`session`](Self::session), before the effects of the script that has just run.
    pub fn session_before_script(&mut self, part: SessionPart<'_>) {
        self.parts.insert_session(self.effects_start, part);
        self.tried_bytes = self.len_bytes();
    }

    /// The size of the reply to the last [write](Self::command), as a [metered](crate::BatchOptions::is_metered)
    /// batch counts it. `None` if the trial cannot [catch up](Self::catch_up).
    pub fn measure_write(&mut self) -> Option<usize> {
        self.catch_up().then(|| self.last_reply.bytes())
    }

    /// The same for a packed read at this place.
    pub fn measure_read(&mut self, db: u16, packed: &[u8]) -> Option<usize> {
        let mut meter = self.catch_up().then(ReplyMeter::default)?;
        self.machine.probe((db, packed), self.runner, &mut meter.around(&mut Unobserved));
        Some(meter.bytes())
    }

    /// Adds a write that runs no Lua, like [`EntryBuilder::command`].
    pub fn command(&mut self, db: u16, packed: &[u8]) {
        self.idle_bytes.get_or_insert(self.len_bytes());
        self.parts.command(db, packed);
    }

    /// Runs a command that [runs Lua](Command::runs_lua), a read or a write, or one that needs a
    /// [precaution](precaution), and adds its effects. After [`Refusal::Halted`], `out` holds no valid
    /// reply, and the trial can only be [cut](Self::cut) before this command and finished.
    pub fn script(
        &mut self,
        (command, db, args): (&'static Command, u16, Args<'_>),
        supervisor: &Rc<Supervisor>,
        out: &mut dyn Sink,
    ) -> Result<(), Refusal> {
        assert!(self.catch_up(), "a script needs the writes before it");
        let (machine, seed, runner) = (&mut *self.machine, self.seeds.draw(), self.runner);
        let outcome = match command.run {
            Run::Write(run)
                if db < machine.keyspace.databases() || machine.is_pinned(db) && db < DATABASES =>
            {
                machine.check_write(db, command, args).map(|_| {
                    // A script decides for each of its commands.
                    let is_long =
                        !command.is_scripting() && machine.is_long(command, db, (args, None), &mut 0);
                    let run = if command.is_scripting() || command.transaction {
                        run
                    } else {
                        precaution::run_in_trial
                    };
                    let context = Context { supervisor: Some(supervisor), runner, ..Context::default() };
                    machine.run_write((command, run, is_long), (db, args), (self.header, seed), context, out);
                })
            }
            _ => {
                let terms =
                    ReadTerms { supervisor: Some(supervisor), runner, ..machine.terms(machine.clock_ms) };
                machine.read_on(terms, db, command, args, out)
            }
        };
        let start = self.parts.parts().len();
        self.effects_start = start;
        machine.keyspace.take_records(|records| {
            if !records.is_empty() {
                self.idle_bytes.get_or_insert(start);
            }
            self.parts.effects(records);
        });
        scratch::with_demand(Demand::Required, || {
            machine.serve_waiters(seed, &mut Aside(runner, Unobserved))
        });
        self.tried_bytes = self.len_bytes();
        supervisor.halted().map_or(outcome, |halt| Err(Refusal::Halted(halt)))
    }

    /// Runs the writes that were only added. Returns false if this server lacks the memory to keep their old values.
    /// No further script can run then, but the writes stay in the entry.
    pub fn catch_up(&mut self) -> bool {
        let start = std::mem::replace(&mut self.tried_bytes, self.parts.parts().len());
        let untried = Entry::of_parts(self.header, &self.parts.parts()[start..]);
        let (mut aside, mut work) = (Aside(self.runner, Unobserved), 0);
        for part in untried.parts() {
            let (Ok(Part::Command { db, argv }), false) = (part, self.is_exhausted) else { continue };
            let seed = self.seeds.draw();
            let machine = &mut *self.machine;
            // An error occurs again when the entry is applied.
            let Some((command, _)) =
                machine.write_of(&argv).ok().filter(|_| db < machine.keyspace.databases())
            else {
                continue;
            };
            let rollback_bytes =
                machine.keyspace.writer(db, machine.clock_ms, seed).rollback_bytes(command, &argv);
            self.last_reply = ReplyMeter::default();
            let meter = Some(&mut self.last_reply);
            let write = || {
                machine.apply_command(
                    (0, &mut work),
                    db,
                    (&argv, None, None),
                    (self.header, seed),
                    meter,
                    &mut aside,
                )
            };
            self.is_exhausted =
                scratch::attempt(rollback_bytes, write).is_none() || !machine.keyspace.trial_fits();
        }
        !self.is_exhausted
    }

    /// Adds empty effects for a script that cannot run.
    pub fn skip_script(&mut self) {
        self.effects_start = self.len_bytes();
        self.parts.effects(&[]);
    }

    /// The replica with the changes of the last script and of everything before it.
    pub fn machine(&self) -> &ShardMachine {
        self.machine
    }

    /// Bytes of the parts so far.
    pub fn len_bytes(&self) -> usize {
        self.parts.parts().len()
    }

    /// Removes the parts that were added since [`len_bytes`](Self::len_bytes) had this result. Then the trial can only be finished.
    pub fn cut(&mut self, bytes: usize) {
        self.parts.truncate(bytes);
        self.idle_bytes.take_if(|idle| *idle >= bytes);
    }

    /// Whether the entry would change nothing.
    pub fn is_idle(&self) -> bool {
        self.idle_bytes.is_none()
    }

    /// Takes the changes back. Returns the parts, which have to stand behind a [guard](EntryBuilder::guard) and the same header.
    pub fn finish(mut self) -> EntryBuilder {
        std::mem::replace(&mut self.parts, EntryBuilder::with_capacity(self.header, 0))
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        self.machine.keyspace.take_back();
        self.machine.sessions = std::mem::take(&mut self.sessions);
        self.machine.clock_ms = self.before.0;
        self.machine.keyspace.set_budget(self.before.1);
    }
}

/// Discards replies, and lets other tasks run beside long commands.
struct Aside(fn(&mut dyn FnMut()), Unobserved);

impl Clients for Aside {
    fn reply_to(&mut self, _: u64) -> &mut dyn Sink {
        &mut self.1
    }

    fn served(&mut self, _: u64) {}
}

impl ApplyObserver for Aside {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        &mut self.1
    }

    fn refused(&mut self, _: usize, _: Refusal) {}

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        self.0
    }
}
