//! Runs the scripts of waiting batches on the leader's state, and takes their changes back. The replies wait in drafts until the entry is applied.

use super::read::{FETCHED, may_drop_reads, read_between, refuse};
use super::{Pending, ShardState};
use crate::memory::copies::CopyKind;
use crate::shard::proposer::submission::Submission;
use crate::shard::scripts::{Place, ReadSite, Terms};
use crate::shard::sessions::{BatchLog, Packable};
use crate::shard::stopwatch::Stopwatch;
use bytes::Bytes;
use kvorum_cluster::{
    BATCH_REPLY_BYTES, EntryBuilder, Header, LoggedReply, Refusal, SessionPart, ShardMachine, Trial,
};
use kvorum_keyspace::command::transaction::refused;
use kvorum_keyspace::scratch::Demand;
use kvorum_keyspace::{Error, Flags, Halt, Keyspace, argv};
use kvorum_raft::block_in_place;
use kvorum_replica::{Batch, BatchItem, ReplySink};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// After this time or this many bytes, a trial takes no further batch.
const TRIAL_TIME: Duration = Duration::from_millis(5);
const TRIAL_BYTES: usize = 256 << 10;

/// How long all scripts of a trial may hold the lock.
const LOCK_TIME: Duration = Duration::from_millis(50);

/// The reply of a command that has run in a trial.
pub(crate) struct Draft {
    pub(super) out: Box<dyn ReplySink>,
    /// The [changes](kvorum_keyspace::Keyspace::changes) of the data behind the command and the clients that it served.
    /// `None` if it did not run.
    pub(super) changes: Option<(u64, u64)>,
}

/// A client entry that was proposed.
pub(crate) struct ProposedEntry {
    pub(crate) content: Bytes,
    pub(crate) pending: Arc<Pending>,
}

/// The result of a trial.
pub(crate) struct Tried {
    pub(crate) parts: EntryBuilder,
    /// Number of batches in the parts. Those that were cancelled or rejected count, too.
    pub(crate) batches: usize,
    /// Why the next batch was not finished.
    pub(crate) halt: Option<Halt>,
    /// The index of its command that was halted.
    pub(crate) halted_command: usize,
    /// The index behind the state that the trial saw.
    pub(crate) next_index: u64,
    /// The fingerprint of that state, if it includes entries in flight.
    pub(crate) predicted_state: Option<u64>,
    /// Whether the replies are right without an entry: nothing has changed, and no key has expired only by the trial's clock.
    pub(crate) is_idle: bool,
}

/// What the scripts of one batch share in a trial.
struct BatchTrial<'a> {
    batch: &'a Batch,
    out: &'a dyn ReplySink,
    terms: &'a Terms,
    /// Whether the trial was empty before this batch.
    is_first: bool,
    /// Whether the batch may be shortened: it belongs to a session, and is no `Run` of a prepared part.
    may_end_early: bool,
    /// The most bytes of a logged reply; `None` without a session.
    reply_limit: Option<usize>,
}

/// A script that was not halted.
struct TriedScript {
    draft: Draft,
    /// Whether the commands behind it are cut from its batch.
    ends_batch: bool,
}

impl ShardState {
    /// Tries the first of these batches under the lock.
    pub(crate) fn try_briefly(&self, header: Header, submissions: &mut [Submission]) -> Tried {
        let mut machine = self.machine.write();
        let place = Place::Locked(self.scripts.now() + LOCK_TIME);
        let next_deadline = machine.next_deadline();
        self.try_on(&mut machine, next_deadline, (header, place), submissions)
    }

