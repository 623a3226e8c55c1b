//! The invariants. Each `invariant_…` is a function of facts that the simulation reports as they happen. The first violation
//! ends the run.
//!
//! Facts about replicas come from the node's [`Observer`] (every applied entry) and from regular samples of every process;
//! facts about clients come from their histories. No function here reads a clock.

use crate::endpoint::cross_slot::Cuts;
use kvorum_cluster::{Durability, Entry, Part, ReplicaId, ShardId, ShardMachine, SlotSet, Step, Topology};
use kvorum_node::{Observer, Role, Status};
use kvorum_testkit::check::counter::{self, Increment};
use kvorum_testkit::check::history::{Action, Ending, Operation};
use kvorum_testkit::check::register::{self, Verdict};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::broadcast;

/// The collected facts of a run, and the first violation.
pub(crate) struct Checker {
    /// Leases may then overlap, and reads must not depend on them.
    pub(crate) stops_clocks: AtomicBool,
    facts: Mutex<Facts>,
    steps: broadcast::Sender<&'static str>,
    pub(crate) durability: Durability,
    pub(crate) cuts: Mutex<Cuts>,
}

#[derive(Default)]
struct Facts {
    violation: Option<String>,
    shards: BTreeMap<ShardId, ShardFacts>,
    /// The slots that each shard owns after the last entry that any of its replicas has applied.
    owned: BTreeMap<ShardId, SlotSet>,
    snapshots_loaded: u64,
    migrations: crate::pinned::Migrations,
}

#[derive(Default)]
struct ShardFacts {
    /// The entry at each index, from the first replica that applied it.
    applied: BTreeMap<u64, Applied>,
    /// The leader of each term.
    leaders: BTreeMap<u64, ReplicaId>,
    /// The last index that each replica applied, with its clock.
    clocks: BTreeMap<ReplicaId, (u64, u64)>,
}

/// An entry and the state after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Applied {
    term: u64,
    entry: u64,
    state: u64,
    clock_ms: u64,
}

impl Checker {
    pub(crate) fn new(durability: Durability) -> Checker {
        Checker {
            facts: Mutex::default(),
            steps: broadcast::Sender::new(1024),
            durability,
            cuts: Mutex::default(),
            stops_clocks: AtomicBool::new(false),
        }
    }

    /// The keys of pinned databases that were compared after a migration.
    pub(crate) fn migrated_database_keys(&self) -> usize {
        self.facts.lock().migrations.compared_keys
    }

    /// The first violation, if any.
    pub(crate) fn violation(&self) -> Option<String> {
        self.facts.lock().violation.clone()
    }

    /// Records the result of a check.
    pub(crate) fn hold(&self, outcome: Result<(), String>) {
        if let Err(violation) = outcome {
            self.facts.lock().violation.get_or_insert(violation);
        }
    }

    /// Number of entries that the shards have applied, for the report.
    pub(crate) fn entries(&self) -> usize {
        self.facts.lock().shards.values().map(|shard| shard.applied.len()).sum()
    }

    /// How often a replica has loaded a snapshot, which has no cached replies.
    pub(crate) fn snapshots_loaded(&self) -> u64 {
        self.facts.lock().snapshots_loaded
    }

    /// The names of the steps of moves from now on, as the first replica applies each.
    pub(crate) fn steps(&self) -> broadcast::Receiver<&'static str> {
        self.steps.subscribe()
    }

    /// When no move is queued, the logs of the shards give them the slots that the topology names.
    pub(crate) fn invariant_logs_and_topology_agree(&self, topology: &Topology) -> Result<(), String> {
        let owned = &self.facts.lock().owned;
        match topology.shards.iter().find(|shard| owned.get(&shard.id) != Some(&shard.slots)) {
            Some(shard) => {
                Err(format!("logs and topology agree: {:?} should own {}: {owned:?}", shard.id, shard.slots))
            }
            None => Ok(()),
        }
    }

    /// Checks the status of a replica.
    pub(crate) fn sampled(&self, shard: ShardId, replica: ReplicaId, status: &Status) {
        if status.role == Role::Leader && status.failed.is_none() {
            let mut facts = self.facts.lock();
            let leaders = &mut facts.shards.entry(shard).or_default().leaders;
            let outcome = invariant_one_leader_per_term(leaders, shard, status.term, replica);
            drop(facts);
            self.hold(outcome);
        }
    }
}

