//! Recovery at start: reads the segments, distinguishes a torn tail from damage, and rebuilds the groups.
//!
//! `docs/internals/formats.md` describes the rules. Nothing on disk is changed before the whole log was read and found
//! intact. Segments are read one [window](Window) at a time, so that a start needs little memory.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    GroupId, Position, SpaceHandle, WalConfig, WalError,
    frame::{self, Content, FRAME_ALIGN, HEADER_BYTES, Header, PlacedRecord, Salt},
    group::{Group, GroupLog, Inner, Stored, WalState},
    head::Head,
    names::{FileKind, file_kind, file_name},
    segments::{Segment, Segments},
};
use crate::env::clock::Environment;
use crate::env::disk::{Disk, DiskFile, MemoryDisk, in_dir, read_exact_at};

/// The result of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Groups with any state.
    pub groups: usize,
    /// Their entries.
    pub entries: u64,
    /// Intact frames.
    pub frames: u64,
    /// Segment files of the log.
    pub segments: usize,
    /// The torn tail that was cut off, if any.
    pub repaired: Option<Repair>,
    /// Why the log may lack entries that were acknowledged before they were synced. Concerns only groups of
    /// [`SyncMode::Lazy`](super::SyncMode::Lazy) and [`SyncMode::Never`](super::SyncMode::Never). The death of the
    /// process alone never causes this. Each start reports it again until
    /// [`Wal::clear_forgot`](super::Wal::clear_forgot).
    pub forgot: Option<String>,
}

/// A torn tail that was cut off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// Segment file.
    pub file: PathBuf,
    /// New end of the log.
    pub offset: u64,
}

/// A recovered log, ready to be opened.
pub(super) struct Recovered {
    pub(super) shared: Arc<WalState>,
    pub(super) segments: Segments,
    /// Number of the last frame of the log, which is on disk; 0 if there is none.
    pub(super) sequence: u64,
    pub(super) report: Recovery,
}

/// Reads the log and prepares it for new frames.
pub(super) fn recover(
    environment: Environment,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    config: WalConfig,
) -> Result<Recovered, WalError> {
    let head = open_head(&environment, &*disk, &dir, config.exists)?;
    let scan = Scan { disk: &*disk, dir: &dir, head: &head };
    let files = scan.files()?;
    let oldest = scan.oldest(&files)?;
    let mut replay = Replay::default();
    let end = match oldest {
        Some(oldest) => Some(scan.read_log(oldest, &files, &mut replay)?),
        None => None,
    };
    let (groups, entries) = replay.finish()?;
    if let Some(end) = &end {
        scan.check_end(end)?;
    }
    let live: usize = groups.values().filter(|state| !state.is_blank()).count();

    // The log is intact, so the disk may be changed from here on.
    let sequence = end.as_ref().map_or(0, |end| end.sequence);
    let mut segments = Segments::default();
    let mut repaired = None;
    if let Some(end) = &end {
        if let Some(behind) = end.behind {
            let reason = format!("frame {} of the log is lost, and frame {behind} exists", end.sequence + 1);
            head.set_forgot(reason).map_err(|error| scan.io(&Head::path(&dir), error))?;
        }
        segments = scan.mend(end, &files, &config)?;
        repaired = end.torn.then(|| Repair { file: scan.path(end.segment), offset: end.offset });
    }
    let leftovers = files.iter().filter(|(id, _)| oldest.is_some_and(|oldest| **id < oldest));
    for (&id, _) in leftovers {
        let path = scan.path(id);
        disk.remove(&path).map_err(|error| scan.io(&path, error))?;
    }
    let spares = scan.spares(&config)?;
    // Otherwise a loss of power could bring removed files back, behind the frames that are written next.
    disk.sync_dir(&dir).map_err(|error| scan.io(&dir, error))?;

    for state in groups.values() {
        state.entries.values().for_each(|entry| segments.add_live(entry.1.segment, entry.1.size.into()));
    }
    if let Some(Repair { file, offset }) = &repaired {
        tracing::warn!(file = %file.display(), offset, "truncated a torn write at the end of the WAL");
    }
    let report = Recovery {
        groups: live,
        entries,
        frames: replay_frames(&end),
        segments: segments.files.len().max(1),
        repaired,
        forgot: head.forgot(),
    };
    let groups =
        groups.into_iter().map(|(id, state)| (id, Arc::new(Group::new(id, state.into_inner())))).collect();
    let shared =
        Arc::new(WalState::new(environment, disk.clone(), dir.clone(), config, head, groups, spares));
    *shared.files.write() = segments.files.iter().map(|(&id, segment)| (id, segment.file.clone())).collect();
    Ok(Recovered { shared, segments, sequence, report })
}

