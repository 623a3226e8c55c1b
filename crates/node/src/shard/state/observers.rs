//! Receives the replies while an entry is applied: for the clients that submitted it, and for the reply cache.

use super::ChangeListener;
use super::read::{may_drop_reads, read_between, refuse};
use crate::data_dir::applying::Trail;
use crate::shard::blocked::Wakeups;
use crate::shard::proposer::submission::Submission;
use crate::shard::sessions::{CachedPart, Recorder, ReferringReply};
use crate::shard::stopwatch::Stopwatch;
use kvorum_cluster::{
    ApplyObserver, BatchEnd, BatchRejection, BatchTag, CommittedBatch, LoggedReply, Refusal, ShardMachine,
};
use kvorum_keyspace::command::blocking;
use kvorum_keyspace::{Clients, Command, Decoded, NullSink, Sink, slot_of};
use kvorum_raft::block_in_place;
use kvorum_replica::Waiter as Waits;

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
    /// While the logged part of a session's batch runs: its user, and which of its replies to cache.
    session_batch: Option<(u32, CachedPart)>,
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
            session_batch: None,
            verdict: Verdict::Equal,
        }
    }

    /// The command before has ended.
    pub(super) fn record_time(&mut self) {
        self.record_time_of(false);
    }

    fn record_time_of(&mut self, is_cut: bool) {
        let Some((batch, command)) = self.running.take() else { return };
        if let Some(Submission { batch, out, .. }) = self.submissions.get_mut(batch) {
            self.watch.ran(batch, command, is_cut || command + 1 == batch.len(), &mut **out);
        }
    }

    /// Runs the reads before the next command that is in the log.
    pub(super) fn run_reads(&mut self, machine: &ShardMachine) {
        while self.finish_reads(machine) {
            self.next_batch();
        }
    }

    /// The same for the current batch. Returns whether that has ended.
    #[inline]
    fn finish_reads(&mut self, machine: &ShardMachine) -> bool {
        let Some(Submission { batch, out, admission, .. }) = self.submissions.get_mut(self.batch) else {
            return false;
        };
        // All commands of a `Run` have their place in the log, so none of them runs before it has begun.
        if batch.run().is_some() && self.session_batch.is_none() && admission.is_none() {
            return false;
        }
        while self.command < batch.len() {
            if batch.logs(self.command) {
                return false;
            }
            let item = batch.item(self.command);
            if self.session_batch.is_some() && !item.refused {
                return false;
            }
            let terms = machine.terms(machine.clock_ms());
            read_between(machine, batch, &item, (terms, &mut self.work), &mut **out);
            let next = self.command + 1;
            let ends = next == batch.len()
                || may_drop_reads(batch, &**out) && !(next..batch.len()).any(|n| batch.logs(n));
            self.watch.ran(batch, self.command, ends, &mut **out);
            self.command = if ends { batch.len() } else { next };
        }
        true
    }

    fn next_batch(&mut self) {
        self.batch += 1;
        self.command = 0;
    }

    /// The next command that is in the log begins.
    #[inline]
    fn next_command(&mut self, before: &ShardMachine) {
        self.record_time();
        self.run_reads(before);
        self.running = Some((self.batch, self.command));
        self.command += 1;
    }
}

/// Applies an entry whose commands no client on this server has sent. It may still serve clients that wait for a key.
pub(super) struct Unanswered<'a, 'm> {
    post: &'a mut Wakeups<'m>,
    trail: Trail<'a>,
    null: NullSink,
    recorder: Recorder<'a>,
    /// The user of the current command, if that belongs to a session.
    user: Option<u32>,
    /// Whether the current batch is a `Run`, whose reads cannot be repeated.
    keeps_reads: bool,
    /// The reply of the current script, if the log has only references.
    referring: Option<ReferringReply>,
}

