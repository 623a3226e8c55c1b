//! Compares the keys of the source with those of the target: existence, content and deadline.
//!
//! Keys expire in the source meanwhile, so a difference counts only when it is still there after the target has caught up. Databases and key
//! names are those of the source, and only selected keys are read on either side.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_keyspace::ModuleKind;
use kvorum_resp::client::ErrorCode;

use super::changes::Changes;
use super::scan::missing_keys;
use super::source::database_sizes;
use super::{Migration, batches, fingerprint, module_values, series};
use crate::destination::Leader;
use crate::destination::marker::unique_id;
use crate::error::{Context, Result, SourceError};
use crate::format::value::kinds::{by_type_name, plural};
use crate::import::findings::Findings;
use crate::net::connection::Connection;
use crate::net::keyspace::{self, Deadlines, PAGE_KEYS, Scan};

/// The keys of each master that a sample has.
const SAMPLE_KEYS: u64 = 10_000;
/// Most memory of the keys that differ.
const MAX_DIFFERENCE_BYTES: usize = 16 << 20;
/// The most by which two computations of the same deadline differ.
const COMPUTED_DEADLINE_SLACK_MS: u64 = 1000;
/// A replayed TTL that is off by less than this is not corrected.
const TTL_TOLERANCE_MS: u64 = 50;
/// Hash fields that expire within this time may vanish between the reads of the two sides.
const FIELD_READ_TIME_MS: i64 = 1000;

/// The deadline of a key that does not exist.
const MISSING: i64 = -2;

/// Keys that differ.
#[derive(Default)]
pub(super) struct Differences {
    pub(super) count: u64,
    /// The first of them, by master and database.
    pub(super) keys: BTreeMap<(usize, u32), Vec<Vec<u8>>>,
    /// The first of them that has a module type.
    pub(super) module_key: Option<Vec<u8>>,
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
    migration: &'a Migration,
    /// The keys of each master that are to be copied again; empty while commands are replayed.
    changes: &'a [Arc<Changes>],
    masters: Vec<Connection>,
    leaders: Vec<Leader>,
    /// The number of keys that the last [`run`](Self::run) has compared.
    pub(super) compared: u64,
    /// The first JSON document whose floats the target of an export has rounded.
    pub(super) rounded_document: Option<Vec<u8>>,
}

/// The numbers of keys by database.
type Sizes = BTreeMap<u32, u64>;

