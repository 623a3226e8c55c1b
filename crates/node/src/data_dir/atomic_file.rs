//! Small text files that are always replaced as a whole. A server reads them before it can open anything else. See crates/node/FORMATS.md.

use kvorum_raft::disk::Disk;
use std::io;
use std::path::Path;

/// The size of a small file is a multiple of this, padded with spaces, so that the next content needs no new blocks.
const BLOCK_BYTES: usize = 4096;

/// Length of the end of a small file: the CRC-32C of everything before it, in hex and in quotes, and a line feed.
const CHECKSUM_BYTES: usize = 11;

/// Replaces a small text file, atomically and durably. The previous version stays beside it, and the next write reuses
/// its blocks. So from the third write on, no free space is needed on the disk. Waits for the disk.
pub(crate) fn write_durably(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    kvorum_raft::block_in_place(|| write_beside(disk, path, bytes))
}

fn write_beside(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let beside = path.with_extension("tmp");
    let sync_names = || path.parent().map_or(Ok(()), |folder| disk.sync_dir(folder));
    // The process may have been killed between an exchange and its sync. After a power loss, the file beside would then be the valid one.
    sync_names()?;
    let file = match disk.open(&beside) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(&beside)?,
        result => result?,
    };
    let there = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut text = bytes.to_vec();
    let len = (bytes.len() + CHECKSUM_BYTES).max(there).next_multiple_of(BLOCK_BYTES);
    text.resize(len - CHECKSUM_BYTES, b' ');
    let checksum = crc32c::crc32c(&text);
    text.extend(format!("\"{checksum:08x}\"\n").bytes());
    file.write_at(&text, 0)?;
    file.sync_data()?;
    match disk.exchange(&beside, path) {
        // There is no file yet, or the file system cannot exchange files.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Unsupported) => {
            disk.rename(&beside, path)?;
        }
        result => result?,
    }
    sync_names()
}

/// Reserves the disk space that the first [`write_durably`] of a small file needs, if there is any.
pub(crate) fn keep_room_for(disk: &dyn Disk, path: &Path) {
    let beside = path.with_extension("tmp");
    let made = disk.create(&beside).and_then(|file| {
        file.write_at(&[b' '; BLOCK_BYTES], 0)?;
        file.sync_data()
    });
    match made {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            tracing::debug!(%error, file = %path.display(), "cannot reserve disk space for the file");
        }
        _ => {}
    }
}

/// Reads a file that [`write_durably`] wrote. Fails with `InvalidData` when the file is damaged.
pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    let read = file.read_at(&mut bytes, 0)?;
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch");
    let (text, checksum) = bytes[..read].split_last_chunk::<CHECKSUM_BYTES>().ok_or_else(damaged)?;
    if format!("\"{:08x}\"\n", crc32c::crc32c(text)).as_bytes() != checksum {
        return Err(damaged());
    }
    let len = text.trim_ascii_end().len();
    bytes.truncate(len);
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_raft::disk::MemoryDisk;

    #[test]
    fn a_small_file_is_replaced_on_a_full_disk() {
        let (disk, path) = (MemoryDisk::default(), Path::new("/data/running.json"));
        write_durably(&disk, path, b"{}").unwrap();
        write_durably(&disk, path, &[b'1'; 5000]).unwrap();
        write_durably(&disk, path, &[b'2'; 5000]).unwrap();
        disk.set_capacity(0);
        for content in [&b"3"[..], &[b'4'; 8192 - CHECKSUM_BYTES], b"5"] {
            write_durably(&disk, path, content).unwrap();
            assert_eq!(read(&disk.power_cut(0), path).unwrap(), content);
        }
        assert!(write_durably(&disk, path, &[b'6'; 8192]).is_err());
        assert_eq!(read(&disk, path).unwrap(), b"5", "what was there stays");
    }
}
