//! Plans moves of slots: evens out the weights of the shards, and moves as little as it can.
//!
//! Contract: a pure function of the topology and the weights. No slot moves twice. Light slots move in ranges, so that the map of slots stays short.
//! A pinned database is part of the weight of its home slot.

use crate::{ShardId, SlotSet, Topology, Transfer};
use kvorum_keyspace::{SLOTS, Slot, pinned_databases};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Keys may come to any slot, so each counts this part of the mean weight in addition to its own.
const BASE_PART: u64 = 16;
/// A slot with more than this part of a shard's share is placed alone.
const HEAVY_PART: u64 = 16;
/// Shards that differ from their share by less than this part of it are even.
const EVEN_PART: u64 = 50;
/// A shard that is emptied begins no new range when it has only this part of a share left.
const REST_PART: u64 = 2 * EVEN_PART;
/// When shards are added, slot counts may differ from [`even_counts`] by this part of them. Later keys follow the
/// slots, so thousands of empty slots must not make up for a few large keys.
const SKEW_PART: usize = 4;

/// The purpose of a plan.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// All shards are even.
    Even,
    /// These shards get their shares, and no other shard gets a slot.
    Fill(&'a [ShardId]),
    /// This shard has no slots, and no other shard gives one.
    Empty(ShardId),
}

/// A plan in the making.
struct Planner<'a> {
    weight: &'a dyn Fn(Slot) -> u64,
    /// The weight of each shard after the moves so far.
    loads: BTreeMap<ShardId, u64>,
    /// The number of its slots.
    counts: BTreeMap<ShardId, usize>,
    /// Its heavy slots.
    heavy: BTreeMap<ShardId, Vec<Slot>>,
    /// The number of slots that it should have; empty if only weights count.
    even: BTreeMap<ShardId, usize>,
    receivers: BTreeSet<ShardId>,
    /// The weight that a shard should have.
    share: u64,
    moves: BTreeMap<(ShardId, ShardId), SlotSet>,
}

/// The moves that reach a goal. `weights` has a number for each slot.
pub fn plan(topology: &Topology, weights: &[u64], goal: Goal<'_>) -> Vec<Transfer> {
    let base = weights.iter().sum::<u64>() / u64::from(SLOTS) / BASE_PART + 1;
    let weight = |slot: Slot| weights[slot.index()] + base;
    let loads = topology.shards.iter().map(|shard| (shard.id, shard.slots.iter().map(weight).sum()));
    let emptied = if let Goal::Empty(id) = goal { Some(id) } else { None };
    let staying = topology.shards.iter().filter(|shard| !shard.leaving && Some(shard.id) != emptied);
    let staying: BTreeSet<ShardId> = staying.map(|shard| shard.id).collect();
    let share = share((0..SLOTS).filter_map(Slot::new).map(weight).collect(), staying.len());
    let counts = topology.shards.iter().map(|shard| (shard.id, shard.slots.len())).collect();
    let receivers = if let Goal::Fill(ids) = goal { ids.iter().copied().collect() } else { staying.clone() };
    let mut planner = Planner {
        weight: &weight,
        loads: loads.collect(),
        counts,
        heavy: BTreeMap::new(),
        even: BTreeMap::new(),
        receivers,
        share,
        moves: BTreeMap::new(),
    };
    let is_even = planner.loads.values().all(|load| load.abs_diff(share) <= share / EVEN_PART);
    if is_even && emptied.is_none() {
        return Vec::new();
    }
    for shard in &topology.shards {
        planner.heavy.insert(shard.id, shard.slots.iter().filter(|slot| planner.is_heavy(*slot)).collect());
    }
    let donors = topology.shards.iter().filter(|shard| emptied.is_none_or(|id| id == shard.id));
    // All heavy slots are placed first, so that a shard that gets one can give light ones away.
    for donor in donors.clone() {
        planner.unload_heavy(donor.id, &donor.slots, emptied.is_some());
    }
    if let Goal::Fill(_) = goal {
        let homes: SlotSet = pinned_databases(topology.databases).map(|(_, home)| home).collect();
        let large_databases = |id: &ShardId| {
            planner.heavy[id].iter().copied().filter(|slot| homes.contains(*slot)).map(weight).sum()
        };
        let pinned = staying.iter().map(|id| (*id, large_databases(id))).collect();
        planner.even = even_counts(pinned, planner.loads.values().sum());
    }
    for donor in donors {
        planner.unload_light(donor.id, &donor.slots, emptied.is_some());
    }
    let mut donors: Vec<_> = topology.shards.iter().collect();
    donors.sort_by_key(|donor| std::cmp::Reverse(planner.counts[&donor.id]));
    for donor in donors {
        planner.enforce_bounds(donor.id, &donor.slots);
    }
    planner.moves.into_iter().map(|((source, target), slots)| Transfer { slots, source, target }).collect()
}

