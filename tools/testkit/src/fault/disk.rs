//! Separate file systems for servers, which can run full and lose data. Needs root.
//!
//! A [`Disk`] is mounted over a folder and contains the files that were in it. The test fills it without writing, by reducing its size. To
//! the server this looks as if other programs filled its disk, and it needs no memory. A [thin](Disk::thin) disk announces more space than
//! it has, as thin volumes and overbooked storage do. When the real space is used up, data that were written but not synced are lost, and
//! the sync fails.
//!
//! The names of mounts contain the process id. Dropping a disk removes its mounts; those of a killed process are removed by the next process
//! that mounts a disk.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cluster::succeed;
use crate::os::process;

const SOURCE: &str = "kvorum-disk-";
/// The size that a thin disk announces, in MiB.
const THIN_PROMISE: u64 = 1500;

/// A mounted file system.
#[derive(Debug)]
pub struct Disk {
    at: PathBuf,
    bytes: u64,
    thin: Option<Thin>,
}

/// The storage behind a thin disk.
#[derive(Debug)]
struct Thin {
    pool: PathBuf,
    device: String,
}

impl Disk {
    /// Mounts a file system of this many bytes, in memory, over a folder. It contains the files of the folder.
    ///
    /// # Errors
    /// Without root, or when a step fails.
    pub fn mount(at: &Path, bytes: u64) -> Result<Disk> {
        check_root()?;
        sweep()?;
        let disk = Disk { at: at.to_owned(), bytes, thin: None };
        disk.over(|at| mount_memory(at, bytes))?;
        Ok(disk)
    }

    /// Like [`Disk::mount`], with a file system on a thin volume that has `bytes` of real space.
    ///
    /// # Errors
    /// Like [`Disk::mount`].
    pub fn thin(at: &Path, bytes: u64) -> Result<Disk> {
        check_root()?;
        sweep()?;
        let pool = at.with_extension("pool");
        std::fs::create_dir_all(&pool)?;
        mount_memory(&pool, bytes)?;
        let thin = Thin { pool, device: String::new() };
        // From here on, dropping `disk` cleans up.
        let mut disk = Disk { at: at.to_owned(), bytes, thin: Some(thin) };
        let image = disk.pool().join("image");
        std::fs::File::create(&image)?.set_len(THIN_PROMISE << 20)?;
        succeed(Command::new("mkfs.ext4").args(["-q", "-E", "nodiscard", "-O", "^has_journal"]).arg(&image))?;
        let device = succeed(Command::new("losetup").args(["-f", "--show"]).arg(&image))?.trim().to_owned();
        disk.over(|at| succeed(Command::new("mount").arg(&device).arg(at)).map(drop))?;
        disk.thin.as_mut().context("it is thin")?.device = device;
        Ok(disk)
    }

    /// Leaves only this many bytes free, as if other programs used the rest. On a thin disk this limits the real space, which the disk does
    /// not show.
    ///
    /// # Errors
    /// When the size cannot be changed.
    pub fn leave(&self, free: u64) -> Result<()> {
        let stat = rustix::fs::statvfs(self.pool())?;
        let used = (stat.f_blocks - stat.f_bfree) * stat.f_frsize;
        self.resize(used + free)
    }

    /// Restores the original size.
    ///
    /// # Errors
    /// When the size cannot be changed.
    pub fn clear(&self) -> Result<()> {
        self.resize(self.bytes)
    }

    /// Repairs a thin disk that has failed, with the data that it really holds. No process may use it.
    ///
    /// # Errors
    /// When the disk is not thin, or a step fails.
    pub fn mend(&self) -> Result<()> {
        let thin = self.thin.as_ref().context("only a thin disk fails")?;
        self.clear()?;
        succeed(Command::new("umount").arg(&self.at))?;
        // The exit code tells whether errors were found, not whether the repair worked.
        Command::new("fsck.ext4").args(["-fy", &thin.device]).output()?;
        succeed(Command::new("mount").arg(&thin.device).arg(&self.at)).map(drop)
    }

    /// Unmounts the disk and copies its files to the folder.
    ///
    /// # Errors
    /// When there is no room for the files.
    pub fn keep(self) -> Result<()> {
        let (at, kept) = (self.at.clone(), self.at.with_extension("kept"));
        succeed(Command::new("cp").args(["-a", "--sparse=always"]).args([&at, &kept]))?;
        drop(self);
        std::fs::remove_dir_all(&at)?;
        Ok(std::fs::rename(kept, at)?)
    }

    /// The file system whose size limits the disk.
    fn pool(&self) -> &Path {
        self.thin.as_ref().map_or(&self.at, |thin| &thin.pool)
    }

    fn resize(&self, bytes: u64) -> Result<()> {
        let size = format!("remount,size={}", bytes.next_multiple_of(4096));
        succeed(Command::new("mount").args(["-o", &size]).arg(self.pool())).map(drop)
    }

    /// Mounts the disk and copies to it the files that it hides.
    fn over(&self, mount: impl Fn(&Path) -> Result<()>) -> Result<()> {
        let hidden = self.at.with_extension("hidden");
        succeed(Command::new("cp").arg("-a").args([&self.at, &hidden]))?;
        mount(&self.at)?;
        succeed(Command::new("cp").arg("-aT").args([&hidden, &self.at]))?;
        Ok(std::fs::remove_dir_all(hidden)?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unmount(&self.at);
        if let Some(thin) = &self.thin {
            let _ = Command::new("losetup").args(["-d", &thin.device]).output();
            unmount(&thin.pool);
        }
    }
}

fn check_root() -> Result<()> {
    ensure!(process::is_root(), "mounting a disk needs root");
    Ok(())
}

fn mount_memory(at: &Path, bytes: u64) -> Result<()> {
    let source = format!("{SOURCE}{}", std::process::id());
    let size = format!("size={bytes}");
    succeed(Command::new("mount").args(["-t", "tmpfs", "-o", &size, &source]).arg(at)).map(drop)
}

/// Unmounts at once, even when a process still has open files there.
fn unmount(at: &Path) {
    let _ = Command::new("umount").arg("-l").arg(at).output();
}

/// Removes the mounts of processes that no longer exist.
fn sweep() -> Result<()> {
    let mounts = std::fs::read_to_string("/proc/mounts")?;
    for line in mounts.lines().rev() {
        let mut words = line.split(' ');
        let (source, at) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let pid = source.strip_prefix(SOURCE).filter(|pid| pid.parse::<u32>().is_ok());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            // A thin disk is mounted beside its pool.
            if let Some(thin) = at.strip_suffix(".pool") {
                unmount(Path::new(thin));
                let image = format!("{at}/image");
                let device = succeed(Command::new("losetup").args(["-n", "-O", "NAME", "-j", &image]))?;
                let _ = Command::new("losetup").args(["-d", device.trim()]).output();
            }
            unmount(Path::new(at));
        }
    }
    Ok(())
}
