//! One group's directory of snapshots: writes snapshots, keeps the newest one, and stores the one that a leader sends.

use std::{
    collections::BTreeMap,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    Flow, SnapshotConfig,
    format::{BlockReader, BlockWriter, FOOTER_BYTES, Header, ReadError},
    in_background,
    pace::{Pace, Urgency},
    peak::PeakSize,
};
use crate::{
    env::{
        clock::Environment,
        disk::{Disk, DiskFile, in_dir},
    },
    state_machine::{Image, Machine, panic_text},
    types::log_order,
    wal::{Position, SpaceHandle},
};

/// Room for a new snapshot is allocated for this many blocks at a time, and for at least [`PIECE_BYTES_LEAST`], which is more
/// than a header takes.
const BLOCKS_AT_ONCE: u64 = 16;
const PIECE_BYTES_LEAST: u64 = 16 << 10;

/// Name of a snapshot that is being written.
const BUILD_NAME: &str = "build.tmp";

/// The kind of a file in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FileKind {
    Finished { index: u64, id: u64 },
    Incoming { index: u64, id: u64 },
    Build,
    Other,
}

fn file_kind(name: &str) -> FileKind {
    let numbers = |prefix: &str, suffix: &str| {
        let (index, id) = name.strip_prefix(prefix)?.strip_suffix(suffix)?.split_once('-')?;
        let hex = |digits: &str| {
            let plain =
                digits.len() == 16 && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            u64::from_str_radix(digits, 16).ok().filter(|_| plain)
        };
        Some((hex(index)?, hex(id)?))
    };
    if let Some((index, id)) = numbers("snapshot-", ".kvs") {
        FileKind::Finished { index, id }
    } else if let Some((index, id)) = numbers("incoming-", ".part") {
        FileKind::Incoming { index, id }
    } else if name == BUILD_NAME {
        FileKind::Build
    } else {
        FileKind::Other
    }
}

fn finished_name(index: u64, id: u64) -> String {
    format!("snapshot-{index:016x}-{id:016x}.kvs")
}

fn incoming_name(index: u64, id: u64) -> String {
    format!("incoming-{index:016x}-{id:016x}.part")
}

/// A complete snapshot. It can be read as long as this value exists, even after a newer snapshot has replaced it.
pub(crate) struct SnapshotFile {
    pub(crate) header: Header,
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
    file: Arc<dyn DiskFile>,
}

impl SnapshotFile {
    fn is_newer_than(&self, other: &Header) -> bool {
        log_order(Some(self.header.last)) > log_order(Some(other.last))
    }

    /// A reader that returns the content and checks it.
    pub(crate) fn content(&self) -> Result<BlockReader, ReadError> {
        BlockReader::open(self.file.clone(), &self.path)
    }

    /// Checks every byte.
    pub(crate) fn verify(&self) -> Result<(), ReadError> {
        self.content()?.verify()
    }

    /// Bytes of the file, without a check.
    pub(super) fn piece(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        crate::env::disk::read_exact_at(&*self.file, bytes, offset)
    }
}

/// The part of a leader's snapshot that has arrived.
pub(super) struct Partial {
    pub(super) last: Position,
    pub(super) id: u64,
    pub(super) length: u64,
    pub(super) held: u64,
    flow: Flow,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
}

impl Partial {
    /// Appends the next bytes.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.held)?;
        self.held += bytes.len() as u64;
        self.flow.reaches(&*self.file, self.held)
    }
}

/// A snapshot that is being written into allocated blocks.
struct Building<'a> {
    store: &'a SnapshotStore,
    file: Arc<dyn DiskFile>,
    piece_bytes: u64,
    allocated: u64,
}

impl Building<'_> {
    /// Allocates room for a block at `offset` and for some of the bytes behind it.
    fn make_room(&mut self, offset: u64) -> io::Result<()> {
        self.store.check_open()?;
        if offset + self.piece_bytes / 2 > self.allocated {
            self.allocated = offset + self.piece_bytes;
            self.store.space.reserve().extend(&*self.file, self.allocated)?;
        }
        Ok(())
    }
}

/// Reads until the store is closed.
struct WhileOpen<'a>(&'a SnapshotStore, BlockReader);

impl io::Read for WhileOpen<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.check_open()?;
        self.1.read(buffer)
    }
}

/// Counts of the attempts to build a snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    pub(super) begun: u64,
    pub(super) ended: u64,
    /// Why the last attempt failed, if it did.
    pub(super) failure: Option<Arc<str>>,
}

