//! Receives the replies while an entry is applied: for the clients that submitted it, and for the reply cache.

use super::ChangeListener;
use super::read::{read_between, refuse};
use crate::data_dir::applying::Trail;
use crate::shard::blocked::{Waiter as Waits, Wakeups};
use crate::shard::proposer::submission::Submission;
use crate::shard::sessions::Recorder;
use crate::shard::stopwatch::Stopwatch;
use kvorum_cluster::{ApplyObserver, BatchRejection, BatchTag, LoggedReply, Refusal, ShardMachine};
use kvorum_keyspace::command::blocking;
use kvorum_keyspace::{Clients, Command, Decoded, NullSink, Sink, slot_of};
use kvorum_raft::block_in_place;

/// How the entry of a trial compares with that trial.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Equal,
    Skipped,
    /// It has made other changes, so the replies of the trial may be wrong.
    Different,
}

/// Passes the entry's replies to the batches that it was made of, and runs the reads of the batches at their places.
pub(super) struct Replies<'a, 'm> {
    submissions: &'a mut [Submission],
    post: &'a mut Wakeups<'m>,
    trail: Trail<'a>,
    /// The position of the next command: the batch, and the command in it.
    batch: usize,
    command: usize,
    null: NullSink,
    watch: Stopwatch,
    /// The write that is running: the batch, and the command in it.
    running: Option<(usize, usize)>,
    /// That of the reads, for [`ShardMachine::is_long`].
    work: usize,
    pub(super) verdict: Verdict,
}

impl<'a, 'm> Replies<'a, 'm> {
    pub(super) fn new(
        submissions: &'a mut [Submission],
        post: &'a mut Wakeups<'m>,
        trail: Trail<'a>,
    ) -> Replies<'a, 'm> {
        let watch = Stopwatch::start_for_all(submissions.iter().map(|submission| &*submission.out));
        Replies {
            submissions,
            post,
            trail,
            batch: 0,
            command: 0,
            null: NullSink,
            watch,
            running: None,
            work: 0,
            verdict: Verdict::Equal,
        }
    }

    /// The write before has ended.
    pub(super) fn record_time(&mut self) {
        let Some((batch, command)) = self.running.take() else { return };
        if let Some(Submission { batch, out, .. }) = self.submissions.get_mut(batch) {
            self.watch.ran(batch, command, command + 1 == batch.len(), &mut **out);
        }
    }

    /// Runs the reads before the next write that is in the log.
    pub(super) fn run_reads(&mut self, machine: &ShardMachine) {
        while let Some(submission) = self.submissions.get_mut(self.batch) {
            let Submission { batch, out, .. } = submission;
            while self.command < batch.len() {
                if batch.logs(self.command) {
                    return;
                }
                let terms = machine.terms(machine.clock_ms());
                read_between(machine, batch, &batch.item(self.command), (terms, &mut self.work), &mut **out);
                self.watch.ran(batch, self.command, self.command + 1 == batch.len(), &mut **out);
                self.command += 1;
            }
            self.batch += 1;
            self.command = 0;
        }
    }
}

/// Applies an entry whose commands no client on this server has sent. It may still serve clients that wait for a key.
pub(super) struct Unanswered<'a, 'm> {
    post: &'a mut Wakeups<'m>,
    trail: Trail<'a>,
    null: NullSink,
    recorder: Recorder<'a>,
    /// Whether the current command belongs to a session.
    is_recording: bool,
}

impl<'a, 'm> Unanswered<'a, 'm> {
    pub(super) fn new(
        post: &'a mut Wakeups<'m>,
        trail: Trail<'a>,
        listener: Option<&'a dyn ChangeListener>,
    ) -> Unanswered<'a, 'm> {
        Unanswered { post, trail, null: NullSink, recorder: Recorder::new(listener), is_recording: false }
    }
}

impl Clients for Unanswered<'_, '_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.post.reply_to(waiter)
    }

    fn served(&mut self, waiter: u64) {
        self.post.served(waiter);
    }

    fn displaced(&mut self, waiter: u64) {
        self.post.displaced(waiter);
    }
}

impl Clients for Replies<'_, '_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        self.post.reply_to(waiter)
    }

    fn served(&mut self, waiter: u64) {
        self.post.served(waiter);
    }
}