impl<'a> Comparison<'a> {
    pub(super) fn new(migration: &'a Migration, changes: &'a [Arc<Changes>]) -> Result<Comparison<'a>> {
        let source = &migration.source;
        let masters = (0..source.masters()).map(|master| source.connect(master)).collect::<Result<_>>()?;
        Ok(Comparison {
            migration,
            changes,
            masters,
            leaders: migration.target.leaders(),
            compared: 0,
            rounded_document: None,
        })
    }

    /// Fails if a user may not run the commands of a comparison, which would otherwise show only after the writers have stopped.
    pub(super) fn check_permissions(&mut self, has_groups: bool, findings: &Findings) -> Result<()> {
        for connection in &mut self.masters {
            try_reads(connection, self.migration.source.deadlines, has_groups, findings)?;
        }
        for leader in &mut self.leaders {
            leader.run(|connection| {
                try_reads(connection, self.migration.target_deadlines, has_groups, findings)
            })?;
        }
        Ok(())
    }

    /// Compares all keys, or a sample if both sides have the same numbers of keys without a TTL.
    pub(super) fn run(&mut self, may_sample: bool) -> Result<Differences> {
        let is_sample = may_sample && self.has_equal_counts()?;
        let mut found = Differences::default();
        let mut compared = 0;
        self.walk(if is_sample { SAMPLE_KEYS } else { u64::MAX }, |this, master, db, keys| {
            compared += this.compare(master, db, keys, &mut found)?;
            Ok(())
        })?;
        self.compared = compared;
        if !is_sample {
            for shard in 0..self.leaders.len() {
                for target_db in self.leaders[shard].run(keyspace::sizes)?.into_keys() {
                    self.find_surplus(shard, target_db, &mut found)?;
                }
            }
        }
        Ok(found)
    }

    /// Those of the keys that still differ.
    pub(super) fn repeat(&mut self, earlier: &Differences) -> Result<Differences> {
        let mut differences = Differences::default();
        for (&(master, db), keys) in &earlier.keys {
            for page in keys.chunks(PAGE_KEYS) {
                self.compare(master, db, page, &mut differences)?;
            }
        }
        Ok(differences)
    }

    /// Gives every key on the target the source's TTL. Redis before 7.0 replicates relative TTLs, which end late by the replication lag.
    ///
    /// This can overtake a client's write. The cutover is then postponed, and the next attempt corrects the key.
    pub(super) fn correct_ttls(&mut self) -> Result<()> {
        let migration = self.migration;
        self.walk(u64::MAX, |this, master, db, keys| {
            let expected = migration.source.deadlines.read(&mut this.masters[master], keys)?;
            this.on_target(db, keys, |connection, indexes, names| {
                let found = migration.target_deadlines.read(connection, names)?;
                let mut corrections = 0;
                for ((index, name), found) in indexes.iter().zip(names).zip(found) {
                    match expected[*index] {
                        MISSING => continue,
                        at if at.abs_diff(found) <= TTL_TOLERANCE_MS => continue,
                        ..0 => connection.client.queue(&[b"PERSIST", &name[..]]),
                        at => connection.client.queue(&[b"PEXPIREAT", &name[..], at.to_string().as_bytes()]),
                    }
                    corrections += 1;
                }
                for _ in 0..corrections {
                    connection.client.read_reply()?;
                }
                Ok(())
            })
        })
    }

    /// Visits pages of selected keys with their master and database, until a master has yielded `most_keys`.
    fn walk(
        &mut self,
        most_keys: u64,
        mut visit: impl FnMut(&mut Self, usize, u32, &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let migration = self.migration;
        let gauge = &migration.progress.comparison;
        let mut all_sizes = self.masters.iter_mut().map(database_sizes).collect::<Result<Vec<_>>>()?;
        for sizes in &mut all_sizes {
            sizes.retain(|db, _| migration.router.selection().target_db(*db).is_some());
            if migration.skips_unsupported {
                sizes.retain(|db, _| migration.takes_database(*db));
            }
        }
        gauge.done.set(0);
        gauge.total.set(all_sizes.iter().map(|sizes| sizes.values().sum::<u64>().min(most_keys)).sum());
        for (master, sizes) in all_sizes.into_iter().enumerate() {
            let mut visited = 0;
            for db in sizes.into_keys() {
                let mut scan = Scan::new(db);
                while visited < most_keys
                    && let Some(mut keys) = scan.page(&mut self.masters[master])?
                {
                    gauge.done.add(keys.len() as u64);
                    keys.retain(|key| migration.router.selection().contains(db, key));
                    if let Some(reason) = migration.router.refuses_database(db)
                        && let Some(key) = keys.pop()
                    {
                        return Err(SourceError::Unsupported { reason, key }.into());
                    }
                    visited += keys.len() as u64;
                    visit(self, master, db, &keys)?;
                }
            }
        }
        Ok(())
    }

    /// False also when the counts say nothing about the selection, or are hidden.
    fn has_equal_counts(&mut self) -> Result<bool> {
        let selection = self.migration.router.selection();
        if !selection.has_whole_databases() {
            return Ok(false);
        }
        let markers = self.leaders.len() as u64;
        let mut expected = Sizes::from([(0, markers)]);
        expected.extend(self.migration.pinned_databases.iter().map(|db| (*db, 1)));
        for connection in &mut self.masters {
            let sizes = match keyspace::lasting_sizes(connection) {
                Err(error) if error.is_permanent_rejection() => return Ok(false),
                sizes => sizes?,
            };
            for (db, keys) in sizes.into_iter().filter(|(db, _)| self.migration.takes_database(*db)) {
                *expected.entry(selection.target_db(db).unwrap_or(db)).or_default() += keys;
            }
        }
        let mut found = Sizes::new();
        for leader in &mut self.leaders {
            for (db, keys) in leader.run(keyspace::lasting_sizes)? {
                *found.entry(db).or_default() += keys;
            }
        }
        for sizes in [&mut expected, &mut found] {
            sizes.retain(|db, _| selection.source_db(*db).is_some());
        }
        Ok(expected == found)
    }

    /// Returns the number of compared keys. Those of an unsupported type fail, unless they may be skipped.
    fn compare(&mut self, master: usize, db: u32, keys: &[Vec<u8>], found: &mut Differences) -> Result<u64> {
        let Migration { source, target_deadlines, router, .. } = self.migration;
        let selection = router.selection();
        let changes = self.changes.get(master);
        let connection = &mut self.masters[master];
        connection.select(db)?;
        let is_skipped =
            |name: &[u8]| router.skipped_keys.contains(selection.target_db(db).unwrap_or(db), name);
        let mut kinds = keyspace::types(connection, keys)?;
        // A module value that the target does not get is not read, because its type name is replaced.
        for (key, kind) in keys.iter().zip(&mut kinds) {
            let (description, is_supported) = match by_type_name(kind) {
                Some(kind) => (plural(kind), router.modules.unmet(kind).is_none()),
                None if kind == series::TYPE => ("time series", router.series.version().is_some()),
                None => continue,
            };
            if !is_supported || is_skipped(&selection.target_key(key)) {
                description.clone_into(kind);
            }
        }
        let sizes = self.migration.key_sizes.read(connection, keys)?;
        let mut originals =
            State::read(connection, source.deadlines, keys, &kinds, &sizes, changes.is_some())?;
        State::read_series(connection, keys, &kinds, &mut originals, |key, other| {
            Some(selection.target_key(other))
                .filter(|name| router.rule_filter().refusal(db, [key, other]).is_none() && !is_skipped(name))
        })?;
        let mut copies = vec![State::ABSENT; keys.len()];
        self.on_target(db, keys, |connection, indexes, names| {
            let kinds: Vec<_> = indexes.iter().map(|index| kinds[*index].clone()).collect();
            let sizes: Vec<_> = indexes.iter().map(|index| sizes[*index]).collect();
            let mut states =
                State::read(connection, *target_deadlines, names, &kinds, &sizes, changes.is_some())?;
            State::read_series(connection, names, &kinds, &mut states, |_, other| Some(other.to_vec()))?;
            for (index, state) in indexes.iter().zip(states) {
                copies[*index] = state;
            }
            Ok(())
        })?;
        let is_exact = source.deadlines == Deadlines::Exact && *target_deadlines == Deadlines::Exact;
        let slack_ms = if is_exact { 0 } else { COMPUTED_DEADLINE_SLACK_MS };
        let now_ms = source.now_ms();
        let mut compared = 0;
        for (index, (key, kind)) in keys.iter().zip(&kinds).enumerate() {
            if kind != "none" && !fingerprint::knows(kind) {
                if self.migration.skips_unsupported {
                    continue;
                }
                let reason = format!("values of type {}", kind.escape_default());
                return Err(SourceError::Unsupported { reason, key: key.clone() }.into());
            }
            compared += 1;
            let copy = copies[index];
            let original = originals[index];
            let may_have_expired_fields =
                kind == "hash" && source.has_field_ttls && copy.deadline_ms == original.deadline_ms;
            let may_be_rounded = router.redis_version.is_some()
                && kind == ModuleKind::Json.name()
                && State { fingerprint: original.fingerprint, ..copy }.is_copy_of(original, slack_ms, now_ms);
            let is_equal = copy.is_copy_of(original, slack_ms, now_ms)
                || may_have_expired_fields && self.has_same_lasting_fields(master, db, key)?
                || may_be_rounded && self.is_rounded_document(master, db, key)?;
            if !is_equal {
                found.add(master, db, key);
                if fingerprint::is_of_module(kind) {
                    found.module_key.get_or_insert_with(|| key.clone());
                }
            } else if let Some(changes) = changes
                && (kind == "stream" || kind == "hash" && source.has_field_ttls && changes.is_unverified)
            {
                // Fingerprints omit consumers and field TTLs, which may have changed without a notification.
                changes.add(db, key);
            }
        }
        Ok(compared)
    }

    /// Redis hides an expired field at once, but may replicate its deletion seconds later.
    fn has_same_lasting_fields(&mut self, master: usize, db: u32, key: &[u8]) -> Result<bool> {
        let cutoff_ms = self.migration.source.now_ms() + FIELD_READ_TIME_MS;
        let mut copy = None;
        self.on_target(db, &[key.to_vec()], |connection, _, names| {
            copy = fingerprint::of_lasting_fields(connection, &names[0], cutoff_ms)?;
            Ok(())
        })?;
        Ok(copy.is_some()
            && copy == fingerprint::of_lasting_fields(&mut self.masters[master], key, cutoff_ms)?)
    }

    /// See [`module_values::is_rounded_copy`].
    fn is_rounded_document(&mut self, master: usize, db: u32, key: &[u8]) -> Result<bool> {
        let mut copy = None;
        self.on_target(db, &[key.to_vec()], |connection, _, names| {
            copy = module_values::document_text(connection, &names[0])?;
            Ok(())
        })?;
        let original = module_values::document_text(&mut self.masters[master], key)?;
        let is_rounded = original
            .zip(copy)
            .is_some_and(|(original, copy)| module_values::is_rounded_copy(&original, &copy));
        if is_rounded {
            self.rounded_document.get_or_insert_with(|| key.to_vec());
        }
        Ok(is_rounded)
    }

    /// Runs `work` on each shard that has some of the keys, with their indexes in `keys` and their names on the target.
    fn on_target(
        &mut self,
        db: u32,
        keys: &[Vec<u8>],
        mut work: impl FnMut(&mut Connection, &[usize], &[Vec<u8>]) -> Result<()>,
    ) -> Result<()> {
        let selection = self.migration.router.selection();
        let db = selection.target_db(db).unwrap_or(db);
        let mut by_shard = BTreeMap::<usize, (Vec<usize>, Vec<Vec<u8>>)>::new();
        for (index, key) in keys.iter().enumerate() {
            let name = selection.target_key(key);
            let (indexes, names) =
                by_shard.entry(self.migration.target.slots.shard_of(db, &name)).or_default();
            indexes.push(index);
            names.push(name);
        }
        for (shard, (indexes, names)) in by_shard {
            self.leaders[shard].run(|connection| {
                connection.select(db)?;
                work(connection, &indexes, &names)
            })?;
        }
        Ok(())
    }

    /// Finds the selected keys of a shard that the source does not have.
    fn find_surplus(&mut self, shard: usize, target_db: u32, found: &mut Differences) -> Result<()> {
        let migration = self.migration;
        let selection = migration.router.selection();
        let Some(db) = selection.source_db(target_db) else { return Ok(()) };
        let mut scan = Scan::new(target_db);
        while let Some(keys) = self.leaders[shard].run(|connection| scan.page(connection))? {
            let mut by_master = BTreeMap::<usize, Vec<Vec<u8>>>::new();
            for (_, key) in keys.iter().filter_map(|key| selection.to_source(target_db, key)) {
                by_master.entry(migration.source.slots.shard_of(db, key)).or_default().push(key.to_vec());
            }
            for (master, keys) in by_master {
                let missing = missing_keys(&mut self.masters[master], db, keys)?;
                if !missing.is_empty() {
                    self.compare(master, db, &missing, found)?;
                }
            }
        }
        Ok(())
    }
}

