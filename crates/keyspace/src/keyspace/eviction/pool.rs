//! Finds the worst keys of some databases that have the same policy.
//!
//! It looks at `maxmemory-samples` keys for each victim, for many victims at a time, and keeps the worst. Samples are runs of neighbours
//! in the tables, which begin at a random key. Where few keys have a deadline, they come from the index of deadlines instead.

use super::chosen::Chosen;
use super::{Order, Policy};
use crate::{
    Keyspace, SLOTS,
    access::random::SplitMix64,
    keyspace::{database::Locator, table::AccessClock},
};

/// Victims that a pool gets at a time, and the part of all keys that they are at most.
const POOL: usize = 128;
const POOL_PART: usize = 64;
/// Length of a run of neighbours.
const RUN: usize = 32;
/// Number of all keys for each one with a deadline, above which the index finds these faster than the tables.
const SPARSE: usize = 16;
/// Most slots that a sample of the index passes for each victim.
const WALKED: usize = 64;

/// Keys whose scores can be compared: those of all databases with a policy, or of one of them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    pub(super) policy: Policy,
    pub(super) only: Option<u16>,
}

impl Scope {
    pub(super) fn is_same(&self, other: &Scope) -> bool {
        self.only == other.only && self.policy.ranks_like(&other.policy)
    }

    pub(super) fn contains(&self, keyspace: &Keyspace, db: u16) -> bool {
        db < keyspace.databases()
            && self.only.is_none_or(|only| only == db)
            && keyspace.limits().policy(db).ranks_like(&self.policy)
    }

    pub(super) fn databases(self, keyspace: &Keyspace) -> impl Iterator<Item = u16> {
        (0..keyspace.touched as u16).filter(move |db| self.contains(keyspace, *db))
    }

    /// Number of its keys that the policy may evict.
    pub(super) fn evictable_keys(self, keyspace: &Keyspace) -> usize {
        self.databases(keyspace).map(|db| self.policy.evictable_keys(keyspace.tables(db).tally())).sum()
    }
}

/// A key that scored badly in a sample.
#[derive(Debug)]
pub(super) struct Candidate {
    /// The higher, the sooner it goes.
    score: u64,
    pub(super) db: u16,
    pub(super) at: Locator,
    /// As it was in the sample. A key that was used since is no candidate any more.
    pub(super) used: AccessClock,
}

/// One look at the keys of a scope.
pub(super) struct Sampler<'a> {
    pub(super) keyspace: &'a Keyspace,
    pub(super) scope: Scope,
    pub(super) chosen: &'a Chosen,
    pub(super) now_ms: u64,
    pub(super) random: &'a mut SplitMix64,
}

impl Sampler<'_> {
    /// New candidates; the worst is the last. `so_far` is the number of victims of the present choice.
    pub(super) fn candidates(&mut self, so_far: usize) -> Vec<Candidate> {
        let keyspace = self.keyspace;
        let policy = self.scope.policy;
        let evictable = self.scope.evictable_keys(keyspace);
        let mut wanted = match policy.order {
            // Each walk begins at the nearest deadline, so they get longer.
            Some(Order::Ttl) => so_far.max(RUN),
            _ => (evictable / POOL_PART).clamp(1, POOL),
        };
        let mut pool = Vec::new();
        for db in self.scope.databases(keyspace) {
            let own = policy.evictable_keys(keyspace.tables(db).tally());
            if own == 0 {
                continue;
            }
            // The database's part of the samples, rounded at random.
            let share = |samples: usize, random: u64| {
                (samples * own + (random % evictable as u64) as usize) / evictable
            };
            let database = &keyspace.databases[usize::from(db)];
            if policy.order == Some(Order::Ttl) {
                pool.extend(database.deadlines().filter_map(|(_, at)| self.with_ttl(db, at)).take(wanted));
            } else if policy.is_volatile && own * SPARSE < keyspace.len(db) {
                wanted = wanted.max(own.min(SLOTS.into()) / WALKED);
                let step = own / share(wanted * policy.samples, self.random.draw()).clamp(1, own);
                let first = (self.random.draw() % step as u64) as usize;
                let sampled = database.sample_deadlines(first, step);
                pool.extend(sampled.into_iter().filter_map(|(_, at)| self.with_ttl(db, at)));
            } else {
                let samples = share((wanted * policy.samples).max(RUN), self.random.draw()).min(own);
                // Otherwise the worst of a sample may all be on their way already.
                let skips_chosen = self.chosen.len() * RUN > evictable;
                pool.extend(self.sample_tables(db, samples, wanted, skips_chosen));
            }
        }
        pool.sort_unstable_by_key(|candidate| candidate.score);
        pool.drain(..pool.len().saturating_sub(wanted));
        pool
    }

    /// The key at a position in the index of deadlines, unless it is chosen or only its fields expire.
    fn with_ttl(&mut self, db: u16, at: Locator) -> Option<Candidate> {
        if self.chosen.contains(db, at.hash) {
            return None;
        }
        let (deadline_ms, used) = self
            .keyspace
            .tables(db)
            .at(at)
            .find_map(|(_, record)| Some((record.deadline_ms?, record.used)))?;
        let score = match self.scope.policy.order {
            Some(Order::Ttl) => u64::MAX - deadline_ms,
            _ => self.score(used),
        };
        Some(Candidate { score, db, at, used: used.clone() })
    }

    /// Looks at `samples` keys of a database, in runs of neighbours, and returns the `wanted` worst.
    fn sample_tables(
        &mut self,
        db: u16,
        samples: usize,
        wanted: usize,
        skips_chosen: bool,
    ) -> Vec<Candidate> {
        let keyspace = self.keyspace;
        let mut found = Vec::with_capacity(samples + RUN);
        let mut runs_left = samples * SPARSE;
        while found.len() < samples && runs_left > 0 {
            let runs = (samples - found.len()).div_ceil(RUN).min(runs_left);
            runs_left -= runs;
            let mut starts = SplitMix64::new(self.random.draw());
            let starts = (0..runs).map(|_| [starts.draw(), starts.draw()]);
            keyspace.tables(db).sample(starts, RUN, &mut |slot, sample| {
                if !self.scope.policy.is_volatile || sample.record().deadline_ms.is_some() {
                    found.push((self.score(sample.used()), slot, sample));
                }
            });
        }
        if skips_chosen {
            found.retain(|(.., sample)| !self.chosen.contains(db, keyspace.hash.of(sample.key())));
        }
        if found.len() > wanted {
            found.select_nth_unstable_by_key(wanted, |(score, ..)| !score);
            found.truncate(wanted);
        }
        for (.., sample) in &found {
            sample.prefetch();
        }
        let candidates = found.into_iter().map(|(score, slot, sample)| {
            let at = Locator { slot, hash: keyspace.hash.of(sample.key()) };
            Candidate { score, db, at, used: sample.used().clone() }
        });
        candidates.collect()
    }

    /// How soon a key should go. Chance decides between equals.
    fn score(&mut self, used: &AccessClock) -> u64 {
        let policy = &self.scope.policy;
        let idle = u64::from(used.idle_seconds(self.now_ms));
        let rank = match policy.order {
            Some(Order::Lru | Order::Lrm) => idle,
            Some(Order::Lfu) => u64::from(u8::MAX - used.frequency(policy, self.now_ms)) << 24 | idle,
            _ => 0,
        };
        rank << 32 | self.random.draw() >> 32
    }
}
