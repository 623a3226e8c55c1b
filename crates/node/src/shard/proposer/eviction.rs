//! The parts of an entry that enforce the memory limit: keys to evict, and access counters raised by reads.
//!
//! They follow the writes of their entry, so a key that one of those writes modifies is not evicted.

use super::Proposer;
use super::submission::Submission;
use kvorum_cluster::{EntryBuilder, FeatureLevel};
use kvorum_keyspace::Choice;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long writes wait for the caches of other shards to shrink. It outlasts an election there.
const DISPLACEMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// How often waiting writes check again.
pub(super) const DISPLACEMENT_POLL: Duration = Duration::from_millis(5);

/// Whether other shards have made room for this shard's protected data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Displacement {
    Done,
    /// Writes wait.
    Pending,
    /// Writes that may grow the data are rejected, so that the others can run.
    Overdue,
}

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
        let is_over = replica.memory.bytes() > limit || replica.memory.is_over_quota();
        if is_over && self.has_current_policies() {
            let (now_ms, seed) = (replica.clock.now_ms(), self.environment.draw());
            eviction.choice = replica.with(|machine| {
                self.evictor.lock().choose(machine.keyspace(), limit, most_victims, is_alone, now_ms, seed)
            });
        }
        eviction
    }

    /// A new `maxmemory` applies at once, but the policies that came with it only after an entry. Until then, a victim
    /// may be a key that the operator has just protected.
    fn has_current_policies(&self) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::EvictsBeforeProtection) {
            return true;
        }
        let Some(view) = self.views.current() else { return false };
        let topology = &view.topology;
        topology.version <= self.settled.load(Ordering::Relaxed)
            || self.replica.with(|machine| {
                let last = machine.configured();
                last.is_some_and(|last| {
                    last.version >= topology.version || topology.has_policies_of(&last.settings)
                })
            })
    }

    pub(super) fn displacement(&self) -> Displacement {
        let mut since = self.displacing_since.lock();
        if !self.replica.memory.awaits_other_shards() {
            *since = None;
            return Displacement::Done;
        }
        let now = self.environment.now();
        let waited = now.saturating_sub(*since.get_or_insert(now));
        if waited < DISPLACEMENT_TIMEOUT { Displacement::Pending } else { Displacement::Overdue }
    }
}
