//! The directory that holds the snapshot and the replication stream of each master, until the target has them.
//!
//! The stream is written as it arrives, so that the source's output buffer stays empty however slow the target is. It is not synced: after a
//! loss of power, an import may have to begin again.
//!
//! | file | content |
//! |---|---|
//! | `spool-id` | a random id, which the target's markers name; locked while an importer runs |
//! | `spool-copying` | empty; exists once changed keys are copied, and the markers no longer hold positions in the stream |
//! | `spool-<master>-cursor` | the start of a command in the stream, and its database; earlier commands are no longer needed |
//! | `spool-<master>-origin` | replication id, offset of the snapshot, length of the snapshot; written when the snapshot is complete |
//! | `spool-<master>-series` | empty; exists once a module command may have been replayed |
//! | `spool-<master>-snapshot` | the RDB file |
//! | `spool-<master>-stream-<n>` | the n-th 64 MiB of the stream |

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use crate::destination::marker::{Place, unique_id};
use crate::error::{Context, Error, FileError, Result};

const PREFIX: &str = "spool-";
const COPYING: &str = "spool-copying";
const SEGMENT_BYTES: u64 = 64 << 20;

/// Removes its files when it is dropped, unless an import needs them to continue.
pub(super) struct Spool {
    dir: PathBuf,
    id_file: File,
    id: String,
    is_needed: AtomicBool,
}

impl Spool {
    pub(super) fn open(dir: &Path) -> Result<Spool> {
        let unwritable = |cause| Error::SpoolUnwritable { path: dir.to_owned(), cause };
        fs::create_dir_all(dir).map_err(unwritable)?;
        let id_file =
            File::options().read(true).append(true).create(true).open(dir.join(format!("{PREFIX}id")));
        let id_file = id_file.map_err(unwritable)?;
        id_file.try_lock().map_err(|_| FileError::SpoolLocked).in_file(dir)?;
        let id = io::read_to_string((&id_file).take(64)).in_file(dir)?;
        Ok(Spool { dir: dir.to_owned(), id_file, is_needed: AtomicBool::new(!id.is_empty()), id })
    }

    /// The spool with this ID, if it is in this directory and no importer uses it.
    pub(super) fn open_existing(dir: &Path, id: &str) -> Option<Spool> {
        let spool = dir.join(format!("{PREFIX}id")).exists().then(|| Spool::open(dir))?;
        spool.ok().filter(|spool| spool.id == id)
    }

    pub(super) fn is_replayed(&self) -> bool {
        !self.dir.join(COPYING).exists()
    }

    /// Makes this importer and all later ones copy changed keys.
    pub(super) fn end_replay(&self) -> Result<()> {
        File::create(self.dir.join(COPYING))
            .and_then(|_| File::open(&self.dir)?.sync_all())
            .in_file(&self.dir)
    }