/// Opens the head of the log, or creates one if there never was a log. Fails if segments are missing at the end.
fn open_head(environment: &Environment, disk: &dyn Disk, dir: &Path, exists: bool) -> Result<Head, WalError> {
    let io = |source| WalError::Io { path: dir.to_owned(), source };
    disk.create_dir_all(dir).map_err(io)?;
    let names = disk.list(dir).map_err(io)?;
    let segments = names.iter().filter_map(|name| match file_kind(name) {
        FileKind::Segment(id) => Some(id),
        FileKind::Spare(_) | FileKind::Other => None,
    });
    let gone = |reason: String| WalError::Gone { dir: dir.to_owned(), reason };
    match (Head::open(disk, dir)?, segments.max()) {
        (None, None) if exists => Err(gone("the directory was in use but is empty".to_owned())),
        (None, None) => Head::create(disk, dir, environment.draw()).map_err(io),
        (None, Some(_)) => Err(WalError::Missing { file: Head::path(dir) }),
        (Some(head), None) if exists || head.newest() > 0 => {
            Err(gone(format!("expected segments up to {}, found none", head.newest())))
        }
        (Some(head), Some(newest)) if newest < head.newest() => {
            Err(WalError::Missing { file: in_dir(dir, &file_name(head.newest())) })
        }
        (Some(head), _) => Ok(head),
    }
}

/// The log of a server that is not running, for reading only. Nothing on disk is changed.
pub(crate) struct OfflineLog {
    shared: Arc<WalState>,
    /// Where the log is damaged. Anything behind that place is missing here.
    pub(crate) damage: Option<String>,
}

impl OfflineLog {
    /// Reads the log in `dir` up to its end, or up to the first damage.
    pub(crate) fn open(
        environment: Environment,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Result<OfflineLog, WalError> {
        let missing = |path: &Path| Some(format!("{} is missing", path.display()));
        let damaged = |file: &Path, offset: u64, reason: &str| {
            Some(format!("{} is corrupt at offset {offset}: {reason}", file.display()))
        };
        let (head, mut damage) = match Head::open(&*disk, &dir) {
            Ok(Some(head)) => (Some(head), None),
            Ok(None) => (None, missing(&Head::path(&dir))),
            Err(WalError::Corrupt { file, offset, reason }) => (None, damaged(&file, offset, &reason)),
            Err(error) => return Err(error),
        };
        let (mut replay, mut files) = (Replay::default(), BTreeMap::new());
        let head = match head {
            Some(head) => {
                let scan = Scan { disk: &*disk, dir: &dir, head: &head };
                files = scan.files()?;
                let oldest = scan.oldest(&files)?.unwrap_or(1);
                let newest = files.keys().next_back().copied().unwrap_or(0).max(head.newest());
                if let Some(gap) = (oldest..=newest).find(|id| !files.contains_key(id)) {
                    damage = missing(&scan.path(gap));
                    files.retain(|id, _| *id < gap);
                }
                if files.contains_key(&oldest) {
                    let read = scan.read_log(oldest, &files, &mut replay);
                    match read.and_then(|end| if damage.is_none() { scan.check_end(&end) } else { Ok(()) }) {
                        Ok(()) => {}
                        Err(WalError::Corrupt { file, offset, reason }) => {
                            damage = damaged(&file, offset, &reason);
                        }
                        Err(error) => return Err(error),
                    }
                }
                head
            }
            // No frame can be read without the head, so an empty log takes its place.
            None => {
                let made = Head::create(&MemoryDisk::default(), &dir, 0);
                made.map_err(|source| WalError::Io { path: dir.clone(), source })?
            }
        };
        for (group, state) in &mut replay.groups {
            if let Some(index) = state.hole() {
                state.drop_from(index);
                damage.get_or_insert_with(|| format!("entry {index} of group {} is missing", group.0));
            }
        }
        let groups = replay.groups.into_iter();
        let groups = groups.map(|(id, state)| (id, Arc::new(Group::new(id, state.into_inner())))).collect();
        let shared = WalState::new(
            environment,
            disk.clone(),
            dir.clone(),
            WalConfig::default(),
            head,
            groups,
            Vec::new(),
        );
        *shared.files.write() = files;
        Ok(OfflineLog { shared: Arc::new(shared), damage })
    }

    /// The handle of a group, for reading only: nothing that is appended would be written.
    pub(crate) fn group(&self, group: GroupId) -> GroupLog {
        GroupLog::new(self.shared.clone(), group)
    }

    /// Disk space beside the log, as a reader of snapshots requires it. Never used, because nothing is written.
    pub(crate) fn space(&self) -> SpaceHandle {
        SpaceHandle(self.shared.clone())
    }
}

fn replay_frames(end: &Option<End>) -> u64 {
    end.as_ref().map_or(0, |end| end.frames)
}

/// Where the log ends.
struct End {
    segment: u64,
    offset: u64,
    /// The last intact frame.
    sequence: u64,
    frames: u64,
    /// There were bytes behind the end that had to be cut off.
    torn: bool,
    /// A later frame that is intact. Then the disk lost the frame at the end, which the death of the process cannot
    /// cause.
    behind: Option<u64>,
    /// Offset in `segment` from which on no frame was declared synced by a later one.
    unproven: u64,
    oldest: u64,
}

struct Scan<'a> {
    disk: &'a dyn Disk,
    dir: &'a Path,
    head: &'a Head,
}

