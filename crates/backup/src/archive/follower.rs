//! Keeps some shards in memory, and replays them from mark to mark.
//!
//! Contract: no entry beyond the requested mark is applied. A shard that cannot continue from its state, after a gap
//! or because its segments have expired, is loaded from the newest base again.

use super::error::ArchiveError;
use super::history::History;
use super::plan::ReplayPlan;
use super::record::Mark;
use super::replay::load_base;
use super::shard::{ShardReplay, memory_bytes};
use crate::store::Store;
use anyhow::{Context, Result};
use kvorum_cluster::{Shard, ShardId, ShardMachine, VersionOf};
use kvorum_keyspace::{Purpose, Tally};
use kvorum_node::{MarkId, ReplayDefragmenter};
use std::collections::{BTreeMap, BTreeSet};
use tracing::info;

/// Reads a mark, which may be that of a base. `level` is the highest one that this server knows.
pub(crate) fn read_mark(store: &Store, id: &MarkId, level: u16) -> Result<Mark, ArchiveError> {
    let history = History::new(store, &id.cluster_id, id.history_ms);
    let mark = match history.mark(id.at_ms) {
        Err(missing @ ArchiveError::Missing(_)) => history.base(id.at_ms).map_err(|_| missing)?.mark,
        outcome => outcome?,
    };
    if mark.topology.level > level {
        return Err(ArchiveError::NewerPrimary(format!("needs {} or later", VersionOf(mark.topology.level))));
    }
    Ok(mark)
}

/// The shards of one server.
pub(crate) struct Follower {
    /// The most that all of them may take.
    limit_bytes: u64,
    /// The cluster and the history that they stem from.
    source: (String, u64),
    /// By Raft group.
    machines: BTreeMap<u64, ShardMachine>,
    defragmenter: ReplayDefragmenter,
}

impl Follower {
    pub(crate) fn new(limit_bytes: u64) -> Follower {
        Follower {
            limit_bytes,
            source: Default::default(),
            machines: BTreeMap::new(),
            defragmenter: ReplayDefragmenter::default(),
        }
    }

    /// Brings the `wanted` shards to a mark and verifies them, and drops the others.
    pub(crate) fn reach(
        &mut self,
        store: &Store,
        (id, mark): (&MarkId, &Mark),
        wanted: &BTreeSet<ShardId>,
    ) -> Result<(), ArchiveError> {
        let history = History::new(store, &id.cluster_id, id.history_ms);
        let mut shards =
            Vec::from_iter(mark.topology.shards.iter().filter(|shard| wanted.contains(&shard.id)));
        let source = (id.cluster_id.clone(), id.history_ms);
        let has_same_source = std::mem::replace(&mut self.source, source) == self.source;
        self.machines.retain(|group, machine| {
            let is_before = mark.position_of(*group).is_some_and(|at| machine.applied() <= Some(at.index));
            has_same_source && is_before && shards.iter().any(|shard| shard.group == *group)
        });
        let missing = Vec::from_iter(shards.iter().filter(|shard| !self.machines.contains_key(&shard.group)));
        if !missing.is_empty() {
            let plan =
                ReplayPlan::find(std::slice::from_ref(&history), id.at_ms).map_err(|fault| fault.error)?;
            let plan = plan.context("the log archive has no base before this mark")?;
            missing.into_iter().try_for_each(|shard| self.load(&plan, shard))?;
        }
        // The sources of migrations go first. Otherwise their keys would be in memory twice.
        shards.sort_by_cached_key(|shard| shard.slots.without(&self.machines[&shard.group].slots()).len());
        shards.into_iter().try_for_each(|shard| self.replay(&history, mark, shard))
    }

    fn load(&mut self, plan: &ReplayPlan<'_>, shard: &Shard) -> Result<(), ArchiveError> {
        info!(shard = shard.id.0, base = plan.base.folder, "the standby is loading a shard");
        let room_bytes = self.room_bytes();
        let mut bytes = 0;
        let mut fits = |_, _, key: Tally| {
            bytes += key.bytes_at(plan.mark.topology.level);
            bytes <= room_bytes
        };
        let loaded = load_base(plan, shard, Purpose::Select(&mut fits));
        if bytes > room_bytes {
            return Err(ArchiveError::OverBudget { shard: shard.id.0 });
        }
        self.machines.insert(shard.group, loaded.map_err(ArchiveError::Backup)?);
        Ok(())
    }

    fn replay(&mut self, history: &History<'_>, mark: &Mark, shard: &Shard) -> Result<(), ArchiveError> {
        let machine = self.machines.remove(&shard.group).expect("it was loaded");
        let mut replay = ShardReplay::new(history, shard, machine);
        replay.room_bytes = self.room_bytes();
        replay.defragmenter = std::mem::take(&mut self.defragmenter);
        let outcome = replay.reach(mark);
        self.defragmenter = replay.defragmenter;
        if matches!(outcome, Ok(()) | Err(ArchiveError::Store(_))) {
            drop(replay.machine.take_garbage());
            self.machines.insert(shard.group, replay.machine);
        }
        outcome
    }

    fn room_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.machines.values().map(memory_bytes).sum())
    }

    /// The keys of all its shards.
    pub(crate) fn keys(&self) -> u64 {
        let keyspaces = self.machines.values().map(ShardMachine::keyspace);
        keyspaces.flat_map(|keyspace| (0..keyspace.databases()).map(|db| keyspace.len(db) as u64)).sum()
    }

    /// The data of a shard, without its sessions, locks, blocked commands, staged keys and incomplete writes. The copy
    /// shares the keys, so dropping it frees none of them.
    pub(crate) fn data(&self, shard: &Shard) -> Option<ShardMachine> {
        self.machines.get(&shard.group).map(ShardMachine::frozen)
    }
}
