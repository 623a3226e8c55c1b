//! Executes batches with scripts speculatively (a *trial*), and proposes their writes behind a guard.
//!
//! A trial starts when the whole log is applied, or applies the entries in flight itself. The guard therefore almost
//! always holds.

use super::entry::{ClientEntry, entry_length};
use super::eviction::victims_for;
use super::overlap::{Overlap, unordered_clients};
use super::scheduler::EntryPlan;
use super::submission::{Submission, Upload};
use super::upload::{UploadError, Uploader, Uploads};
use super::{OVERHEAD_BYTES, Proposer};
use crate::shard::state::{Pending, Tried};
use kvorum_cluster::{EntryBuilder, Feature, FeatureLevel, Header};
use kvorum_keyspace::Halt;
use kvorum_raft::EntryContent;
use kvorum_raft::wal::Purpose;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A script that has run for longer is not passed on to the next leader, because it may be a runaway.
const PASSED_ON: Duration = Duration::from_millis(100);

/// Selects the batches of the next entry. An entry never has both scripts and an uploaded write.
pub(super) fn next_entry(waiting: &[Submission]) -> EntryPlan {
    let fitting = &waiting[..entry_length(waiting)];
    let Some(script) = fitting.iter().position(|submission| submission.needs_trial()) else {
        return EntryPlan::Commands(fitting.len());
    };
    match fitting.iter().position(|submission| !matches!(submission.upload, Upload::NotNeeded)) {
        Some(upload) if upload < script => EntryPlan::Commands(script),
        upload => EntryPlan::Scripts(upload.unwrap_or(fitting.len())),
    }
}

impl Proposer {
    /// Whether the next entry will be applied to the current state. Requests a tick if the shard's feature
    /// level has to be raised first.
    pub(super) fn is_drained(&self) -> bool {
        if self.replica.level() < self.replica.proposed_level() {
            self.replica.tick_wanted.notify_one();
            return false;
        }
        let last = self.group.borrow_status().last;
        self.replica.with(|machine| machine.applied() >= Some(last))
    }

    /// Whether no lock or prepared part depends on the order of proposals. A skipped entry would change that order.
    pub(super) fn is_uncoordinated(&self) -> bool {
        self.replica.epochs.locked_slots().is_none() && !self.replica.rounds.marks.are_active()
    }

    /// Whether a trial can begin with the entries in flight.
    pub(super) fn can_predict(&self) -> bool {
        let level = self.replica.level();
        level.supports(Feature::OverlappingTrials)
            && level == self.replica.proposed_level()
            && self.is_uncoordinated()
            && !self.replica.epochs.is_sending_slots.load(Ordering::Relaxed)
    }

