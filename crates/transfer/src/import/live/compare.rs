//! Compares the keys of the source with those of the target: existence, content and deadline.
//!
//! Keys expire in the source meanwhile, so a difference counts only when it is still there after the target has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use super::changes::Changes;
use super::fingerprint;
use super::source::Source;
use crate::destination::marker::is_marker;
use crate::destination::route::Router;
use crate::destination::{Leader, Target};
use crate::error::Result;
use crate::import::progress::Gauge;
use crate::net::connection::{Connection, integer};
use crate::net::keyspace::{self, Deadlines, PAGE_KEYS, Scan};

/// The keys of each master that a sample has.
const SAMPLE_KEYS: u64 = 10_000;
/// Most memory of the keys that differ.
const MAX_DIFFERENCE_BYTES: usize = 16 << 20;
/// The most by which two computations of the same deadline differ.
const COMPUTED_DEADLINE_SLACK_MS: u64 = 1000;

/// The deadline of a key that does not exist.
const MISSING: i64 = -2;

/// Keys that differ.
#[derive(Default)]
pub(super) struct Differences {
    pub(super) count: u64,
    /// The first of them, by master and database.
    pub(super) keys: BTreeMap<(usize, u32), Vec<Vec<u8>>>,
    bytes: usize,
}

impl Differences {
    /// Whether `keys` has all of them.
    pub(super) fn is_complete(&self) -> bool {
        self.bytes <= MAX_DIFFERENCE_BYTES
    }

    fn add(&mut self, master: usize, db: u32, key: &[u8]) {
        self.count += 1;
        if self.is_complete() {
            self.keys.entry((master, db)).or_default().push(key.to_vec());
            self.bytes += key.len() + 2 * size_of::<Vec<u8>>();
        }
    }
}

pub(super) struct Comparison<'a> {
    source: &'a Source,
    target: &'a Target,
    router: &'a Router,
    /// With SCAN, the keys of each master that are to be copied again.
    changes: &'a [Arc<Changes>],
    masters: Vec<Connection>,
    leaders: Vec<Leader>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        source: &'a Source,
        target: &'a Target,
        router: &'a Router,
        changes: &'a [Arc<Changes>],
    ) -> Result<Comparison<'a>> {
        let masters = (0..source.masters()).map(|master| source.connect(master)).collect::<Result<_>>()?;
        Ok(Comparison { source, target, router, changes, masters, leaders: target.leaders() })
    }

    /// Compares all keys, or a sample if both sides have the same numbers of keys without a deadline. The gauge counts the compared keys.
    pub(super) fn run(&mut self, may_sample: bool, gauge: &Gauge) -> Result<Differences> {
        let is_sample = may_sample && self.sizes(keyspace::lasting_sizes)?.are_equal();
        let sizes = self.sizes(keyspace::sizes)?;
        let Sizes { of_source, of_target } = &sizes;
        let most_keys = if is_sample { SAMPLE_KEYS } else { u64::MAX };
        gauge.done.set(0);
        gauge.total.set(of_source.iter().map(|sizes| sizes.values().sum::<u64>().min(most_keys)).sum());

        let mut differences = Differences::default();
        for (master, sizes) in of_source.iter().enumerate() {
            let mut compared = 0;
            for db in sizes.keys() {
                let mut scan = Scan::new(*db);
                while compared < most_keys
                    && let Some(keys) = scan.page(&mut self.masters[master])?
                {
                    self.compare(master, *db, &keys, &mut differences)?;
                    compared += keys.len() as u64;
                    gauge.done.add(keys.len() as u64);
                }
            }
        }
        // With equal numbers, the target has a key of its own only if it lacks another.
        if !is_sample && (!sizes.are_equal() || differences.count > 0) {
            for (shard, sizes) in of_target.iter().enumerate() {
                sizes.keys().try_for_each(|db| self.find_surplus(shard, *db, &mut differences))?;
            }
        }
        Ok(differences)
    }

    /// Those of the keys that still differ.
    pub(super) fn repeat(&mut self, earlier: &Differences) -> Result<Differences> {
        let mut differences = Differences::default();
        for (&(master, db), keys) in &earlier.keys {
            keys.chunks(PAGE_KEYS).try_for_each(|page| self.compare(master, db, page, &mut differences))?;
        }
        Ok(differences)
    }

    fn sizes(&mut self, count: fn(&mut Connection) -> Result<BTreeMap<u32, u64>>) -> Result<Sizes> {
        let mut of_source = self.masters.iter_mut().map(count).collect::<Result<Vec<_>>>()?;
        for sizes in &mut of_source {
            sizes.retain(|db, _| self.router.refuses_database(*db).is_none());
        }
        let of_target = self.leaders.iter_mut().map(|leader| leader.run(count)).collect::<Result<_>>()?;
        Ok(Sizes { of_source, of_target })
    }

    fn compare(&mut self, master: usize, db: u32, keys: &[Vec<u8>], found: &mut Differences) -> Result<()> {
        let slots = &self.target.slots;
        let mut keys: Vec<_> = keys.iter().filter(|key| !is_marker(key)).cloned().collect();
        keys.sort_by_cached_key(|key| slots.shard_of(key));
        let connection = &mut self.masters[master];
        connection.select(db)?;
        let kinds = keyspace::types(connection, &keys)?;
        let theirs = State::read(connection, self.source.deadlines, &keys, &kinds)?;
        let mut ours = Vec::new();
        for keys in keys.chunk_by(|a, b| slots.shard_of(a) == slots.shard_of(b)) {
            let kinds = &kinds[ours.len()..][..keys.len()];
            ours.extend(self.leaders[slots.shard_of(&keys[0])].run(|connection| {
                connection.select(db)?;
                State::read(connection, Deadlines::Exact, keys, kinds)
            })?);
        }
        let slack_ms = if self.source.deadlines == Deadlines::Exact { 0 } else { COMPUTED_DEADLINE_SLACK_MS };
        for ((key, kind), (theirs, ours)) in keys.iter().zip(&kinds).zip(theirs.into_iter().zip(ours)) {
            let is_left_out = kind != "none" && !fingerprint::knows(kind);
            if !is_left_out && !ours.is_copy_of(theirs, slack_ms) {
                found.add(master, db, key);
            }
            // Reads and acknowledgements change a consumer group without a notification.
            if let Some(changes) = self.changes.get(master).filter(|_| kind == "stream") {
                changes.add(db, key);
            }
        }
        Ok(())
    }

    /// Finds the keys of a shard that the source does not have.
    fn find_surplus(&mut self, shard: usize, db: u32, found: &mut Differences) -> Result<()> {
        let mut scan = Scan::new(db);
        while let Some(keys) = self.leaders[shard].run(|connection| scan.page(connection))? {
            let mut by_master = BTreeMap::<usize, Vec<Vec<u8>>>::new();
            for key in keys.into_iter().filter(|key| !is_marker(key)) {
                by_master.entry(self.source.slots.shard_of(&key)).or_default().push(key);
            }
            for (master, keys) in by_master {
                self.masters[master].select(db)?;
                let exists = keyspace::for_each(&mut self.masters[master], "EXISTS", &keys, integer::<i64>)?;
                let missing = keys.iter().zip(exists).filter(|(_, exists)| *exists == 0);
                missing.for_each(|(key, _)| found.add(master, db, key));
            }
        }
        Ok(())
    }
}

