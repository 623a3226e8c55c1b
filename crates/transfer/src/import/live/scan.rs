//! Follows a master that refuses replicas: all keys by SCAN and DUMP, then each key again when it has changed.
//!
//! A key is always read after the notification of its change, and written in the order of reading. So the last write has its last value.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use kvorum_resp::client::{BlockingClient, ErrorCode, ReplyHeader};

use super::Threads;
use super::changes::Changes;
use super::fingerprint;
use super::source::Source;
use crate::destination::Target;
use crate::destination::marker::is_marker;
use crate::destination::route::Router;
use crate::error::{Context, Result, ServerError, SourceError};
use crate::format::input::Input;
use crate::format::rdb::{Entry, Record};
use crate::format::value;
use crate::import::findings::Findings;
use crate::import::progress::Gauge;
use crate::import::replay::Replay;
use crate::net::connection::{Connection, integer};
use crate::net::keyspace::{self, PAGE_KEYS, Scan};
use crate::net::retry::Retry;
use crate::report::warn;

const POLL: Duration = Duration::from_millis(20);

/// Counts the keys of a master, and finds those that the target cannot take.
pub(super) fn check(
    source: &Source,
    master: usize,
    router: &Router,
    gauge: &Gauge,
    findings: &mut Findings,
) -> Result<()> {
    let mut connection = source.connect(master)?;
    let sizes = keyspace::sizes(&mut connection)?;
    gauge.total.set(sizes.values().sum());
    for db in sizes.into_keys() {
        let mut scan = Scan::new(db);
        while let Some(keys) = scan.page(&mut connection)? {
            for (key, kind) in keys.iter().zip(keyspace::types(&mut connection, &keys)?) {
                let is_foreign = kind != "none" && !fingerprint::knows(&kind);
                let reason = is_foreign.then(|| format!("values of type {}", kind.escape_debug()));
                if let Some(reason) = router.refuses_database(db).or(reason) {
                    findings.add(reason, key);
                }
            }
            findings.keys += keys.len() as u64;
            gauge.done.add(keys.len() as u64);
        }
    }
    match connection.call(&["FUNCTION", "LIST"]) {
        Ok(libraries) => findings.libraries = findings.libraries.max(libraries.elements().len() as u64),
        // Redis before 7.0 has no functions.
        Err(error) if error.code() == Some(ErrorCode::UnknownCommand) => {}
        Err(error) if error.is_permanent_rejection() => {
            warn(format_args!("functions will not be imported: {error}"))
        }
        Err(error) => return Err(error),
    }
    Ok(())
}

pub(super) fn follow(
    source: &Arc<Source>,
    master: usize,
    changes: &Arc<Changes>,
    target: &Arc<Target>,
    replay: Replay,
    threads: &Arc<Threads>,
) {
    let (source, changes, target) = (Arc::clone(source), Arc::clone(changes), Arc::clone(target));
    let mut copier = Copier { source, master, changes, target, replay, retry: Retry::default() };
    threads.spawn(move |threads| {
        while let Err(error) = copier.run(threads) {
            // The keys that were being copied are no longer noted.
            copier.changes.add_all_keys();
            copier.retry.after(error)?;
        }
        Ok(())
    });
}

struct Copier {
    source: Arc<Source>,
    master: usize,
    changes: Arc<Changes>,
    target: Arc<Target>,
    replay: Replay,
    retry: Retry,
}

impl Copier {
    fn run(&mut self, threads: &Threads) -> Result<()> {
        let connection = &mut self.source.connect(self.master)?;
        while !threads.is_stopping() {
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
            if let Some(at) = pending.complete_at {
                *self.replay.gauge.current_at.lock() = Some(at);
            }
            self.retry = Retry::default();
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn copy_functions(&mut self, connection: &mut Connection) -> Result<()> {
        let dump = match connection.call(&["FUNCTION", "DUMP"]) {
            // The check has warned of it.
            Err(error) if error.is_permanent_rejection() => return Ok(()),
            dump => dump?,
        };
        self.replay.sink.begin_next()?;
        self.replay.sink.function(&[b"FUNCTION", b"RESTORE", dump.bytes(), b"REPLACE"])
    }

    /// Removes the keys that the master has lost while the importer was not listening.
    fn remove_deleted(&mut self, connection: &mut Connection) -> Result<()> {
        self.replay.sink.settle()?;
        for mut leader in self.target.leaders() {
            for db in leader.run(keyspace::sizes)?.into_keys() {
                let mut scan = Scan::new(db);
                while let Some(mut keys) = leader.run(|connection| scan.page(connection))? {
                    keys.retain(|key| self.source.slots.shard_of(key) == self.master && !is_marker(key));
                    connection.select(db)?;
                    let found = keyspace::for_each(connection, "EXISTS", &keys, integer::<i64>)?;
                    for (key, _) in keys.iter().zip(found).filter(|(_, found)| *found == 0) {
                        self.replay.sink.begin_next()?;
                        self.replay.delete(db, key)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn copy_all(&mut self, connection: &mut Connection) -> Result<()> {
        let sizes = keyspace::sizes(connection)?;
        self.replay.gauge.done.set(0);
        self.replay.gauge.total.set(sizes.values().sum());
        for db in sizes.into_keys() {
            let mut scan = Scan::new(db);
            while let Some(keys) = scan.page(connection)? {
                self.copy(connection, db, &keys)?;
                self.replay.gauge.done.add(keys.len() as u64);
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
            self.copy(connection, db, &page)?;
        }
        Ok(())
    }

    fn copy(&mut self, connection: &mut Connection, db: u32, keys: &[Vec<u8>]) -> Result<()> {
        connection.select(db)?;
        let deadlines = self.source.deadlines.read(connection, keys)?;
        for key in keys {
            connection.client.queue(&[b"DUMP", &key[..]]);
        }
        for (key, deadline_ms) in keys.iter().zip(deadlines) {
            let value = read_dump(&mut connection.client).on_server("DUMP", &connection.address)?;
            self.replay.sink.begin_next()?;
            match value {
                Some(value) => {
                    let deadline_ms = Some(deadline_ms).filter(|at| *at >= 0);
                    self.replay.record(Record::Key(Entry {
                        db,
                        key: key.clone(),
                        value,
                        deadline_ms,
                        usage: None,
                    }))?;
                }
                None => self.replay.delete(db, key)?,
            }
        }
        Ok(())
    }
}

fn read_dump(client: &mut BlockingClient) -> Result<Option<value::Value>> {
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
