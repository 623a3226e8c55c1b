//! Chooses victims on the leader.
//!
//! It looks at `maxmemory-samples` keys for each victim, for many victims at a time, and keeps the worst in a pool. Samples are runs of neighbours
//! in the tables, which begin at a random key. Where few keys have a deadline, they come from the index of deadlines instead.

use super::{Mark, Order, Policy};
use crate::{
    Keyspace, SLOTS, Slot,
    access::random::SplitMix64,
    keyspace::{
        database::Locator,
        table::{AccessClock, Record},
        totals::Tally,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::Ordering,
};

/// Victims that the pool gets at a time, and the part of all keys that they are at most.
const POOL: usize = 64;
const POOL_PART: usize = 64;
/// Length of a run of neighbours.
const RUN: usize = 16;
/// Number of all keys for each one with a deadline, above which the index finds these faster than the tables.
const SPARSE: usize = 16;
/// Most slots that a sample of the index passes for each victim.
const WALKED: usize = 64;
/// Samples in a row without a new victim after which an entry goes without more.
const FRUITLESS: usize = 8;

/// The victims of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Choice {
    /// The argument of [`Keyspace::evict`]; empty for none.
    pub victims: Vec<u8>,
    /// The data stay above their limit, and the policy has no further key.
    pub is_exhausted: bool,
    /// The data stay above their limit, and the next entry will find more victims.
    pub is_behind: bool,
}

/// A leader's candidates for eviction, and its victims that are not applied yet.
#[derive(Debug, Default)]
pub struct Evictor {
    /// The worst is the last.
    pool: Vec<Candidate>,
    policy: Policy,
    /// For each choice that is not applied yet: the hashes of its victims, and their bytes.
    in_flight: VecDeque<(Vec<u64>, u64)>,
    chosen: BTreeSet<u64>,
    /// The number of evictions that the keyspace had applied at the last choice.
    applied: u64,
}

#[derive(Debug)]
struct Candidate {
    /// The higher, the sooner it goes.
    score: u64,
    db: u16,
    at: Locator,
    /// As it was in the sample. A key that was used since is no candidate any more.
    used: AccessClock,
}

/// The numbers of keys in one look at the tables.
struct Sampling {
    /// Keys to look at.
    samples: usize,
    /// Candidates to keep.
    wanted: usize,
    /// Keys of all databases that the policy may evict.
    evictable: usize,
}

/// The keys that a choice leaves in small slots. The last one also frees the memory of its slot.
#[derive(Default)]
struct Remaining(BTreeMap<(u16, Slot), Tally>);

impl Remaining {
    /// Returns the accounted bytes that a further victim frees.
    fn remove(&mut self, keyspace: &Keyspace, db: u16, slot: Slot, victim: Tally) -> u64 {
        const SMALL_SLOT_KEYS: usize = 8;
        let mut all = keyspace.tables(db).totals_of(slot);
        let left =
            if all.keys <= SMALL_SLOT_KEYS { self.0.entry((db, slot)).or_insert(all) } else { &mut all };
        let before = left.with_slot().bytes_at(keyspace.rules.level);
        left.change(victim, Tally::default());
        before - left.with_slot().bytes_at(keyspace.rules.level)
    }
}

