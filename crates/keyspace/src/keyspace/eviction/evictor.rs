//! Chooses victims on the leader: first in each database that exceeds its quota, and then for the limit of the shard.
//!
//! The scores of different policies cannot be compared. So each policy frees a part of the shard's excess, in proportion
//! to the bytes that it could evict, and the databases that have the same policy compete by score.

use super::chosen::{Chosen, Remaining};
use super::pool::{Candidate, Sampler, Scope};
use super::{Mark, Order, Quota};
use crate::{
    Keyspace,
    access::random::SplitMix64,
    keyspace::{table::Record, totals::Tally},
};
use std::{collections::VecDeque, sync::atomic::Ordering};

/// Samples in a row without a new victim after which an entry goes without more.
const FRUITLESS: usize = 8;
/// The parts in which an excess is divided among several policies.
const SHARES: u64 = 16;

/// The victims of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Choice {
    /// The argument of [`Keyspace::evict`]; empty for none.
    pub victims: Vec<u8>,
    /// The data stay above a limit, and the next entry may find more victims.
    pub is_behind: bool,
}

/// A leader's candidates for eviction, and its victims that are not applied yet.
#[derive(Debug, Default)]
pub struct Evictor {
    /// The worst candidate of a scope is its last.
    pools: Vec<(Scope, Vec<Candidate>)>,
    /// The victims of each choice that is not applied yet.
    in_flight: VecDeque<Vec<Victim>>,
    chosen: Chosen,
    /// Of the present choice.
    remaining: Remaining,
    /// The sum of those victims, by database.
    leaving: Vec<Leaving>,
    /// The number of evictions that the keyspace had applied at the last choice.
    applied: u64,
}

#[derive(Debug)]
struct Victim {
    db: u16,
    hash: u64,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Leaving {
    keys: usize,
    bytes: u64,
}

/// A choice that is being made.
struct Draft<'a> {
    keyspace: &'a Keyspace,
    most_victims: usize,
    now_ms: u64,
    random: SplitMix64,
    marks: Vec<u8>,
    victims: Vec<Victim>,
}

impl Evictor {
    /// Chooses keys that bring each database down to its quota and the data down to `limit` accounted bytes, together with the earlier
    /// choices that are still on their way. `is_settled` says that there are none of those. It chooses at most `most_victims`.
    pub fn choose(
        &mut self,
        keyspace: &Keyspace,
        limit: u64,
        most_victims: usize,
        is_settled: bool,
        now_ms: u64,
        seed: u64,
    ) -> Choice {
        self.forget_applied(keyspace, is_settled);
        self.leaving.resize(self.leaving.len().max(keyspace.databases().into()), Leaving::default());
        // A key may have got a nearer deadline since.
        self.pools.retain(|(scope, _)| scope.policy.order != Some(Order::Ttl));
        self.remaining.clear();
        let mut draft = Draft {
            keyspace,
            most_victims,
            now_ms,
            random: SplitMix64::new(seed),
            marks: Vec::new(),
            victims: Vec::new(),
        };
        let mut is_short = false;
        for Quota { db, bytes: quota } in keyspace.quotas() {
            let scope = Scope { policy: *keyspace.limits().policy(db), only: Some(db) };
            let staying = keyspace.database_bytes(db).saturating_sub(self.leaving[usize::from(db)].bytes);
            let excess = staying.saturating_sub(quota);
            is_short |= scope.policy.order.is_some() && self.free(&mut draft, scope, excess) < excess;
        }
        let leaving: u64 = self.leaving.iter().map(|leaving| leaving.bytes).sum();
        let excess = keyspace.used_memory().saturating_sub(leaving).saturating_sub(limit);
        is_short |= self.free_anywhere(&mut draft, excess) < excess;
        let is_behind = is_short && !draft.victims.is_empty();
        if !draft.victims.is_empty() {
            self.in_flight.push_back(draft.victims);
        }
        Choice { victims: draft.marks, is_behind }
    }