impl Observer for Checker {
    fn restored(&self, _: (ShardId, ReplicaId), _: &ShardMachine) {
        self.facts.lock().snapshots_loaded += 1;
    }

    fn applied(
        &self,
        (shard, replica): (ShardId, ReplicaId),
        (index, term): (u64, u64),
        entry: Option<&[u8]>,
        machine: &ShardMachine,
    ) {
        let now = Applied {
            term,
            entry: entry.map_or(0, fingerprint),
            state: machine.checksum(),
            clock_ms: machine.clock_ms(),
        };
        let mut facts = self.facts.lock();
        let Facts { shards, owned, violation, migrations, .. } = &mut *facts;
        let shard_facts = shards.entry(shard).or_default();
        let outcome =
            invariant_committed_prefix_never_changes(&shard_facts.applied, shard, replica, index, now)
                .and_then(|()| {
                    invariant_equal_state_at_equal_index(&shard_facts.applied, shard, replica, index, now)
                })
                .and_then(|()| {
                    invariant_log_clock_never_goes_back(
                        &mut shard_facts.clocks,
                        shard,
                        replica,
                        index,
                        now.clock_ms,
                    )
                });
        let is_newest = shard_facts.applied.last_key_value().is_none_or(|(last, _)| index > *last);
        shard_facts.applied.entry(index).or_insert(now);
        if is_newest && machine.last_move().is_some() {
            let parts =
                entry.and_then(|entry| Entry::decode(entry).ok()).into_iter().flat_map(|entry| entry.parts());
            for part in parts {
                if let Ok(Part::Move { step, .. }) = part {
                    let _ = self.steps.send(name_of(&step));
                }
            }
        }
        let outcome = outcome.and_then(|()| match machine.configured() {
            Some(configure) if is_newest && owned.get(&shard) != Some(&configure.slots) => {
                owned.insert(shard, configure.slots.clone());
                invariant_one_owner_per_slot(owned, shard)
            }
            _ => Ok(()),
        });
        let outcome = outcome.and_then(|()| match is_newest {
            true => migrations.observe(machine).and_then(|()| self.cuts.lock().observe(shard, machine)),
            false => Ok(()),
        });
        if let Err(text) = outcome {
            let part = entry.and_then(|entry| Entry::decode(entry).ok()).map(|entry| entry.parts().count());
            violation.get_or_insert(format!("{text} (parts: {part:?})"));
        }
    }
}

/// Raft: a term has at most one leader.
fn invariant_one_leader_per_term(
    leaders: &mut BTreeMap<u64, ReplicaId>,
    shard: ShardId,
    term: u64,
    replica: ReplicaId,
) -> Result<(), String> {
    let first = *leaders.entry(term).or_insert(replica);
    if first == replica {
        return Ok(());
    }
    Err(format!("one leader per term: {shard:?} term {term} is led by {first:?} and by {replica:?}"))
}

/// Raft: all replicas apply the same entry at an index, also after restarts.
fn invariant_committed_prefix_never_changes(
    applied: &BTreeMap<u64, Applied>,
    shard: ShardId,
    replica: ReplicaId,
    index: u64,
    now: Applied,
) -> Result<(), String> {
    match applied.get(&index) {
        Some(first) if (first.term, first.entry) != (now.term, now.entry) => Err(format!(
            "committed prefix never changes: {shard:?} index {index}: {replica:?} has {now:?}, first was {first:?}"
        )),
        _ => Ok(()),
    }
}

/// Determinism: the same log gives the same state, whether a replica replayed it, restored a snapshot, or applied it live.
fn invariant_equal_state_at_equal_index(
    applied: &BTreeMap<u64, Applied>,
    shard: ShardId,
    replica: ReplicaId,
    index: u64,
    now: Applied,
) -> Result<(), String> {
    match applied.get(&index) {
        Some(first) if (first.state, first.clock_ms) != (now.state, now.clock_ms) => Err(format!(
            "equal state at equal index: {shard:?} index {index}: {replica:?} has {now:?}, first was {first:?}"
        )),
        _ => Ok(()),
    }
}

/// The clock of a shard never goes back while a replica applies further entries.
fn invariant_log_clock_never_goes_back(
    clocks: &mut BTreeMap<ReplicaId, (u64, u64)>,
    shard: ShardId,
    replica: ReplicaId,
    index: u64,
    clock_ms: u64,
) -> Result<(), String> {
    let last = clocks.insert(replica, (index, clock_ms));
    match last {
        Some((before, was)) if before < index && clock_ms < was => Err(format!(
            "the log's clock never goes back: {shard:?} {replica:?} index {index}: {clock_ms} after {was}"
        )),
        _ => Ok(()),
    }
}

