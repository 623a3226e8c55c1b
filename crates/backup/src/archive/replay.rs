//! Turns a point in time into an ordinary backup.
//!
//! The data of a slot migration is in the target's log, so each shard replays alone, and only one is in memory
//! at a time. The same archive and time give the same bytes on every machine.

use super::epochs::{self, EpochStep};
use super::error::{ArchiveError, Fault, ReplayError};
use super::history::{History, folder};
use super::plan::{ReplayPlan, TOLERANCE_MS, Tail};
use super::shard::ShardReplay;
use super::target::{RecoveryTarget, Timestamp};
use super::undo;
use crate::manifest::{MANIFEST, Manifest, ShardFile};
use crate::read::Backup;
use crate::store::{NewFile, Store};
use anyhow::Context;
use kvorum_cluster::{Entry, Part, Shard, ShardMachine, SlotSet, Step, Topology};
use kvorum_keyspace::Purpose;
use std::{fmt, io};

/// The most replays in the search for the last recoverable time. Each one gets past one unusable object.
const SEARCH_ATTEMPTS: usize = 100;

/// The outcome of [`materialize`]. Its text tells the user which state was reached.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub(crate) manifest: Manifest,
    /// The target that gives the same state again.
    pub(crate) reached: RecoveryTarget,
    requested: RecoveryTarget,
    base_location: String,
    shards: Vec<ReplayedShard>,
    stops_at_migration: bool,
    /// No mark shows that all writes before a flush are archived.
    lacks_next_mark: bool,
    can_tear_transactions: bool,
}

/// The line with which a recovery begins if shards can end at different times while `cross-slot` is on.
pub const TORN_TRANSACTIONS: &str = "Warning: cross-slot is on, and this recovery can keep a transaction on some \
    shards and lose it on others. Restoring all shards from a backup, or to a time, keeps transactions whole.\n";

#[derive(Debug)]
struct ReplayedShard {
    file: ShardFile,
    entries: u64,
    clock_ms: u64,
    epoch_steps: Vec<EpochStep>,
}

/// The clocks of marks and entries may differ by this much without being wrong.
const CLOCK_SKEW_MS: u64 = 1_000;

/// Writes a cluster's state at `target` as a backup at the root of `into`.
///
/// # Errors
/// When the archive does not cover the time, or an object is unusable. An older state is never substituted.
pub(crate) fn materialize(
    store: &Store,
    cluster_id: &str,
    target: RecoveryTarget,
    into: &Store,
) -> Result<Replayed, ReplayError> {
    let histories = History::all(store, cluster_id)?;
    if histories.is_empty() {
        return Err(ReplayError::NoArchive(store.location(&folder(cluster_id))));
    }
    let explained = |fault| explain(&histories, fault);
    let mut plan = plan_for(&histories, target)?;
    let mut reached_ms = plan.reached_ms();
    let mut reached = RecoveryTarget::Time(reached_ms);
    if target == RecoveryTarget::EndOfLogs {
        plan.tail = Tail::All;
        reached = target;
    }
    let mut shards = replay(&plan, Some(into)).map_err(explained)?;
    // The entries of a shard whose clock was ahead all seem too late, so it has stopped at the mark.
    if matches!(plan.tail, Tail::Until { .. })
        && shards.iter().any(|shard| shard.clock_ms > reached_ms + CLOCK_SKEW_MS)
    {
        reached_ms = plan.mark.at_ms;
        reached = RecoveryTarget::Time(reached_ms);
    }
    let mut later_topology = None;
    let mut lacks_next_mark = false;
    if let Tail::BeforeFlush(cut) = &plan.tail {
        reached = target;
        lacks_next_mark = cut.next.is_none();
        // Shards may have been added or removed since the mark.
        if let Some(next) = cut.next.as_ref().filter(|_| !each_slot_has_one_owner(&shards)) {
            shards = replay_shards(&plan, &next.topology.shards, Some(into)).map_err(explained)?;
            later_topology = Some(next.topology.clone());
        }
    }
    if matches!(plan.tail, Tail::All | Tail::BeforeFlush(_)) {
        shards = end_consistently(&mut plan, &mut later_topology, shards, into).map_err(explained)?;
    }
    let files = shards.iter().map(|shard| shard.file.clone()).collect();
    let manifest = Manifest::of(later_topology.as_ref().unwrap_or(&plan.mark.topology), reached_ms, files);
    into.put(MANIFEST, manifest.encode().as_bytes())?;
    let base_location = store.location(&plan.base.folder);
    Ok(Replayed {
        can_tear_transactions: target == RecoveryTarget::EndOfLogs
            && shards.len() > 1
            && plan.mark.topology.has_coordinator(),
        manifest,
        reached,
        requested: target,
        base_location,
        shards,
        stops_at_migration: plan.keeps_slots,
        lacks_next_mark,
    })
}

