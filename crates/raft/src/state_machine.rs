//! Applies committed entries in order to the caller's [`Machine`].
//!
//! A machine lives in memory. Each start rebuilds it from the newest snapshot and the log behind it, and applies every committed
//! entry behind the snapshot exactly once. An error or a panic ends the group on this server: a replica that cannot apply an
//! entry that the majority committed must not go on.

use std::{
    any::Any,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use crate::{
    env::runtime::blocking,
    snapshot::{Header, SnapshotFile, SnapshotStore},
    types::{Payload, StoredMembership, is_membership},
    wal::{GroupLog, Local, Position, Record},
};

/// A committed entry.
#[derive(Clone, Copy)]
pub struct Committed<'a> {
    /// Index in the group's log. Indexes ascend from call to call, with gaps for Raft's own entries.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub term: u64,
    /// The proposed content.
    pub data: &'a Bytes,
    /// The value that the proposer passed with the entry. Present only in the proposer's process, and only while the log keeps
    /// the entry in memory.
    pub local: Option<&'a Local>,
}

/// A reason to stop this replica. The same entry will fail again after a restart.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Fatal(pub String);

/// Why an entry or a snapshot did not become the state of a [`Machine`].
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry with this index could not be applied.
    #[error("entry {0}: {1}")]
    Entry(u64, MachineError),
    /// The snapshot in this file could not be restored.
    #[error("snapshot {path}: {1}", path = .0.display())]
    Snapshot(PathBuf, MachineError),
    /// The log or a snapshot file is incomplete or inaccessible.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a call to a [`Machine`] failed.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The input is invalid.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The machine panicked with this message.
    #[error("panicked: {0}")]
    Panicked(String),
}

/// The state that a group replicates.
pub trait Machine: Send + Sync + 'static {
    /// Applies an entry. May block only for a bounded time, because the task that calls this shares its thread with others.
    fn apply(&self, entry: Committed<'_>) -> Result<(), Fatal>;

    /// The entry at `index` is one of Raft's own: the first of a leader's term, or a membership change.
    fn blank(&self, index: u64, term: u64);

    /// This replica is about to vote in `term`, for itself or for another replica. From now on, it regards the leaders of earlier
    /// terms as former leaders. Called before any other replica can learn of the vote, and so before `term` has a leader. Must
    /// not block.
    fn voted(&self, _term: u64) {}

    /// Whether this replica may campaign and vote. Otherwise it still follows a leader, and takes part in a transfer
    /// that the leader asks for. Must not block.
    fn may_elect(&self) -> bool {
        true
    }

    /// Freezes the current state, between two entries. Must not take longer than an entry, so it copies references to the data,
    /// not the data.
    fn snapshot(&self) -> Box<dyn Image>;

    /// Whether the snapshot that is being written must not pause, because it retains too much memory. Called for each block.
    fn snapshot_must_hurry(&self) -> bool {
        false
    }

    /// The next [`restore`](Self::restore) reads about this many bytes.
    fn expect_snapshot(&self, _bytes: u64) {}

    /// Replaces the state with the content of a snapshot, which is all of `content`. After an error the replica stops, and the machine
    /// must not serve a part of the content. May take long; no entry is applied meanwhile.
    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal>;

    /// Whether a leader's snapshot of this many bytes fits into memory. If not, it waits a while for other groups to catch up and shrink.
    fn has_memory_to_restore(&self, _bytes: u64) -> bool {
        true
    }

    /// Checks that [`restore`](Self::restore) would accept a snapshot that was just written, and changes nothing. Entries are applied
    /// meanwhile.
    fn check(&self, _content: &mut dyn io::Read) -> Result<(), Fatal> {
        Ok(())
    }

    /// The group has another entry in the place of one that was committed here. The replica stops after this call.
    fn contradicted(&self) {}

    /// Approximate size of a snapshot taken now, bytes. The data may grow only while the disk has this much room left. Called
    /// often.
    fn snapshot_bytes(&self) -> u64 {
        0
    }

    /// Bytes of recent entries that the state holds only for a short time, such as parts of a large command that is not complete
    /// yet. Snapshots wait until these bytes are gone, unless the log gets too long.
    fn passing_bytes(&self) -> u64 {
        0
    }

    /// Whether there is memory for more passing bytes. A follower that has some applies no entry until this returns true.
    fn reserve_passing(&self) -> bool {
        true
    }
}

/// A frozen state. A background thread writes it and drops it while the machine goes on.
pub trait Image: Send + 'static {
    /// Writes the state, in pieces of bounded size.
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;
}

/// With this many [passing bytes](Machine::passing_bytes), an entry may take long enough to delay the other tasks of its thread,
/// heartbeats among them. So it is applied on a thread for blocking work.
const HEAVY_BYTES: u64 = 4 << 20;

/// Bytes of entries read at a time.
pub(crate) const APPLY_BYTES: usize = 1 << 20;

/// Feeds a replica's committed entries to its [`Machine`].
pub(crate) struct Applier {
    machine: Arc<dyn Machine>,
    store: Arc<SnapshotStore>,
    /// The last entry applied.
    applied: Option<Position>,
    /// The members as of that entry.
    membership: StoredMembership,
}

impl Applier {
    /// `machine` must be in the state of the store's current snapshot, or in its initial state when there is none.
    pub(crate) fn new(machine: Arc<dyn Machine>, store: Arc<SnapshotStore>) -> Applier {
        let current = store.current();
        let applied = current.as_ref().map(|file| file.header.last);
        let membership = current.map(|file| file.header.membership.clone()).unwrap_or_default();
        store.peak.reset(machine.snapshot_bytes());
        Applier { machine, store, applied, membership }
    }