/// No two shards own the same slot at any time.
fn invariant_one_owner_per_slot(owned: &BTreeMap<ShardId, SlotSet>, shard: ShardId) -> Result<(), String> {
    for (other, theirs) in owned.iter().filter(|(other, _)| **other != shard) {
        let both = owned[&shard].within(theirs);
        if !both.is_empty() {
            return Err(format!("one owner per slot: {shard:?} and {other:?} own {both}"));
        }
    }
    Ok(())
}

fn name_of(step: &Step) -> &'static str {
    match step {
        Step::Open { .. } => "open",
        Step::Release { .. } => "release",
        Step::Undo { .. } => "undo",
        Step::Begin { .. } => "begin",
        Step::Stage { .. } => "stage",
        Step::Activate { .. } => "activate",
        Step::Discard { .. } => "discard",
    }
}

/// At most one replica of a shard holds a lease, and may answer reads on its own, at any time.
pub(crate) fn invariant_leases_never_overlap(shard: ShardId, holders: &[ReplicaId]) -> Result<(), String> {
    if holders.len() <= 1 {
        return Ok(());
    }
    Err(format!("leases never overlap: {shard:?}: {holders:?} hold one each"))
}

/// Registers are linearizable: acknowledged writes are readable, reads are fresh, and refused writes never take effect.
pub(crate) fn invariant_acknowledged_writes_readable(history: &[Operation]) -> Result<(), String> {
    match register::check(history) {
        Verdict::Linearizable => Ok(()),
        Verdict::Violated { key, why } => {
            let mut text = format!("acknowledged writes readable: key {key}: {why}");
            for operation in history.iter().filter(|operation| operation.key == key) {
                text.push_str(&format!(
                    "\n    client {} {:?} {}..{} {:?}",
                    operation.client,
                    operation.action,
                    operation.start_ns,
                    operation.end_ns,
                    operation.ending
                ));
            }
            Err(text)
        }
        Verdict::Undecided { keys } => Err(format!("the linearizability of {keys:?} was not decided")),
    }
}

/// Every acknowledged increment counts once, and one with an indefinite error at most once.
pub(crate) fn invariant_no_effect_twice(
    counter: &str,
    acknowledged: &[Increment],
    unknown: u64,
    last: u64,
) -> Result<(), String> {
    counter::check(acknowledged, unknown, last).map_err(|why| format!("no effect twice: {counter}: {why}"))
}

/// A key with a deadline, and the reads of it; times are numbers of events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expiring {
    /// When its write was acknowledged.
    pub(crate) written: u64,
    /// Reads of the key: when each began, when it ended, and whether it found the key.
    pub(crate) reads: Vec<(u64, u64, bool)>,
}

/// After a linearizable read has found a key expired, no later read finds the key again.
pub(crate) fn invariant_expired_never_returns(key: &str, seen: &Expiring) -> Result<(), String> {
    let gone = seen.reads.iter().filter(|(began, _, there)| !there && *began > seen.written);
    let Some(first_gone) = gone.map(|(_, ended, _)| *ended).min() else { return Ok(()) };
    match seen.reads.iter().find(|(began, _, there)| *there && *began > first_gone) {
        Some(read) => {
            Err(format!("nothing seen as expired returns: {key}: gone at {first_gone}, there at {read:?}"))
        }
        None => Ok(()),
    }
}

/// A read of a register on a replica that may be behind its leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StaleRead {
    pub(crate) key: u64,
    pub(crate) value: Option<u64>,
    /// When it began, microseconds.
    pub(crate) began_us: u64,
    /// When it ended, as a number of events.
    pub(crate) ended: u64,
}