impl Scan<'_> {
    fn path(&self, segment: u64) -> PathBuf {
        in_dir(self.dir, &file_name(segment))
    }

    fn io(&self, path: &Path, source: std::io::Error) -> WalError {
        WalError::Io { path: path.to_owned(), source }
    }

    fn files(&self) -> Result<BTreeMap<u64, Arc<dyn DiskFile>>, WalError> {
        let mut files = BTreeMap::new();
        for name in self.disk.list(self.dir).map_err(|error| self.io(self.dir, error))? {
            if let FileKind::Segment(id) = file_kind(&name) {
                let path = self.path(id);
                files.insert(id, self.disk.open(&path).map_err(|error| self.io(&path, error))?);
            }
        }
        Ok(files)
    }

    /// The spare files of the right size. Removes the others: unfinished ones, and those made with other settings.
    fn spares(&self, config: &WalConfig) -> Result<Vec<u64>, WalError> {
        let mut spares = Vec::new();
        for name in self.disk.list(self.dir).map_err(|error| self.io(self.dir, error))? {
            let FileKind::Spare(id) = file_kind(&name) else { continue };
            let path = in_dir(self.dir, &name);
            let bytes =
                self.disk.open(&path).and_then(|file| file.len()).map_err(|error| self.io(&path, error))?;
            if bytes == config.segment_bytes {
                spares.push(id);
            } else {
                self.disk.remove(&path).map_err(|error| self.io(&path, error))?;
            }
        }
        Ok(spares)
    }

    fn window(&self, segment: u64, file: &Arc<dyn DiskFile>) -> Result<Window, WalError> {
        let path = self.path(segment);
        let len = file.len().map_err(|error| self.io(&path, error))?;
        Ok(Window {
            salt: self.head.salt(segment),
            path,
            file: file.clone(),
            len,
            start: 0,
            bytes: Vec::new(),
        })
    }

    /// The oldest segment of the log, as recorded in the newest segment that begins with intact frames. Earlier
    /// segments may be gone.
    fn oldest(&self, files: &BTreeMap<u64, Arc<dyn DiskFile>>) -> Result<Option<u64>, WalError> {
        for (&id, file) in files.iter().rev() {
            let mut window = self.window(id, file)?;
            let mut offset = 0;
            let mut oldest = None;
            while let Some(Ok((header, records))) = window.frame(offset)? {
                let mut ids = records.iter().filter_map(|record| match record.view.content {
                    Content::Oldest(id) => Some(id),
                    _ => None,
                });
                oldest = ids.next_back().or(oldest);
                offset = frame::frame_end(offset, header.body_bytes as usize);
            }
            if oldest.is_some() {
                return Ok(oldest);
            }
        }
        // No segment begins with an intact frame. The first start was interrupted, or the log is damaged; reading the
        // log tells which.
        Ok(files.keys().next().copied())
    }

    /// Replays the frames from the oldest segment on. Returns the end of the log, or an error if the log must not be
    /// used.
    fn read_log(
        &self,
        oldest: u64,
        files: &BTreeMap<u64, Arc<dyn DiskFile>>,
        replay: &mut Replay,
    ) -> Result<End, WalError> {
        let newest = files.keys().next_back().copied().unwrap_or(oldest);
        if let Some(missing) = (oldest..=newest).find(|id| !files.contains_key(id)) {
            return Err(WalError::Missing { file: self.path(missing) });
        }
        let mut expected = None;
        let mut frames = 0;
        let mut synced = 0;
        // Number and offset of each frame in the current segment, to find the first one that no later frame declares
        // synced.
        let mut starts: Vec<(u64, u64)>;
        let mut segment = oldest;
        let mut window = self.window(segment, &files[&segment])?;
        loop {
            let mut offset = 0;
            starts = Vec::new();
            while let Some(decoded) = window.frame(offset)? {
                let (header, records) = decoded.map_err(|at| WalError::Corrupt {
                    file: self.path(segment),
                    offset: at,
                    reason: "unsupported format version".to_owned(),
                })?;
                if header.sequence != expected.unwrap_or(header.sequence) {
                    break;
                }
                for record in &records {
                    replay.apply(segment, record);
                }
                starts.push((header.sequence, offset));
                expected = Some(header.sequence + 1);
                synced = synced.max(header.synced);
                frames += 1;
                offset = frame::frame_end(offset, header.body_bytes as usize);
            }
            let next = segment + 1;
            if next <= newest {
                let mut next_window = self.window(next, &files[&next])?;
                let begins = next_window.frame(0)?.and_then(Result::ok).map(|(header, _)| header.sequence);
                if begins.is_some() && begins == expected {
                    (segment, window) = (next, next_window);
                    continue;
                }
            }
            // The first frame of a log has sequence 1. In an older log, the first frame of the oldest segment was
            // synced, so 0 lets any intact frame prove damage.
            let lost = expected.unwrap_or(if oldest == 1 { 1 } else { 0 });
            let ends_cleanly = window.at(offset, HEADER_BYTES)?.iter().all(|byte| *byte == 0);
            let mut torn = !ends_cleanly;
            let mut behind = None;
            for id in segment..=newest {
                let mut from = if id == segment { offset } else { 0 };
                if id > segment {
                    window = self.window(id, &files[&id])?;
                }
                // Checks every offset at which a frame may begin, whatever bytes lie between.
                while let Some((place, header)) = window.next_header(from)? {
                    from = place + FRAME_ALIGN;
                    torn = true;
                    behind = behind.or(Some(header.sequence).filter(|sequence| *sequence > lost));
                    if header.synced >= lost {
                        // A segment that ends in zeros was sealed, so the lost frame was the first one of the next
                        // segment.
                        let (file, offset) = if ends_cleanly && id > segment {
                            (self.path(next), 0)
                        } else {
                            (self.path(segment), offset)
                        };
                        let claim = format!("frame {} in {}", header.sequence, file_name(id));
                        let reason =
                            format!("frame {lost} is corrupt, but {claim} records that it was on disk");
                        return Err(WalError::Corrupt { file, offset, reason });
                    }
                }
            }
            if expected.is_none() && oldest > 1 {
                let reason = "the oldest segment does not begin with a frame".to_owned();
                return Err(WalError::Corrupt { file: self.path(segment), offset, reason });
            }
            let unproven =
                starts.iter().find(|(sequence, _)| *sequence > synced).map_or(offset, |(_, start)| *start);
            let sequence = lost - 1;
            return Ok(End { segment, offset, sequence, frames, torn, behind, unproven, oldest });
        }
    }

    /// Fails if the log ends before a frame that is known to have been on disk.
    fn check_end(&self, end: &End) -> Result<(), WalError> {
        let (newest, synced) = (self.head.newest(), self.head.synced());
        let corrupt =
            |segment, offset, reason| Err(WalError::Corrupt { file: self.path(segment), offset, reason });
        if newest > 0 && (end.segment, end.offset) <= (newest, 0) {
            return corrupt(newest, 0, "its first frame was on disk but is corrupt".to_owned());
        }
        if end.sequence < synced {
            let reason = format!("the log ends with frame {}, but frame {synced} was on disk", end.sequence);
            return corrupt(end.segment, end.offset, reason);
        }
        Ok(())
    }

    /// Cuts off everything behind the end, and makes sure that everything before it is on disk.
    fn mend(
        &self,
        end: &End,
        files: &BTreeMap<u64, Arc<dyn DiskFile>>,
        config: &WalConfig,
    ) -> Result<Segments, WalError> {
        for &id in files.range(end.segment + 1..).rev().map(|(id, _)| id) {
            let path = self.path(id);
            self.disk.remove(&path).map_err(|error| self.io(&path, error))?;
        }
        let path = self.path(end.segment);
        let file = &files[&end.segment];
        let mend = || {
            // The file may end before the padding of the last record. Missing padding reads as zeros.
            let mut again = vec![0; usize_of(end.offset - end.unproven)];
            file.read_at(&mut again, end.unproven)?;
            let whole = config.segment_bytes.max(frame::write_end(end.offset));
            if file.len()? < whole {
                file.preallocate(whole)?;
            }
            // The torn tail is overwritten, not truncated: on a full disk another program could take the freed blocks.
            if end.torn {
                clear(&**file, end.offset, file.len()?)?;
            }
            again.resize(usize_of(frame::write_end(end.offset) - end.unproven), 0);
            file.write_at(&again, end.unproven)?;
            // The kernel may have failed to write pages after the process died. It reports that here, and only once.
            file.sync_data().map_err(|error| self.head.record_failed_sync(error))?;
            file.len()
        };
        let active_bytes = mend().map_err(|error| self.io(&path, error))?;
        let mut segments = Segments { offset: end.offset, ..Segments::default() };
        for (&id, file) in files.range(end.oldest..=end.segment) {
            let path = self.path(id);
            let bytes = if id == end.segment { Ok(active_bytes) } else { file.len() };
            let bytes = bytes.map_err(|error| self.io(&path, error))?;
            segments.files.insert(id, Segment { file: file.clone(), bytes, live_bytes: 0 });
        }
        Ok(segments)
    }
}