    /// Tries the first `length` batches. Removes those that it answers or puts into an entry from `waiting`, and
    /// returns that entry with their number. `held` are the batches that wait for a lock.
    pub(super) async fn try_scripts(
        &self,
        (waiting, held): (&mut Vec<Submission>, &mut [Submission]),
        length: usize,
        uploads: &mut Uploads,
        overlap: &mut Overlap,
    ) -> Option<(usize, ClientEntry)> {
        let term = self.group.borrow_status().term;
        let mut taken = self.admit(waiting.drain(..length).collect());
        if taken.is_empty() {
            return None;
        }
        // Scripts that change nothing get no entry, and the counters would be lost.
        let eviction = self.eviction(victims_for(&taken), overlap.is_empty(), false);
        let header = self.header_for(&mut taken);
        let is_leased = self.holds_lease();
        // A long trial and the chunks of a large one count against no client's time-out.
        let mut stall = None;
        let tried = catch_unwind(AssertUnwindSafe(|| {
            if !overlap.is_empty() {
                let last_index = self.group.borrow_status().last;
                let tried = self.replica.try_behind(overlap.entries(), last_index, header, &mut taken);
                // Long scripts and those whose effects need chunks run alone.
                return tried
                    .filter(|tried| tried.batches > 0 && tried.parts.parts().len() <= self.chunk_bytes);
            }
            let tried = self.replica.try_briefly(header, &mut taken);
            if tried.batches > 0 || matches!(tried.halt, Some(Halt::SlotLocked | Halt::CrossSlot)) {
                return Some(tried);
            }
            // A long script would delay the end of the lock, and with it all cross-slot requests.
            if !self.replica.epochs.may_stall() {
                return Some(Tried { halt: Some(Halt::SlotLocked), ..tried });
            }
            stall = Some(self.replica.scripts.stall(&taken[0]));
            let status = self.group.status();
            let leads = move || {
                status.has_changed().is_ok() && {
                    let status = status.borrow();
                    status.ready && status.term == term
                }
            };
            Some(self.replica.try_aside(header, &mut taken[0], leads))
        }));
        let Ok(tried) = tried else {
            self.replica.condemn("a command panicked during speculative script execution".to_owned());
            taken.into_iter().for_each(Submission::unknown);
            return None;
        };
        let Some(Tried { mut parts, batches, halt, halted_command, next_index, predicted_state, is_idle }) =
            tried
        else {
            for submission in &mut taken {
                submission.forget_trial();
                submission.admission = None;
            }
            waiting.splice(..0, taken);
            overlap.drain();
            return None;
        };
        if halt == Some(Halt::Deposed) {
            if self.replica.scripts.stalled(0).is_some_and(|(time, _)| time > PASSED_ON) {
                taken.remove(0).interrupted();
            }
            taken.into_iter().for_each(Submission::not_leader);
            return None;
        }
        match halt {
            Some(Halt::CrossSlot) => taken.remove(batches).needs_coordinator(halted_command),
            Some(Halt::SlotLocked) => taken[batches].lock_wait.script = Some(halted_command),
            _ => {}
        }
        waiting.splice(..0, taken.split_off(batches));
        for rejected in taken.extract_if(.., |submission| submission.admission.is_some()) {
            rejected.answered();
        }
        taken.retain(|submission| submission.cancellation.start());
        if taken.is_empty() || is_idle && (is_leased || self.renews_lease(term).await) {
            // No client gets BUSY after the script's reply.
            drop(stall);
            self.replica.answer_tried(taken, header.clock_ms);
            return None;
        }
        let is_large = parts.parts().len() > self.chunk_bytes;
        self.add_due_tick(&mut parts, header, &taken, !overlap.is_empty());
        eviction.add_to(&mut parts);
        self.replica.after_trial().await;
        if is_large {
            stall.get_or_insert_with(|| self.replica.scripts.stall(&taken[0]));
            uploads.displace(waiting.iter_mut().chain(held));
        }
        let entry = self.guarded(header, next_index, predicted_state, parts.parts(), is_large).await;
        drop(stall);
        match entry {
            Ok(content) => {
                let batches = taken.len();
                let guarded_clients = Some(unordered_clients(&taken).collect());
                Some((batches, ClientEntry { content, pending: Pending::new(taken), guarded_clients }))
            }
            Err(error) => {
                taken.into_iter().for_each(match error {
                    UploadError::NoSpace => Submission::no_space,
                    UploadError::OutOfMemory => Submission::out_of_memory,
                    UploadError::TooLarge => Submission::too_large,
                    UploadError::NotLeader | UploadError::Unwanted => Submission::not_leader,
                });
                None
            }
        }
    }

    /// The entry of a trial. Large parts go ahead of it in chunks.
    async fn guarded(
        &self,
        header: Header,
        next_index: u64,
        predicted_state: Option<u64>,
        parts: &[u8],
        is_large: bool,
    ) -> Result<EntryContent, UploadError> {
        let mut entry =
            EntryBuilder::with_capacity(header, OVERHEAD_BYTES + if is_large { 0 } else { parts.len() });
        if is_large {
            let uploader = Uploader { header: Some(header), ..self.uploader() };
            // A script that has run while the data may not grow has only removed some.
            let purpose = if header.out_of_memory { Purpose::Upkeep } else { Purpose::Growth };
            let sent = uploader.send(parts, purpose, || false).await;
            if sent == Err(UploadError::NoSpace) {
                uploader.give_up().await;
            }
            sent?;
            entry.guard(next_index + parts.len().div_ceil(self.chunk_bytes) as u64, parts.len() as u64);
        } else {
            self.wal.admit(Purpose::Upkeep, parts.len() as u64).map_err(|_| UploadError::NoSpace)?;
            entry.guard(next_index, 0);
            if let Some(fingerprint) = predicted_state {
                entry.expect(fingerprint);
            }
            entry.extend(parts);
        }
        Ok(EntryContent::from(entry.finish()))
    }
}
