//! A restored data directory that waits in `staged-restore/` of an empty server, until it replaces that
//! server's files at the next start.
//!
//! Contract: every step can be interrupted and repeated. A server never starts with a part of the restored
//! files, and the files of a cluster member are never replaced.

use crate::data_dir::atomic_file::{read, write_durably};
use crate::data_dir::identity::Identity;
use kvorum_raft::disk::{Disk, StdDisk};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Holds the cluster ID once the staged directory is complete.
const PREPARED: &str = "prepared";

/// The name of that file once the next start has to install the directory.
const COMMITTED: &str = "committed";

const IDENTITY: &str = "identity.json";

/// The staging area of a data directory. All methods wait for the disk, and return its errors.
#[derive(Clone, Debug)]
pub struct StagedRestore {
    server_dir: PathBuf,
    root: PathBuf,
}

impl StagedRestore {
    /// The staging area of the server with this data directory.
    pub fn of(server_dir: &Path) -> StagedRestore {
        StagedRestore { server_dir: server_dir.to_owned(), root: server_dir.join("staged-restore") }
    }

    /// Where the new data directory is written.
    pub fn data_dir(&self) -> PathBuf {
        self.root.join("data")
    }

    /// Empties the staging area. Returns a directory for temporary files, which goes with the area.
    pub fn begin(&self) -> io::Result<&Path> {
        self.discard()?;
        StdDisk.create_dir_all(&self.data_dir())?;
        Ok(&self.root)
    }

    /// Records that the new data directory is complete.
    pub fn mark_prepared(&self, cluster_id: &str) -> io::Result<()> {
        StdDisk.sync_dir(&self.server_dir)?;
        write_durably(&StdDisk, &self.root.join(PREPARED), cluster_id.as_bytes())
    }

    /// The ID of the new cluster, if its data directory is complete.
    pub fn prepared(&self) -> io::Result<Option<String>> {
        match read(&StdDisk, &self.root.join(PREPARED)) {
            Ok(id) => String::from_utf8(id).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the staging area, if there is one.
    pub fn discard(&self) -> io::Result<()> {
        if self.root.try_exists()? {
            remove(&self.root.join(PREPARED))?;
            remove(&self.root.join(COMMITTED))?;
            StdDisk.sync_dir(&self.root)?;
        }
        remove(&self.root)
    }

    pub(crate) fn commit(&self) -> io::Result<()> {
        fs::rename(self.root.join(PREPARED), self.root.join(COMMITTED))?;
        StdDisk.sync_dir(&self.root)
    }

    /// Moves a committed directory into place. Runs before the server opens any of its files.
    pub(crate) fn install(&self) -> io::Result<()> {
        if !self.root.join(COMMITTED).try_exists()? {
            return Ok(());
        }
        let identity = Identity::read(&StdDisk, &self.server_dir.join(IDENTITY)).map_err(io::Error::other)?;
        if identity.is_none_or(|identity| identity.cluster.is_none()) {
            let mut entries = fs::read_dir(self.data_dir())?.collect::<io::Result<Vec<_>>>()?;
            // The identity makes the server a member, so it goes last.
            entries.sort_by_key(|entry| entry.file_name() == IDENTITY);
            for entry in entries {
                let target = self.server_dir.join(entry.file_name());
                remove(&target)?;
                fs::rename(entry.path(), target)?;
                StdDisk.sync_dir(&self.server_dir)?;
                StdDisk.sync_dir(&self.data_dir())?;
            }
        }
        self.discard()
    }
}

/// Removes a file or a tree, if it exists.
fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::identity::Membership;
    use kvorum_raft::Environment;

    fn identity_in(dir: &Path) -> Identity {
        Identity::load(&StdDisk, dir, &dir.join("wal"), &Environment::real()).unwrap()
    }

    fn make_member(dir: &Path, cluster_id: &str) -> Identity {
        let identity = identity_in(dir).with(Membership {
            cluster_id: cluster_id.to_owned(),
            server_id: 1,
            meta_members: Vec::new(),
            create: serde_json::Value::Null,
            joined: true,
        });
        identity.save(&StdDisk, dir).unwrap();
        identity
    }

    fn prepare(dir: &Path) -> (StagedRestore, Identity) {
        let staged = StagedRestore::of(dir);
        staged.begin().unwrap();
        let restored = make_member(&staged.data_dir(), "restored");
        staged.mark_prepared("restored").unwrap();
        (staged, restored)
    }

    #[test]
    fn an_interrupted_installation_continues_at_the_next_start() {
        for finished_steps in 0..=4 {
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            let empty = identity_in(dir);
            let (staged, restored) = prepare(dir);
            staged.install().unwrap();
            assert_eq!(identity_in(dir), empty, "nothing is committed");
            staged.commit().unwrap();
            for step in 0..finished_steps {
                let name = ["wal", IDENTITY][step / 2];
                match step % 2 {
                    0 => remove(&dir.join(name)).unwrap(),
                    _ => fs::rename(staged.data_dir().join(name), dir.join(name)).unwrap(),
                }
            }
            staged.install().unwrap();
            assert_eq!(identity_in(dir), restored);
            assert!(!staged.root.exists());
        }
    }

    #[test]
    fn a_server_that_has_joined_a_cluster_keeps_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let (staged, _) = prepare(dir.path());
        staged.commit().unwrap();
        let member = make_member(dir.path(), "former");
        staged.install().unwrap();
        assert_eq!(identity_in(dir.path()), member);
    }
}