/// Overwrites a part of a file with zeros.
fn clear(file: &dyn DiskFile, from: u64, to: u64) -> std::io::Result<()> {
    const PIECE_BYTES: u64 = 1 << 20;
    let zeros = vec![0; usize_of(PIECE_BYTES.min(to.saturating_sub(from)))];
    let mut at = from;
    while at < to {
        let bytes = PIECE_BYTES.min(to - at);
        file.write_at(&zeros[..usize_of(bytes)], at)?;
        at += bytes;
    }
    Ok(())
}

fn usize_of(offset: u64) -> usize {
    usize::try_from(offset).expect("segments are at most 4 GiB")
}

/// A segment, a part of which is in memory.
struct Window {
    salt: Salt,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// Offset at which that part begins.
    start: u64,
    bytes: Vec<u8>,
}

impl Window {
    /// Bytes read at a time, unless one frame is longer.
    const BYTES: u64 = 4 << 20;

    /// The given number of bytes from `offset` on, or fewer at the end of the file.
    fn at(&mut self, offset: u64, bytes: usize) -> Result<&[u8], WalError> {
        let end = self.len.min(offset.saturating_add(bytes as u64)).max(offset);
        if offset < self.start || end > self.start + self.bytes.len() as u64 {
            let read = Self::BYTES.max(bytes as u64).min(self.len.saturating_sub(offset));
            // Freed first, so that only one part is in memory at a time.
            self.bytes = Vec::new();
            self.bytes = read_exact_at(&*self.file, usize_of(read), offset)
                .map_err(|source| WalError::Io { path: self.path.clone(), source })?;
            self.start = offset;
        }
        Ok(self.bytes.get(usize_of(offset - self.start)..usize_of(end - self.start)).unwrap_or(&[]))
    }

