//! Keeps some shards in memory, and replays them from mark to mark.
//!
//! Contract: no entry beyond the requested mark is applied, and none at all unless the store lists all that the mark
//! needs. A shard that cannot continue from its state, after a gap or because its segments have expired, is loaded from
//! the newest complete base again.

use super::error::ArchiveError;
use super::history::History;
use super::reader::SegmentReader;
use super::record::{Base, Mark};
use super::replay::load_base;
use super::shard::{ShardReplay, memory_bytes};
use crate::manifest::{MANIFEST, ShardFile};
use crate::store::Store;
use anyhow::Result;
use kvorum_cluster::{Shard, ShardId, ShardMachine, VersionOf};
use kvorum_keyspace::{Purpose, Tally};
use kvorum_node::{MarkId, ReplayDefragmenter};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::info;

/// A step of up to this size is downloaded before it is applied, so that a store that fails leaves the last mark intact.
const PREFETCH_BYTES: u64 = 16 << 20;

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

/// A mark with its name.
#[derive(Clone)]
pub(crate) struct NamedMark {
    pub(crate) id: MarkId,
    pub(crate) mark: Arc<Mark>,
}

/// What to do with a loaded shard whose next segment is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnHole {
    Wait,
    TryLaterBase,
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
    /// The mark that it has reached last.
    pub(crate) last: Option<NamedMark>,
    /// Whether no shard has left that mark.
    pub(crate) is_intact: bool,
}

/// How one shard gets to a mark.
struct Route<'a> {
    shard: &'a Shard,
    /// `None` if it continues from its state.
    base: Option<Base>,
    segments: SegmentReader<'a>,
    first_index: u64,
    last_index: u64,
    segment_bytes: u64,
}

impl Follower {
    pub(crate) fn new(limit_bytes: u64) -> Follower {
        Follower {
            limit_bytes,
            source: Default::default(),
            machines: BTreeMap::new(),
            defragmenter: ReplayDefragmenter::default(),
            last: None,
            is_intact: false,
        }
    }

    /// Brings the `wanted` shards to a mark and verifies them, and drops the others.
    pub(crate) fn reach(
        &mut self,
        store: &Store,
        target: &NamedMark,
        wanted: &BTreeSet<ShardId>,
        on_hole: OnHole,
    ) -> Result<(), ArchiveError> {
        let NamedMark { id, mark } = target;
        let history = History::new(store, &id.cluster_id, id.history_ms);
        let source = (id.cluster_id.clone(), id.history_ms);
        let mut routes = Vec::new();
        for (shard, position) in mark.positions().filter(|(shard, _)| wanted.contains(&shard.id)) {
            let loaded = self.machines.get(&shard.group).filter(|_| source == self.source);
            let next_index = loaded.map(|machine| machine.applied().map_or(0, |applied| applied + 1));
            let mut route = Route::new(&history, shard, position.index);
            match next_index.filter(|next| *next <= position.index + 1).map(|next| route.start_at(next)) {
                Some(Err(ArchiveError::Missing(_))) if on_hole == OnHole::TryLaterBase => {
                    route.start_at_base(&history, id.at_ms)?
                }
                Some(outcome) => outcome?,
                None => route.start_at_base(&history, id.at_ms)?,
            }
            routes.push(route);
        }
        if routes.iter().map(|route| route.segment_bytes).sum::<u64>() <= PREFETCH_BYTES {
            for route in &mut routes {
                route.segments.prefetch(route.first_index, route.last_index)?;
            }
        }

        self.is_intact = false;
        self.source = source;
        self.machines
            .retain(|group, _| routes.iter().any(|it| it.shard.group == *group && it.base.is_none()));
        for route in &routes {
            if let Some(base) = &route.base {
                self.load(store, base, route.shard, mark.topology.level)?;
            }
        }
        // The sources of migrations go first. Otherwise their keys would be in memory twice.
        routes.sort_by_cached_key(|it| it.shard.slots.without(&self.machines[&it.shard.group].slots()).len());
        for route in routes {
            self.replay(&history, mark, route)?;
        }
        self.last = Some(target.clone());
        self.is_intact = true;
        Ok(())
    }