/// Adds the same amount to all weights, so that their mean is at least `least`. A few keys or commands say
/// nothing about later ones, and then a plan divides the slots evenly.
pub fn pad(weights: &mut [u64], least: u64) {
    let padding = least.saturating_sub(weights.iter().sum::<u64>() / u64::from(SLOTS));
    for weight in weights {
        *weight += padding;
    }
}

/// The even share of a shard. A slot that is heavier than that takes a shard for itself.
fn share(mut weights: Vec<u64>, mut shards: usize) -> u64 {
    weights.sort_unstable();
    let mut total: u64 = weights.iter().sum();
    while let Some(heaviest) = weights.pop().filter(|weight| shards > 1 && *weight > total / shards as u64) {
        (total, shards) = (total - heaviest, shards - 1);
    }
    total / shards.max(1) as u64
}

/// Divides the slots so that database 0 fills what the large pinned databases leave of each shard's share. `pinned`
/// has their weight on each shard, and `total` includes it.
fn even_counts(mut pinned: Vec<(ShardId, u64)>, total: u64) -> BTreeMap<ShardId, usize> {
    pinned.sort_by_key(|(_, weight)| *weight);
    let sharded = total - pinned.iter().map(|(_, weight)| weight).sum::<u64>();
    // The weights are scaled, so that a shard's part of a few bytes is not rounded away.
    let scaled = |weight: u64| u128::from(weight) * u128::from(SLOTS);
    let mut sum = scaled(sharded);
    let mut level = u128::MAX;
    for (shards, (_, weight)) in (1..).zip(&pinned) {
        sum += scaled(*weight);
        level = level.min(sum / shards);
    }
    let count = |weight| (level.saturating_sub(scaled(weight)) / u128::from(sharded.max(1))) as usize;
    pinned.into_iter().map(|(id, weight)| (id, count(weight))).collect()
}

