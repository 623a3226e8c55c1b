//! A data directory on its way from the old files to the new ones. `crates/migrate/FORMATS.md`, "Conversion", has the steps.
//!
//! Contract: `identity.json` decides which version starts in a directory. It is never missing, because a server would begin
//! as a new one without it. While it is [`OldData::MIGRATING`], no version starts. Files are exchanged only when all
//! directories of the cluster are blocked like that. So once the new cluster can run anywhere, the old one runs nowhere.

use crate::error::{Result, at, damaged, unusable};
use kvorum_cluster::ServerId;
use kvorum_node::OldData;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

/// The folder of a converted directory that has the old files.
pub const OLD_FILES: &str = "before-migration";

/// The shell command that gives a converted directory its old files back. It is run in that directory, and fails at once
/// if it was run before.
pub const WAY_BACK: &str = "rm before-migration/migration.json && rm -rf wal snapshots meta.sled topology.json renewal.json && \
                            mv before-migration/* . && rmdir before-migration";

/// The folder that has the new files until they replace the old ones.
const NEW_FILES: &str = "migrating";
const RECORD: &str = "migration.json";
const IDENTITY: &str = "identity.json";
const CACHE: &str = "meta.sled";

/// The old files, apart from the identity.
const OLD: [&str; 5] = ["wal", "snapshots", "running.json", CACHE, "meta.damaged"];
/// The new files, in the order in which they are moved into place. The identity comes last, and before it the log, which has a copy of it.
const NEW: [&str; 6] = ["snapshots", "running.json", "running.tmp", "topology.json", "wal", IDENTITY];

/// Called before each change of a directory. A test ends the conversion there.
pub(crate) type Pause<'a> = &'a mut dyn FnMut();

/// A data directory, as it was found.
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    pub(crate) stage: Stage,
    /// The conversion that wrote its new files, if they are complete and the record is still there.
    pub(crate) record: Option<Record>,
}

/// How far a directory is converted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stage {
    /// The old version starts here.
    Old,
    /// No version starts here. The old files are in their places.
    Blocked,
    /// No version starts here. The files are being exchanged.
    Exchanging,
    /// This version starts here.
    New,
}

/// The content of `migration.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Drawn at random. Directories with the same number have the same first states.
    pub(crate) conversion: u64,
    /// The server of this directory; `None` when it belongs to no cluster.
    pub(crate) server: Option<ServerId>,
    /// All servers of the cluster, with their addresses.
    pub(crate) servers: BTreeMap<ServerId, String>,
}

impl Directory {
    /// Finds out how far a directory is converted. Changes nothing.
    pub(crate) fn examine(path: &Path) -> Result<Directory> {
        let record_in = |folder: &str| read_record(&path.join(folder).join(RECORD));
        let (stage, record) = match OldData::in_dir(path) {
            // Commits between the releases changed the log before they changed the identity.
            Some(OldData::Released) if path.join("wal/head").exists() => {
                return Err(unusable(
                    path,
                    "the log was written by a later version and is not in the legacy format",
                ));
            }
            Some(OldData::Released) => (Stage::Old, None),
            Some(OldData::Migrating) => match record_in(OLD_FILES)? {
                Some(record) => (Stage::Exchanging, Some(record)),
                // The record of an interrupted attempt may be incomplete.
                None => (Stage::Blocked, record_in(NEW_FILES).ok().flatten()),
            },
            Some(unreleased @ OldData::Unreleased { .. }) => return Err(unusable(path, unreleased)),
            None => (check_new(path).map(|()| Stage::New)?, record_in(OLD_FILES)?),
        };
        Ok(Directory { path: path.to_owned(), stage, record })
    }

    /// The file with the old identity, until the exchange begins.
    pub(crate) fn old_identity(&self) -> PathBuf {
        if self.stage == Stage::Old { self.path.join(IDENTITY) } else { self.old_files().join(IDENTITY) }
    }

    /// The folder for the new files.
    pub(crate) fn new_files(&self) -> PathBuf {
        self.path.join(NEW_FILES)
    }

    fn old_files(&self) -> PathBuf {
        self.path.join(OLD_FILES)
    }

    /// Fails if the old files could not be moved later.
    pub(crate) fn check_movable(&self) -> Result<()> {
        let device = fs::metadata(&self.path).map_err(at(&self.path))?.dev();
        for path in old_paths(&self.path)? {
            let metadata = fs::symlink_metadata(&path).map_err(at(&path))?;
            if metadata.is_dir() && metadata.dev() != device || metadata.is_symlink() {
                let reason = "symbolic links and mount points cannot be converted. Move the files into the data \
                     directory first";
                return Err(unusable(&path, reason));
            }
        }
        if self.old_files().exists() && !old_paths(&self.old_files())?.is_empty() {
            return Err(unusable(
                &self.old_files(),
                "contains the files of an earlier conversion. Move it elsewhere first",
            ));
        }
        Ok(())
    }

    /// Removes the folder for the new files. Its record goes first, so that incomplete files never have one.
    pub(crate) fn discard_new_files(&self) -> Result<()> {
        let folder = self.new_files();
        if folder.exists() {
            remove(&folder.join(RECORD))?;
            fs::remove_dir_all(&folder).map_err(at(&folder))?;
        }
        Ok(())
    }

