//! Follows a master as its replica.
//!
//! One thread writes the replication stream to the spool, and another replays the spool. A position counts the bytes of the snapshot, and then
//! those of the stream.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::changes::Changes;
use super::spool::{Origin, Part, Spool};
use super::threads::in_parallel;
use super::touched::{self, Touched};
use super::{Migration, Threads};
use crate::destination::marker::Place;
use crate::destination::route::Router;
use crate::error::{Context, Error, FileError, Result, ServerError, SourceError};
use crate::format::aof::{self, Command};
use crate::format::input::Input;
use crate::import::files::Files;
use crate::import::findings::Findings;
use crate::import::progress::Gauge;
use crate::import::replay::{Replay, subject};
use crate::net::access::Address;
use crate::net::connection::{Connection, TIMEOUT};
use crate::net::retry::{Retry, retrying};
use crate::net::snapshot;
use crate::report::warn;

/// The pause of a thread that has nothing to do.
const POLL: Duration = Duration::from_millis(40);
const ACK_INTERVAL: Duration = Duration::from_millis(200);
/// How often the shards record the position while the importer is behind.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);
/// A smaller backlog of the source hardly outlasts a restart of the importer.
const ADVISED_BACKLOG_BYTES: u64 = 64 << 20;

/// The stream of one master, whose snapshot is complete.
#[derive(Clone)]
pub(super) struct Stream {
    migration: Arc<Migration>,
    master: usize,
    part: Arc<Part>,
    origin: Origin,
    /// The server that has last sent the stream.
    sender: Address,
    /// Whether this importer knows that the target has everything before the spool's cursor.
    is_applied_to_cursor: Arc<AtomicBool>,
}

/// Gets the snapshots that the spool lacks, and keeps receiving the streams.
pub(super) fn open(migration: &Arc<Migration>, spool: &Spool) -> Result<Vec<Stream>> {
    let source = &migration.source;
    let open = |master: usize| {
        let part = Arc::new(spool.part(master)?);
        migration.has_replayed_modules.fetch_or(part.has_replayed_modules(), Relaxed);
        let (origin, connection) = match part.origin()? {
            Some(origin) => (origin, None),
            None => {
                let attempt = || download(source.connect(master)?, &part, &migration.progress.gauges[master]);
                let (origin, connection) =
                    if source.follows_failovers() { retrying(attempt) } else { attempt() }?;
                // A master changes its replication ID for its first replica.
                source.with_identity(master, |identity| identity.rename(&origin.replication_id));
                (origin, Some(connection))
            }
        };
        let migration = Arc::clone(migration);
        let sender = connection.as_ref().map_or_else(|| source.address(master), |open| open.address.clone());
        let mut stream =
            Stream { migration, master, part, origin, sender, is_applied_to_cursor: Arc::default() };
        // Nothing may be copied from a server that does not continue the stream.
        let connection = match connection {
            Some(connection) => connection,
            None => retrying(|| stream.reconnect()).map_err(|error| Error::Unfinished(error.into()))?,
        };
        let mut receiver = stream.clone();
        stream.migration.receivers.spawn(move |threads| receiver.receive(Some(connection), threads));
        Ok(stream)
    };
    let outcomes = in_parallel(&Vec::from_iter(0..source.masters()), |master| open(*master));
    // Another method is an option only while no master sends a stream.
    let has_begun = outcomes.iter().any(Result::is_ok);
    outcomes
        .into_iter()
        .collect::<Result<_>>()
        .map_err(|error| if has_begun { Error::PartialReplication(error.into()) } else { error })
}

/// Sends PSYNC, and returns the words of the answer.
fn psync(connection: &mut Connection, id: &str, offset: &str) -> Result<Vec<String>> {
    snapshot::announce(connection, "capa", "eof")?;
    snapshot::announce(connection, "capa", "psync2")?;
    // Valkey sends deadlines of fields only to replicas of version 9.
    snapshot::announce(connection, "version", "9.0.0")?;
    Ok(connection.call(&["PSYNC", id, offset])?.text().split(' ').map(str::to_owned).collect())
}

