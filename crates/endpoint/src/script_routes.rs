//! Remembers which scripts have needed the coordinator, so that their next calls go there at once and keep their
//! place in a pipeline.
//!
//! Applications share scripts, and one of them may use hash tags. So an entry covers one starting slot.

use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Flags, Slot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// A full table is emptied.
const MAX_ENTRIES: usize = 4096;
/// After this time a script is tried on its own shard again.
const COORDINATED_FOR: Duration = Duration::from_secs(10);
/// Until this time it still keeps its place, so a script that always needs the coordinator never loses it.
const ORDERED_FOR: Duration = Duration::from_secs(600);

/// When each script last needed the coordinator.
#[derive(Debug, Default)]
pub struct ScriptRoutes(Mutex<BTreeMap<ScriptCall, Instant>>);

/// A script, or those of a transaction, and the slot that it starts in.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ScriptCall {
    slot: Slot,
    /// A collision only sends a script to the coordinator needlessly.
    hash: u64,
}

/// What is known about a script that has needed the coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Crossed {
    Recently,
    Earlier,
}

impl ScriptCall {
    pub(crate) fn of(slot: Slot, command: &Command, args: Args<'_>) -> ScriptCall {
        let mut hasher = DefaultHasher::new();
        let mut add = |command: &Command, args: Args<'_>| {
            if command.flags.has(Flags::RUNS_SCRIPT) {
                args[1].hash(&mut hasher);
            }
        };
        if command.transaction {
            transaction::for_each_command(args, &mut add);
        } else {
            add(command, args);
        }
        ScriptCall { slot, hash: hasher.finish() }
    }
}

impl ScriptRoutes {
    pub(crate) fn record(&self, call: ScriptCall) {
        let mut entries = self.0.lock();
        if entries.len() >= MAX_ENTRIES && !entries.contains_key(&call) {
            entries.clear();
        }
        entries.insert(call, Instant::now());
    }

    pub(crate) fn find(&self, slot: Slot, command: &Command, args: Args<'_>) -> Option<Crossed> {
        // Most slots have no entry, and a script's source may be long.
        self.0.lock().range(ScriptCall { slot, hash: 0 }..=ScriptCall { slot, hash: u64::MAX }).next()?;
        let call = ScriptCall::of(slot, command, args);
        let age = self.0.lock().get(&call)?.elapsed();
        (age < ORDERED_FOR).then_some(if age < COORDINATED_FOR {
            Crossed::Recently
        } else {
            Crossed::Earlier
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_keyspace::lookup;

    #[tokio::test(start_paused = true)]
    async fn entries_age_and_are_limited() {
        let eval = lookup(b"eval").unwrap();
        let args: [&[u8]; 3] = [b"eval", b"return 1", b"0"];
        let slot = |number: usize| Slot::new(number as u16).unwrap();
        let routes = ScriptRoutes::default();
        routes.record(ScriptCall::of(slot(0), eval, &args));
        assert_eq!(routes.find(slot(0), eval, &[b"eval", b"return 2", b"0"]), None);
        for expected in [Some(Crossed::Recently), Some(Crossed::Earlier)] {
            assert_eq!(routes.find(slot(0), eval, &args), expected);
            tokio::time::advance(ORDERED_FOR / 2).await;
        }
        assert_eq!(routes.find(slot(0), eval, &args), None);
        for number in 0..=MAX_ENTRIES {
            routes.record(ScriptCall::of(slot(number), eval, &args));
            assert!(routes.0.lock().len() <= MAX_ENTRIES);
        }
    }
}
