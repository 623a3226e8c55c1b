//! Applies the session parts of an entry.

use super::{BATCH_REPLY_BYTES, BatchRejection, BatchTag, ReplyMeter, SessionKey, SessionPart, Sessions};
use crate::{ApplyObserver, EntryError, Mode, Part, ShardMachine, SlotSet, SplitMix64};
use kvorum_keyspace::{Clients, Sink};

/// The batch whose parts are being applied.
pub(crate) struct RunningBatch {
    tag: BatchTag,
    parts_left: u64,
    state: BatchState,
    has_written: bool,
    is_whole: bool,
    meter: Option<ReplyMeter>,
    /// The last waiter before the batch, if it has one part. Only such a batch can complete later.
    last_waiter: Option<u64>,
}

/// Whether the parts of a batch still run. The first reason to stop counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchState {
    Running,
    /// It was not admitted, so none of its parts run.
    Rejected,
    /// Its remaining commands do not run, because its replies are too large.
    Cut,
    /// It has ended with [`SessionPart::End`].
    EndedEarly,
}

/// How a batch has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchEnd {
    /// All its parts in the log have run.
    Complete,
    /// Its command waits for a key. The reply goes to [`ApplyObserver::reply_to_batch`] later.
    Blocked,
    /// Its replies have reached [`BATCH_REPLY_BYTES`]. The remaining commands have not run.
    Cut,
}

impl RunningBatch {
    /// The meter for the reply of the current part, if later parts depend on it.
    #[inline]
    pub(in crate::shard) fn meter(&mut self) -> Option<&mut ReplyMeter> {
        self.meter.as_mut().filter(|_| self.parts_left > 0)
    }
}

impl ShardMachine {
    /// The sessions of the shard.
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// The slots that the shard owns. They do not change while a session is open.
    pub fn slots(&self) -> SlotSet {
        match &self.configuration {
            Some(configuration) if configuration.mode == Mode::Standalone => SlotSet::all(),
            Some(configuration) => configuration.slots.clone(),
            None => SlotSet::EMPTY,
        }
    }

    pub(in crate::shard) fn apply_session_part(
        &mut self,
        (index, read_seeds, work): (u64, &mut SplitMix64, &mut usize),
        part: SessionPart<'_>,
        batch: &mut Option<RunningBatch>,
        observer: &mut dyn ApplyObserver,
    ) -> Result<(), EntryError> {
        match part {
            SessionPart::Open { token } => {
                let has_slots = !self.slots().is_empty();
                self.sessions.open(SessionKey { id: index, token }, has_slots);
            }
            SessionPart::Close { session, .. } if !self.sessions.matches(session) => {}
            SessionPart::Close { session, forgets } => {
                self.close_sessions(Some(session.id), observer);
                if forgets {
                    self.sessions.delete(session.id);
                }
            }
            SessionPart::Batch { tag, parts, options } => {
                let is_due = options.follows.is_none_or(|it| self.sessions.has_completed(tag.session, it));
                let admission = match options.run {
                    Some(order) => self.rounds.take_due(order).ok_or(BatchRejection::NotDue),
                    None if is_due => self.sessions.admit(tag),
                    None => Err(BatchRejection::NotDue),
                };
                match admission {
                    Ok(()) => observer.batch_begins(tag, options.user, self),
                    Err(rejection) => observer.batch_skipped(rejection, self),
                }
                self.is_in_run = options.run.is_some() && admission.is_ok();
                if self.is_in_run {
                    observer.batch_is_run();
                }
                let last_waiter = if parts == 1 { Some(self.keyspace.last_waiter()) } else { None };
                *batch = Some(RunningBatch {
                    tag,
                    parts_left: parts,
                    state: if admission.is_ok() { BatchState::Running } else { BatchState::Rejected },
                    has_written: false,
                    is_whole: options.is_whole,
                    meter: options.is_metered.then(|| ReplyMeter::new(tag.is_resp3)),
                    last_waiter,
                });
            }
            SessionPart::Read { .. } | SessionPart::Reply(_) | SessionPart::End if batch.is_none() => {
                return Err(EntryError::MalformedBatch);
            }
            SessionPart::End => {}
            SessionPart::Read { db, packed } => {
                let meter = batch.as_mut().and_then(RunningBatch::meter);
                self.apply_read((db, packed), (read_seeds.draw(), work), meter, observer);
            }
            SessionPart::Reply(reply) => observer.logged_reply(reply, self),
        }
        Ok(())
    }

