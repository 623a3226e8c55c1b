//! The segment files: names, creation, recycling, and how many bytes of each are still needed.
//!
//! The writer owns them. Readers get the files through [`WalState::files`].

use super::names::file_name;
use std::{collections::BTreeMap, io, sync::Arc};

use super::{frame, group::WalState, reserve::allocate};
use crate::env::disk::{DiskFile, in_dir};

/// A segment file of the log.
pub(super) struct Segment {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) bytes: u64,
    /// Bytes of the live entries in it, as of the last frame written.
    pub(super) live_bytes: u64,
}

/// Closes removed files on a thread of its own. The kernel frees their blocks when the last handle is closed, which can
/// take hundreds of milliseconds on a busy disk, and writes would wait for the writer meanwhile.
fn close(files: Vec<Arc<dyn DiskFile>>, simulated: bool) {
    if !files.is_empty() && !simulated {
        let closer = std::thread::Builder::new().name("kvorum-wal-close".to_owned());
        // Without a thread the files are closed here, together with the closure.
        let _closed = closer.spawn(move || drop(files));
    }
}

/// The files of the log, oldest first.
#[derive(Default)]
pub(super) struct Segments {
    pub(super) files: BTreeMap<u64, Segment>,
    /// Offset of the next frame in the newest segment.
    pub(super) offset: u64,
}

impl Segments {
    /// The newest segment, the only one written to.
    pub(super) fn active(&self) -> Option<(u64, &Segment)> {
        self.files.last_key_value().map(|(&id, segment)| (id, segment))
    }

    pub(super) fn add_live(&mut self, segment: u64, bytes: u64) {
        if let Some(segment) = self.files.get_mut(&segment) {
            segment.live_bytes += bytes;
        }
    }

    pub(super) fn sub_live(&mut self, segment: u64, bytes: u64) {
        if let Some(segment) = self.files.get_mut(&segment) {
            debug_assert!(segment.live_bytes >= bytes, "more freed than was live");
            segment.live_bytes = segment.live_bytes.saturating_sub(bytes);
        }
    }

    /// Makes the next segment, with room for at least `bytes`, the active one. Its name is durable when this returns.
    /// Returns `false` if there is no room on the disk; then nothing has changed.
    pub(super) fn open_next(&mut self, shared: &WalState, bytes: u64) -> io::Result<bool> {
        let id = self.active().map_or(1, |(id, _)| id + 1);
        let path = in_dir(&shared.dir, &file_name(id));
        let bytes = bytes.max(shared.config.segment_bytes);
        let mut file = None;
        if bytes == shared.config.segment_bytes {
            file = shared.space.reserve.take(&path)?;
        }
        if file.is_none() {
            file = allocate(&*shared.disk, &path, bytes)?;
        }
        let Some(file) = file else { return Ok(false) };
        shared.disk.sync_dir(&shared.dir)?;
        shared.files.write().insert(id, file.clone());
        self.files.insert(id, Segment { file, bytes, live_bytes: 0 });
        self.offset = 0;
        Ok(true)
    }

    /// The oldest segment that must stay: the first one that holds live entries or is active.
    pub(super) fn first_needed(&self) -> Option<u64> {
        let (active, _) = self.active()?;
        self.files.iter().find(|(id, segment)| **id == active || segment.live_bytes > 0).map(|(&id, _)| id)
    }

    /// Drops the segments below `oldest`. The log must already say durably that they no longer belong to it. Returns
    /// how many were dropped.
    pub(super) fn drop_below(&mut self, shared: &WalState, oldest: u64) -> io::Result<u64> {
        let kept = self.files.split_off(&oldest);
        let dropped = std::mem::replace(&mut self.files, kept);
        let count = dropped.len() as u64;
        let mut removed = Vec::new();
        for (id, Segment { file, bytes, .. }) in dropped {
            shared.files.write().remove(&id);
            let path = in_dir(&shared.dir, &file_name(id));
            // A reader that still holds the file must not find the data of a later segment in it.
            let unread = Arc::strong_count(&file) == 1;
            let fits = unread && bytes == shared.config.segment_bytes;
            if !fits || !shared.space.reserve.put(&path)? {
                shared.disk.remove(&path)?;
                removed.push(file);
            }
        }
        // The directory needs no sync: a name that comes back after a crash is below `oldest`, and is removed again.
        close(removed, shared.environment.is_simulated());
        Ok(count)
    }

    /// Whether a frame with a body of `body_bytes` fits in the active segment.
    pub(super) fn fits(&self, body_bytes: usize) -> bool {
        let capacity = self.active().map_or(0, |(_, segment)| segment.bytes);
        frame::write_end(frame::frame_end(self.offset, body_bytes)) <= capacity
    }

    /// Bytes left in the active segment.
    pub(super) fn left_bytes(&self) -> u64 {
        self.active().map_or(0, |(_, segment)| segment.bytes.saturating_sub(self.offset))
    }
}