/// Reads a key that does not exist. Only a denied command counts: the key may be in another shard, or outside the user's patterns.
fn try_reads(
    connection: &mut Connection,
    deadlines: Deadlines,
    has_groups: bool,
    findings: &Findings,
) -> Result<()> {
    connection.call(&["SCAN", "0", "COUNT", "1"])?;
    let name = unique_id();
    let key = name.as_str();
    let mut commands = vec![vec!["TYPE", key], vec!["EXISTS", key]];
    commands.extend(fingerprint::READS.map(|(_, read, rest)| [&[read, key][..], rest].concat()));
    if !findings.module_values.is_empty() {
        commands.push(vec!["DUMP", key]);
    }
    if findings.has_series {
        commands.extend([vec!["TS.INFO", key], vec!["TS.RANGE", key, "-", "+"]]);
    }
    commands.extend(has_groups.then(|| vec!["XINFO", "GROUPS", key]));
    if deadlines == Deadlines::Computed {
        commands.extend([vec!["TIME"], vec!["PTTL", key]]);
    }
    for words in &commands {
        connection.client.queue(words);
    }
    for words in &commands {
        let Err(error) = connection.client.read_reply().on_server(words[0], &connection.address) else {
            continue;
        };
        if error
            .reply()
            .is_none_or(|reply| reply.code() == ErrorCode::NoPerm && reply.as_bytes().ends_with(b"command"))
        {
            return Err(error);
        }
    }
    Ok(())
}

