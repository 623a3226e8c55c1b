//! Compares the keys of the source with those of the target: existence, content and deadline.
//!
//! Keys expire in the source meanwhile, so a difference counts only when it is still there after the target has caught up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Result;

use super::changes::Changes;
use super::fingerprint;
use super::source::Source;
use crate::import::progress::Gauge;
use crate::net::connection::Connection;
use crate::net::keyspace::{self, Deadlines, PAGE_KEYS, Scan};
use crate::target::marker::is_marker;
use crate::target::route::Router;
use crate::target::{Leader, Target};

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

    /// Compares all keys, or a sample if both sides have the same numbers of keys. The gauge counts the compared keys.
    pub(super) fn run(&mut self, may_sample: bool, gauge: &Gauge) -> Result<Differences> {
        let mut of_source = self.masters.iter_mut().map(keyspace::sizes).collect::<Result<Vec<_>>>()?;
        of_source
            .iter_mut()
            .for_each(|sizes| sizes.retain(|db, _| self.router.refuses_database(*db).is_none()));
        let of_target = self.leaders.iter_mut().map(|leader| leader.run(keyspace::sizes));
        let of_target = of_target.collect::<Result<Vec<_>>>()?;
        let markers = BTreeMap::from([(0, self.leaders.len() as u64)]);
        let has_equal_sizes = sum(of_source.iter().chain([&markers])) == sum(&of_target);
        let most_keys = if may_sample && has_equal_sizes { SAMPLE_KEYS } else { u64::MAX };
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
        if !has_equal_sizes || differences.count > 0 {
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

    fn compare(&mut self, master: usize, db: u32, keys: &[Vec<u8>], found: &mut Differences) -> Result<()> {
        let slack_ms = if self.source.deadlines == Deadlines::Exact { 0 } else { COMPUTED_DEADLINE_SLACK_MS };
        let mut by_shard = BTreeMap::<usize, Vec<Vec<u8>>>::new();
        for key in keys.iter().filter(|key| !is_marker(key)) {
            by_shard.entry(self.target.slots.shard_of(key)).or_default().push(key.clone());
        }
        let connection = &mut self.masters[master];
        connection.select(db)?;
        for (shard, keys) in by_shard {
            let kinds = keyspace::types(connection, &keys)?;
            let read = |connection: &mut Connection, deadlines: Deadlines| {
                connection.select(db)?;
                anyhow::Ok((
                    deadlines.read(connection, &keys)?,
                    fingerprint::read(connection, &keys, &kinds)?,
                ))
            };
            let theirs = read(connection, self.source.deadlines)?;
            let ours = self.leaders[shard].run(|connection| read(connection, Deadlines::Exact))?;
            let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            for (index, (key, kind)) in keys.iter().zip(&kinds).enumerate() {
                let (a, b) = (theirs.0[index], ours.0[index]);
                let has_same_deadline = a == b || a.min(b) >= 0 && a.abs_diff(b) <= slack_ms;
                let is_left_out = kind != "none" && !fingerprint::knows(kind);
                // A replica hides an expired key until its master deletes it.
                let has_expired = a == MISSING && u128::try_from(b).is_ok_and(|deadline| deadline <= now_ms);
                if !is_left_out && !has_expired && (!has_same_deadline || theirs.1[index] != ours.1[index]) {
                    found.add(master, db, key);
                }
                // Reads and acknowledgements change a consumer group without a notification.
                if let Some(changes) = self.changes.get(master).filter(|_| kind == "stream") {
                    changes.add(db, key);
                }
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
                let exists =
                    keyspace::for_each(&mut self.masters[master], "EXISTS", &keys, Connection::integer)?;
                let missing = keys.iter().zip(exists).filter(|(_, exists)| *exists == 0);
                missing.for_each(|(key, _)| found.add(master, db, key));
            }
        }
        Ok(())
    }
}

fn sum<'a>(sizes: impl IntoIterator<Item = &'a BTreeMap<u32, u64>>) -> BTreeMap<u32, u64> {
    let mut sum = BTreeMap::new();
    sizes.into_iter().flatten().for_each(|(db, keys)| *sum.entry(*db).or_default() += keys);
    sum
}