    /// Removes the snapshots and streams, so that they are received anew. A stream without its origin would be continued by
    /// another one, so the origins go last.
    pub(super) fn clear_parts(&self) -> Result<()> {
        let is_of_part = |name: &str| name.starts_with(|first: char| first.is_ascii_digit());
        self.remove(|name| is_of_part(name) && !name.ends_with("-origin")).in_file(&self.dir)?;
        self.remove(is_of_part).in_file(&self.dir)
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    /// Prepares the spool for a new import. Files that an import has come to rely on are removed only if `may_clear`.
    pub(super) fn renew(&mut self, may_clear: bool) -> Result<()> {
        if !may_clear && !self.id.is_empty() {
            return Err(FileError::SpoolOfOtherImport).in_file(&self.dir);
        }
        *self.is_needed.get_mut() = false;
        self.id = unique_id();
        let cleared = self.id_file.set_len(0).and_then(|()| self.remove(|name| name != "id"));
        cleared.in_file(&self.dir)
    }

    /// Makes the files outlast this importer, before the target names them.
    pub(super) fn keep(&self) -> Result<()> {
        if !self.is_needed.swap(true, SeqCst) {
            let written =
                (&self.id_file).write_all(self.id.as_bytes()).and_then(|()| self.id_file.sync_all());
            written.in_file(&self.dir)?;
        }
        Ok(())
    }

    pub(super) fn discard(mut self) {
        *self.is_needed.get_mut() = false;
    }

    pub(super) fn part(&self, master: usize) -> Result<Part> {
        let prefix = format!("{PREFIX}{master}-");
        let mut part = Part { stem: self.dir.join(&prefix), received: AtomicU64::new(0) };
        let segment = |entry: fs::DirEntry| {
            let index =
                entry.file_name().to_str()?.strip_prefix(&prefix)?.strip_prefix("stream-")?.parse::<u32>();
            Some(u64::from(index.ok()?) * SEGMENT_BYTES + entry.metadata().ok()?.len())
        };
        *part.received.get_mut() = self.dir.read_dir()?.flatten().filter_map(segment).max().unwrap_or(0);
        Ok(part)
    }

    fn remove(&self, is_meant: impl Fn(&str) -> bool) -> io::Result<()> {
        for entry in self.dir.read_dir()? {
            let name = entry?.file_name();
            if name.to_str().and_then(|name| name.strip_prefix(PREFIX)).is_some_and(&is_meant) {
                fs::remove_file(self.dir.join(name))?;
            }
        }
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !*self.is_needed.get_mut() {
            // The directory stays if it has other files.
            _ = self.remove(|_| true).and_then(|()| fs::remove_dir(&self.dir));
        }
    }
}

/// The place in a master's history at which its snapshot was taken.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    pub(super) replication_id: String,
    pub(super) offset: u64,
    pub(super) snapshot_bytes: u64,
}

/// The files of one master.
pub(super) struct Part {
    stem: PathBuf,
    /// The length of the stream.
    received: AtomicU64,
}

impl Part {
    pub(super) fn dir(&self) -> &Path {
        self.stem.parent().unwrap_or(&self.stem)
    }

    pub(super) fn snapshot(&self) -> PathBuf {
        self.path("snapshot")
    }

    pub(super) fn has_replayed_modules(&self) -> bool {
        self.path("series").exists()
    }

    /// Tells later importers that a module command may have been replayed.
    pub(super) fn record_replayed_modules(&self) -> Result<()> {
        File::create(self.path("series")).and_then(|_| File::open(self.dir())?.sync_all()).in_file(self.dir())
    }

    pub(super) fn origin(&self) -> Result<Option<Origin>> {
        let path = self.path("origin");
        let Some(text) = read_line(&path)? else { return Ok(None) };
        let mut words = text.split(' ');
        let mut parse = || {
            let replication_id = words.next()?.to_owned();
            let (offset, snapshot_bytes) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
            Some(Origin { replication_id, offset, snapshot_bytes })
        };
        parse().map(Some).ok_or(FileError::SpoolCorrupt).in_file(&path)
    }

    pub(super) fn set_origin(&self, origin: &Origin) -> io::Result<()> {
        let Origin { replication_id, offset, snapshot_bytes } = origin;
        fs::write(self.path("origin.new"), format!("{replication_id} {offset} {snapshot_bytes}"))?;
        fs::rename(self.path("origin.new"), self.path("origin"))
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(SeqCst)
    }

    /// Adds the beginning of `bytes` to the stream, and returns its length. `segment` keeps the open file between the calls of the one writer.
    pub(super) fn append(&self, bytes: &[u8], segment: &mut Option<File>) -> io::Result<usize> {
        let (index, offset) = (self.received() / SEGMENT_BYTES, self.received() % SEGMENT_BYTES);
        let file = match segment {
            Some(file) if offset > 0 => file,
            _ => segment
                .insert(File::options().create(true).write(true).truncate(false).open(self.segment(index))?),
        };
        let len = bytes.len().min((SEGMENT_BYTES - offset) as usize);
        file.write_all_at(&bytes[..len], offset)?;
        self.received.fetch_add(len as u64, SeqCst);
        Ok(len)
    }

