//! A batch on its way through the log, and the reasons why it may get no replies.

use crate::control::cancellation::Cancellation;
use crate::shard::proposer::admission::UploadPermit;
use crate::shard::rounds::QueuedRun;
use crate::shard::rounds::marks::Mark;
use crate::shard::sessions::BatchLog;
use crate::shard::state::Draft;
use kvorum_cluster::{BatchRejection, Footprint};
use kvorum_keyspace::{Command, Decoded};
use kvorum_replica::{Batch, BatchItem, ReplySink};
use std::collections::VecDeque;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Receives the outcome of a batch.
pub(crate) type ReplySender = oneshot::Sender<Result<Box<dyn ReplySink>, SubmitError>>;

/// A batch on its way through the log.
pub(crate) struct Submission {
    pub(crate) batch: Batch,
    pub(crate) out: Box<dyn ReplySink>,
    pub(crate) reply: ReplySender,
    pub(crate) upload: Upload,
    pub(crate) permit: Option<Box<UploadPermit>>,
    /// Started when the batch goes into an entry; cancelled when the batch reaches its time-out before that.
    pub(crate) cancellation: Cancellation,
    /// Whether other clients probably submit batches at the same time.
    pub(crate) has_concurrent_writers: bool,
    /// The replies of the commands that have run in a trial, in order.
    pub(crate) drafts: VecDeque<Draft>,
    /// Whether its session let the batch run; `None` unless it was logged or rejected as part of one.
    pub(crate) admission: Option<Result<(), BatchRejection>>,
    pub(crate) lock_wait: LockWait,
    /// Set if the batch is the `Run` of a prepared part.
    pub(crate) queued_run: Option<Box<QueuedRun>>,
}

/// How a submission has met the locks of cross-slot requests, and the marks of prepared rounds.
#[derive(Default)]
pub(crate) struct LockWait {
    /// Its place among the batches that the proposer has seen while there were locks or marks.
    pub(crate) arrival: Option<NonZero<u64>>,
    /// When it began to wait.
    pub(crate) since: Option<Duration>,
    /// The command that waits for the current lock.
    pub(crate) command: Option<&'static Command>,
    /// It has waited for a lock, so it precedes any new one.
    pub(crate) has_met_lock: bool,
    /// The index of a script that cannot run beside the current lock.
    pub(crate) script: Option<usize>,
    /// Computed when it first meets marks.
    pub(crate) footprint: Option<Arc<Footprint>>,
    /// Its own mark, which lasts until it is answered.
    pub(crate) mark: Option<Mark>,
}

/// The state of a submission's large write.
pub(crate) enum Upload {
    /// The batch has no large write.
    NotNeeded,
    /// The write is not in the log yet. This channel tells the submitter when it is.
    Wanted(oneshot::Sender<()>),
    /// The disk has no room for the write: its reply is an error.
    Refused,
    /// All chunks of the write are in the log. A RESTORE comes with its decoded payload.
    Done(Option<Box<Decoded>>),
}

/// Why a batch has no replies.
pub enum SubmitError {
    /// Definite: no command of the batch ran. The error returns the batch. This replica does not lead (yet, or any more).
    NotLeader(Batch, Box<dyn ReplySink>),
    /// Indefinite: after the proposal, the leadership was lost or the time-out passed. The commands may have run.
    Unknown,
    /// Definite: no command ran. The batch waited behind others until the write time-out and was not proposed, or it had nothing
    /// to change and no majority confirmed the leader, or its predecessor has not run.
    TimedOut,
    /// Definite: no command ran, because one is larger than the limit.
    TooLarge,
    /// Definite: no command ran, because one needs this feature level, which is not active yet.
    NeedsUpgrade(u16),
    /// Definite: no command ran, because the disk has no room.
    NoSpace,
    /// Definite: no command ran, because a large one does not fit into the memory of the servers.
    OutOfMemory,
    /// Definite: no command ran, because a script keeps the shard busy, or was ended by a change of leader, or
    /// because the shard has no free lane. Each gets this error.
    Busy(&'static str),
    /// Definite: no command ran, because the session of the batch is closed.
    SessionClosed,
    /// Definite: no command ran, because the script of the one with this index needs the coordinator.
    CrossSlot(usize),
}

impl std::fmt::Debug for SubmitError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            SubmitError::NotLeader(..) => "NotLeader",
            SubmitError::Unknown => "Unknown",
            SubmitError::TimedOut => "TimedOut",
            SubmitError::TooLarge => "TooLarge",
            SubmitError::NeedsUpgrade(_) => "NeedsUpgrade",
            SubmitError::NoSpace => "NoSpace",
            SubmitError::OutOfMemory => "OutOfMemory",
            SubmitError::Busy(_) => "Busy",
            SubmitError::SessionClosed => "SessionClosed",
            SubmitError::CrossSlot(_) => "CrossSlot",
        })
    }
}

impl Submission {
    /// A batch without a large write.
    pub(crate) fn new(batch: Batch, out: Box<dyn ReplySink>, reply: ReplySender) -> Submission {
        Submission {
            batch,
            out,
            reply,
            upload: Upload::NotNeeded,
            permit: None,
            cancellation: Cancellation::default(),
            has_concurrent_writers: false,
            drafts: VecDeque::new(),
            admission: None,
            lock_wait: LockWait::default(),
            queued_run: None,
        }
    }