    /// Records that the new files are complete, and gives them to the owner of the old ones.
    pub(crate) fn record_new_files(&self, record: &Record) -> Result<()> {
        write(&self.new_files().join(RECORD), &serde_json::to_vec(record).expect("a record is plain data"))?;
        self.give_to_owner(&self.new_files())
    }

    /// Keeps a copy of the old identity, and replaces it by one with which no version starts.
    pub(crate) fn block(&self, pause: Pause<'_>) -> Result<()> {
        if self.stage != Stage::Old {
            return Ok(());
        }
        let (identity, old_files) = (self.path.join(IDENTITY), self.old_files());
        pause();
        fs::create_dir_all(&old_files).map_err(at(&old_files))?;
        // An operator who went back may have left the record of that conversion.
        remove(&old_files.join(RECORD))?;
        write(&old_files.join(IDENTITY), &fs::read(&identity).map_err(at(&identity))?)?;
        self.give_to_owner(&old_files)?;
        sync(&self.path)?;
        let draft = self.new_files().join("blocked.json");
        write(&draft, OldData::MIGRATING)?;
        rename(&draft, &identity, pause)
    }

    /// Moves the old files away, and the new ones into their places. Continues an exchange that was interrupted.
    pub(crate) fn exchange(&self, pause: Pause<'_>) -> Result<()> {
        let (old_files, new_files) = (self.old_files(), self.new_files());
        if self.stage != Stage::New {
            if new_files.join(RECORD).exists() {
                rename(&new_files.join(RECORD), &old_files.join(RECORD), pause)?;
            }
            // Until the first new file is in place, the files in the directory are old ones.
            if new_files.join(NEW[0]).exists() {
                // The old version creates this cache before it reads the identity, so a refused start may have left a second one.
                let cache = self.path.join(CACHE);
                if cache.exists() && old_files.join(CACHE).exists() {
                    fs::remove_dir_all(&cache).map_err(at(&cache))?;
                }
                for old in old_paths(&self.path)? {
                    rename(&old, &old_files.join(old.file_name().expect("it was listed")), pause)?;
                }
            }
            for name in NEW.iter().filter(|name| new_files.join(name).exists()) {
                rename(&new_files.join(name), &self.path.join(name), pause)?;
            }
        }
        pause();
        self.discard_new_files()
    }

    /// Gives files to the user of the server, because the operator may convert the directory as root.
    fn give_to_owner(&self, path: &Path) -> Result<()> {
        let log = self.path.join("wal");
        let owner = fs::metadata(&log).map_err(at(&log))?;
        match lchown(path, Some(owner.uid()), Some(owner.gid())) {
            // Only root can give files away.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
            given => given.map_err(at(path))?,
        }
        let children = if path.is_dir() { list(path)? } else { Vec::new() };
        children.iter().try_for_each(|child| self.give_to_owner(child))
    }
}

/// Fails unless the identity in `dir` looks like one of this version: JSON with a format from 5 on, and a checksum behind it.
fn check_new(dir: &Path) -> Result<()> {
    let file = dir.join(IDENTITY);
    let text = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound && dir.join("wal").exists() => {
            return Err(damaged(&file, "file not found"));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(unusable(dir, "not a data directory: identity.json is missing"));
        }
        text => text.map_err(at(&file))?,
    };
    let mut values = serde_json::Deserializer::from_slice(&text)
        .into_iter::<serde_json::Value>()
        .map_while(|value| value.ok());
    match (values.next(), values.next()) {
        (Some(identity), Some(_checksum)) if identity["format"].as_u64() >= Some(5) => Ok(()),
        _ => Err(damaged(&file, "unknown identity file format")),
    }
}

fn read_record(file: &Path) -> Result<Option<Record>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => serde_json::from_slice(&text.map_err(at(file))?).map_err(|error| damaged(file, error)),
    }
}

/// The old files in a folder, apart from the identity. A damaged sled store was kept under its name with a suffix.
fn old_paths(dir: &Path) -> Result<Vec<PathBuf>> {
    let is_old = |name: &str| OLD.contains(&name) || name.starts_with("meta.sled.damaged-");
    let mut paths = list(dir)?;
    paths.retain(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_old));
    Ok(paths)
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).map_err(at(dir))?;
    entries.map(|entry| Ok(entry.map_err(at(dir))?.path())).collect()
}

// Each of the following changes is on disk when it returns, so that a power loss keeps their order.

fn write(file: &Path, bytes: &[u8]) -> Result<()> {
    let written =
        File::create(file).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.map_err(at(file))?;
    sync_parent(file)
}

fn rename(from: &Path, to: &Path, pause: Pause<'_>) -> Result<()> {
    pause();
    fs::rename(from, to).map_err(at(from))?;
    sync_parent(to)?;
    sync_parent(from)
}

fn remove(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(at(file)).and_then(|()| sync_parent(file)),
    }
}

fn sync_parent(file: &Path) -> Result<()> {
    sync(file.parent().expect("it is in a data directory"))
}

fn sync(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
}
