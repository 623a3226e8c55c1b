//! Copies the keys of a master: all of them by SCAN and DUMP, then each key again when it has changed.
//!
//! A key is always read after the notification of its change, and written in the order of reading. So the last write has its last value.
//! A key is deleted only after the server that reported it missing has confirmed its identity.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_resp::client::{BlockingClient, ErrorCode, Reply, ReplyHeader};

use super::changes::Changes;
use super::identity::SourceIdentity;
use super::source::database_sizes;
use super::{Migration, Threads, batches};
use crate::destination::Leader;
use crate::destination::marker::Claim;
use crate::destination::model::{KeyVerdict, ShardModel};
use crate::error::{Context, Result, ServerError, SourceError};
use crate::format::input::Input;
use crate::format::rdb::{Entry, Record};
use crate::format::value;
use crate::import::findings::Findings;
use crate::import::outbound::ExportCheck;
use crate::import::replay::{Replay, refusal, set_skipped};
use crate::net::connection::{Connection, integer};
use crate::net::keyspace::{self, PAGE_KEYS, Scan};
use crate::net::retry::Retry;
use crate::report::{quoted, warn};

const POLL: Duration = Duration::from_millis(20);
/// Managed services close idle connections, and a new one means copying all keys again.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Reads every selected key of a master, and finds those that the target cannot take.
pub(super) fn check(migration: &Migration, master: usize, findings: &mut Findings) -> Result<()> {
    let router = &migration.router;
    let gauge = &migration.progress.gauges[master];
    let mut model = ShardModel::new(router.value_limits, 1);
    let connection = &mut migration.source.connect(master)?;
    for db in begin_pass(migration, master, connection)? {
        let mut scan = Scan::new(db);
        while let Some(keys) = scan.page(connection)? {
            gauge.done.add(keys.len() as u64);
            read_keys(migration, connection, db, keys, |entry| {
                findings.check_key(entry, router, &mut model)
            })?;
        }
    }
    if master > 0 || !router.selection().has_functions() {
        return Ok(());
    }
    match read_libraries(connection) {
        Ok(libraries) => findings.libraries = libraries.len() as u64,
        // Redis before 7.0 has no functions.
        Err(error) if error.code() == Some(ErrorCode::UnknownCommand) => {}
        Err(error) if error.is_permanent_rejection() => {
            warn(format_args!("functions will not be imported: {error}"))
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Like [`check`], for all shards of Kvorum and a Redis target.
pub(super) fn check_export(migration: &Migration, mut check: ExportCheck<'_>) -> Result<Findings> {
    for (master, gauge) in migration.progress.gauges.iter().enumerate() {
        let connection = &mut migration.source.connect(master)?;
        for db in begin_pass(migration, master, connection)? {
            let mut scan = Scan::new(db);
            while let Some(keys) = scan.page(connection)? {
                gauge.done.add(keys.len() as u64);
                read_keys(migration, connection, db, keys, |entry| check.add(Record::Key(entry)))?;
            }
        }
        if migration.router.selection().has_functions() {
            for code in read_libraries(connection)?.into_values() {
                check.add(Record::Library(code))?;
            }
        }
    }
    Ok(check.findings)
}

/// Starts a thread that copies whatever `changes` names.
pub(super) fn follow(
    migration: &Arc<Migration>,
    master: usize,
    changes: &Arc<Changes>,
    claim: &Arc<Claim>,
    replay: Replay,
    threads: &Arc<Threads>,
) -> Result<()> {
    let recorded_identity = claim.source_identity(master)?;
    migration.source.resume(master, SourceIdentity::decode(&recorded_identity))?;
    let mut copier = Copier {
        migration: Arc::clone(migration),
        master,
        changes: Arc::clone(changes),
        claim: Arc::clone(claim),
        identity_leader: claim.target.leader(0),
        recorded_identity,
        checked_failovers: 0,
        libraries: BTreeMap::new(),
        model: ShardModel::new(migration.router.value_limits, 1),
        replay,
        retry: Retry::default(),
    };
    threads.spawn(move |threads| {
        while let Err(error) = copier.run(threads) {
            // The keys that were being copied are no longer noted.
            copier.changes.add_all_keys();
            copier.retry.after(error)?;
            copier.migration.source.require_identity(master)?;
        }
        Ok(())
    });
    Ok(())
}

/// The code of each function library, by name.
type Libraries = BTreeMap<Vec<u8>, Vec<u8>>;

struct Copier {
    migration: Arc<Migration>,
    master: usize,
    changes: Arc<Changes>,
    claim: Arc<Claim>,
    identity_leader: Leader,
    /// The source's identity as the target has it.
    recorded_identity: String,
    /// The number of unverified failovers after which the source still had most keys. Other accepted failovers
    /// are not counted, because they must not stop the import when keys are missing.
    checked_failovers: u64,
    /// The libraries that this importer has copied.
    libraries: Libraries,
    /// Validates JSON and probabilistic values before they are sent.
    model: ShardModel,
    replay: Replay,
    retry: Retry,
}

impl Copier {
    fn run(&mut self, threads: &Threads) -> Result<()> {
        let connection = &mut self.migration.source.connect(self.master)?;
        let mut used = Instant::now();
        let mut noticed_failovers = self.migration.source.accepted_failovers();
        while !threads.is_stopping() {
            // Behind a proxy, connections survive a failover, so no error would make this thread copy all keys again.
            let failovers = self.migration.source.accepted_failovers();
            if failovers != noticed_failovers {
                noticed_failovers = failovers;
                self.changes.add_all_keys();
            }
            let pending = self.changes.take();
            if pending.needs_all_keys || pending.needs_functions {
                self.copy_functions(connection)?;
            }
            if pending.needs_all_keys {
                self.remove_deleted(connection)?;
                self.copy_all(connection)?;
            }
            self.copy_changed(connection, pending.keys)?;
            self.replay.sink.settle()?;
            if used.elapsed() >= KEEPALIVE_INTERVAL {
                self.migration.source.verify(self.master, connection)?;
                self.record_identity(connection)?;
                used = Instant::now();
            }
            if let Some(at) = pending.complete_at {
                *self.replay.gauge.current_at.lock() = Some(at);
            }
            self.retry = Retry::default();
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Verifies the source before its data is used. From here on, a successor must have all its present writes.
    fn confirm_source(&mut self, connection: &mut Connection) -> Result<()> {
        let source = &self.migration.source;
        let offset = source.verify(self.master, connection)?.offset().unwrap_or(0);
        source.with_identity(self.master, |identity| identity.copied_offset = offset);
        self.record_identity(connection)
    }

    /// Lets an importer that resumes recognize the source.
    fn record_identity(&mut self, connection: &mut Connection) -> Result<()> {
        let identity = self.migration.source.with_identity(self.master, |identity| identity.encode());
        self.check_unverified_failover(connection)?;
        if identity != self.recorded_identity {
            self.claim.record_source_identity(&mut self.identity_leader, self.master, &identity)?;
            self.recorded_identity = identity;
        }
        Ok(())
    }

    fn copy_functions(&mut self, connection: &mut Connection) -> Result<()> {
        if !self.migration.router.selection().has_functions() {
            return Ok(());
        }
        let libraries = match read_libraries(connection) {
            // The check has warned of it.
            Err(error) if error.is_permanent_rejection() => return Ok(()),
            libraries => libraries?,
        };
        if libraries == self.libraries {
            return Ok(());
        }
        self.confirm_source(connection)?;
        self.replay.sink.begin_next()?;
        for name in self.libraries.keys().filter(|name| !libraries.contains_key(*name)) {
            self.replay.sink.function(&[b"FUNCTION", b"DELETE", name])?;
        }
        for code in libraries.values() {
            self.replay.record(Record::Library(code.clone()))?;
        }
        self.libraries = libraries;
        Ok(())
    }

    /// `--accept-failover` must not mirror a server that has restarted without its data.
    fn check_unverified_failover(&mut self, connection: &mut Connection) -> Result<()> {
        let failovers = self.migration.source.unverified_failovers();
        if failovers == self.checked_failovers {
            return Ok(());
        }
        let mut copied = 0;
        let mut missing = 0;
        self.visit_copied_keys(|_, db, keys| {
            copied += keys.len();
            missing += missing_keys(connection, db, keys)?.len();
            Ok(())
        })?;
        if 2 * missing > copied {
            return Err(SourceError::HistoryChanged(connection.address.clone()).into());
        }
        self.checked_failovers = failovers;
        Ok(())
    }

    /// Removes the selected keys that were deleted on the master while the importer was not listening.
    fn remove_deleted(&mut self, connection: &mut Connection) -> Result<()> {
        self.visit_copied_keys(|copier, db, keys| {
            let missing = missing_keys(connection, db, keys)?;
            copier.delete(connection, db, &missing)
        })
    }

    /// Visits pages of the target's keys that belong to this master, with their database and names on the source.
    fn visit_copied_keys(
        &mut self,
        mut visit: impl FnMut(&mut Copier, u32, Vec<Vec<u8>>) -> Result<()>,
    ) -> Result<()> {
        self.replay.sink.settle()?;
        let migration = Arc::clone(&self.migration);
        let selection = migration.router.selection();
        for mut leader in migration.target.leaders() {
            for target_db in leader.run(keyspace::sizes)?.into_keys() {
                let Some(db) = selection.source_db(target_db) else { continue };
                let mut scan = Scan::new(target_db);
                while let Some(page) = leader.run(|connection| scan.page(connection))? {
                    let selected = page.iter().filter_map(|key| selection.to_source(target_db, key));
                    let mut keys: Vec<_> = selected.map(|(_, key)| key.to_vec()).collect();
                    keys.retain(|key| migration.source.slots.shard_of(db, key) == self.master);
                    visit(self, db, keys)?;
                }
            }
        }
        Ok(())
    }

    fn copy_all(&mut self, connection: &mut Connection) -> Result<()> {
        for db in begin_pass(&self.migration, self.master, connection)? {
            let mut scan = Scan::new(db);
            while let Some(keys) = scan.page(connection)? {
                self.replay.gauge.done.add(keys.len() as u64);
                self.copy(connection, db, keys)?;
                // Changes are copied on the way, so that they do not outgrow their set.
                self.copy_changed(connection, self.changes.take_many_keys())?;
            }
        }
        Ok(())
    }

    fn copy_changed(&mut self, connection: &mut Connection, keys: BTreeSet<(u32, Vec<u8>)>) -> Result<()> {
        let mut keys = keys.into_iter().peekable();
        while let Some(&(db, _)) = keys.peek() {
            let of_db = std::iter::from_fn(|| keys.next_if(|(next, _)| *next == db));
            let page: Vec<_> = of_db.take(PAGE_KEYS).map(|(_, key)| key).collect();
            // A write to a series also changes its destinations, which the command does not name.
            let destinations = self.copy(connection, db, page)?;
            for page in destinations.chunks(PAGE_KEYS) {
                self.copy(connection, db, page.to_vec())?;
            }
        }
        Ok(())
    }

    /// Returns the destinations of the keys' compaction rules, except for those among the keys.
    fn copy(&mut self, connection: &mut Connection, db: u32, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        self.confirm_source(connection)?;
        let migration = Arc::clone(&self.migration);
        let page = Page::read(&migration, connection, db, keys)?;
        let mut missing = Vec::new();
        let mut destinations = BTreeSet::new();
        for batch in batches::split(&page.keys, &page.sizes) {
            let bytes: u64 = page.sizes[batch.clone()].iter().sum();
            let mut reservation = migration.eviction_guard.as_ref().map(|guard| guard.reserve(bytes));
            missing.extend(page.read_values(&migration, connection, batch, |entry| {
                if let Some(reservation) = &mut reservation {
                    reservation.admit(&entry, || self.replay.sink.settle())?;
                }
                if let Some(series) = entry.value.series() {
                    destinations.extend(series.head.rules.iter().map(|rule| rule.destination.clone()));
                }
                self.write(entry)
            })?);
            if reservation.is_some() {
                self.replay.sink.settle()?;
            }
        }
        self.delete(connection, db, &missing)?;
        for key in &page.keys {
            destinations.remove(key);
        }
        Ok(destinations.into_iter().collect())
    }

    fn write(&mut self, mut entry: Entry) -> Result<()> {
        self.replay.sink.begin_next()?;
        let router = &self.migration.router;
        let is_import = router.redis_version.is_none();
        // The value may have crossed a limit since the check, in either direction.
        if is_import
            && entry.value.module_kind().is_some()
            && refusal(router, &entry).is_none()
            && let KeyVerdict::Rejected(reason) = self.model.measure(&entry)?
        {
            set_skipped(router, entry.db, &entry.key, true);
            entry.value = value::Value::Unsupported(reason);
        }
        if is_import && refusal(router, &entry).is_some() {
            // An earlier value of a supported type may have been copied.
            self.replay.delete(entry.db, &entry.key)?;
        }
        self.replay.record(Record::Key(entry))
    }

    fn delete(&mut self, connection: &mut Connection, db: u32, keys: &[Vec<u8>]) -> Result<()> {
        if !keys.is_empty() {
            self.confirm_source(connection)?;
        }
        for key in keys {
            self.replay.sink.begin_next()?;
            self.replay.delete(db, key)?;
            // A filter can be recreated without a notification, so the comparison must cover this name again.
            set_skipped(&self.migration.router, db, key, false);
        }
        Ok(())
    }
}

/// Those of the keys that the server does not have.
pub(super) fn missing_keys(connection: &mut Connection, db: u32, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
    if keys.is_empty() {
        return Ok(keys);
    }
    connection.select(db)?;
    let counts = keyspace::for_each(connection, "EXISTS", &keys, integer::<i64>)?;
    Ok(keys.into_iter().zip(counts).filter(|(_, count)| *count == 0).map(|(key, _)| key).collect())
}

/// Resets the master's gauge, and returns its selected databases.
fn begin_pass(migration: &Migration, master: usize, connection: &mut Connection) -> Result<Vec<u32>> {
    let mut sizes = database_sizes(connection)?;
    sizes.retain(|db, _| migration.router.selection().target_db(*db).is_some());
    let gauge = &migration.progress.gauges[master];
    gauge.done.set(0);
    gauge.total.set(sizes.values().sum());
    Ok(sizes.into_keys().collect())
}

/// Visits the selected keys that exist.
fn read_keys(
    migration: &Migration,
    connection: &mut Connection,
    db: u32,
    keys: Vec<Vec<u8>>,
    mut visit: impl FnMut(Entry) -> Result<()>,
) -> Result<()> {
    let page = Page::read(migration, connection, db, keys)?;
    for batch in batches::split(&page.keys, &page.sizes) {
        page.read_values(migration, connection, batch, &mut visit)?;
    }
    Ok(())
}

/// Selected keys whose values have yet to be read.
struct Page {
    db: u32,
    keys: Vec<Vec<u8>>,
    sizes: Vec<u64>,
    deadlines: Vec<i64>,
}

impl Page {
    fn read(
        migration: &Migration,
        connection: &mut Connection,
        db: u32,
        mut keys: Vec<Vec<u8>>,
    ) -> Result<Page> {
        keys.retain(|key| migration.router.selection().contains(db, key));
        connection.select(db)?;
        let sizes = migration.key_sizes.read(connection, &keys)?;
        let deadlines = migration.source.deadlines.read(connection, &keys)?;
        Ok(Page { db, keys, sizes, deadlines })
    }

    /// Visits the keys of a batch that exist, and returns the others.
    fn read_values(
        &self,
        migration: &Migration,
        connection: &mut Connection,
        batch: Range<usize>,
        mut visit: impl FnMut(Entry) -> Result<()>,
    ) -> Result<Vec<Vec<u8>>> {
        for key in &self.keys[batch.clone()] {
            connection.client.queue(&[b"DUMP", &key[..]]);
        }
        let mut missing = Vec::new();
        let mut series = Vec::new();
        for index in batch {
            let key = self.keys[index].clone();
            let deadline_ms = Some(self.deadlines[index]).filter(|at| *at >= 0);
            match read_dump(&mut connection.client) {
                Ok(Some(value)) => {
                    let entry = Entry { db: self.db, key, value, deadline_ms, usage: None };
                    if entry.value.series().is_some() && migration.router.series.version().is_some() {
                        series.push(entry);
                    } else {
                        visit(entry)?;
                    }
                }
                Ok(None) => missing.push(key),
                Err(error) => {
                    return Err(error).on_server(&format!("DUMP {}", quoted(&key)), &connection.address);
                }
            }
        }
        migration.rule_reader.complete(connection, migration.router.rule_filter(), &mut series)?;
        for entry in series {
            visit(entry)?;
        }
        Ok(missing)
    }
}

fn read_libraries(connection: &mut Connection) -> Result<Libraries> {
    let field = |library: &Reply, name: &[u8]| {
        let pair = library.elements().as_chunks::<2>().0.iter().find(|pair| pair[0].bytes() == name);
        pair.map(|pair| pair[1].bytes().to_vec()).unwrap_or_default()
    };
    let libraries = connection.call(&["FUNCTION", "LIST", "WITHCODE"])?;
    Ok(libraries
        .elements()
        .iter()
        .map(|it| (field(it, b"library_name"), field(it, b"library_code")))
        .collect())
}

pub(super) fn read_dump(client: &mut BlockingClient) -> Result<Option<value::Value>> {
    match client.read_header()? {
        ReplyHeader::Null => Ok(None),
        ReplyHeader::Bulk(len) => {
            let mut input = Input::with_len(client.by_ref().take(len), len);
            let value = value::read_dump(&mut input, len).map_err(ServerError::UnreadableDump)?;
            client.read_bulk_end()?;
            Ok(Some(value))
        }
        ReplyHeader::Error(error) => Err(error.into()),
        _ => Err(SourceError::ExpectedDump.into()),
    }
}
