//! Chooses among the copies of one shard, and says what the chosen one may lack.
//!
//! Normally the copy that reaches farthest has every committed entry of the others. That fails when a voter forgot what it had acknowledged,
//! for example because its machine went back to an image: then the shard can have two histories, each with acknowledged writes. The one
//! with more committed entries is chosen, and the shard is not complete.

use super::{Cut, DIVERGED, OldDirectory, RecoveredShard};
use crate::local::set_aside::ASIDE;
use crate::memory::defrag::ReplayDefragmenter;
use crate::shard::state::Frozen;
use kvorum_cluster::{
    Configure, FEATURE_LEVEL, Loading, ReplicaId, ServerId, Shard, ShardMachine, Topology, Unobserved,
};
use kvorum_keyspace::Purpose;
use kvorum_raft::wal::GroupId;
use kvorum_raft::{ApplyError, Committed, Fatal, GroupCopy, Image, Machine, Reached, Replayed};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;

/// A copy of the shard.
struct Candidate<'a> {
    dir: &'a OldDirectory,
    copy: GroupCopy,
    /// Its replica, if the directory says so.
    replica: Option<ReplicaId>,
    /// Why it may lack what its server had acknowledged.
    doubt: Option<String>,
}

/// The state of a copy.
struct Loaded {
    /// Its place among the candidates.
    at: usize,
    replayed: Replayed,
    machine: ShardMachine,
    /// Database and name of each key whose value could not be read.
    left_out: Vec<(u16, Vec<u8>)>,
    /// It ends where the operator wants it to.
    is_cut: bool,
}