    /// Reads bytes of the stream that have arrived. `segment` keeps the open file between the calls of a reader that only goes forward.
    pub(super) fn read_at(&self, at: u64, into: &mut [u8], segment: &mut Option<File>) -> io::Result<usize> {
        let (index, offset) = (at / SEGMENT_BYTES, at % SEGMENT_BYTES);
        let file = match segment {
            Some(file) if offset > 0 => file,
            _ => segment.insert(File::open(self.segment(index))?),
        };
        let len = (into.len() as u64).min(SEGMENT_BYTES - offset).min(self.received() - at) as usize;
        file.read_exact_at(&mut into[..len], offset).map(|()| len)
    }

    /// The place of the last [`advance`](Self::advance).
    pub(super) fn cursor(&self) -> Result<Option<Place>> {
        let path = self.path("cursor");
        let Some(text) = read_line(&path)? else { return Ok(None) };
        let parse = |(position, db): (&str, &str)| {
            Some(Place { position: position.parse().ok()?, db: db.parse().ok()? })
        };
        text.split_once(' ').and_then(parse).map(Some).ok_or(FileError::SpoolCorrupt).in_file(&path)
    }

    /// Records that the stream has been processed up to this place, and frees the files before it.
    pub(super) fn advance(&self, place: Place) -> Result<()> {
        let new = self.path("cursor.new");
        fs::write(&new, format!("{} {}", place.position, place.db)).in_file(&new)?;
        fs::rename(&new, self.path("cursor")).in_file(&new)?;
        self.trim(place.position);
        Ok(())
    }

    /// Removes the snapshot, and the segments before the one with the last byte that the target has.
    fn trim(&self, applied: u64) {
        _ = fs::remove_file(self.snapshot());
        let mut indexes = (0..applied.saturating_sub(1) / SEGMENT_BYTES).rev();
        _ = indexes.try_for_each(|index| fs::remove_file(self.segment(index)));
    }

    fn segment(&self, index: u64) -> PathBuf {
        self.path(&format!("stream-{index}"))
    }

    fn path(&self, name: &str) -> PathBuf {
        let mut path = self.stem.clone().into_os_string();
        path.push(name);
        path.into()
    }
}

/// `None` if the file does not exist.
fn read_line(path: &Path) -> Result<Option<String>> {
    match File::open(path).and_then(|file| io::read_to_string(file.take(1024))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).in_file(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_crosses_segments_and_outlasts_the_importer() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(dir.path()).unwrap();
        spool.renew(false).unwrap();
        spool.keep().unwrap();
        assert!(Spool::open(dir.path()).is_err());
        File::create(spool.part(1).unwrap().segment(0)).unwrap().set_len(SEGMENT_BYTES - 2).unwrap();
        let (part, mut writer) = (spool.part(1).unwrap(), None);
        assert_eq!(part.append(b"abcde", &mut writer).unwrap(), 2);
        assert_eq!(part.append(b"cde", &mut writer).unwrap(), 3);
        let id = spool.id().to_owned();
        drop(spool);

        let mut spool = Spool::open(dir.path()).unwrap();
        assert!(spool.id() == id && spool.renew(false).is_err());
        let (part, mut reader, mut bytes) = (spool.part(1).unwrap(), None, [0; 9]);
        assert_eq!(part.read_at(SEGMENT_BYTES - 2, &mut bytes, &mut reader).unwrap(), 2);
        assert_eq!(part.read_at(SEGMENT_BYTES, &mut bytes[2..], &mut reader).unwrap(), 3);
        assert_eq!(&bytes[..5], b"abcde");
        part.trim(part.received());
        assert!(!part.segment(0).exists());
        assert_eq!(spool.part(1).unwrap().received(), SEGMENT_BYTES + 3);

        fs::write(dir.path().join("notes"), "").unwrap();
        spool.discard();
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