/// An attempt to build a snapshot; there is one at a time. An attempt that is dropped ends, too.
pub(crate) struct Attempt {
    store: Option<Arc<SnapshotStore>>,
    /// Bytes of entries that were applied when the attempt began.
    applied_bytes: u64,
    /// The same for their work.
    work_bytes: u64,
}

impl Attempt {
    /// Ends the attempt, with the reason if it failed.
    pub(crate) fn end(mut self, failure: Option<String>) {
        self.finish(failure);
    }

    fn finish(&mut self, failure: Option<String>) {
        let Some(store) = self.store.take() else { return };
        store.attempts.send_modify(|attempts| {
            attempts.ended = attempts.begun;
            attempts.failure = failure.map(Arc::from);
        });
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.finish(Some("the snapshot was cancelled".to_owned()));
    }
}

/// Figures of a store since it was opened.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) built: AtomicU64,
    pub(super) installed: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) received_bytes: AtomicU64,
}

/// A group's snapshots.
pub(crate) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    group: u64,
    environment: Environment,
    config: SnapshotConfig,
    /// Provides blocks when the file system has none.
    space: SpaceHandle,
    closed: AtomicBool,
    /// That of the snapshot that is being built.
    urgency: Mutex<Urgency>,
    current: Mutex<Option<Arc<SnapshotFile>>>,
    /// The newest snapshot turned out to be damaged, so another one is needed soon.
    damaged: AtomicBool,
    /// Bytes of entries applied since the start. `covered_bytes` of them are in the newest snapshot.
    applied_bytes: AtomicU64,
    /// The last result of [`Machine::passing_bytes`](crate::Machine::passing_bytes).
    passing_bytes: AtomicU64,
    covered_bytes: AtomicU64,
    /// An entry that takes long counts like a larger one. These are the bytes that were added for that, and those of them that the newest
    /// snapshot covers.
    work_bytes: AtomicU64,
    covered_work_bytes: AtomicU64,
    /// The bytes that a second of work counts for.
    bytes_per_work_second: AtomicU64,
    /// Index after the last entry that was applied or is being applied.
    applied_next: AtomicU64,
    /// Transfers to other replicas, by replica id: the index of the snapshot, and when the transfer last made progress.
    sending: Mutex<BTreeMap<u64, (u64, Duration)>>,
    pub(super) attempts: watch::Sender<Attempts>,
    pub(super) counters: Counters,
    pub(crate) peak: PeakSize,
}

/// How long after its last progress a transfer counts as under way.
const SENDING_LINGERS: Duration = Duration::from_secs(10);

/// About the speed at which a start reads a snapshot.
const LOAD_BYTES_PER_SECOND: f64 = (64 << 20) as f64;

/// The bytes of log that a second of applying counts for, behind a snapshot of this size.
fn bytes_per_work_second(config: &SnapshotConfig, snapshot_bytes: u64) -> u64 {
    let seconds = config.log_work.as_secs_f64().max(snapshot_bytes as f64 / LOAD_BYTES_PER_SECOND);
    (config.log_max(snapshot_bytes) as f64 / seconds) as u64
}