fn download(mut connection: Connection, part: &Part, gauge: &Gauge) -> Result<(Origin, Connection)> {
    let backlog =
        connection.info("replication", "repl_backlog_size")?.and_then(|size| size.parse::<u64>().ok());
    let answer = psync(&mut connection, "?", "-1")?;
    let address = connection.address.clone();
    let [_, replication_id, offset] = &answer[..] else {
        return Err(ServerError::ExpectedSnapshot).on_server("PSYNC", &address);
    };
    if backlog.is_some_and(|backlog| backlog < ADVISED_BACKLOG_BYTES) {
        warn(format_args!(
            "repl-backlog-size on {address} is below 64 MiB; an interrupted import can resume only while \
             the backlog holds the missed writes"
        ));
    }
    let offset = offset.parse().map_err(|_| ServerError::ExpectedInteger).on_server("PSYNC", &address)?;
    let file = File::create(part.snapshot()).in_file(&part.snapshot())?;
    gauge.done.set(0);
    let received = snapshot::begin(&mut connection).and_then(|incoming| {
        snapshot::receive(&mut connection, incoming, &file, |bytes| gauge.done.add(bytes))
    });
    let snapshot_bytes = received.on_server("snapshot download", &address)?;
    let origin = Origin { replication_id: replication_id.clone(), offset, snapshot_bytes };
    part.set_origin(&origin).in_file(part.dir())?;
    Ok((origin, connection))
}

impl Stream {
    /// Checks the snapshot, unless the target has it already.
    pub(super) fn check(&self, router: &Router, gauge: &Gauge, findings: &mut Findings) -> Result<()> {
        if self.part.snapshot().exists() {
            Files::open(&self.part.snapshot())?.check(router, gauge, findings)?;
        }
        Ok(())
    }

    pub(super) fn start_replay(&self, mut replay: Replay, threads: &Arc<Threads>) {
        let stream = self.clone();
        threads.spawn(move |threads| {
            if replay.sink.place().position < stream.origin.snapshot_bytes {
                Files::open(&stream.part.snapshot())?.copy(&mut replay)?;
            }
            stream.replay(&mut replay, threads)
        });
    }

    /// Starts to collect the keys that the rest of the stream changes.
    pub(super) fn track_changes(&self, threads: &Arc<Threads>) -> Result<Arc<Changes>> {
        let changes = Changes::new(self.migration.source.masters());
        changes.add_functions();
        if !self.is_applied_to_cursor.load(Relaxed) {
            changes.add_all_keys();
        }
        let start = self.part.cursor()?.unwrap_or_default();
        let stream = self.clone();
        let collected = Arc::clone(&changes);
        threads.spawn(move |threads| stream.collect(start, &collected, threads));
        Ok(changes)
    }

    fn receive(&mut self, mut connection: Option<Connection>, threads: &Threads) -> Result<()> {
        let mut retry = Retry::default();
        while !threads.is_stopping() {
            let outcome =
                connection.take().map_or_else(|| self.reconnect(), Ok).and_then(|mut connection| {
                    retry = Retry::default();
                    self.spool(&mut connection, threads).on_server("replication", &connection.address)
                });
            outcome.or_else(|error| retry.after(error))?;
        }
        Ok(())
    }

    fn reconnect(&mut self) -> Result<Connection> {
        let mut connection = self.migration.source.connect(self.master)?;
        let next = self.origin.offset + self.part.received() + 1;
        let answer = psync(&mut connection, &self.origin.replication_id, &next.to_string())?;
        if answer[0] != "CONTINUE" {
            if self.migration.source.has_sentinels() && connection.address != self.sender {
                return Err(SourceError::Diverged(connection.address).into());
            }
            return Err(SourceError::BacklogLost(connection.address).into());
        }
        self.sender.clone_from(&connection.address);
        // The history has another id after a failover.
        if let Some(id) = answer.get(1).filter(|id| **id != self.origin.replication_id) {
            self.origin.replication_id.clone_from(id);
            self.part.set_origin(&self.origin).in_file(self.part.dir())?;
        }
        Ok(connection)
    }