impl<'a, 'm> Unanswered<'a, 'm> {
    pub(super) fn new(
        post: &'a mut Wakeups<'m>,
        trail: Trail<'a>,
        listener: Option<&'a dyn ChangeListener>,
    ) -> Unanswered<'a, 'm> {
        Unanswered {
            post,
            trail,
            null: NullSink,
            recorder: Recorder::new(listener),
            user: None,
            keeps_reads: false,
            referring: None,
        }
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
        if self.user.is_none() {
            return &mut self.null;
        }
        self.recorder.next_command(true);
        &mut self.recorder
    }

    fn read_sink(&mut self, _: &ShardMachine) -> Option<(&mut dyn Sink, bool)> {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReadsNotLogged) {
            return None;
        }
        self.recorder.next_command(self.keeps_reads);
        Some((&mut self.recorder, false))
    }

    fn refused(&mut self, _: usize, refusal: Refusal) {
        if self.user.is_some() {
            self.recorder.refuse(refusal);
        }
    }

    fn between_records(&mut self, machine: &ShardMachine) {
        if let Some(referring) = &mut self.referring {
            referring.repeat_calls(machine);
        }
    }

    fn record_sink(&mut self) -> Option<&mut dyn Sink> {
        self.referring.as_mut()?.write_sink()
    }

    fn redone(&mut self, after: &ShardMachine) {
        self.recorder.redone(self.referring.take(), after);
    }

    fn batch_begins(&mut self, tag: BatchTag, user: u32, _: &ShardMachine) {
        self.user = Some(user);
        self.keeps_reads = false;
        self.recorder.begin(tag, self.post.cache.reply_limit());
    }

    fn batch_is_run(&mut self) {
        self.keeps_reads = true;
    }

    fn batch_ends(&mut self, tag: BatchTag, end: BatchEnd) {
        let user = self.user.take();
        if end == BatchEnd::Blocked {
            return self.post.cache.expect(tag, user.unwrap_or_default());
        }
        let (contents, part) = self.recorder.finish();
        self.post.cache.store(tag, user, contents, part);
    }

    fn batch_committed(&mut self, batch: CommittedBatch<'_>) {
        self.post.cache.store_committed(batch);
    }

    fn logged_reply(&mut self, reply: LoggedReply<'_>, machine: &ShardMachine) {
        self.referring = self.recorder.append(reply, machine);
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
        self.next_command(before);
        let Some(Submission { out, .. }) = self.submissions.get_mut(self.batch) else {
            return &mut self.null;
        };
        if let Some((_, part)) = &mut self.session_batch {
            part.write_begins(out.contents());
        }
        &mut **out
    }

    fn read_sink(&mut self, before: &ShardMachine) -> Option<(&mut dyn Sink, bool)> {
        self.next_command(before);
        let Submission { batch, out, .. } = self.submissions.get_mut(self.batch)?;
        match &mut self.session_batch {
            Some((_, part)) if batch.run().is_some() => part.write_begins(out.contents()),
            Some((_, part)) => part.read_begins(|| out.contents()),
            None => {}
        }
        Some((&mut **out, batch.touches()))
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
            db: item.db,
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

    fn batch_begins(&mut self, tag: BatchTag, user: u32, before: &ShardMachine) {
        self.record_time();
        // Earlier batches may still have reads.
        let is_earlier = |it: &Submission| it.admission.is_some() || it.batch.tag() != Some(tag);
        while self.submissions.get(self.batch).is_some_and(is_earlier) && self.finish_reads(before) {
            self.next_batch();
        }
        self.session_batch = Some((user, CachedPart::default()));
    }

    fn batch_ends(&mut self, tag: BatchTag, end: BatchEnd) {
        let (user, part) = self.session_batch.take().unwrap_or_default();
        let Some(submission) = self.submissions.get_mut(self.batch) else { return };
        debug_assert_eq!(submission.batch.tag(), Some(tag));
        submission.admission = Some(Ok(()));
        if end == BatchEnd::Blocked {
            self.post.cache.expect(tag, user);
        } else if self.verdict == Verdict::Equal {
            self.post.cache.store(tag, Some(user), submission.out.contents(), part);
        }
        if end == BatchEnd::Cut {
            self.record_time_of(true);
            self.next_batch();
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
        self.next_batch();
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