/// Why the state of a copy cannot be loaded.
#[derive(Debug, thiserror::Error)]
enum UnusableCopy {
    #[error(transparent)]
    Replay(#[from] ApplyError),
    #[error("no readable data")]
    Empty,
    #[error("it belongs to another cluster")]
    WrongCluster,
}

/// Describes what is left of a shard, and returns the state of its best copy.
pub(super) fn choose(
    old: &[OldDirectory],
    topology: &Topology,
    shard: &Shard,
    cuts: &[Cut],
) -> (RecoveredShard, ShardMachine) {
    let cuts: Vec<Cut> = cuts.iter().copied().filter(|cut| cut.shard == shard.id).collect();
    let mut copies: Vec<Candidate<'_>> =
        old.iter().filter_map(|dir| Candidate::of(dir, old, shard)).collect();
    copies.sort_by_key(|candidate| Reverse(candidate.copy.reached));
    let load = |copies: &mut [Candidate<'_>], with: Option<Reached>| {
        best(copies, with, |copy| replay(copy, topology, shard, &cuts))
    };
    let mut chosen = load(&mut copies, None);
    if let Some(longer) = chosen.as_ref().and_then(|chosen| longer_history(&copies, chosen)) {
        // Dropped first, because two states may not fit into memory.
        drop(chosen);
        chosen = load(&mut copies, Some(longer)).or_else(|| load(&mut copies, None));
    }

    let mut losses = Vec::new();
    if let Some(chosen) = &chosen {
        for (db, key) in &chosen.left_out {
            losses.push(format!(
                "the value of the key \"{}\" in database {db} cannot be read, and is left out",
                key.escape_ascii()
            ));
        }
        for cut in cuts.iter().filter(|cut| cut.index <= copies[chosen.at].copy.reached.index) {
            let later = if cut.is_end { " and all later ones are" } else { " is" };
            losses.push(format!("entry {}{later} left out", cut.index));
        }
        for (rival, Reached { term, index }) in rivals(&copies, chosen) {
            losses.push(format!(
                "{}: has committed entries up to {term}.{index} that the chosen copy lacks. Keep it. To \
                 recover from it instead, omit the other copies",
                rival.dir.path.display()
            ));
        }
    }
    let sound = copies.iter().filter(|candidate| candidate.doubt.is_none());
    let sound: BTreeSet<u64> = sound.filter_map(|candidate| Some(candidate.replica?.0)).collect();
    let is_majority = |voters: &BTreeSet<u64>| voters.intersection(&sound).count() > voters.len() / 2;
    let has_majority = |chosen: &Loaded| {
        !chosen.replayed.voters.is_empty() && chosen.replayed.voters.iter().all(is_majority)
    };
    let doubts = copies.iter().filter_map(|candidate| {
        Some(format!("{}: {}", candidate.dir.path.display(), candidate.doubt.as_ref()?))
    });
    let here: BTreeSet<ServerId> = copies.iter().filter_map(|candidate| candidate.dir.server).collect();
    let had: BTreeSet<ServerId> = shard.replicas.iter().map(|replica| replica.server).collect();
    let is_complete = losses.is_empty() && chosen.as_ref().is_some_and(has_majority);
    let from = chosen.as_ref().map(|chosen| copies[chosen.at].dir.path.clone());
    let reached = chosen.as_ref().map(|chosen| chosen.replayed.reached);
    let machine = chosen.map(|chosen| chosen.machine).unwrap_or_default();
    let keyspace = machine.keyspace();
    let found = RecoveredShard {
        id: shard.id,
        slots: shard.slots.to_string(),
        databases: None,
        from,
        reached,
        clock_ms: machine.wall_ms(),
        keys: (0..keyspace.databases()).map(|db| keyspace.len(db) as u64).sum(),
        memory_bytes: keyspace.used_memory_at(FEATURE_LEVEL),
        absent: had.difference(&here).copied().collect(),
        is_complete,
        loses_writes: !losses.is_empty(),
        remarks: losses.into_iter().chain(doubts).collect(),
    };
    (found, machine)
}

impl<'a> Candidate<'a> {
    fn of(dir: &'a OldDirectory, all: &[OldDirectory], shard: &Shard) -> Option<Candidate<'a>> {
        let copy = dir.groups.group(GroupId(shard.group))?;
        let tenant = dir.notes.as_ref().and_then(|notes| notes.tenant(shard.group));
        let knows_more = |other: &&OldDirectory| match (dir.server, &dir.notes, &other.notes) {
            (Some(server), Some(own), Some(theirs)) => theirs.knows_later_start(server.0, own),
            _ => false,
        };
        let doubt = if dir.path.ends_with(DIVERGED) {
            Some("its server kept this copy when the shard's history diverged".to_owned())
        } else if dir.path.ends_with(ASIDE) {
            Some("its server set it aside because acknowledged data is missing".to_owned())
        } else if let Some(other) = all.iter().find(knows_more) {
            Some(format!("an old copy: {} records a later start of its server", other.path.display()))
        } else {
            let unknown = || Some("running.json does not identify the log's replica".to_owned());
            copy.damage.clone().or_else(|| tenant.as_ref().map_or_else(unknown, |(_, doubt)| doubt.clone()))
        };
        Some(Candidate { dir, copy, replica: tenant.map(|(replica, _)| replica), doubt })
    }
}

/// Loads the copy that reaches farthest, among those that have the entry `with`. Of equal ones, it prefers one whose values can all be read.
/// Notes on each copy that it tries what was wrong with it.
fn best(
    copies: &mut [Candidate<'_>],
    with: Option<Reached>,
    replay: impl Fn(&GroupCopy) -> Result<Loaded, UnusableCopy>,
) -> Option<Loaded> {
    let worth = |loaded: &Loaded| (loaded.replayed.reached, loaded.left_out.is_empty());
    let mut best: Option<Loaded> = None;
    for (at, Candidate { copy, doubt, .. }) in copies.iter_mut().enumerate() {
        let is_other = with.is_some_and(|with| copy.has(with) != Some(true));
        if is_other || best.as_ref().is_some_and(|best| best.is_cut || worth(best) >= (copy.reached, true)) {
            continue;
        }
        match replay(copy) {
            Ok(loaded) => {
                if loaded.replayed.reached < copy.reached && !loaded.is_cut {
                    doubt.get_or_insert_with(|| "part of the log is unreadable".to_owned());
                }
                if best.as_ref().is_none_or(|best| worth(best) < worth(&loaded)) {
                    best = Some(Loaded { at, ..loaded });
                }
            }
            Err(reason) => *doubt = Some(format!("not usable: {reason}")),
        }
    }
    best
}

/// The copies with a committed entry that the chosen one lacks, each with its last committed entry.
fn rivals<'c, 'a>(
    copies: &'c [Candidate<'a>],
    chosen: &Loaded,
) -> impl Iterator<Item = (&'c Candidate<'a>, Reached)> {
    let committed = copies.iter().filter_map(|candidate| Some((candidate, candidate.copy.committed?)));
    committed.filter(|(candidate, last)| {
        let by_history = || chosen.machine.term_at(last.index).map(|term| term == last.term);
        let has_it = copies[chosen.at].copy.has(*last).or_else(by_history);
        !has_it.unwrap_or(!candidate.dir.path.ends_with(DIVERGED))
    })
}

/// The last committed entry of another history, if that has more of them than the chosen one.
fn longer_history(copies: &[Candidate<'_>], chosen: &Loaded) -> Option<Reached> {
    let theirs = rivals(copies, chosen).map(|(_, last)| last).max_by_key(|last| last.index)?;
    let own = copies.iter().filter_map(|candidate| candidate.copy.committed);
    let own = own.filter(|last| rivals(copies, chosen).all(|(_, other)| other != *last));
    (own.map(|last| last.index).max() < Some(theirs.index)).then_some(theirs)
}

/// Reads the state of a copy. Fails if the copy is of another shard or cluster.
fn replay(
    copy: &GroupCopy,
    topology: &Topology,
    shard: &Shard,
    cuts: &[Cut],
) -> Result<Loaded, UnusableCopy> {
    let end = cuts.iter().filter(|cut| cut.is_end).map(|cut| cut.index).min().unwrap_or(u64::MAX);
    let skipped = cuts.iter().map(|cut| cut.index).collect();
    let old = OldShard { skipped, ..OldShard::default() };
    let replayed = copy.replay_before(&old, end)?.ok_or(UnusableCopy::Empty)?;
    let machine = old.machine.into_inner();
    let is_other = |is: &Configure| is.shard != shard.id || is.hash_seed != topology.hash_seed;
    if machine.configured().is_some_and(is_other) {
        return Err(UnusableCopy::WrongCluster);
    }
    let is_cut = replayed.reached.index + 1 == end;
    Ok(Loaded { at: 0, replayed, machine, left_out: old.left_out.into_inner(), is_cut })
}

/// The state machine into which a copy is replayed.
#[derive(Default)]
struct OldShard {
    machine: Mutex<ShardMachine>,
    defragmenter: Mutex<ReplayDefragmenter>,
    /// Indexes of the entries that are not applied.
    skipped: BTreeSet<u64>,
    left_out: Mutex<Vec<(u16, Vec<u8>)>>,
}

impl Machine for OldShard {
    fn apply(&self, Committed { index, term, data, .. }: Committed<'_>) -> Result<(), Fatal> {
        let mut machine = self.machine.lock();
        self.defragmenter.lock().before_entry(&mut machine, data);
        let applied = match self.skipped.contains(&index) {
            true => machine.advance(index, term),
            false => machine.apply(index, term, data, &mut Unobserved),
        };
        applied.map_err(|error| Fatal(error.to_string()))
    }

    fn blank(&self, index: u64, term: u64) {
        self.machine.lock().advance(index, term).expect("a copy is read in order");
    }

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(Frozen(self.machine.lock().snapshot()))
    }

    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        let left_out = &mut *self.left_out.lock();
        let restored = Loading::begin(content).and_then(|loading| loading.finish(Purpose::Salvage(left_out)));
        let restored = restored.map_err(|error| Fatal(error.to_string()))?;
        if let Some(index) = self.skipped.first().filter(|index| restored.applied() >= Some(**index)) {
            return Err(Fatal(format!("its snapshot already contains entry {index}")));
        }
        *self.machine.lock() = restored;
        Ok(())
    }
}