    /// The last entry applied.
    pub(crate) fn last(&self) -> Option<Position> {
        self.applied
    }

    /// Index of the next entry to apply.
    pub(crate) fn next(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index + 1)
    }

    /// The members as of the last entry applied.
    pub(crate) fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    /// Applies the entries before `committed` after a start. One thread applies them all, so that the allocator keeps no memory for
    /// other threads.
    pub(crate) async fn replay(mut self, log: GroupLog, committed: u64) -> io::Result<Applier> {
        let environment = self.store.environment().clone();
        let replaying = blocking(&environment, move || {
            while self.next() < committed {
                for record in read(&log, self.next(), committed)? {
                    let began = self.begin(&record)?;
                    let outcome = run(&*self.machine, &record);
                    self.settle(&record, outcome, began).map_err(io::Error::other)?;
                }
            }
            Ok(self)
        });
        replaying.await
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// Why the group has to stop on this server.
    pub(crate) async fn apply(&mut self, record: &Record) -> Result<(), ApplyError> {
        let began = self.begin(record)?;
        let outcome = if self.machine.passing_bytes() < HEAVY_BYTES {
            run(&*self.machine, record)
        } else {
            let (machine, record) = (self.machine.clone(), record.clone());
            blocking(self.store.environment(), move || run(&*machine, &record)).await
        };
        self.settle(record, outcome, began)
    }

    /// Returns the time.
    fn begin(&self, record: &Record) -> io::Result<Duration> {
        if record.index != self.next() {
            return Err(missing(self.next()));
        }
        self.store.record_applying(record.index);
        Ok(self.store.environment().now())
    }

    fn settle(
        &mut self,
        record: &Record,
        outcome: Result<usize, ApplyError>,
        began: Duration,
    ) -> Result<(), ApplyError> {
        let bytes = outcome?;
        if is_membership(&record.payload)
            && let Ok(Payload::Members(membership)) = Payload::decode(&record.payload)
        {
            self.membership =
                StoredMembership { at: Some(record.position()), membership: Arc::new(membership) };
        }
        self.applied = Some(record.position());
        let took = self.store.environment().now().saturating_sub(began);
        self.store.record_applied(bytes, took, self.machine.passing_bytes());
        self.store.peak.record(self.machine.snapshot_bytes());
        Ok(())
    }

    /// Freezes the state for a snapshot. `None` when nothing was applied yet.
    pub(crate) fn freeze(&self) -> Option<(Header, Box<dyn Image>)> {
        let header = Header {
            group: self.store.group(),
            id: self.store.draw_id(),
            last: self.applied?,
            membership: self.membership.clone(),
        };
        Some((header, self.machine.snapshot()))
    }

    /// Replaces the state by that of a snapshot, if it is complete, valid for the machine and durable. After an error, the replica
    /// must not go on.
    pub(crate) async fn install(&mut self, file: Arc<SnapshotFile>) -> Result<(), ApplyError> {
        let (machine, store, header) = (self.machine.clone(), self.store.clone(), file.header.clone());
        let installing = blocking(self.store.environment(), move || {
            file.verify().map_err(io::Error::other)?;
            restore(&file, &*machine)?;
            store.adopt(&file).map_err(ApplyError::Io)
        });
        installing.await?;
        self.store.peak.reset(self.machine.snapshot_bytes());
        let (group, index) = (header.group, header.last.index);
        tracing::info!(group, index, "installed a snapshot from the leader");
        (self.applied, self.membership) = (Some(header.last), header.membership);
        Ok(())
    }
}

fn read(log: &GroupLog, next: u64, end: u64) -> io::Result<Vec<Record>> {
    let records = log.read(next..end, APPLY_BYTES)?;
    // The log returns the entries that it has, so a purged entry has to be noticed here.
    if records.first().is_none_or(|record| record.index != next) { Err(missing(next)) } else { Ok(records) }
}

pub(crate) fn missing(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("entry {index} is not in the log"))
}

/// Applies one entry. Returns its size in bytes, or the reason why the group has to stop on this server.
pub(crate) fn run(machine: &dyn Machine, record: &Record) -> Result<usize, ApplyError> {
    let Record { index, term, .. } = *record;
    let outcome =
        catching(|| match Payload::decode(&record.payload).map_err(|error| Fatal(error.to_string()))? {
            Payload::Data(data) => {
                machine.apply(Committed { index, term, data: &data, local: record.local.as_ref() })?;
                Ok(data.len())
            }
            Payload::Blank | Payload::Members(_) => {
                machine.blank(index, term);
                Ok(0)
            }
        });
    outcome.map_err(|error| ApplyError::Entry(index, error))
}

/// Puts a machine into the state that a snapshot holds. The snapshot was verified before, and is checked once more while it is
/// read.
pub(crate) fn restore(file: &SnapshotFile, machine: &dyn Machine) -> Result<(), ApplyError> {
    let mut content = file.content().map_err(io::Error::other)?;
    machine.expect_snapshot(file.bytes);
    catching(|| machine.restore(&mut content)).map_err(|error| ApplyError::Snapshot(file.path.clone(), error))
}

/// Turns a panic into an error. It would otherwise end the task without telling the group.
fn catching<T>(call: impl FnOnce() -> Result<T, Fatal>) -> Result<T, MachineError> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(outcome) => Ok(outcome?),
        Err(panic) => Err(MachineError::Panicked(panic_text(&*panic).to_owned())),
    }
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    if let Some(text) = panic.downcast_ref::<&str>() {
        text
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text
    } else {
        "no message"
    }
}
