//! The parts of an entry that keep the data within their limit: victims, and the counters that reads have raised.
//!
//! They stand behind the writes of their entry, so a key that one of those changes stays.

use super::Proposer;
use kvorum_cluster::EntryBuilder;
use kvorum_keyspace::Choice;

/// These parts, for one entry.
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

/// The size of the data when the last entry with writes was proposed.
#[derive(Default)]
pub(super) struct EvictionPace(Option<u64>);

/// What the proposer does next with waiting writes.
pub(super) enum Turn {
    Write,
    /// Wait for the entries in flight.
    Wait,
    /// Propose only these victims.
    Evict(Eviction),
}

impl Proposer {
    /// While eviction is behind, each entry with writes waits until the growth of the one before is evicted. So
    /// writes slow down instead of failing, and continue while the data shrinks to a lowered limit.
    pub(super) fn pace_writes(&self, pace: &mut EvictionPace, is_alone: bool) -> Turn {
        let bytes = self.replica.memory.bytes();
        if self.replica.memory.is_eviction_behind() && self.leads() {
            if !is_alone {
                return Turn::Wait;
            }
            if pace.0.is_some_and(|before| bytes > before) {
                let eviction = self.eviction(true, false);
                if eviction.len_bytes() > 0 {
                    return Turn::Evict(eviction);
                }
            }
        }
        pace.0 = Some(bytes);
        Turn::Write
    }

    /// The parts for the next entry, whose budget depends on them. `is_alone` says that no other entry is in flight.
    pub(super) fn eviction(&self, is_alone: bool, with_uses: bool) -> Eviction {
        let (replica, mut eviction) = (&self.replica, Eviction::default());
        let Some(limit) = replica.memory.eviction_limit(self.views.max_memory()) else { return eviction };
        if with_uses && replica.memory.counts_uses() {
            eviction.uses = replica.with(|machine| machine.keyspace().take_hints());
        }
        if replica.memory.bytes() > limit {
            let (now_ms, seed) = (replica.clock.now_ms(), self.environment.draw());
            eviction.choice = replica.with(|machine| {
                self.evictor.lock().choose(machine.keyspace(), limit, is_alone, now_ms, seed)
            });
        }
        replica.memory.set_exhausted(eviction.choice.is_exhausted);
        eviction
    }
}
