//! Learns which scripts stay in the slots of their declared keys, or below level 5 on their shard. Only those may share
//! a round with a pipeline's commands for other shards, which could otherwise pass them on an undeclared key.
//!
//! Applications share scripts, and one of them may use hash tags. So a script goes to the coordinator at once only
//! from a starting slot where it has needed that.

use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Flags, Slot};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// A full table is emptied.
const MAX_ENTRIES: usize = 4096;
/// A script is trusted after this many calls that have stayed on their shard.
pub(crate) const TRUSTED_AFTER: u8 = 16;
/// After this time a script is tried on its own shard again.
const COORDINATED_FOR: Duration = Duration::from_secs(10);
/// Its calls count again after this time, so a script that often needs the coordinator is never trusted.
const DISTRUSTED_FOR: Duration = Duration::from_secs(600);

/// What the scripts have needed so far.
#[derive(Debug, Default)]
pub struct ScriptRoutes(Mutex<Tables>);

#[derive(Debug, Default)]
struct Tables {
    by_script: BTreeMap<u64, History>,
    /// When a script last needed the coordinator, from each starting slot.
    crossings: BTreeMap<(u64, Slot), Instant>,
}

#[derive(Clone, Copy, Debug)]
enum History {
    Stayed(u8),
    Crossed(Instant),
}

/// A script, or those of a transaction, and the slot that it starts in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScriptCall {
    slot: Slot,
    hash: u64,
    /// Without that, every key is undeclared, so earlier calls say nothing about the next one.
    declares_keys: bool,
}

/// How a script call is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScriptRoute {
    /// Like any command of its slot.
    Trusted,
    /// To its own shard, but in order with all commands of its pipeline.
    InOrder,
    /// The same, and it has lately used slots that it does not declare.
    Roaming,
    Coordinator,
}

impl ScriptCall {
    /// With `is_confined`, only staying in its declared slots earns it trust, so its earlier calls do not count.
    pub(crate) fn of(slot: Slot, command: &Command, args: Args<'_>, is_confined: bool) -> ScriptCall {
        let (mut hasher, mut declares_keys) = (DefaultHasher::new(), true);
        is_confined.hash(&mut hasher);
        let mut add = |command: &Command, args: Args<'_>| {
            if command.flags.has(Flags::RUNS_SCRIPT) {
                args[1].hash(&mut hasher);
                declares_keys &= args[2] != b"0";
            }
        };
        if command.transaction {
            transaction::for_each_command(args, &mut add);
        } else {
            add(command, args);
        }
        ScriptCall { slot, hash: hasher.finish(), declares_keys }
    }
}

impl ScriptRoutes {
    pub(crate) fn route(&self, call: ScriptCall) -> ScriptRoute {
        let tables = self.0.lock();
        let is_recent = |time: &Instant| time.elapsed() < COORDINATED_FOR;
        match tables.by_script.get(&call.hash) {
            Some(History::Stayed(TRUSTED_AFTER)) if call.declares_keys => ScriptRoute::Trusted,
            _ if tables.crossings.get(&(call.hash, call.slot)).is_some_and(is_recent) => {
                ScriptRoute::Coordinator
            }
            Some(History::Crossed(time)) if time.elapsed() < DISTRUSTED_FOR => ScriptRoute::Roaming,
            _ if !call.declares_keys => ScriptRoute::Roaming,
            _ => ScriptRoute::InOrder,
        }
    }

    /// The call has needed the coordinator.
    pub(crate) fn record_crossing(&self, call: ScriptCall) {
        let (mut tables, now) = (self.0.lock(), Instant::now());
        insert(&mut tables.by_script, call.hash, History::Crossed(now));
        insert(&mut tables.crossings, (call.hash, call.slot), now);
    }

    /// The call has left its declared slots.
    pub(crate) fn record_roaming(&self, call: ScriptCall) {
        insert(&mut self.0.lock().by_script, call.hash, History::Crossed(Instant::now()));
    }

    /// The call has run on its own shard.
    pub(crate) fn record_stay(&self, call: ScriptCall) {
        let by_script = &mut self.0.lock().by_script;
        let earlier = match by_script.get(&call.hash) {
            Some(History::Crossed(time)) if time.elapsed() < DISTRUSTED_FOR => return,
            Some(History::Stayed(calls)) => *calls,
            Some(History::Crossed(_)) | None => 0,
        };
        insert(by_script, call.hash, History::Stayed(TRUSTED_AFTER.min(earlier + 1)));
    }
}

fn insert<K: Ord, V>(table: &mut BTreeMap<K, V>, key: K, value: V) {
    if table.len() >= MAX_ENTRIES && !table.contains_key(&key) {
        table.clear();
    }
    table.insert(key, value);
}

#[cfg(test)]
mod tests {
    use super::ScriptRoute::{Coordinator, InOrder, Roaming, Trusted};
    use super::*;
    use kvorum_keyspace::lookup;

    fn call(script: &str, slot: u16, keys: &[u8]) -> ScriptCall {
        let args: [&[u8]; 4] = [b"eval", script.as_bytes(), keys, b"key"];
        ScriptCall::of(Slot::new(slot).unwrap(), lookup(b"eval").unwrap(), &args, true)
    }

    #[tokio::test(start_paused = true)]
    async fn a_script_earns_trust_and_loses_it_in_all_slots() {
        let routes = ScriptRoutes::default();
        let [here, elsewhere] = [0, 1].map(|slot| call("return 1", slot, b"1"));
        let stay = || (0..TRUSTED_AFTER).for_each(|_| routes.record_stay(elsewhere));
        assert_eq!(routes.route(here), InOrder);
        stay();
        assert_eq!(routes.route(here), Trusted);
        assert_eq!(
            [call("return 2", 0, b"1"), call("return 1", 0, b"0")].map(|it| routes.route(it)),
            [InOrder, Roaming]
        );
        routes.record_crossing(here);
        for expected in [[Coordinator, Roaming], [Roaming; 2], [Trusted; 2]] {
            stay();
            assert_eq!([here, elsewhere].map(|it| routes.route(it)), expected);
            tokio::time::advance(DISTRUSTED_FOR / 2).await;
        }
    }

    #[test]
    fn the_tables_are_limited() {
        let routes = ScriptRoutes::default();
        for number in 0..=MAX_ENTRIES {
            routes.record_crossing(call(&number.to_string(), 0, b"1"));
            let tables = routes.0.lock();
            assert!(tables.by_script.len().max(tables.crossings.len()) <= MAX_ENTRIES);
        }
    }
}