    /// Adds victims of any database until they free `bytes`. Returns the bytes that they free.
    fn free_anywhere(&mut self, draft: &mut Draft<'_>, bytes: u64) -> u64 {
        let mut scopes = evictable_scopes(draft.keyspace);
        let share = if scopes.len() > 1 { bytes.div_ceil(SHARES) } else { bytes };
        let mut freed = 0;
        while freed < bytes && !scopes.is_empty() {
            let mut point = draft.random.draw() % scopes.iter().map(|(_, weight)| weight).sum::<u64>();
            let mut index = 0;
            while point >= scopes[index].1 {
                point -= scopes[index].1;
                index += 1;
            }
            let wanted = share.min(bytes - freed);
            let found = self.free(draft, scopes[index].0, wanted);
            if found < wanted {
                scopes.swap_remove(index);
            }
            freed += found;
        }
        freed
    }

    /// The same within one scope.
    fn free(&mut self, draft: &mut Draft<'_>, scope: Scope, bytes: u64) -> u64 {
        let keyspace = draft.keyspace;
        let leaving: usize = scope.databases(keyspace).map(|db| self.leaving[usize::from(db)].keys).sum();
        let unchosen = scope.evictable_keys(keyspace).saturating_sub(leaving);
        let most_victims = draft.most_victims.min(draft.victims.len() + unchosen);
        let known = self.pools.iter().position(|(known, _)| known.is_same(&scope));
        let mut pool = known.map(|index| self.pools.swap_remove(index).1).unwrap_or_default();
        let mut freed = 0;
        let mut fruitless = 0;
        while freed < bytes && draft.victims.len() < most_victims && fruitless < FRUITLESS {
            let Some(candidate) = pool.pop() else {
                let Draft { now_ms, random, victims, .. } = draft;
                let mut sampler = Sampler { keyspace, scope, chosen: &self.chosen, now_ms: *now_ms, random };
                pool = sampler.candidates(victims.len());
                fruitless += 1;
                continue;
            };
            if let Some(victim_bytes) = self.add_victim(draft, &scope, &candidate) {
                freed += victim_bytes;
                fruitless = 0;
            }
        }
        self.pools.push((scope, pool));
        freed
    }

    /// Makes a candidate a victim, unless it was used or chosen since its sample. Returns the bytes that it frees.
    fn add_victim(&mut self, draft: &mut Draft<'_>, scope: &Scope, candidate: &Candidate) -> Option<u64> {
        let Candidate { db, at, ref used, .. } = *candidate;
        let keyspace = draft.keyspace;
        if !scope.contains(keyspace, db) {
            return None;
        }
        let is_same = |(_, record): &(&[u8], Record<'_>)| {
            record.used == used && (!scope.policy.is_volatile || record.deadline_ms.is_some())
        };
        let (key, record) = keyspace.tables(db).at(at).find(is_same)?;
        if !self.chosen.insert(db, at.hash) {
            return None;
        }
        Mark { db, at, number: record.sequence }.write(&mut draft.marks);
        let bytes = self.remaining.remove(keyspace, db, at.slot, Tally::of(key, &record));
        draft.victims.push(Victim { db, hash: at.hash, bytes });
        let leaving = &mut self.leaving[usize::from(db)];
        leaving.keys += 1;
        leaving.bytes += bytes;
        Some(bytes)
    }

    fn forget_applied(&mut self, keyspace: &Keyspace, is_settled: bool) {
        let applied = keyspace.reads.evictions.load(Ordering::Relaxed);
        let over = applied.wrapping_sub(std::mem::replace(&mut self.applied, applied));
        if is_settled || over >= self.in_flight.len() as u64 {
            self.in_flight.clear();
            self.leaving.clear();
            self.chosen.clear();
            return;
        }
        for Victim { db, hash, bytes } in self.in_flight.drain(..over as usize).flatten() {
            self.chosen.remove(db, hash);
            let leaving = &mut self.leaving[usize::from(db)];
            leaving.keys -= 1;
            leaving.bytes -= bytes;
        }
    }
}

/// One scope for each policy that has keys to evict, with the bytes of those keys.
fn evictable_scopes(keyspace: &Keyspace) -> Vec<(Scope, u64)> {
    let mut scopes: Vec<(Scope, u64)> = Vec::new();
    for db in 0..keyspace.touched as u16 {
        let bytes = keyspace.evictable_bytes_in(db);
        let scope = Scope { policy: *keyspace.limits().policy(db), only: None };
        match scopes.iter_mut().find(|(known, _)| known.is_same(&scope)) {
            Some((_, sum)) => *sum += bytes,
            None if bytes > 0 => scopes.push((scope, bytes)),
            None => {}
        }
    }
    scopes
}