impl SnapshotStore {
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        config: &SnapshotConfig,
        group: u64,
        environment: Environment,
        space: SpaceHandle,
    ) -> io::Result<SnapshotStore> {
        let store = SnapshotStore::of_group(disk, config, group, environment, space);
        store.disk.create_dir_all(&store.dir)?;
        Ok(store)
    }

    /// Like [`SnapshotStore::open`], but the directory may be missing.
    pub(crate) fn of_group(
        disk: Arc<dyn Disk>,
        config: &SnapshotConfig,
        group: u64,
        environment: Environment,
        space: SpaceHandle,
    ) -> SnapshotStore {
        let dir = in_dir(&config.dir, &format!("group-{group:016x}"));
        SnapshotStore {
            disk,
            dir,
            group,
            environment,
            config: config.clone(),
            space,
            closed: AtomicBool::new(false),
            urgency: Mutex::default(),
            current: Mutex::new(None),
            damaged: AtomicBool::new(false),
            applied_bytes: AtomicU64::new(0),
            passing_bytes: AtomicU64::new(0),
            covered_bytes: AtomicU64::new(0),
            work_bytes: AtomicU64::new(0),
            covered_work_bytes: AtomicU64::new(0),
            bytes_per_work_second: AtomicU64::new(bytes_per_work_second(config, 0)),
            applied_next: AtomicU64::new(0),
            sending: Mutex::default(),
            attempts: watch::Sender::default(),
            counters: Counters::default(),
            peak: PeakSize::default(),
        }
    }

    /// A store for the same group in another directory, whose snapshots are written at full speed.
    pub(crate) fn elsewhere(&self, dir: PathBuf) -> io::Result<SnapshotStore> {
        let config = SnapshotConfig { dir, bytes_per_second: 0, ..self.config.clone() };
        SnapshotStore::open(
            self.disk.clone(),
            &config,
            self.group,
            self.environment.clone(),
            self.space.clone(),
        )
    }

    pub(crate) fn group(&self) -> u64 {
        self.group
    }

    pub(crate) fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Whether the newest snapshot and the log behind it need much more memory than the state has now.
    pub(super) fn is_oversized(&self) -> bool {
        self.peak.has_shrunk(self.config.shrink_bytes)
    }

    /// An id for a snapshot.
    pub(crate) fn draw_id(&self) -> u64 {
        self.environment.draw()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn names(&self) -> io::Result<Vec<(FileKind, PathBuf)>> {
        let mut names: Vec<_> = self
            .disk
            .list(&self.dir)?
            .into_iter()
            .map(|name| (file_kind(&name), in_dir(&self.dir, &name)))
            .collect();
        names.sort();
        Ok(names)
    }

    /// The finished snapshots with the index from their names, newest first.
    pub(crate) fn finished(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let names = self.names()?;
        let finished = names.into_iter().rev().filter_map(|(kind, path)| match kind {
            FileKind::Finished { index, .. } => Some((index, path)),
            _ => None,
        });
        Ok(finished.collect())
    }

    /// Opens a finished snapshot and reads its header.
    pub(crate) fn load(&self, path: &Path) -> Result<Arc<SnapshotFile>, ReadError> {
        let io = |source| ReadError::Io { file: path.to_owned(), source };
        let file = self.disk.open(path).map_err(io)?;
        let (header, _) = Header::read(&*file, path)?;
        let bytes = file.len().map_err(io)?;
        if header.group != self.group {
            return Err(io(io::Error::other(format!("the snapshot belongs to group {}", header.group))));
        }
        Ok(Arc::new(SnapshotFile { header, path: path.to_owned(), bytes, file }))
    }

    /// Makes `current` the current snapshot and removes all others. Returns the newest snapshot that a leader had begun to send,
    /// if it is still needed.
    pub(super) fn settle(&self, current: Option<Arc<SnapshotFile>>) -> io::Result<Option<Partial>> {
        let reaches = current.as_ref().map(|file| file.header.last.index);
        let mut partial = None;
        for (kind, path) in self.names()?.into_iter().rev() {
            let keep = match kind {
                FileKind::Finished { .. } => current.as_ref().is_some_and(|file| file.path == path),
                FileKind::Incoming { index, .. } if partial.is_none() && reaches < Some(index) => {
                    partial = self.take_up(&path)?;
                    partial.is_some()
                }
                FileKind::Incoming { .. } | FileKind::Build => false,
                FileKind::Other => true,
            };
            if !keep {
                self.disk.remove(&path)?;
            }
        }
        self.applied_next.store(reaches.map_or(0, |index| index + 1), Ordering::Relaxed);
        self.price_work(current.as_ref().map_or(0, |file| file.bytes));
        *self.current.lock() = current;
        Ok(partial)
    }

    /// Removes every snapshot of the group, finished or not, durably.
    pub(crate) fn clear(&self) -> io::Result<()> {
        for (kind, path) in self.names()? {
            if !matches!(kind, FileKind::Other) {
                self.disk.remove(&path)?;
            }
        }
        self.disk.sync_dir(&self.dir)
    }

    /// The intact beginning of a snapshot that a leader sent before the restart; `None` when nothing is intact.
    fn take_up(&self, path: &Path) -> io::Result<Option<Partial>> {
        let file = self.disk.open(path)?;
        let Ok(mut reader) = BlockReader::open(file.clone(), path) else { return Ok(None) };
        // The error says where the intact part ends, which the reader knows, too.
        let _ = reader.verify();
        let held = reader.offset();
        let &Header { group, id, last, .. } = reader.header();
        if group != self.group {
            return Ok(None);
        }
        if file.len()? > held {
            file.set_len(held)?;
        }
        // The next offer says how long the snapshot is.
        let path = path.to_owned();
        Ok(Some(Partial { last, id, length: 0, held, flow: Flow { begun: held, synced: held }, path, file }))
    }

    /// Creates the file for a leader's snapshot. Removes `old` first, to make room.
    pub(super) fn begin_partial(
        &self,
        old: Option<Partial>,
        last: Position,
        id: u64,
        length: u64,
    ) -> io::Result<Partial> {
        if let Some(old) = old {
            self.remove_partial(&old);
        }
        let path = in_dir(&self.dir, &incoming_name(last.index, id));
        let file = self.space.reserve().create(&path, length)?;
        if file.len()? > length {
            file.set_len(length)?;
        }
        Ok(Partial { last, id, length, held: 0, flow: Flow::default(), path, file })
    }

    /// Continues a snapshot that has arrived in part: allocates blocks for the rest.
    pub(super) fn resume_partial(&self, partial: &mut Partial, length: u64) -> io::Result<()> {
        if partial.length != length {
            self.space.reserve().extend(&*partial.file, length)?;
            partial.length = length;
        }
        Ok(())
    }

    pub(super) fn remove_partial(&self, partial: &Partial) {
        self.remove_quietly(&partial.path);
    }

    fn remove_quietly(&self, path: &Path) {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, file = %path.display(), "cannot remove an unused snapshot");
            }
            _ => {}
        }
    }

    /// Removes a received snapshot that was not installed.
    pub(super) fn remove_received(&self, file: &SnapshotFile) {
        self.remove_quietly(&file.path);
    }

    /// Checks that the received snapshot is complete and is the one that was offered, and makes it durable. It keeps its
    /// provisional name.
    pub(super) fn complete_partial(&self, partial: &Partial) -> Result<Arc<SnapshotFile>, ReadError> {
        let io = |source| ReadError::Io { file: partial.path.clone(), source };
        let mut reader = BlockReader::open(partial.file.clone(), &partial.path)?;
        reader.verify()?;
        let header = reader.header().clone();
        if (header.group, header.id, header.last) != (self.group, partial.id, partial.last) {
            return Err(io(io::Error::other("it is not the snapshot that was offered")));
        }
        partial.file.sync_data().map_err(io)?;
        let (path, bytes, file) = (partial.path.clone(), partial.held, partial.file.clone());
        Ok(Arc::new(SnapshotFile { header, path, bytes, file }))
    }

    /// Gives a snapshot that the machine has read its final name, and makes it the current one.
    pub(crate) fn adopt(&self, received: &Arc<SnapshotFile>) -> io::Result<()> {
        let Header { last, id, .. } = received.header;
        self.check_open()?;
        let path = in_dir(&self.dir, &finished_name(last.index, id));
        if received.path != path {
            self.disk.rename(&received.path, &path)?;
            self.disk.sync_dir(&self.dir)?;
        }
        let (header, bytes, file) = (received.header.clone(), received.bytes, received.file.clone());
        self.replace(Arc::new(SnapshotFile { header, path, bytes, file }));
        self.covered_bytes.store(self.applied_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.covered_work_bytes.store(self.work_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.applied_next.store(last.index + 1, Ordering::Relaxed);
        self.counters.installed.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Makes a durable snapshot the current one, and removes the previous one. If a newer one was installed while
    /// it was being synced, it is removed instead: the log behind it may be purged already.
    fn replace(&self, new: Arc<SnapshotFile>) {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|current| current.is_newer_than(&new.header)) {
            drop(current);
            return self.remove_quietly(&new.path);
        }
        let old = current.replace(new.clone());
        drop(current);
        self.price_work(new.bytes);
        self.damaged.store(false, Ordering::Relaxed);
        if let Some(old) = old.filter(|old| old.path != new.path)
            && let Err(error) = self.disk.remove(&old.path)
        {
            tracing::warn!(%error, file = %old.path.display(), "cannot remove an old snapshot");
        }
    }

    fn price_work(&self, snapshot_bytes: u64) {
        self.bytes_per_work_second
            .store(bytes_per_work_second(&self.config, snapshot_bytes), Ordering::Relaxed);
    }

    /// Builds a snapshot from a state. When this returns, the snapshot is durable and current. After an error, nothing has
    /// changed. `reader` checks that the snapshot can be read.
    pub(crate) async fn build(
        self: &Arc<Self>,
        attempt: Attempt,
        (header, image): (Header, Box<dyn Image>),
        reader: Option<Arc<dyn Machine>>,
    ) -> io::Result<Arc<SnapshotFile>> {
        let begun = self.environment.now();
        let (index, id) = (header.last.index, header.id);
        let result = if self.environment.is_simulated() {
            let written = self.write_simulated(&header, image).await;
            written.and_then(|(file, bytes)| self.publish(header, (file, bytes), reader))
        } else {
            let store = self.clone();
            let build = move || {
                let (file, bytes) = store.write(&header, image, reader.as_deref())?;
                store.publish(header, (file, bytes), reader)
            };
            let caught = move || {
                catch_unwind(AssertUnwindSafe(build)).unwrap_or_else(|panic| {
                    Err(io::Error::other(format!("panicked: {}", panic_text(&*panic))))
                })
            };
            in_background(caught).await.flatten()
        };
        match &result {
            Ok(file) => {
                self.covered_bytes.fetch_max(attempt.applied_bytes, Ordering::Relaxed);
                self.covered_work_bytes.fetch_max(attempt.work_bytes, Ordering::Relaxed);
                self.counters.built.fetch_add(1, Ordering::Relaxed);
                let ms = self.environment.now().saturating_sub(begun).as_millis();
                tracing::info!(group = self.group, index, id, bytes = file.bytes, ms, "snapshot written");
                attempt.end(None);
            }
            Err(error) => {
                // Removes the rest of the failed attempt. The next attempt starts from scratch in any case.
                self.remove_quietly(&in_dir(&self.dir, BUILD_NAME));
                attempt.end(Some(error.to_string()));
            }
        }
        result
    }

    fn create_build(&self) -> io::Result<Building<'_>> {
        let piece_bytes = (BLOCKS_AT_ONCE * self.config.block_bytes as u64).max(PIECE_BYTES_LEAST);
        let file = self.space.reserve().create(&in_dir(&self.dir, BUILD_NAME), piece_bytes)?;
        Ok(Building { store: self, file, piece_bytes, allocated: piece_bytes })
    }

    /// Writes the whole content, on a thread that may block, and slowly enough to leave other work its share of the disk.
    fn write(
        &self,
        header: &Header,
        image: Box<dyn Image>,
        machine: Option<&dyn Machine>,
    ) -> io::Result<(Arc<dyn DiskFile>, u64)> {
        let mut building = self.create_build()?;
        let file = building.file.clone();
        let weight = || self.applied_bytes.load(Ordering::Relaxed) + self.work_bytes.load(Ordering::Relaxed);
        let (begun, applied) = (self.environment.now(), weight());
        let mut flow = Flow::default();
        let mut pace = Pace::new(self.config.bytes_per_second);
        let mut gate = |offset: u64| {
            building.make_room(offset)?;
            flow.reaches(&*file, offset)?;
            if machine.is_some_and(Machine::snapshot_must_hurry) {
                pace.skip_to(offset);
                return Ok(());
            }
            let log_bytes = weight() - applied;
            let urgency = *self.urgency.lock();
            std::thread::sleep(pace.pause(
                urgency,
                offset,
                self.environment.now().saturating_sub(begun),
                log_bytes,
            ));
            Ok(())
        };
        let mut writer = BlockWriter::begin(&*file, header, self.config.block_bytes, &mut gate)?;
        image.write(&mut writer)?;
        let bytes = writer.finish()?;
        file.set_len(bytes)?;
        Ok((file, bytes))
    }

    /// Like [`SnapshotStore::write`], but as a part of a simulation's task: lets other tasks run between blocks.
    async fn write_simulated(
        &self,
        header: &Header,
        image: Box<dyn Image>,
    ) -> io::Result<(Arc<dyn DiskFile>, u64)> {
        let mut content = Vec::new();
        image.write(&mut content)?;
        let mut building = self.create_build()?;
        let file = building.file.clone();
        let mut gate = |offset: u64| building.make_room(offset);
        let mut writer = BlockWriter::begin(&*file, header, self.config.block_bytes, &mut gate)?;
        for block in content.chunks(self.config.block_bytes) {
            let delay = self.disk.delay();
            if delay.is_zero() {
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(delay).await;
            }
            io::Write::write_all(&mut writer, block)?;
        }
        let bytes = writer.finish()?;
        file.set_len(bytes)?;
        Ok((file, bytes))
    }

    fn publish(
        &self,
        header: Header,
        (file, bytes): (Arc<dyn DiskFile>, u64),
        reader: Option<Arc<dyn Machine>>,
    ) -> io::Result<Arc<SnapshotFile>> {
        file.sync_data()?;
        if let Some(reader) = reader {
            let content = BlockReader::open(file.clone(), &in_dir(&self.dir, BUILD_NAME));
            let mut content = WhileOpen(self, content.map_err(io::Error::other)?);
            let checked = reader.check(&mut content);
            self.check_open()?;
            checked.map_err(|reason| {
                io::Error::other(format!("verification failed, so the log is kept: {reason}"))
            })?;
        }
        self.check_open()?;
        // A newer snapshot may have arrived from the leader meanwhile.
        if self.current().is_some_and(|current| current.is_newer_than(&header)) {
            return Err(io::Error::other("superseded by a newer snapshot"));
        }
        let path = in_dir(&self.dir, &finished_name(header.last.index, header.id));
        self.disk.rename(&in_dir(&self.dir, BUILD_NAME), &path)?;
        self.disk.sync_dir(&self.dir)?;
        let new = Arc::new(SnapshotFile { header, path, bytes, file });
        self.replace(new.clone());
        Ok(new)
    }

    /// Fails when the replica has stopped: the files of a later start must not be disturbed.
    fn check_open(&self) -> io::Result<()> {
        if self.closed.load(Ordering::Relaxed) {
            Err(io::Error::other("the replica has stopped"))
        } else {
            Ok(())
        }
    }

    /// Allows no more builds.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// The newest snapshot.
    pub(crate) fn current(&self) -> Option<Arc<SnapshotFile>> {
        self.current.lock().clone()
    }

    /// Sets how much time the snapshot has that is being built, or the next one.
    pub(super) fn set_urgency(&self, urgency: Urgency) {
        *self.urgency.lock() = urgency;
    }

    /// Begins an attempt to build a snapshot of everything applied.
    pub(crate) fn begin_build(self: &Arc<Self>) -> Attempt {
        self.attempts.send_modify(|attempts| attempts.begun += 1);
        let applied_bytes = self.applied_bytes.load(Ordering::Relaxed);
        Attempt {
            store: Some(self.clone()),
            applied_bytes,
            work_bytes: self.work_bytes.load(Ordering::Relaxed),
        }
    }

    /// Waits until no attempt is under way. In a closed store, attempts end soon.
    pub(super) async fn quiet(&self) {
        // The sender lives as long as `self`.
        let _ = self.attempts.subscribe().wait_for(|attempts| attempts.begun == attempts.ended).await;
    }

    /// Records the size of an applied entry, how long it took, and the bytes that the state now holds only for a short time.
    pub(crate) fn record_applied(&self, bytes: usize, took: Duration, passing_bytes: u64) {
        self.passing_bytes.store(passing_bytes, Ordering::Relaxed);
        // Approximate size of an entry's record in the log, without its content.
        const RECORD_BYTES: u64 = 48;
        let bytes = bytes as u64 + RECORD_BYTES;
        self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
        let work = took.as_secs_f64() * self.bytes_per_work_second.load(Ordering::Relaxed) as f64;
        self.work_bytes.fetch_add((work as u64).saturating_sub(bytes), Ordering::Relaxed);
    }

    /// Records that an entry is being applied. Called before any caller learns that it was applied: that caller may ask for a
    /// snapshot right away, and the snapshot has to contain the entry.
    pub(crate) fn record_applying(&self, index: u64) {
        self.applied_next.store(index + 1, Ordering::Relaxed);
    }

    /// Index after the last entry that was applied or is being applied.
    pub(super) fn applied_next(&self) -> u64 {
        self.applied_next.load(Ordering::Relaxed)
    }

    /// Bytes of recent entries that the state holds only for a short time.
    pub(super) fn passing_bytes(&self) -> u64 {
        self.passing_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of applied entries that are in no snapshot.
    pub(super) fn uncovered_bytes(&self) -> u64 {
        let covered = self.covered_bytes.load(Ordering::Relaxed);
        self.applied_bytes.load(Ordering::Relaxed).saturating_sub(covered)
    }

    /// The bytes that the work of these entries counts for, beyond their size.
    pub(super) fn uncovered_work_bytes(&self) -> u64 {
        let covered = self.covered_work_bytes.load(Ordering::Relaxed);
        self.work_bytes.load(Ordering::Relaxed).saturating_sub(covered)
    }

    /// Records that the newest snapshot was read and is not intact.
    pub(super) fn record_damage(&self) {
        self.damaged.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Records that a transfer to replica `to` makes progress, or has ended when `index` is `None`.
    pub(super) fn record_sending(&self, to: u64, index: Option<u64>) {
        let now = self.environment.now();
        let mut sending = self.sending.lock();
        match index {
            Some(index) => drop(sending.insert(to, (index, now))),
            None => drop(sending.remove(&to)),
        }
    }

    /// The index of the oldest snapshot that is on its way to a replica.
    pub(super) fn sending(&self) -> Option<u64> {
        let now = self.environment.now();
        let mut sending = self.sending.lock();
        sending.retain(|_, (_, at)| now.saturating_sub(*at) < SENDING_LINGERS);
        sending.values().map(|(index, _)| *index).min()
    }

    /// Whether a file of this length could be a snapshot.
    pub(super) fn is_plausible(length: u64) -> bool {
        length > FOOTER_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use kvorum_testkit::wait::eventually;

    use super::*;
    use crate::{
        Committed, Fatal, Group, GroupId, Host, HostConfig, LocalNetwork, Member, TokioClock,
        disk::MemoryDisk,
        wal::{Wal, WalConfig},
    };

    /// A state of one MiB.
    struct Constant;

    impl Image for Constant {
        fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
            out.write_all(&vec![7; 1 << 20])
        }
    }

    impl Machine for Constant {
        fn apply(&self, _: Committed<'_>) -> Result<(), Fatal> {
            Ok(())
        }
        fn blank(&self, _: u64, _: u64) {}
        fn snapshot(&self) -> Box<dyn Image> {
            Box::new(Constant)
        }
        fn restore(&self, _: &mut dyn io::Read) -> Result<(), Fatal> {
            Ok(())
        }
    }

    async fn leader_on_a_slow_disk() -> (Host, Group) {
        let environment = Environment::simulated(Arc::new(TokioClock::new()), 1);
        let disk = MemoryDisk::default();
        // The snapshot has 256 blocks, so it takes more than ten seconds.
        disk.set_delays(Duration::from_millis(40), Duration::from_millis(50), 1);
        let config = WalConfig { segment_bytes: 1 << 20, reserve_bytes: 0, ..WalConfig::default() };
        let (wal, _) = Wal::open_in(&environment, Arc::new(disk), "/wal".into(), config).unwrap();
        let snapshots =
            SnapshotConfig { log_bytes: 64 << 10, block_bytes: 4 << 10, ..SnapshotConfig::default() };
        let config = HostConfig { server: 1, snapshots, ..HostConfig::default() };
        let host = Host::start(config, wal, Arc::new(LocalNetwork::new().transport(1)), environment).unwrap();
        let group = host.open(GroupId(1), 1, Arc::new(Constant)).await.unwrap();
        group.initialize([(1, Member { server: 1, addr: "server-1:1".to_owned() })].into()).await.unwrap();
        eventually("it leads", || group.status().borrow().ready).await;
        (host, group)
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_snapshot_that_finishes_last_does_not_replace_the_newer_one() {
        let (_host, group) = leader_on_a_slow_disk().await;
        let store = &group.inner().shared.snapshots;
        group.snapshot().await.unwrap();
        let older = store.current().unwrap();
        group.propose(vec![0], None).await.unwrap().await.unwrap();
        let index = group.snapshot().await.unwrap();
        store.replace(older);
        assert_eq!(store.finished().unwrap(), [(index, store.current().unwrap().path.clone())]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_background_snapshot_becomes_urgent_when_a_caller_waits() {
        let (_host, group) = leader_on_a_slow_disk().await;
        group.propose(vec![0; 64 << 10], None).await.unwrap().await.unwrap();

        let urgency = || *group.inner().shared.snapshots.urgency.lock();
        eventually("a background snapshot begins", || urgency() != Urgency::High).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_ne!(urgency(), Urgency::High);
        let caller = group.clone();
        let waiting = tokio::spawn(async move { caller.snapshot().await });
        eventually("it is urgent", || urgency() == Urgency::High).await;
        assert_eq!(group.snapshot_stats().built, 0, "it is still being written");
        waiting.await.unwrap().unwrap();
    }
}