    /// Counts a part of a batch. Returns whether it must be skipped.
    pub(in crate::shard) fn skips_part(
        &mut self,
        batch: &mut RunningBatch,
        part: &Part<'_>,
    ) -> Result<bool, EntryError> {
        let is_full = batch.meter.as_ref().is_some_and(|meter| meter.bytes() >= BATCH_REPLY_BYTES);
        if is_full && batch.state == BatchState::Running {
            batch.state = BatchState::Cut;
        }
        batch.parts_left -= 1;
        let is_skipped = matches!(batch.state, BatchState::Rejected | BatchState::Cut);
        match part {
            Part::Assembled { total, .. } if is_skipped => {
                self.assembly.take_if(|assembly| assembly.total() == *total);
            }
            Part::Command { .. } | Part::Assembled { .. } | Part::Effects(_) => {
                batch.has_written |= !is_skipped
            }
            Part::Session(SessionPart::Read { .. } | SessionPart::Reply(_)) => {}
            Part::Session(SessionPart::End) => {
                if !is_skipped {
                    batch.state = BatchState::EndedEarly;
                }
                batch.parts_left = 0;
            }
            _ => return Err(EntryError::MalformedBatch),
        }
        Ok(is_skipped)
    }

    /// Ends the batch if its last part has been applied or skipped.
    #[inline]
    pub(in crate::shard) fn after_part(
        &mut self,
        batch: &mut Option<RunningBatch>,
        observer: &mut dyn ApplyObserver,
    ) {
        let Some(ended) = batch.take_if(|it| it.parts_left == 0) else { return };
        if ended.state == BatchState::Rejected {
            return;
        }
        if std::mem::take(&mut self.is_in_run) {
            self.sessions.mark_late(ended.tag);
            return observer.batch_ends(ended.tag, BatchEnd::Complete);
        }
        let end = if ended.last_waiter.is_some_and(|last| last != self.keyspace.last_waiter()) {
            self.sessions.block(ended.tag, &self.keyspace);
            BatchEnd::Blocked
        } else {
            if ended.is_whole && ended.state == BatchState::Running {
                self.sessions.mark_whole(ended.tag);
            } else if ended.has_written || ended.state == BatchState::Running {
                // Reads alone can run again, so their replies cannot be lost.
                self.sessions.mark(ended.tag);
            }
            if ended.state == BatchState::Cut { BatchEnd::Cut } else { BatchEnd::Complete }
        };
        observer.batch_ends(ended.tag, end);
    }

    /// Closes one session or all of them, and removes their waiters.
    pub(in crate::shard) fn close_sessions(&mut self, only: Option<u64>, clients: &mut dyn Clients) {
        for waiter in self.sessions.close(only, self.clock_ms) {
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::ClosedSessionWaits) {
                continue;
            }
            if self.keyspace.remove_waiter(waiter) {
                clients.displaced(waiter);
            }
        }
    }

    /// Closes all sessions, because the shard's slots have changed.
    pub(in crate::shard) fn slots_changed(&mut self, clients: &mut dyn Clients) {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::MoveKeepsSessions) {
            return;
        }
        self.close_sessions(None, clients);
    }
}

/// Marks the lanes of the blocked commands that are served.
pub(crate) struct SessionClients<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) observer: &'a mut dyn ApplyObserver,
}

impl Clients for SessionClients<'_> {
    fn reply_to(&mut self, waiter: u64) -> &mut dyn Sink {
        match self.sessions.batch_of(waiter) {
            Some(tag) => self.observer.reply_to_batch(waiter, tag),
            None => self.observer.reply_to(waiter),
        }
    }

    fn served(&mut self, waiter: u64) {
        self.sessions.unblock(waiter);
        self.observer.served(waiter);
    }
}