    /// Sends the replies, which are all in `out`. The client may have disconnected; that is no error.
    pub(crate) fn answered(mut self) {
        match self.admission {
            Some(Err(rejection)) => return self.reject(rejection),
            None if self.batch.is_fenced() => return self.reject(BatchRejection::SessionClosed),
            // The endpoint must know that a batch with a predecessor is in the log.
            None if self.batch.predecessor().is_some() => return self.reject(BatchRejection::NotDue),
            _ => {}
        }
        self.out.send_messages(&mut |_| ());
        let _ = self.reply.send(Ok(self.out));
    }

    pub(crate) fn reject(self, rejection: BatchRejection) {
        let _ = self.reply.send(Err(match rejection {
            BatchRejection::SessionClosed => SubmitError::SessionClosed,
            BatchRejection::NotDue => SubmitError::TimedOut,
            BatchRejection::TooManyLanes => {
                SubmitError::Busy("ERR max number of concurrent endpoint requests reached for this shard")
            }
        }));
    }

    /// The batch's trial does not count.
    pub(crate) fn forget_trial(&mut self) {
        self.batch.set_tried(false);
        self.drafts.clear();
    }

    /// Whether the batch goes through a trial.
    pub(crate) fn needs_trial(&self) -> bool {
        self.batch.runs_lua() && matches!(self.upload, Upload::NotNeeded)
    }

    /// The chunks of a trial have displaced those of the batch's large write, if it had any.
    pub(crate) fn upload_again(&mut self) {
        if self.is_uploaded() {
            self.permit = None;
            self.upload = Upload::Wanted(oneshot::channel().0);
        }
    }

    pub(crate) fn not_leader(mut self) {
        self.forget_trial();
        let Submission { mut batch, out, reply, .. } = self;
        // The next leader may have room on its disk.
        batch.refuse_growth(false);
        let _ = reply.send(Err(SubmitError::NotLeader(batch, out)));
    }

    pub(crate) fn interrupted(self) {
        if self.batch.tag().is_some() {
            return self.not_leader();
        }
        let error = "TRYAGAIN The leader changed while a script ran";
        let _ = self.reply.send(Err(SubmitError::Busy(error)));
    }

    pub(crate) fn too_large(self) {
        let _ = self.reply.send(Err(SubmitError::TooLarge));
    }

    pub(crate) fn needs_upgrade(self) {
        let _ = self.reply.send(Err(SubmitError::NeedsUpgrade(self.batch.level())));
    }

    pub(crate) fn no_space(self) {
        let _ = self.reply.send(Err(SubmitError::NoSpace));
    }

    pub(crate) fn out_of_memory(self) {
        let _ = self.reply.send(Err(SubmitError::OutOfMemory));
    }

    pub(crate) fn timed_out(self) {
        let _ = self.reply.send(Err(SubmitError::TimedOut));
    }

    pub(crate) fn needs_coordinator(self, command: usize) {
        let _ = self.reply.send(Err(SubmitError::CrossSlot(command)));
    }

    pub(crate) fn unknown(self) {
        let _ = self.reply.send(Err(SubmitError::Unknown));
    }

    /// Whether the submitter has stopped waiting for the outcome. A decided part runs anyway.
    pub(crate) fn is_unwanted(&self) -> bool {
        self.reply.is_closed() && self.queued_run.is_none()
    }

    pub(crate) fn wants_upload(&self) -> bool {
        matches!(self.upload, Upload::Wanted(_)) && self.last_is_logged()
    }

    pub(crate) fn last_is_logged(&self) -> bool {
        self.batch.len().checked_sub(1).is_some_and(|last| self.batch.logs(last))
    }

    /// Sets whether the writes that may grow the data are refused. A large write whose chunks are in the log runs in any case.
    pub(crate) fn refuse_growth(&mut self, refuse: bool) {
        let refuse = match self.upload {
            Upload::Done(_) => false,
            Upload::Refused => true,
            Upload::NotNeeded | Upload::Wanted(_) => refuse,
        };
        self.batch.refuse_growth(refuse);
    }

    pub(crate) fn is_uploaded(&self) -> bool {
        matches!(self.upload, Upload::Done(_))
    }

    /// The writes that go into an entry as they are.
    pub(crate) fn writes(&self) -> impl Iterator<Item = BatchItem<'_>> {
        let commands = self.batch.len() - usize::from(self.is_uploaded());
        (0..commands).filter(|n| self.batch.logs(*n)).map(|n| self.batch.item(n))
    }

    /// About how many bytes the submission takes in an entry. A large write that was uploaded or refused takes almost none.
    pub(crate) fn entry_bytes(&self) -> usize {
        match self.upload {
            Upload::NotNeeded => self.batch.size_bytes(),
            _ => self.writes().map(|item| item.packed.len()).sum::<usize>() + self.session_bytes(),
        }
    }

    /// About how many bytes its session adds to the writes in an entry.
    pub(crate) fn session_bytes(&self) -> usize {
        BatchLog::of(&self.batch).map_or(0, |log| log.bytes())
    }

    pub(crate) fn uploaded(&mut self, decoded: Option<Box<Decoded>>) {
        if let Upload::Wanted(heard) = std::mem::replace(&mut self.upload, Upload::Done(decoded)) {
            let _ = heard.send(());
        }
    }

    /// Takes the decoded payload of the uploaded write.
    pub(crate) fn take_decoded(&mut self) -> Option<Decoded> {
        let Upload::Done(decoded) = &mut self.upload else { return None };
        decoded.take().map(|decoded| *decoded)
    }
}
