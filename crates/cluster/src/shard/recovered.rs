//! The first state of a shard that is recovered while its cluster and its clients keep running.

use super::ShardMachine;
use crate::Configure;

/// More changes than a recovery can lose: a week of 100,000 per second. Sequences have 48 bits.
const SEQUENCE_GAP: u64 = 1 << 36;

impl ShardMachine {
    /// Continues in `term` of a new group, with the keys of the configuration's slots. Sessions end, and every
    /// WATCH from before fails. `earlier` counts the previous recoveries that the lost change sequences may
    /// stem from. `None` if this is the data of another shard.
    pub fn recovered(mut self, configuration: Configure, term: u64, earlier: u64) -> Option<ShardMachine> {
        if self.configured().is_some_and(|old| !configuration.may_follow(old)) {
            return None;
        }
        self.keep_slots(&configuration.slots);
        let mut first = self.succeeded_by(configuration);
        first.term = term;
        let sequence = first.keyspace.sequence().max(2 * earlier * SEQUENCE_GAP) + SEQUENCE_GAP;
        first.keyspace.skip_to_sequence(sequence);
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        EntryBuilder, FEATURE_LEVEL, Header, Mode, SessionKey, SessionPart, ShardId, SlotSet, Unobserved,
    };
    use kvorum_keyspace::command::transaction::Transaction;
    use kvorum_keyspace::{Budget, Seen, Watched, argv, lookup};

    fn configuration(group: u64) -> Configure {
        Configure {
            version: group,
            shard: ShardId(0),
            group,
            mode: Mode::Standalone,
            databases: 2,
            hash_seed: [1; 16],
            slots: SlotSet::all(),
            settings: Default::default(),
        }
    }

    fn apply(machine: &mut ShardMachine, parts: impl FnOnce(&mut EntryBuilder) -> &mut EntryBuilder) {
        let header = Header {
            feature_level: FEATURE_LEVEL,
            clock_ms: 1,
            seed: 1,
            out_of_memory: false,
            budget: Budget::NONE,
        };
        let entry = parts(&mut EntryBuilder::new(header)).clone().finish();
        machine.apply(machine.applied().unwrap() + 1, machine.term(), &entry, &mut Unobserved).unwrap();
    }

    /// Whether a transaction runs that has watched an absent key at this sequence.
    fn runs(machine: &mut ShardMachine, sequence: u64) -> bool {
        let mut transaction = Transaction::default();
        transaction.watch(&Watched { db: 1, key: b"k".to_vec(), seen: Seen::Absent(sequence) });
        transaction.push(lookup(b"incr").unwrap(), 1, &[b"INCR", b"k"]);
        let mut packed = Vec::new();
        argv::pack(&mut packed, transaction.command().1.iter().copied());
        apply(machine, |entry| entry.command(1, &packed));
        machine.keyspace().len(1) == 1
    }

    #[test]
    fn sessions_and_watches_of_the_lost_history_are_void() {
        let mut old = ShardMachine::new().succeeded_by(configuration(1));
        apply(&mut old, |entry| entry.session(SessionPart::Open { token: 7 }));
        let session = SessionKey { id: 1, token: 7 };
        assert_eq!(old.sessions().has_run(session, 0, 1), Some(false));

        let first = old.recovered(configuration(2), 100, 0).unwrap().snapshot().dump();
        let mut new = ShardMachine::restore(&mut first.as_slice()).unwrap();
        assert_eq!(
            new.sessions().has_run(session, 0, 1),
            None,
            "the batch may have run on the lost replicas"
        );
        assert!(!runs(&mut new, 1_000_000));
        let now = new.keyspace().sequence();
        assert!(runs(&mut new, now));
    }
}
