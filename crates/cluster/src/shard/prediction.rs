//! Applies the entries in flight inside a [trial](super::Trial), so that its scripts need not wait for them.
//!
//! Contract: safety does not depend on this prediction. The trial's entry names the [fingerprint](ShardMachine::fingerprint)
//! of the predicted state, and every replica skips the entry if it has another one.

use super::{ApplyObserver, Refusal, ShardMachine, Unobserved};
use crate::{Entry, Part, SessionPart, SplitMix64};
use kvorum_keyspace::{Args, Clients, Sink, records, scratch};

/// Each overlapping trial copies the sessions, and each replica hashes them for its entry.
const SESSION_BYTES: u64 = 256 << 10;

impl ShardMachine {
    /// A hash of everything that a script may depend on and that an entry with commands can change.
    pub(super) fn fingerprint(&self) -> u64 {
        let mix = |hash: u64, number: u64| SplitMix64::new(hash ^ number).draw();
        [self.checksum(), self.term, self.clock_ms].into_iter().fold(0, mix)
    }

    /// Whether a trial may begin with [`predict`](Self::predict).
    pub(super) fn can_predict(&self) -> bool {
        self.sessions.memory_bytes() <= SESSION_BYTES && !self.keyspace.has_lock()
    }

    /// Applies an entry while the keyspace has a journal. Returns false if the entry is skipped, would take long, or has
    /// a part that the journal cannot take back.
    pub(super) fn predict(&mut self, index: u64, bytes: &[u8]) -> bool {
        let Some(entry) = Entry::decode(bytes).ok().filter(|it| it.header.feature_level == self.level) else {
            return false;
        };
        let Some(rollback_bytes) = self.rollback_bytes(entry) else { return false };
        let mut observer = SilentObserver { is_skipped: false, sink: Unobserved };
        let outcome = scratch::attempt(rollback_bytes, || self.apply_parts(index, bytes, &mut observer));
        self.keyspace.take_records(|_| ());
        outcome == Some(Ok(())) && !observer.is_skipped && self.keyspace.trial_fits()
    }

    /// The memory for taking an entry back; `None` if it must not be applied in a trial.
    fn rollback_bytes(&mut self, entry: Entry<'_>) -> Option<usize> {
        let mut work = 0;
        let mut bytes = 0;
        let mut add = |db: u16, args: Args<'_>| {
            let (command, _) = self.write_of(args).ok()?;
            if db >= self.keyspace.databases() || self.is_long(command, db, (args, None), &mut work) {
                return None;
            }
            bytes += self.keyspace.writer(db, self.clock_ms, 0).rollback_bytes(command, args);
            Some(())
        };
        for part in entry.parts() {
            match part.ok()? {
                Part::Command { db, argv } => add(db, &argv)?,
                Part::Effects(effects) => {
                    for record in records(effects) {
                        let record = record.ok()?;
                        add(record.db, &record.argv)?;
                    }
                }
                Part::Session(SessionPart::Batch { options, .. }) if options.run.is_none() => {}
                Part::Session(SessionPart::Read { .. } | SessionPart::Reply(_) | SessionPart::End) => {}
                Part::Guard { chunked: 0, .. } | Part::Expect(_) => {}
                _ => return None,
            }
        }
        Some(bytes)
    }
}

/// Discards replies, and notes a guard that fails.
struct SilentObserver {
    is_skipped: bool,
    sink: Unobserved,
}

impl Clients for SilentObserver {
    fn reply_to(&mut self, _: u64) -> &mut dyn Sink {
        &mut self.sink
    }

    fn served(&mut self, _: u64) {}
}

impl ApplyObserver for SilentObserver {
    fn sink(&mut self, _: usize, _: &ShardMachine) -> &mut dyn Sink {
        &mut self.sink
    }

    fn refused(&mut self, _: usize, _: Refusal) {}

    fn has_run_scripts(&self) -> bool {
        true
    }

    fn skipped(&mut self) {
        self.is_skipped = true;
    }
}