    /// The first intact frame header at or after the aligned offset `from`, with its offset.
    fn next_header(&mut self, from: u64) -> Result<Option<(u64, Header)>, WalError> {
        const ZEROS: &[u8] = &[0; frame::BLOCK_BYTES as usize];
        for block in (from..self.len).step_by(ZEROS.len()) {
            // Most of a preallocated segment is empty, and no header begins with a zero.
            if self.at(block, ZEROS.len())? == ZEROS {
                continue;
            }
            for place in (block..self.len.min(block + frame::BLOCK_BYTES)).step_by(FRAME_ALIGN as usize) {
                if let Some(header) = Header::decode(self.salt, place, self.at(place, HEADER_BYTES)?) {
                    return Ok(Some((place, header)));
                }
            }
        }
        Ok(None)
    }

    /// The frame at `offset`; see [`frame::decode_frame`].
    fn frame(&mut self, offset: u64) -> Result<Option<Frame<'_>>, WalError> {
        let salt = self.salt;
        let Some(header) = Header::decode(salt, offset, self.at(offset, HEADER_BYTES)?) else {
            return Ok(None);
        };
        let bytes = HEADER_BYTES.saturating_add(header.body_bytes as usize);
        Ok(frame::decode_frame(salt, offset, self.at(offset, bytes)?))
    }
}