/// The state of a key on one side.
#[derive(Clone, Copy)]
struct State {
    deadline_ms: i64,
    fingerprint: u64,
}

impl State {
    fn read(
        connection: &mut Connection,
        deadlines: Deadlines,
        keys: &[Vec<u8>],
        kinds: &[String],
    ) -> Result<Vec<State>> {
        let pairs =
            deadlines.read(connection, keys)?.into_iter().zip(fingerprint::read(connection, keys, kinds)?);
        Ok(pairs.map(|(deadline_ms, fingerprint)| State { deadline_ms, fingerprint }).collect())
    }

    fn is_copy_of(self, original: State, slack_ms: u64) -> bool {
        let (ours, theirs) = (self.deadline_ms, original.deadline_ms);
        if theirs == MISSING
            && let Ok(deadline_ms) = u128::try_from(ours)
        {
            // A replica hides an expired key until its master deletes it.
            return UNIX_EPOCH.elapsed().is_ok_and(|now| deadline_ms <= now.as_millis());
        }
        let has_same_deadline = ours == theirs || ours.min(theirs) >= 0 && ours.abs_diff(theirs) <= slack_ms;
        has_same_deadline && self.fingerprint == original.fingerprint
    }
}

/// The numbers of keys by database, for each master and each shard.
struct Sizes {
    of_source: Vec<BTreeMap<u32, u64>>,
    of_target: Vec<BTreeMap<u32, u64>>,
}

impl Sizes {
    fn are_equal(&self) -> bool {
        let markers = BTreeMap::from([(0, self.of_target.len() as u64)]);
        sum(self.of_source.iter().chain([&markers])) == sum(&self.of_target)
    }
}

fn sum<'a>(sizes: impl IntoIterator<Item = &'a BTreeMap<u32, u64>>) -> BTreeMap<u32, u64> {
    let mut sum = BTreeMap::new();
    sizes.into_iter().flatten().for_each(|(db, keys)| *sum.entry(*db).or_default() += keys);
    sum
}