    /// The same on top of the entries in flight. `last_index` is the end of the log so far. `None` if the scripts have
    /// to wait for these entries.
    pub(crate) fn try_behind<'a>(
        &self,
        in_flight: impl Iterator<Item = &'a ProposedEntry>,
        last_index: u64,
        header: Header,
        submissions: &mut [Submission],
    ) -> Option<Tried> {
        let mut machine = self.machine.write();
        let mut unapplied: Vec<&[u8]> = Vec::new();
        for ProposedEntry { content, pending } in in_flight {
            if pending.is_skipped() {
                return None;
            }
            if !pending.is_applied() {
                unapplied.push(content);
            }
        }
        let next_index = machine.applied()? + 1 + unapplied.len() as u64;
        // The log may have other entries, such as a change of members.
        if last_index >= next_index {
            return None;
        }
        let terms = trial_terms(&machine, Place::Locked(self.scripts.now() + LOCK_TIME));
        let _scratch = self.scratch_scope(Demand::Optional);
        let trial = machine.trial_behind(unapplied, header, |work| block_in_place(work))?;
        // Its scripts have seen writes that may never commit.
        Some(Tried { is_idle: false, ..self.run_trial(trial, next_index, &terms, submissions) })
    }

    /// Tries one batch on a copy of the state, while `leads` returns true. Reads go on meanwhile. If the copy
    /// would take too much memory, the batch runs again under the lock.
    pub(crate) fn try_aside(
        &self,
        header: Header,
        submission: &mut Submission,
        leads: impl Fn() -> bool + 'static,
    ) -> Tried {
        let leads: Rc<dyn Fn() -> bool> = Rc::new(leads);
        let mut run = |machine: &mut ShardMachine, next_deadline, kind| {
            let lease = self.copies.lease(kind);
            let _metered = machine.keyspace().meter_trial(kind == CopyKind::Fork, lease.clone());
            let place = Place::Copy(Rc::clone(&leads), lease);
            self.try_on(machine, next_deadline, (header, place), std::slice::from_mut(submission))
        };
        block_in_place(|| {
            // A fork duplicates a string in one step, which cannot be interrupted.
            if self.copies.has_room_for(self.with(longest_string_bytes)) {
                let (mut fork, next_deadline) =
                    self.with(|machine| (machine.fork(), machine.next_deadline()));
                let tried = run(&mut fork, next_deadline, CopyKind::Fork);
                if tried.halt != Some(Halt::Long) {
                    return tried;
                }
            }
            let mut machine = self.machine.write();
            let next_deadline = machine.next_deadline();
            run(&mut machine, next_deadline, CopyKind::Journal)
        })
    }

    fn try_on(
        &self,
        machine: &mut ShardMachine,
        next_deadline: Option<u64>,
        (header, place): (Header, Place),
        submissions: &mut [Submission],
    ) -> Tried {
        let next_index = machine.applied().map_or(0, |applied| applied + 1);
        let is_in_doubt = next_deadline.is_some_and(|deadline| deadline <= header.clock_ms);
        let terms = trial_terms(machine, place);
        let _scratch = self.scratch_scope(Demand::Optional);
        let trial = machine.trial(header, |work| block_in_place(work));
        let tried = self.run_trial(trial, next_index, &terms, submissions);
        Tried { is_idle: tried.is_idle && !is_in_doubt, ..tried }
    }

    fn run_trial(
        &self,
        mut trial: Trial<'_>,
        next_index: u64,
        terms: &Terms,
        submissions: &mut [Submission],
    ) -> Tried {
        let (began, mut batches, mut halt) = (self.scripts.now(), 0, None);
        for submission in submissions {
            let before = trial.len_bytes();
            if submission.cancellation.start() {
                halt = self.try_batch(&mut trial, submission, terms).err();
            }
            if halt.is_some() {
                trial.cut(before);
                submission.forget_trial();
                break;
            }
            batches += 1;
            if trial.len_bytes() > TRIAL_BYTES || self.scripts.now() > began + TRIAL_TIME {
                break;
            }
        }
        let (halt, halted_command) = halt.unzip();
        Tried {
            is_idle: trial.is_idle(),
            predicted_state: trial.predicted_state(),
            parts: trial.finish(),
            batches,
            halt,
            halted_command: halted_command.unwrap_or(0),
            next_index,
        }
    }

    /// Adds a batch to the trial. That of a session is shortened once its replies are large.
    fn try_batch(
        &self,
        trial: &mut Trial<'_>,
        submission: &mut Submission,
        terms: &Terms,
    ) -> Result<(), (Halt, usize)> {
        let Submission { batch, out, drafts, admission, .. } = submission;
        let is_run = batch.run().is_some();
        let admitted = match batch.run() {
            Some(order) => Some(trial.admit_run(order)),
            None => batch.tag().map(|tag| match batch.predecessor() {
                Some(predecessor) => trial.admit_behind(tag, predecessor),
                None => trial.admit(tag),
            }),
        };
        *admission = admitted.filter(Result::is_err);
        if admission.is_some() {
            return Ok(());
        }
        let is_first = trial.len_bytes() == 0;
        batch.set_tried(true);
        let mut log = BatchLog::of(batch);
        for part in log.iter().flat_map(|log| log.header(&**out)) {
            trial.session(part);
        }
        let has_session = batch.tag().is_some();
        let may_end_early = has_session && !is_run;
        let reply_limit = if has_session { Some(self.sessions.replies.reply_limit()) } else { None };
        let batch_trial = BatchTrial { batch, out: &**out, terms, is_first, may_end_early, reply_limit };
        // Reads after the last logged command check the reply limit when they run, so the trial does not measure them.
        let last_logged = (0..batch.len()).rfind(|n| batch.logs(*n)).unwrap_or(0);
        let mut reply_bytes: usize = 0;
        let mut end = batch.len();
        let mut is_whole = log.as_ref().is_some_and(BatchLog::is_whole);
        for (n, item) in batch.iter().enumerate() {
            let log = log.as_mut().filter(|log| log.covers(n));
            if reply_bytes >= BATCH_REPLY_BYTES {
                if log.is_some() {
                    trial.session(SessionPart::End);
                }
                end = n;
                is_whole = false;
                break;
            }
            if n.is_multiple_of(FETCHED) && n + 1 < batch.len() {
                prefetch_first_keys(trial.machine().keyspace(), batch, n);
            }
            let is_measured = may_end_early && n < last_logged && !item.refused;
            if !batch.logs(n) {
                if let Some(part) = log.and_then(|log| log.instead_of(n)) {
                    trial.session(part);
                }
                if is_measured {
                    reply_bytes += trial.measure_read(item.db, item.packed).unwrap_or(BATCH_REPLY_BYTES);
                }
                continue;
            }
            if is_run && !item.runs_lua && item.command.flags.has(Flags::SPLIT_WRITE) {
                trial.split_write(item.db, item.packed);
                continue;
            }
            if !item.runs_lua {
                trial.command(item.db, item.packed);
                if is_measured {
                    reply_bytes += trial.measure_write().unwrap_or(BATCH_REPLY_BYTES);
                }
                continue;
            }
            let script = self.try_script(trial, &batch_trial, n, &item, log).map_err(|halt| (halt, n))?;
            if is_measured {
                reply_bytes +=
                    script.draft.out.contents().map_or(BATCH_REPLY_BYTES, |reply| reply.packed_bytes());
            }
            drafts.push_back(script.draft);
            if script.ends_batch {
                end = n + 1;
                is_whole = false;
                break;
            }
        }
        if let Some(tag) = batch.tag().filter(|_| is_whole) {
            trial.record_whole(tag);
        }
        batch.shorten(end);
        Ok(())
    }

    /// Runs `item`, which is command `n` of its batch. With a `log`, the script's reply is added to the trial as well.
    #[inline]
    fn try_script(
        &self,
        trial: &mut Trial<'_>,
        batch_trial: &BatchTrial<'_>,
        n: usize,
        item: &BatchItem<'_>,
        log: Option<&mut BatchLog<'_>>,
    ) -> Result<TriedScript, Halt> {
        let &BatchTrial { batch, out, terms, is_first, may_end_early, reply_limit } = batch_trial;
        let argv = item.argv().expect("a batch holds what it packed itself");
        let mut draft = out.draft();
        let mut watch = Stopwatch::start(out);
        let supervisor = self.scripts.supervise(item.command, terms.clone());
        if log.is_some() {
            supervisor.keep_sources(reply_limit.unwrap_or(0));
        }
        let runs = trial.catch_up();
        let before = trial.machine().keyspace().changes();
        if runs {
            match trial.script((item.command, item.db, &argv), &supervisor, &mut *draft) {
                Ok(()) => {}
                Err(Refusal::Halted(halt)) => return Err(halt),
                Err(Refusal::SlotLocked) => return Err(Halt::SlotLocked),
                Err(refusal) => refuse(&mut *draft, refusal),
            }
        } else if is_first {
            trial.skip_script();
            draft.error(&refused(item.command, Error::OVER_SERVER_MEMORY.text()));
        } else {
            // The next trial does not have to keep the old values of other clients' writes.
            return Err(Halt::Long);
        }
        watch.ran(batch, n, true, &mut *draft);
        self.scripts.record_run(item.packed, supervisor.has_written());
        let changes = trial.machine().keyspace().changes();
        let mut ends_batch = false;
        if let Some(log) = log {
            let sources = supervisor.take_sources();
            // Adding the script to the script cache can be repeated.
            let can_run_again =
                changes == before || item.command.flags.has(Flags::RUNS_SCRIPT) && !supervisor.has_written();
            match log.script_reply((draft.contents(), &sources), changes.1, reply_limit) {
                // Behind the logged part of its batch, a failover does not lose its reply.
                LoggedReply::Withheld if may_end_early && can_run_again => {
                    trial.session_before_script(SessionPart::End);
                    ends_batch = true;
                }
                reply @ LoggedReply::Referring { .. } => {
                    trial.session_before_script(SessionPart::Reply(reply))
                }
                reply => trial.session(SessionPart::Reply(reply)),
            }
        }
        let changes = if runs { Some(changes) } else { None };
        Ok(TriedScript { draft: Draft { out: draft, changes }, ends_batch })
    }

    /// Answers the batches of an [idle](Tried::is_idle) trial, whose clock was `clock_ms`.
    pub(crate) fn answer_tried(&self, mut submissions: Vec<Submission>, clock_ms: u64) {
        let _scratch = self.scratch_scope(Demand::Optional);
        let machine = self.machine.read();
        // Only the entries of a new leader can have brought a key that expires before the trial's time.
        let terms = Some(machine.terms(clock_ms.max(machine.clock_ms())))
            .filter(|terms| !terms.in_doubt)
            .unwrap_or_else(|| machine.terms(machine.clock_ms()));
        for Submission { batch, out, drafts, .. } in &mut submissions {
            let (mut watch, mut work) = (Stopwatch::start(&**out), 0);
            for (n, item) in batch.iter().enumerate() {
                if let Some(draft) = batch.logs(n).then(|| drafts.pop_front()).flatten() {
                    out.append_draft(draft.out);
                    continue;
                }
                read_between(&machine, batch, &item, (terms, &mut work), &mut **out);
                let ends = n + 1 == batch.len() || may_drop_reads(batch, &**out);
                watch.ran(batch, n, ends, &mut **out);
                if ends {
                    break;
                }
            }
        }
        drop(machine);
        submissions.into_iter().for_each(Submission::answered);
    }

    /// Waits as long as the observer of a simulation wants.
    pub(crate) async fn after_trial(&self) {
        if let Some(pause) = self.observer.as_ref().and_then(|observer| observer.tried(self.id)) {
            pause.await;
        }
    }
}

fn trial_terms(machine: &ShardMachine, place: Place) -> Terms {
    Terms { limit: machine.keyspace().limits().supervised_time, site: ReadSite::Proposer, place }
}

/// Prefetches `KEYS[1]` of the scripts from command `from` on.
fn prefetch_first_keys(keyspace: &Keyspace, batch: &Batch, from: usize) {
    let items = (from..batch.len()).take(FETCHED).map(|n| batch.item(n));
    let scripts = items.filter(|item| {
        item.command.flags.has(Flags::RUNS_SCRIPT) && argv::argument(item.packed, 2) != Some(b"0")
    });
    keyspace.fetch(scripts.map(|item| Some((item.db, argv::argument(item.packed, 3)?))), true, |_, _| &[]);
}

pub(crate) fn longest_string_bytes(machine: &ShardMachine) -> u64 {
    machine.keyspace().big_keys(usize::MAX).iter().find(|key| key.kind == "string").map_or(0, |key| key.bytes)
}
