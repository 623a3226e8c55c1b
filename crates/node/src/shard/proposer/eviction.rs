//! The parts of an entry that enforce the memory limit: keys to evict, and access counters raised by reads.
//!
//! They follow the writes of their entry, so a key that one of those writes modifies is not evicted.

use super::Proposer;
use super::submission::Submission;
use kvorum_cluster::{EntryBuilder, FeatureLevel};
use kvorum_keyspace::Choice;

/// The victims of an entry without writes. Clients wait behind it, so a lowered limit is reached in small steps.
pub(super) const STEP_VICTIMS: usize = 500;

/// The most victims of an entry with these writes: enough to make room for them among the smallest keys. A
/// small write must not do the work of a lowered limit, or each would take many milliseconds.
pub(super) fn victims_for(submissions: &[Submission]) -> usize {
    const LEAST: usize = 128;
    const MOST: usize = 5_000;
    const BYTES_PER_VICTIM: usize = 16;
    let bytes: usize = submissions.iter().map(|submission| submission.batch.size_bytes()).sum();
    MOST.min(LEAST + bytes / BYTES_PER_VICTIM)
}

/// The eviction parts of one entry.
#[derive(Default)]
pub(super) struct Eviction {
    uses: Vec<u8>,
    choice: Choice,
}

impl Eviction {
    pub(super) fn len_bytes(&self) -> usize {
        self.uses.len() + self.choice.victims.len()
    }

    /// Whether another entry should follow at once.
    pub(super) fn is_behind(&self) -> bool {
        self.choice.is_behind
    }

    pub(super) fn add_to(&self, builder: &mut EntryBuilder) {
        builder.eviction(&self.uses, &self.choice.victims);
    }
}

impl Proposer {
    /// The parts for the next entry, whose budget depends on them. `is_alone` means that no other entry is
    /// in flight.
    pub(super) fn eviction(&self, most_victims: usize, is_alone: bool, with_uses: bool) -> Eviction {
        let (replica, mut eviction) = (&self.replica, Eviction::default());
        // The limits count allocated bytes, which an unserved level may not.
        if !replica.level().is_served() {
            return eviction;
        }
        let Some(limit) = replica.memory.eviction_limit(self.views.max_memory()) else { return eviction };
        if with_uses && replica.memory.counts_uses() {
            eviction.uses = replica.with(|machine| machine.keyspace().take_hints());
        }
        if replica.memory.bytes() > limit {
            let (now_ms, seed) = (replica.clock.now_ms(), self.environment.draw());
            eviction.choice = replica.with(|machine| {
                self.evictor.lock().choose(machine.keyspace(), limit, most_victims, is_alone, now_ms, seed)
            });
        }
        replica.memory.set_exhausted(eviction.choice.is_exhausted);
        eviction
    }
}