/// The state of a key on one side.
#[derive(Clone, Copy)]
struct State {
    deadline_ms: i64,
    fingerprint: u64,
    /// Of a time series, if the server shows it.
    duplicate_policy: Option<u64>,
}

impl State {
    const ABSENT: State = State { deadline_ms: MISSING, fingerprint: 0, duplicate_policy: None };

    fn read(
        connection: &mut Connection,
        deadlines: Deadlines,
        keys: &[Vec<u8>],
        kinds: &[String],
        sizes: &[u64],
        has_groups: bool,
    ) -> Result<Vec<State>> {
        let deadlines = deadlines.read(connection, keys)?;
        let mut fingerprints = Vec::new();
        for batch in batches::split(keys, sizes) {
            fingerprints.extend(fingerprint::read(connection, &keys[batch.clone()], &kinds[batch])?);
        }
        if has_groups {
            fingerprint::add_groups(connection, keys, kinds, &mut fingerprints)?;
        }
        let pairs = deadlines.into_iter().zip(fingerprints);
        Ok(pairs
            .map(|(deadline_ms, fingerprint)| State { deadline_ms, fingerprint, duplicate_policy: None })
            .collect())
    }

    /// Sets the fingerprints of the time series among the keys. See [`series::fingerprints`] for `partner`.
    fn read_series(
        connection: &mut Connection,
        keys: &[Vec<u8>],
        kinds: &[String],
        states: &mut [State],
        partner: impl Fn(&[u8], &[u8]) -> Option<Vec<u8>>,
    ) -> Result<()> {
        let indexes = (0..keys.len()).filter(|index| kinds[*index] == series::TYPE);
        let names: Vec<_> = indexes.clone().map(|index| &keys[index][..]).collect();
        for (index, found) in indexes.zip(series::fingerprints(connection, &names, partner)?) {
            states[index].fingerprint = found.content;
            states[index].duplicate_policy = found.duplicate_policy;
        }
        Ok(())
    }

    fn is_copy_of(self, original: State, slack_ms: u64, now_ms: i64) -> bool {
        // The two sides delete an expired key at different times.
        let expired = 0..=now_ms.saturating_add_unsigned(slack_ms);
        let deadlines = [self.deadline_ms, original.deadline_ms];
        if deadlines.iter().all(|at| *at == MISSING || expired.contains(at)) {
            return true;
        }
        let [ours, theirs] = deadlines;
        let has_same_deadline = ours == theirs || ours.min(theirs) >= 0 && ours.abs_diff(theirs) <= slack_ms;
        let policies = self.duplicate_policy.zip(original.duplicate_policy);
        has_same_deadline
            && policies.is_none_or(|(ours, theirs)| ours == theirs)
            && self.fingerprint == original.fingerprint
    }
}