    fn load(&mut self, store: &Store, base: &Base, shard: &Shard, level: u16) -> Result<(), ArchiveError> {
        info!(shard = shard.id.0, base = base.folder, "the standby is loading a shard");
        let room_bytes = self.room_bytes();
        let mut bytes = 0;
        let mut fits = |_, _, key: Tally| {
            bytes += key.bytes_at(level);
            bytes <= room_bytes
        };
        let loaded = load_base(store, base, shard, Purpose::Select(&mut fits));
        if bytes > room_bytes {
            return Err(ArchiveError::OverBudget { shard: shard.id.0 });
        }
        self.machines.insert(shard.group, loaded.map_err(ArchiveError::Backup)?);
        Ok(())
    }

    fn replay<'a>(
        &mut self,
        history: &'a History<'a>,
        mark: &Mark,
        route: Route<'a>,
    ) -> Result<(), ArchiveError> {
        let machine = self.machines.remove(&route.shard.group).expect("it was loaded");
        let mut replay = ShardReplay::new(history, route.shard, machine);
        replay.segments = route.segments;
        replay.room_bytes = self.room_bytes();
        replay.defragmenter = std::mem::take(&mut self.defragmenter);
        let outcome = replay.reach(mark);
        self.defragmenter = replay.defragmenter;
        if matches!(outcome, Ok(()) | Err(ArchiveError::Store(_) | ArchiveError::Missing(_))) {
            drop(replay.machine.take_garbage());
            self.machines.insert(route.shard.group, replay.machine);
        }
        outcome
    }

    /// The accounted size of all its shards.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.machines.values().map(memory_bytes).sum()
    }

    /// The shards that it has at its last mark.
    pub(crate) fn shards(&self) -> Vec<u16> {
        let all = self.last.iter().flat_map(|last| &last.mark.topology.shards);
        all.filter(|shard| self.machines.contains_key(&shard.group)).map(|shard| shard.id.0).collect()
    }

    fn room_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.memory_bytes())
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

impl<'a> Route<'a> {
    fn new(history: &'a History<'a>, shard: &'a Shard, last_index: u64) -> Route<'a> {
        let segments = SegmentReader::new(history, shard.group);
        Route { shard, base: None, segments, first_index: 0, last_index, segment_bytes: 0 }
    }

    fn start_at(&mut self, first_index: u64) -> Result<(), ArchiveError> {
        self.first_index = first_index;
        self.segment_bytes = self.segments.check(first_index, self.last_index)?;
        Ok(())
    }

    /// Takes the newest base up to this time whose backup has arrived.
    fn start_at_base(&mut self, history: &History<'_>, at_ms: u64) -> Result<(), ArchiveError> {
        let mut missing = None;
        for base_ms in history.bases()?.into_iter().rev().filter(|base_ms| *base_ms <= at_ms) {
            let base = history.base(base_ms)?;
            let position = base.mark.position_of(self.shard.group);
            // An earlier base would need these segments too.
            self.start_at(position.map_or(0, |position| position.index + 1))?;
            let lacking =
                if position.is_some() { missing_file(history.store, &base, self.shard)? } else { None };
            if lacking.is_none() {
                self.base = Some(base);
                return Ok(());
            }
            missing = missing.or(lacking);
        }
        Err(ArchiveError::Missing(missing.unwrap_or_else(|| history.store.location(&history.name("bases")))))
    }
}

/// A file of a base's backup that the shard needs, and the store lacks.
fn missing_file(store: &Store, base: &Base, shard: &Shard) -> Result<Option<String>> {
    for file in [MANIFEST.to_owned(), ShardFile::name_of(shard.id.0)] {
        let name = format!("{}/{file}", base.folder);
        if store.len(&name)?.is_none() {
            return Ok(Some(store.location(&name)));
        }
    }
    Ok(None)
}