/// The plan for a target, if the archive covers it.
fn plan_for<'a>(histories: &[History<'a>], target: RecoveryTarget) -> Result<ReplayPlan<'a>, ReplayError> {
    let explained = |fault| explain(histories, fault);
    let plan_at = |at_ms| ReplayPlan::find(histories, at_ms).map_err(explained)?.ok_or(ReplayError::TooEarly);
    match target {
        RecoveryTarget::Latest | RecoveryTarget::EndOfLogs => plan_at(u64::MAX),
        RecoveryTarget::BeforeFlush(id) => {
            undo::plan(histories, id).map_err(explained)?.ok_or(ReplayError::UnknownFlush)
        }
        RecoveryTarget::Time(wanted_ms) => {
            let plan = plan_at(wanted_ms)?;
            let reached_ms = plan.reached_ms();
            if wanted_ms.saturating_sub(reached_ms) > TOLERANCE_MS {
                return Err(ReplayError::NotCovered {
                    wanted: Timestamp(wanted_ms),
                    last: Timestamp(reached_ms),
                });
            }
            Ok(plan)
        }
    }
}

/// Replays with earlier ends until the shards agree on slot migrations and on the transactions before a flush.
///
/// One pass is not enough: an earlier end can tear a migration, and the end before a migration can tear a transaction.
fn end_consistently(
    plan: &mut ReplayPlan<'_>,
    later_topology: &mut Option<Topology>,
    mut shards: Vec<ReplayedShard>,
    into: &Store,
) -> Result<Vec<ReplayedShard>, Fault> {
    loop {
        if !plan.keeps_slots && !each_slot_has_one_owner(&shards) {
            plan.keeps_slots = true;
            *later_topology = None;
        } else {
            let stops = epochs::stops(shards.iter().flat_map(|shard| &shard.epoch_steps));
            if stops.is_empty() {
                return Ok(shards);
            }
            plan.stops.extend(stops);
        }
        let topology = later_topology.as_ref().unwrap_or(&plan.mark.topology);
        shards = replay_shards(plan, &topology.shards, Some(into))?;
    }
}