impl Evictor {
    /// Chooses keys that bring the data down to `limit` accounted bytes, together with the earlier choices that are still on their way.
    /// `is_settled` says that there are none of those. It chooses at most `most_victims`.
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
        let policy = keyspace.rules.limits.eviction;
        if std::mem::replace(&mut self.policy, policy) != policy || policy.order == Some(Order::Ttl) {
            self.pool.clear();
        }
        let leaving: u64 = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
        let excess = keyspace.used_memory().saturating_sub(leaving).saturating_sub(limit);
        let (evictable, mut random) = (keyspace.evictable().1, SplitMix64::new(seed));
        let (mut victims, mut hashes, mut bytes, mut fruitless) = (Vec::new(), Vec::new(), 0, 0);
        let mut remaining = Remaining::default();
        while bytes < excess
            && hashes.len() < most_victims
            && self.chosen.len() < evictable
            && fruitless < FRUITLESS
        {
            let Some(Candidate { db, at, used, .. }) = self.pool.pop() else {
                self.fill_pool(keyspace, (evictable, hashes.len()), now_ms, &mut random);
                fruitless += 1;
                continue;
            };
            let is_same = |(_, record): &(&[u8], Record<'_>)| {
                *record.used == used && (!policy.is_volatile || record.deadline_ms.is_some())
            };
            let found = (db < keyspace.databases()).then(|| keyspace.tables(db).at(at).find(is_same));
            if let Some((key, record)) = found.flatten()
                && self.chosen.insert(at.hash)
            {
                Mark { db, at, number: record.sequence }.write(&mut victims);
                hashes.push(at.hash);
                bytes += remaining.remove(keyspace, db, at.slot, Tally::of(key, &record));
                fruitless = 0;
            }
        }
        let (is_short, has_more) = (bytes < excess, self.chosen.len() < evictable);
        if !hashes.is_empty() {
            self.in_flight.push_back((hashes, bytes));
        }
        let is_behind = is_short && has_more && !victims.is_empty();
        Choice { victims, is_exhausted: is_short && !has_more, is_behind }
    }

    fn forget_applied(&mut self, keyspace: &Keyspace, is_settled: bool) {
        let applied = keyspace.reads.evictions.load(Ordering::Relaxed);
        let over = applied.wrapping_sub(std::mem::replace(&mut self.applied, applied));
        if is_settled || over >= self.in_flight.len() as u64 {
            self.in_flight.clear();
            return self.chosen.clear();
        }
        for hash in self.in_flight.drain(..over as usize).flat_map(|(hashes, _)| hashes) {
            self.chosen.remove(&hash);
        }
    }

    /// `so_far` is the number of victims of the present choice.
    fn fill_pool(
        &mut self,
        keyspace: &Keyspace,
        (evictable, so_far): (usize, usize),
        now_ms: u64,
        random: &mut SplitMix64,
    ) {
        let policy = self.policy;
        let mut wanted = match policy.order {
            // Each walk begins at the nearest deadline, so they get longer.
            Some(Order::Ttl) => so_far.max(RUN),
            _ => (evictable / POOL_PART).clamp(1, POOL),
        };
        for db in 0..keyspace.touched as u16 {
            let own = keyspace.evictable_in(db, &policy);
            if own == 0 {
                continue;
            }
            // The database's part of the samples, rounded at random.
            let share = |samples: usize, random: u64| {
                (samples * own + (random % evictable as u64) as usize) / evictable
            };
            let database = &keyspace.databases[usize::from(db)];
            let is_unchosen = |(_, at): &(u64, Locator)| !self.chosen.contains(&at.hash);
            let candidate = |(_, at): (u64, Locator), random: &mut SplitMix64| {
                let (deadline_ms, used) = database
                    .tables()
                    .at(at)
                    .find_map(|(_, record)| Some((record.deadline_ms?, record.used)))?;
                let score = match policy.order {
                    Some(Order::Ttl) => u64::MAX - deadline_ms,
                    _ => score(&policy, used, now_ms, random),
                };
                Some(Candidate { score, db, at, used: used.clone() })
            };
            if policy.order == Some(Order::Ttl) {
                let unchosen = database.deadlines().filter(is_unchosen);
                self.pool.extend(unchosen.filter_map(|due| candidate(due, random)).take(wanted));
            } else if policy.is_volatile && own * SPARSE < keyspace.len(db) {
                wanted = wanted.max(own.min(SLOTS.into()) / WALKED);
                let step = own / share(wanted * policy.samples, random.draw()).clamp(1, own);
                let first = (random.draw() % step as u64) as usize;
                let unchosen = database.sample_deadlines(first, step).into_iter().filter(is_unchosen);
                self.pool.extend(unchosen.filter_map(|due| candidate(due, random)));
            } else {
                let samples = share((wanted * policy.samples).max(RUN), random.draw()).min(own);
                self.sample_tables(keyspace, db, Sampling { samples, wanted, evictable }, now_ms, random);
            }
        }
        self.pool.sort_unstable_by_key(|candidate| candidate.score);
        self.pool.drain(..self.pool.len().saturating_sub(wanted));
    }

    /// Looks at runs of neighbours in a database, and adds the worst keys to the pool.
    fn sample_tables(
        &mut self,
        keyspace: &Keyspace,
        db: u16,
        Sampling { samples, wanted, evictable }: Sampling,
        now_ms: u64,
        random: &mut SplitMix64,
    ) {
        let (policy, mut found) = (self.policy, Vec::with_capacity(samples + RUN));
        for _ in 0..samples * SPARSE {
            if found.len() >= samples {
                break;
            }
            keyspace.tables(db).sample([random.draw(), random.draw()], RUN, &mut |slot, sample| {
                if !policy.is_volatile || sample.record().deadline_ms.is_some() {
                    found.push((score(&policy, sample.used(), now_ms, random), slot, sample));
                }
            });
        }
        if self.chosen.len() * RUN > evictable {
            // Otherwise the worst of a sample may all be on their way already.
            found.retain(|(.., sample)| !self.chosen.contains(&keyspace.hash.of(sample.key())));
        }
        if found.len() > wanted {
            found.select_nth_unstable_by_key(wanted, |(score, ..)| !score);
            found.truncate(wanted);
        }
        self.pool.extend(found.into_iter().map(|(score, slot, sample)| {
            let at = Locator { slot, hash: keyspace.hash.of(sample.key()) };
            Candidate { score, db, at, used: sample.used().clone() }
        }));
    }
}

/// How soon a key should go. Chance decides between equals.
fn score(policy: &Policy, used: &AccessClock, now_ms: u64, random: &mut SplitMix64) -> u64 {
    let idle = u64::from(used.idle_seconds(now_ms));
    let rank = match policy.order {
        Some(Order::Lru | Order::Lrm) => idle,
        Some(Order::Lfu) => u64::from(u8::MAX - used.frequency(policy, now_ms)) << 24 | idle,
        _ => 0,
    };
    rank << 32 | random.draw() >> 32
}