    fn spool(&self, connection: &mut Connection, threads: &Threads) -> Result<()> {
        let (mut segment, mut heard, mut acknowledged) = (None, Instant::now(), None::<Instant>);
        while !threads.is_stopping() {
            if acknowledged.is_none_or(|at| at.elapsed() > ACK_INTERVAL) {
                self.migration.source.check_address(self.master, connection)?;
                // Offset 0 keeps the link alive without counting for WAIT: the spool is not durable.
                connection.client.queue(&["REPLCONF", "ACK", "0"]);
                acknowledged = Some(Instant::now());
            }
            if connection.client.wait_for_input(POLL)? {
                let appended = self.part.append(connection.client.peek(u64::MAX)?, &mut segment);
                let len = appended.in_file(self.part.dir())?;
                connection.client.advance(len);
                heard = Instant::now();
            }
            if heard.elapsed() >= TIMEOUT {
                return Err(ServerError::Silent(TIMEOUT).into());
            }
        }
        Ok(())
    }

    fn replay(&self, replay: &mut Replay, threads: &Threads) -> Result<()> {
        let (Place { position, mut db }, base) = (replay.sink.place(), self.origin.snapshot_bytes);
        let start = position - base;
        let mut input = self.read_from(start, threads)?;
        self.part.advance(Place { position: start, db })?;
        self.is_applied_to_cursor.store(true, Relaxed);
        let mut lag = Lag { stream: self, goal: None };
        while !threads.is_stopping() {
            let end = self.part.received();
            let began = Instant::now();
            let has_work = start + input.offset() < end;
            while start + input.offset() < end && began.elapsed() < SETTLE_INTERVAL {
                let unit = aof::read_unit(&mut input, &mut db).map_err(SourceError::Stream)?;
                replay.sink.begin(Place { position: position + input.offset(), db })?;
                for command in &unit.unwrap_or_default() {
                    self.admit(command)?;
                    replay.command(command)?;
                }
            }
            replay.sink.settle()?;
            let applied = start + input.offset();
            if has_work {
                self.part.advance(Place { position: applied, db })?;
            }
            replay.gauge.done.set(base + applied);
            replay.gauge.total.set(base + self.part.received());
            if let Some(at) = lag.measure(applied) {
                *replay.gauge.current_at.lock() = Some(at);
            }
            if applied >= end {
                std::thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// Fails with [`SourceError::NotReplayable`] if the command's keys must be copied instead.
    fn admit(&self, command: &Command) -> Result<()> {
        let Migration { source, router, deletions, .. } = &*self.migration;
        let words = command.words();
        self.check_slot_migration(command.name())?;
        deletions.observe(command.db, &words)?;
        let is_copyable_module = router.has_module_of(command.name());
        let reason = match command.name() {
            b"FLUSHALL" | b"FLUSHDB" | b"SFLUSH" if source.masters() > 1 => {
                Some("a flush of one master".to_owned())
            }
            // Other module values and keys in a database that the target lacks cannot be copied either.
            name if name.contains(&b'.') && !is_copyable_module => None,
            b"MOVE" | b"COPY" | b"SWAPDB" => router.refuses_command(command.db, words),
            _ if router.refuses_database(command.db).is_some() => None,
            _ => router.refuses_command(command.db, words),
        };
        match reason {
            Some(reason) => {
                Err(SourceError::NotReplayable { reason, argument: subject(command).to_vec() }.into())
            }
            None if is_copyable_module => self.note_module_command(command),
            None => Ok(()),
        }
    }

    /// Makes the cutover compare all keys if the command changes a selected module value.
    fn note_module_command(&self, command: &Command) -> Result<()> {
        let Migration { router, has_replayed_modules, .. } = &*self.migration;
        if has_replayed_modules.load(Relaxed) {
            return Ok(());
        }
        let words = command.words();
        if router.key_positions(&words).iter().any(|at| router.selection().contains(command.db, words[*at])) {
            self.part.record_replayed_modules()?;
            has_replayed_modules.store(true, Relaxed);
        }
        Ok(())
    }

    fn collect(&self, start: Place, changes: &Changes, threads: &Threads) -> Result<()> {
        let mut input = self.read_from(start.position, threads)?;
        let mut place = start;
        let mut lag = Lag { stream: self, goal: None };
        while !threads.is_stopping() {
            let end = self.part.received();
            if place.position < end {
                while place.position < end {
                    let command = touched::read_command(&mut input).map_err(SourceError::Stream)?;
                    let is_write = self.note_changes(command, &mut place.db, changes)?;
                    self.migration.progress.gauges[self.master].writes.add(is_write.into());
                    place.position = start.position + input.offset();
                }
                self.part.advance(place)?;
            }
            if let Some(at) = lag.measure(place.position) {
                changes.complete_until(at);
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Returns whether the command is certainly a client's write to selected data.
    fn note_changes(&self, command: Option<Vec<Vec<u8>>>, db: &mut u32, changes: &Changes) -> Result<bool> {
        let Migration { router, deletions, .. } = &*self.migration;
        let selection = router.selection();
        let Some(command) = command else {
            changes.add_all_keys();
            return Ok(true);
        };
        let words: Vec<_> = command.iter().map(Vec::as_slice).collect();
        self.check_slot_migration(words[0])?;
        let is_deletion = deletions.observe(*db, &words)?;
        Ok(match touched::touched(router, db, &words) {
            Touched::Keys(mut keys) => {
                keys.retain(|(db, key)| selection.contains(*db, key) && self.owns(*db, key));
                for (db, key) in &keys {
                    changes.add(*db, key);
                }
                !keys.is_empty() && !is_deletion
            }
            Touched::Databases(all) if all.iter().all(|db| selection.target_db(*db).is_none()) => false,
            Touched::Databases(_) | Touched::Everything => {
                changes.add_all_keys();
                true
            }
            Touched::Functions => {
                changes.add_functions();
                selection.has_functions()
            }
        })
    }

    /// False for an argument of an unknown command that cannot be a key of this master.
    fn owns(&self, db: u32, key: &[u8]) -> bool {
        self.migration.source.slots.shard_of(db, key) == self.master
    }

    fn check_slot_migration(&self, name: &[u8]) -> Result<()> {
        if self.migration.source.masters() > 1
            && matches!(name, b"RESTORE-ASKING" | b"CLUSTER" | b"TRIMSLOTS")
        {
            return Err(SourceError::SlotMigration.into());
        }
        Ok(())
    }

    fn read_from<'a>(&'a self, start: u64, threads: &'a Threads) -> Result<Input<Tail<'a>>> {
        if start > self.part.received() {
            return Err(FileError::SpoolTruncated).in_file(self.part.dir());
        }
        Ok(Input::new(Tail { part: &self.part, at: start, segment: None, threads }))
    }
}

/// Finds out up to which time the master's writes have been processed.
struct Lag<'a> {
    stream: &'a Stream,
    /// A time, and an offset that the master had not passed then.
    goal: Option<(Instant, u64)>,
}

impl Lag<'_> {
    /// A master that does not answer lets the lag grow. The thread that receives the stream reports it.
    fn measure(&mut self, processed_bytes: u64) -> Option<Instant> {
        let processed = self.stream.origin.offset + processed_bytes;
        let reach = |goal: &mut Option<(Instant, u64)>| goal.take_if(|(_, offset)| *offset <= processed);
        let earlier = reach(&mut self.goal);
        if self.goal.is_none() {
            self.goal = self.master_offset().filter(|(_, offset)| *offset >= processed);
        }
        reach(&mut self.goal).or(earlier).map(|(at, _)| at)
    }

    fn master_offset(&self) -> Option<(Instant, u64)> {
        let now = Instant::now();
        let info = self.stream.migration.source.info(self.stream.master).ok()?;
        // The offsets of a successor count only once it has agreed to continue this stream.
        let origin = self.stream.part.origin().ok()??;
        let is_same_stream = ["", origin.replication_id.as_str()].contains(&info.text("master_replid"));
        Some((now, info.offset().filter(|_| is_same_stream)?))
    }
}

/// Reads the stream from the spool, and waits at its end.
struct Tail<'a> {
    part: &'a Part,
    at: u64,
    segment: Option<File>,
    threads: &'a Threads,
}

impl Read for Tail<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.at >= self.part.received() {
            if self.threads.is_stopping() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let len = self.part.read_at(self.at, into, &mut self.segment)?;
        self.at += len as u64;
        Ok(len)
    }
}