impl ApplyObserver for Unanswered<'_, '_> {
    fn begins(&mut self, command: &'static Command, is_long: bool) {
        self.trail.begins(command, is_long);
    }

    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        if self.is_recording { &mut self.recorder } else { &mut self.null }
    }

    fn refused(&mut self, _: usize, refusal: Refusal) {
        if self.is_recording {
            self.recorder.refuse(refusal);
        }
    }

    fn batch_begins(&mut self, tag: BatchTag) {
        self.is_recording = true;
        self.recorder.begin(tag);
    }

    fn batch_ends(&mut self, tag: BatchTag, is_blocked: bool) {
        self.is_recording = false;
        self.post.cache.store(tag, self.recorder.contents().filter(|_| !is_blocked));
    }

    fn logged_read(&mut self, db: u16, packed: &[u8], machine: &ShardMachine) {
        self.recorder.read((db, packed), machine, |command, is_long| self.trail.begins(command, is_long));
    }

    fn logged_reply(&mut self, reply: LoggedReply<'_>, machine: &ShardMachine) {
        self.recorder.append(reply, machine);
    }

    fn reply_to_batch(&mut self, waiter: u64, tag: BatchTag) -> &mut dyn Sink {
        self.post.sink(waiter, Some(tag))
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| block_in_place(work)
    }
}

impl ApplyObserver for Replies<'_, '_> {
    fn begins(&mut self, command: &'static Command, is_long: bool) {
        self.trail.begins(command, is_long);
    }

    fn sink(&mut self, _: usize, before: &ShardMachine) -> &mut dyn Sink {
        self.record_time();
        self.run_reads(before);
        self.running = Some((self.batch, self.command));
        self.command += 1;
        match self.submissions.get_mut(self.batch) {
            Some(submission) => &mut *submission.out,
            None => &mut self.null,
        }
    }

    fn refused(&mut self, _: usize, refusal: Refusal) {
        if let Some(submission) = self.submissions.get_mut(self.batch) {
            refuse(&mut *submission.out, refusal);
        }
    }

    fn waits(&mut self, _: usize, id: u64) {
        let Some(Submission { batch, out, .. }) = self.submissions.get_mut(self.batch) else { return };
        let item = batch.item(self.command - 1);
        let argv = item.argv().expect("a batch holds what it packed itself");
        let mut slot = None;
        item.command.for_each_key(&argv, &mut |key| _ = slot.get_or_insert(slot_of(key)));
        let timeout = blocking::timeout(item.command, &argv);
        let served = self.post.blocked_clients().open(id, out.another());
        let revoker = self.post.blocked_clients().revoker(id);
        out.waits(Waits {
            id,
            command: item.command,
            packed: item.packed.to_vec(),
            revoker,
            timeout,
            slot: slot.unwrap_or_else(|| slot_of(b"")),
            served,
        });
    }

    fn between_records(&mut self, machine: &ShardMachine) {
        if let Some(draft) =
            self.submissions.get_mut(self.batch).and_then(|submission| submission.drafts.front_mut())
        {
            draft.out.resolve_places(machine.keyspace().changes().0, machine.keyspace().effects());
        }
    }

    fn redone(&mut self, after: &ShardMachine) {
        // The trial has timed the command.
        self.running = None;
        self.watch.restart();
        let Some(Submission { out, drafts, .. }) = self.submissions.get_mut(self.batch) else { return };
        match drafts
            .pop_front()
            .filter(|draft| draft.changes.is_none_or(|changes| changes == after.keyspace().changes()))
        {
            Some(draft) => {
                out.append_draft(draft.out);
                out.place_messages(after.keyspace().effects());
            }
            None => self.verdict = Verdict::Different,
        }
    }

    fn batch_ends(&mut self, tag: BatchTag, is_blocked: bool) {
        let Some(submission) = self.submissions.get_mut(self.batch) else { return };
        debug_assert_eq!(submission.batch.tag(), Some(tag));
        submission.admission = Some(Ok(()));
        if !is_blocked && self.verdict == Verdict::Equal {
            self.post.cache.store(tag, submission.out.contents());
        }
    }

    fn batch_skipped(&mut self, rejection: BatchRejection, before: &ShardMachine) {
        self.record_time();
        // This stops at the first write of the skipped batch, whose replies are discarded.
        self.run_reads(before);
        self.watch.skip();
        if let Some(submission) = self.submissions.get_mut(self.batch) {
            submission.admission = Some(Err(rejection));
        }
        self.batch += 1;
        self.command = 0;
    }

    fn reply_to_batch(&mut self, waiter: u64, tag: BatchTag) -> &mut dyn Sink {
        self.post.sink(waiter, Some(tag))
    }

    fn has_run_scripts(&self) -> bool {
        true
    }

    fn skipped(&mut self) {
        self.verdict = Verdict::Skipped;
    }

    fn decoded(&mut self) -> Option<Decoded> {
        // An entry has at most one uploaded write.
        self.submissions.iter_mut().find_map(Submission::take_decoded)
    }

    fn runner(&self) -> fn(&mut dyn FnMut()) {
        |work| block_in_place(work)
    }
}