impl Planner<'_> {
    /// Takes heavy slots from a shard. Light slots are a finer means, so heavy ones move only while they alone are
    /// too much, and the heaviest stays.
    fn unload_heavy(&mut self, donor: ShardId, slots: &SlotSet, gives_all: bool) {
        let mut heavy: Vec<Slot> = slots.iter().filter(|slot| self.is_heavy(*slot)).collect();
        heavy.sort_by_key(|slot| std::cmp::Reverse((self.weight)(*slot)));
        // The weight that no move of light slots can take from a shard.
        let fixed = |planner: &Self, id: ShardId| match gives_all {
            true => planner.loads[&id],
            false => planner.heavy[&id].iter().map(|slot| (planner.weight)(*slot)).sum(),
        };
        for slot in heavy.into_iter().skip(usize::from(!gives_all)) {
            let others = self.receivers.iter().copied().filter(|id| *id != donor);
            let Some(receiver) = others.min_by_key(|id| (fixed(self, *id), self.loads[id])) else { return };
            let after = self.share.max(fixed(self, receiver) + (self.weight)(slot));
            if gives_all || fixed(self, donor) > after + self.share / HEAVY_PART {
                self.give(slot, donor, receiver);
                self.heavy.entry(donor).or_default().retain(|kept| *kept != slot);
                self.heavy.entry(receiver).or_default().push(slot);
            }
        }
    }

    /// Takes light slots from a shard until it has its share, or none.
    fn unload_light(&mut self, donor: ShardId, slots: &SlotSet, gives_all: bool) {
        let light: Vec<Slot> = slots.iter().filter(|slot| !self.is_heavy(*slot)).collect();
        let mut current = None;
        for slot in light.into_iter().rev() {
            let half = (self.weight)(slot) / 2;
            let has_room = |receiver: &ShardId| {
                self.loads[receiver] + half < self.share
                    && self.counts[receiver] < *self.bounds(*receiver).end()
            };
            // The last slots go with their neighbours, because they would only fill the gaps that rounding has left.
            let is_rest = gives_all && self.loads[&donor] <= self.share / REST_PART;
            current = current.filter(|id| is_rest || has_room(id)).or_else(|| self.lightest(donor));
            let Some(receiver) = current else { return };
            let is_done =
                self.loads[&donor] <= self.share + half || self.counts[&donor] <= *self.bounds(donor).start();
            if !gives_all && (is_done || !has_room(&receiver)) {
                return;
            }
            self.give(slot, donor, receiver);
        }
    }

    /// Takes light slots from a shard with more than its even count, while it has too many or a receiver too few.
    fn enforce_bounds(&mut self, donor: ShardId, slots: &SlotSet) {
        let Some(&even) = self.even.get(&donor) else { return };
        let given = self.moves.range((donor, ShardId(0))..=(donor, ShardId(u16::MAX)));
        let kept = given.fold(slots.clone(), |kept, (_, given)| kept.without(given));
        let light: Vec<Slot> = kept.iter().filter(|slot| !self.is_heavy(*slot)).collect();
        for slot in light.into_iter().rev() {
            let count = self.counts[&donor];
            let below = |bound: fn(&RangeInclusive<usize>) -> &usize| {
                self.receivers.iter().copied().find(|id| self.counts[id] < *bound(&self.bounds(*id)))
            };
            let receiver = below(RangeInclusive::start)
                .or_else(|| below(RangeInclusive::end).filter(|_| count > *self.bounds(donor).end()));
            let Some(receiver) = receiver.filter(|_| count > even) else { return };
            self.give(slot, donor, receiver);
        }
    }

    /// Weights do not take a shard's number of slots out of this range.
    fn bounds(&self, shard: ShardId) -> RangeInclusive<usize> {
        self.even.get(&shard).map_or(0..=usize::MAX, |even| even - even / SKEW_PART..=even + even / SKEW_PART)
    }

    fn is_heavy(&self, slot: Slot) -> bool {
        (self.weight)(slot) > self.share / HEAVY_PART
    }

    fn lightest(&self, donor: ShardId) -> Option<ShardId> {
        let others = self.receivers.iter().copied().filter(|id| *id != donor);
        others.min_by_key(|id| (self.counts[id] >= *self.bounds(*id).end(), self.loads[id]))
    }

    fn give(&mut self, slot: Slot, donor: ShardId, receiver: ShardId) {
        let weight = (self.weight)(slot);
        self.loads.entry(donor).and_modify(|load| *load -= weight);
        self.loads.entry(receiver).and_modify(|load| *load += weight);
        self.counts.entry(donor).and_modify(|count| *count -= 1);
        self.counts.entry(receiver).and_modify(|count| *count += 1);
        self.moves.entry((donor, receiver)).or_default().insert(slot..=slot);
    }
}

/// Whether chance explains the differences between these counts of commands: each is within three standard deviations of their mean.
pub fn is_noise(counts: &[u64]) -> bool {
    let mean = counts.iter().sum::<u64>() / counts.len().max(1) as u64;
    counts.iter().all(|count| count.abs_diff(mean) <= 3 * (mean + 1).isqrt())
}

/// The heaviest slot and its per cent of all weights, if it exceeds the share of one of `shards`.
pub fn heavy(weights: &[u64], shards: usize) -> Option<(u16, u64)> {
    let (slot, weight) = (0..SLOTS).zip(weights).max_by_key(|(_, weight)| **weight)?;
    let total: u64 = weights.iter().sum();
    (*weight > total.checked_div(shards as u64)?).then(|| (slot, weight * 100 / total))
}

/// Cuts slots into runs of at most `most` bytes, or of one slot.
pub fn cut(slots: &SlotSet, bytes_of: impl Fn(Slot) -> u64, most: u64) -> Vec<SlotSet> {
    let (mut runs, mut bytes) = (Vec::<SlotSet>::new(), 0);
    for slot in slots.iter() {
        bytes += bytes_of(slot);
        match runs.last_mut().filter(|_| bytes <= most) {
            Some(run) => run.insert(slot..=slot),
            None => {
                runs.push(SlotSet::from(slot..=slot));
                bytes = bytes_of(slot);
            }
        }
    }
    runs
}