/// Adds the last recoverable time to a fault.
fn explain(histories: &[History<'_>], fault: Fault) -> ReplayError {
    match fault.error {
        ArchiveError::Store(error) => ReplayError::Store(error),
        error => match fault.unaffected_ms.and_then(|at_ms| last_recoverable(histories, at_ms)) {
            Some(last_ms) => ReplayError::Damaged { error, last: Timestamp(last_ms) },
            None => ReplayError::Unrecoverable(error),
        },
    }
}

/// The last time up to `at_ms` to which a replay succeeds. It is tried, because other objects may be unusable too.
fn last_recoverable(histories: &[History<'_>], mut at_ms: u64) -> Option<u64> {
    for _ in 0..SEARCH_ATTEMPTS {
        let plan = ReplayPlan::find(histories, at_ms).transpose()?;
        match plan.and_then(|plan| replay(&plan, None).map(|_| plan.reached_ms())) {
            Ok(reached_ms) => return Some(reached_ms),
            Err(Fault { error: ArchiveError::Store(_), .. }) => return None,
            Err(fault) => at_ms = fault.unaffected_ms?.min(at_ms.checked_sub(1)?),
        }
    }
    None
}

/// Replays all shards, and writes their files if there is a destination.
fn replay(plan: &ReplayPlan<'_>, into: Option<&Store>) -> Result<Vec<ReplayedShard>, Fault> {
    replay_shards(plan, &plan.mark.topology.shards, into)
}

fn replay_shards(
    plan: &ReplayPlan<'_>,
    wanted: &[Shard],
    into: Option<&Store>,
) -> Result<Vec<ReplayedShard>, Fault> {
    let mut shards = Vec::new();
    for shard in wanted {
        let machine = load_base(plan.history.store, &plan.base, shard, Purpose::Load)
            .map_err(|error| ArchiveError::Backup(error).since(plan.base.mark.at_ms))?;
        let mut replay = ShardReplay::new(&plan.history, shard, machine);
        let outcome = replay_shard(plan, shard, &mut replay, into);
        shards.push(outcome.map_err(|error| plan.fault_at(shard.group, replay.next_index(), error))?);
    }
    Ok(shards)
}

/// The shard in the base backup. One that was added later starts empty.
pub(super) fn load_base(
    store: &Store,
    base: &super::Base,
    shard: &Shard,
    purpose: Purpose<'_>,
) -> anyhow::Result<ShardMachine> {
    if base.mark.position_of(shard.group).is_none() {
        return Ok(ShardMachine::new());
    }
    let manifest = store.location(&format!("{}/{MANIFEST}", base.folder));
    let backup = Backup::open(store, format!("{}/", base.folder))?;
    let backup = backup.with_context(|| format!("{manifest} is missing"))?;
    let file = backup.manifest.shards.iter().find(|file| file.shard == shard.id.0);
    backup.load_for(file.with_context(|| format!("{manifest} lacks shard {}", shard.id))?, purpose)
}

fn replay_shard(
    plan: &ReplayPlan<'_>,
    shard: &Shard,
    replay: &mut ShardReplay<'_>,
    into: Option<&Store>,
) -> Result<ReplayedShard, ArchiveError> {
    let first_index = replay.next_index();
    if plan.mark.position_of(shard.group).is_some() {
        replay.reach(&plan.mark)?;
    }
    let is_excluded = |entry: Entry<'_>| plan.keeps_slots && changes_slots(entry);
    match &plan.tail {
        Tail::None => {}
        Tail::Until { at_ms, next } => {
            let end = next.position_of(shard.group).map_or(0, |position| position.index);
            let offset = replay.machine.keyspace().clock_offset();
            replay.apply_through(end, &|entry| offset.to_wall(entry.header.clock_ms) > *at_ms)?;
        }
        Tail::All => replay.apply_through(replay.last_archived()?, &is_excluded)?,
        Tail::BeforeFlush(cut) => {
            replay.stop = plan.stops.get(&shard.id).copied();
            replay.epoch_steps = Some(Vec::new());
            cut.approach(shard.group, replay, &is_excluded)?;
        }
    }
    let mut file = empty_file(shard, &replay.machine);
    if let Some(into) = into {
        write(&replay.machine, &mut file, into)
            .with_context(|| format!("writing {}", into.location(&file.name())))?;
    }
    let replayed = ReplayedShard {
        file,
        entries: replay.next_index() - first_index,
        clock_ms: replay.machine.wall_ms(),
        epoch_steps: replay.epoch_steps.take().unwrap_or_default(),
    };
    if let Tail::Until { next, .. } = &plan.tail {
        replay.reach(next)?;
    }
    Ok(replayed)
}

fn changes_slots(entry: Entry<'_>) -> bool {
    entry.parts().any(|part| match part {
        Ok(Part::Move { step, .. }) => matches!(*step, Step::Release { .. } | Step::Activate { .. }),
        _ => false,
    })
}

fn each_slot_has_one_owner(shards: &[ReplayedShard]) -> bool {
    let owned = shards.iter().fold(SlotSet::EMPTY, |owned, shard| owned.with(&shard.file.slots));
    let claims: usize = shards.iter().map(|shard| shard.file.slots.len()).sum();
    owned == SlotSet::all() && claims == owned.len()
}

/// The manifest's record of a shard, before its bytes are added.
pub(super) fn empty_file(shard: &Shard, machine: &ShardMachine) -> ShardFile {
    let keyspace = machine.keyspace();
    ShardFile {
        shard: shard.id.0,
        slots: machine.configured().map(|is| is.slots.clone()).unwrap_or_default(),
        index: machine.applied().unwrap_or(0),
        keys: (0..keyspace.databases()).map(|db| keyspace.len(db) as u64).sum(),
        bytes: 0,
        blocks: Vec::new(),
    }
}

/// Writes the data without sessions, locks, blocked commands, staged keys and incomplete writes.
fn write(machine: &ShardMachine, file: &mut ShardFile, into: &Store) -> anyhow::Result<()> {
    let mut writer = ShardWriter { out: into.create(&file.name())?, file };
    machine.frozen().snapshot().write(&mut writer)?;
    writer.out.finish()
}

/// Writes a shard's file and records its checksums.
struct ShardWriter<'a> {
    out: Box<dyn NewFile + 'a>,
    file: &'a mut ShardFile,
}

impl io::Write for ShardWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).map_err(io::Error::other)?;
        self.file.add(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Display for Replayed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.can_tear_transactions {
            f.write_str(TORN_TRANSACTIONS)?;
        }
        let entries: u64 = self.shards.iter().map(|shard| shard.entries).sum();
        writeln!(f, "Replayed {entries} log entries on backup {}.", self.base_location)?;
        let reached = Timestamp(self.manifest.at_ms);
        match self.requested {
            RecoveryTarget::Time(at_ms) if at_ms > reached.0 => {
                let seconds = (at_ms - reached.0) as f64 / 1000.0;
                writeln!(f, "Reached {reached}, {seconds:.3} s before the requested time.")
            }
            RecoveryTarget::Time(_) => writeln!(f, "Reached {reached}, the requested time."),
            RecoveryTarget::Latest => {
                writeln!(f, "Reached {reached}, the end of the archive. Later writes are missing.")
            }
            RecoveryTarget::BeforeFlush(_) => {
                writeln!(f, "Reached {reached}, just before the flush.")?;
                if self.lacks_next_mark {
                    writeln!(
                        f,
                        "Warning: the archive ends at the flush, so other shards may lack their last writes."
                    )?;
                }
                if self.stops_at_migration {
                    writeln!(
                        f,
                        "Warning: slots changed their shard during the flush, so the writes after that change are missing."
                    )?;
                }
                Ok(())
            }
            RecoveryTarget::EndOfLogs => {
                writeln!(
                    f,
                    "Reached {reached} on all shards. Later writes may be inconsistent across shards:"
                )?;
                for shard in &self.shards {
                    writeln!(
                        f,
                        "  shard {} ends at {}",
                        shard.file.shard,
                        Timestamp(shard.clock_ms.max(reached.0))
                    )?;
                }
                if self.stops_at_migration {
                    writeln!(
                        f,
                        "A slot migration is only partly archived, so shards end before their slots changed."
                    )?;
                }
                Ok(())
            }
        }
    }
}