/// A stale read returns an earlier state: a value that was written, and that was not replaced longer ago than `bound`.
pub(crate) fn invariant_stale_reads_are_of_the_past(
    history: &[Operation],
    acknowledged_us: &BTreeMap<u64, u64>,
    reads: &[StaleRead],
    bound: Duration,
) -> Result<(), String> {
    let bound_us = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX);
    let writes = |key: u64| {
        history.iter().filter_map(move |operation| match operation.action {
            Action::Write(value) if operation.key == key => Some((value, operation)),
            _ => None,
        })
    };
    for read in reads {
        let found = read.value.map(|value| writes(read.key).find(|(written, _)| *written == value));
        let seen = match found {
            None => None,
            Some(Some((_, write))) if write.ending != Ending::Fail && write.start_ns < read.ended => {
                Some(write)
            }
            Some(_) => return Err(format!("stale reads are of the past: nothing wrote what {read:?} shows")),
        };
        let newer = writes(read.key).find(|(value, write)| {
            let old = acknowledged_us.get(value).is_some_and(|at| at + bound_us < read.began_us);
            // A write with an indefinite error may take effect at any later time.
            let behind =
                seen.is_none_or(|seen| seen.ending == Ending::Ok(None) && seen.end_ns < write.start_ns);
            old && behind
        });
        if let Some((value, _)) = newer {
            return Err(format!(
                "stale reads are of the past: {read:?} misses {value}, which is older than the bound"
            ));
        }
    }
    Ok(())
}

fn fingerprint(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(term: u64, state: u64) -> Applied {
        Applied { term, entry: 7, state, clock_ms: 1 }
    }

    #[test]
    fn each_invariant_can_fail() {
        let (shard, a, b) = (ShardId(0), ReplicaId(1), ReplicaId(2));
        let mut leaders = BTreeMap::new();
        assert!(invariant_one_leader_per_term(&mut leaders, shard, 3, a).is_ok());
        assert!(invariant_one_leader_per_term(&mut leaders, shard, 3, a).is_ok());
        assert!(invariant_one_leader_per_term(&mut leaders, shard, 3, b).is_err());

        let known = BTreeMap::from([(5, applied(1, 10))]);
        assert!(invariant_committed_prefix_never_changes(&known, shard, b, 5, applied(1, 10)).is_ok());
        assert!(invariant_committed_prefix_never_changes(&known, shard, b, 5, applied(2, 10)).is_err());
        assert!(invariant_equal_state_at_equal_index(&known, shard, b, 5, applied(1, 10)).is_ok());
        assert!(invariant_equal_state_at_equal_index(&known, shard, b, 5, applied(1, 11)).is_err());

        let mut clocks = BTreeMap::new();
        assert!(invariant_log_clock_never_goes_back(&mut clocks, shard, a, 1, 100).is_ok());
        assert!(invariant_log_clock_never_goes_back(&mut clocks, shard, a, 2, 99).is_err());
        // A restarted replica starts again from an earlier index.
        assert!(invariant_log_clock_never_goes_back(&mut clocks, shard, a, 0, 5).is_ok());

        assert!(invariant_leases_never_overlap(shard, &[a]).is_ok());
        assert!(invariant_leases_never_overlap(shard, &[a, b]).is_err());

        let seen = Expiring { written: 1, reads: vec![(2, 3, true), (4, 5, false)] };
        assert!(invariant_expired_never_returns("k", &seen).is_ok());
        let back = Expiring { written: 1, reads: vec![(4, 5, false), (6, 7, true)] };
        assert!(invariant_expired_never_returns("k", &back).is_err());

        let write = |value, start_ns, ending| Operation {
            client: 1,
            key: 7,
            action: Action::Write(value),
            start_ns,
            end_ns: start_ns + 1,
            ending,
        };
        let history =
            [write(1, 1, Ending::Ok(None)), write(2, 3, Ending::Ok(None)), write(3, 5, Ending::Fail)];
        let acknowledged_us = BTreeMap::from([(1, 1_000), (2, 2_000)]);
        let stale = |value, began_us| {
            let read = StaleRead { key: 7, value, began_us, ended: 9 };
            invariant_stale_reads_are_of_the_past(
                &history,
                &acknowledged_us,
                &[read],
                Duration::from_millis(5),
            )
        };
        assert!(stale(Some(2), 9_000).is_ok() && stale(Some(1), 6_500).is_ok() && stale(None, 5_500).is_ok());
        assert!(stale(Some(3), 5_000).is_err(), "it was refused");
        assert!(stale(Some(4), 5_000).is_err(), "it was never written");
        assert!(stale(Some(1), 7_500).is_err(), "it was replaced long ago");
        assert!(stale(None, 6_500).is_err(), "it was written long ago");

        let twice =
            [Increment { start_ns: 1, end_ns: 2, value: 1 }, Increment { start_ns: 3, end_ns: 4, value: 3 }];
        assert!(invariant_no_effect_twice("c", &twice, 0, 3).is_err());
    }
}