/// An intact frame, or the offset of an intact frame or record that this version does not know.
type Frame<'a> = Result<(Header, Vec<PlacedRecord<'a>>), u64>;

/// The state of the groups after the frames replayed so far.
#[derive(Default)]
struct Replay {
    groups: HashMap<GroupId, State>,
}

#[derive(Default)]
struct State {
    purged: Option<Position>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
    entries: BTreeMap<u64, (Position, Stored)>,
}

impl Replay {
    fn apply(&mut self, segment: u64, record: &PlacedRecord<'_>) {
        let PlacedRecord { offset, size, view } = *record;
        let state = self.groups.entry(view.group).or_default();
        let stored = || Stored {
            segment,
            offset: u32::try_from(offset).unwrap_or(u32::MAX),
            size: u32::try_from(size).unwrap_or(u32::MAX),
        };
        match view.content {
            Content::Entry { at, .. } => {
                state.drop_from(at.index);
                state.entries.insert(at.index, (at, stored()));
            }
            Content::Copy { at, .. } => {
                state.entries.insert(at.index, (at, stored()));
            }
            Content::Vote(vote) => state.vote = Some(Bytes::copy_from_slice(vote)),
            Content::Committed(committed) => state.committed = Some(Bytes::copy_from_slice(committed)),
            Content::Truncate { keep } => match keep.map(|keep| keep.checked_add(1)) {
                Some(Some(from)) => state.drop_from(from),
                Some(None) => {}
                None => state.entries.clear(),
            },
            Content::Purge(to) => {
                state.purged = Some(to);
                while let Some(entry) = state.entries.first_entry().filter(|entry| *entry.key() <= to.index) {
                    entry.remove();
                }
            }
            Content::Forget => *state = State::default(),
            Content::Oldest(_) => {}
        }
    }

    /// Returns the groups and the number of their entries. Fails if entries are missing.
    fn finish(self) -> Result<(BTreeMap<GroupId, State>, u64), WalError> {
        let mut entries = 0;
        for (&group, state) in &self.groups {
            if let Some(index) = state.hole() {
                return Err(WalError::Hole { group, index });
            }
            entries += state.entries.len() as u64;
        }
        Ok((self.groups.into_iter().collect(), entries))
    }
}

impl State {
    fn drop_from(&mut self, index: u64) {
        while let Some(entry) = self.entries.last_entry().filter(|entry| *entry.key() >= index) {
            entry.remove();
        }
    }

    /// Index of the first entry that is missing although a later one exists.
    fn hole(&self) -> Option<u64> {
        let first = self.purged.map(|purged| purged.index + 1).or(self.entries.keys().next().copied());
        (first.unwrap_or(0)..).zip(self.entries.keys()).find(|(a, b)| a != *b).map(|(index, _)| index)
    }

    fn is_blank(&self) -> bool {
        self.purged.is_none() && self.vote.is_none() && self.committed.is_none() && self.entries.is_empty()
    }

    fn into_inner(self) -> Inner {
        Inner::recovered(self.purged, self.vote, self.committed, self.entries.into_values())
    }
}
