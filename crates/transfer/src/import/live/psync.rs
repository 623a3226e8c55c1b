//! Follows a master as its replica.
//!
//! One thread writes the replication stream to the spool, and another replays the spool. A position counts the bytes of the snapshot, and then
//! those of the stream.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Threads;
use super::source::Source;
use super::spool::{Origin, Part, Spool};
use crate::destination::marker::Place;
use crate::destination::route::Router;
use crate::error::{Context, Error, FileError, Result, ServerError, SourceError};
use crate::format::aof::{self, Command};
use crate::format::input::Input;
use crate::import::files::Files;
use crate::import::findings::Findings;
use crate::import::progress::{Gauge, Progress};
use crate::import::replay::Replay;
use crate::net::connection::{Connection, TIMEOUT};
use crate::net::retry::Retry;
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
    source: Arc<Source>,
    master: usize,
    part: Arc<Part>,
    origin: Origin,
}

/// Gets the snapshots that the spool lacks, and keeps receiving the streams.
pub(super) fn open(
    source: &Arc<Source>,
    spool: &Spool,
    progress: &Progress,
    threads: &Arc<Threads>,
) -> Result<Vec<Stream>> {
    let open = |master: usize| {
        let part = Arc::new(spool.part(master)?);
        let (origin, connection) = match part.origin()? {
            Some(origin) => (origin, None),
            None => {
                let (origin, connection) =
                    download(source.connect(master)?, &part, &progress.gauges[master])?;
                (origin, Some(connection))
            }
        };
        let stream = Stream { source: Arc::clone(source), master, part, origin };
        let mut receiver = stream.clone();
        threads.spawn(move |threads| receiver.receive(connection, threads));
        Ok(stream)
    };
    let outcomes: Vec<Result<Stream>> = std::thread::scope(|scope| {
        let handles: Vec<_> = (0..source.masters()).map(|master| scope.spawn(move || open(master))).collect();
        handles.into_iter().map(|handle| handle.join().map_err(|_| Error::Panicked)?).collect()
    });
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
    let received = snapshot::receive(&mut connection, &file, |bytes| gauge.done.add(bytes));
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

    pub(super) fn follow(&self, mut replay: Replay, threads: &Arc<Threads>) {
        let stream = self.clone();
        threads.spawn(move |threads| {
            if replay.sink.place().position < stream.origin.snapshot_bytes {
                Files::open(&stream.part.snapshot())?.copy(&mut replay)?;
            }
            stream.replay(&mut replay, threads)
        });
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
        let mut connection = self.source.connect(self.master)?;
        let next = self.origin.offset + self.part.received() + 1;
        let answer = psync(&mut connection, &self.origin.replication_id, &next.to_string())?;
        if answer[0] != "CONTINUE" {
            return Err(SourceError::BacklogLost(connection.address).into());
        }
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
                let offset = self.origin.offset + self.part.received();
                connection.client.queue(&["REPLCONF", "ACK", &offset.to_string()]);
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
        if start > self.part.received() {
            return Err(FileError::SpoolTruncated).in_file(self.part.dir());
        }
        let mut input = Input::new(Tail { part: &self.part, at: start, segment: None, threads });
        let mut lag = Lag { stream: self, connection: None, goal: None };
        while !threads.is_stopping() {
            let (end, began) = (self.part.received(), Instant::now());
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
            self.part.trim(applied);
            replay.gauge.done.set(base + applied);
            replay.gauge.total.set(base + self.part.received());
            lag.measure(self.origin.offset + applied, &replay.gauge);
            if applied >= end {
                std::thread::sleep(POLL);
            }
        }
        Ok(())
    }

    /// Refuses the commands of a cluster's master that concern the keys of other masters.
    fn admit(&self, command: &Command) -> Result<()> {
        match command.name() {
            _ if self.source.masters() == 1 => Ok(()),
            b"RESTORE-ASKING" | b"CLUSTER" | b"TRIMSLOTS" => Err(SourceError::SlotMigration.into()),
            b"FLUSHALL" | b"FLUSHDB" | b"SFLUSH" => Err(SourceError::MasterFlushed.into()),
            _ => Ok(()),
        }
    }
}

/// Finds out up to which time the target has the master's writes.
struct Lag<'a> {
    stream: &'a Stream,
    connection: Option<Connection>,
    /// A time, and an offset that the master had not passed then.
    goal: Option<(Instant, u64)>,
}

impl Lag<'_> {
    /// A master that does not answer lets the lag grow. The thread that receives the stream reports it.
    fn measure(&mut self, applied_offset: u64, gauge: &Gauge) {
        let reach = |goal: &mut Option<(Instant, u64)>| {
            if let Some((at, _)) = goal.take_if(|(_, offset)| *offset <= applied_offset) {
                *gauge.current_at.lock() = Some(at);
            }
        };
        reach(&mut self.goal);
        if self.goal.is_none() {
            self.goal = self.master_offset();
            reach(&mut self.goal);
        }
    }

    fn master_offset(&mut self) -> Option<(Instant, u64)> {
        let (now, Stream { source, master, .. }) = (Instant::now(), self.stream);
        let mut connection = self.connection.take().or_else(|| source.connect(*master).ok())?;
        let text = connection.call(&["INFO", "replication"]).ok()?.text();
        self.connection = Some(connection);
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        // A master that has restarted has small offsets again, which say nothing about this stream.
        let id = self.stream.part.origin().ok()?.map(|origin| origin.replication_id);
        if field("master_replid") != id.as_deref() {
            return None;
        }
        Some((now, field("master_repl_offset")?.parse().ok()?))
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
