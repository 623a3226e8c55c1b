//! The data of a shard from a backup, between its upload and the first snapshot of the new group.
//!
//! The file is snapshot content, in a directory named after the group that it replaces. Its own name is its checksum,
//! so that two concurrent commands cannot mix their data.

use super::founder::FoundingError;
use super::protocol::UploadChunk;
use crate::data_dir::layout::UPLOADS;
use crate::local::LocalServer;
use kvorum_cluster::ShardMachine;
use kvorum_raft::disk::DiskFile;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

fn dir_of(local: &LocalServer, old_group: u64) -> PathBuf {
    local.config().dir.join(UPLOADS).join(format!("group-{old_group}"))
}

fn path_of(local: &LocalServer, old_group: u64, checksum: u32) -> PathBuf {
    dir_of(local, old_group).join(format!("{checksum:08x}.snapshot"))
}

/// Stores a chunk durably. A repeated upload writes the same bytes again.
pub(super) fn write(local: &LocalServer, chunk: UploadChunk, data: &[u8]) -> io::Result<()> {
    let disk = &local.platform().disk;
    let dir = dir_of(local, chunk.old_group);
    let path = path_of(local, chunk.old_group, chunk.checksum);
    disk.create_dir_all(&dir)?;
    let file = match disk.open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&path)?,
        file => file?,
    };
    if chunk.offset > file.len()? {
        return Err(io::Error::other("an earlier chunk of the upload is missing"));
    }
    file.write_at(data, chunk.offset)?;
    file.sync_data()?;
    if chunk.offset == 0 { disk.sync_dir(&dir) } else { Ok(()) }
}

/// The number of bytes that have arrived.
pub(super) fn len(local: &LocalServer, old_group: u64, checksum: u32) -> io::Result<u64> {
    local.platform().disk.open(&path_of(local, old_group, checksum))?.len()
}

/// Reads and verifies an upload.
pub(super) fn load(
    local: &LocalServer,
    old_group: u64,
    checksum: u32,
) -> Result<ShardMachine, FoundingError> {
    let file = local.platform().disk.open(&path_of(local, old_group, checksum))?;
    let mut content = ChecksumReader { file, offset: 0, checksum: 0 };
    let data = ShardMachine::restore(&mut content)?;
    if content.checksum == checksum { Ok(data) } else { Err(FoundingError::CorruptUpload) }
}

/// Deletes all uploads for a group.
pub(crate) fn remove(local: &LocalServer, old_group: u64) -> io::Result<()> {
    kvorum_raft::block_in_place(|| local.platform().disk.remove_all(&dir_of(local, old_group)))
}

struct ChecksumReader {
    file: Arc<dyn DiskFile>,
    offset: u64,
    checksum: u32,
}

impl io::Read for ChecksumReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, &buffer[..read]);
        Ok(read)
    }
}
