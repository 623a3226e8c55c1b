//! Recognises data directories that a server does not open because of their version, so that it does not call them
//! damaged. Only `identity.json` is read. The crate `kvorum-migrate` has the readers of the old formats.

use crate::data_dir::atomic_file;
use kvorum_raft::disk::{Disk, ReadOnlyDisk};
use serde::Deserialize;
use std::path::Path;

/// Size limit of an identity, far above that of the largest cluster's.
const IDENTITY_BYTES_MAX: u64 = 1 << 20;

/// What a data directory holds, if a server does not open it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OldData {
    /// Data of the release ae6f4dd: format 1 or 2, without a checksum.
    #[error(
        "the data was written by an earlier version of Kvorum (commit ae6f4dd). Stop all servers of the \
         cluster, and convert their data directories together: kvorum migrate DIR..."
    )]
    Released,
    /// Data of the release ae6f4dd in the middle of their conversion.
    #[error(
        "the conversion from an earlier version did not finish. Run it again, with all data directories of the \
         cluster: kvorum migrate DIR..."
    )]
    Migrating,
    /// Data of a commit between the releases.
    #[error(
        "the data was written by a version of Kvorum that was never released (directory format {format}), \
         and no other version can read it. Start with an empty directory"
    )]
    Unreleased {
        /// The format of `identity.json`.
        format: u32,
    },
}

#[derive(Deserialize)]
struct AnyIdentity {
    format: u32,
}

impl OldData {
    /// Content of `identity.json` during a conversion; frozen. Both releases refuse it, and ae6f4dd quotes the text in its error.
    pub const MIGRATING: &[u8] = b"{\"format\": \"`kvorum migrate` did not finish: run it again\"}\n";

    /// What a data directory holds; `None` when it is of this version, empty or damaged.
    pub fn in_dir(dir: &Path) -> Option<OldData> {
        OldData::of(&ReadOnlyDisk, &dir.join("identity.json"))
    }

    /// The same for the directory with this identity file.
    pub(crate) fn of(disk: &dyn Disk, identity: &Path) -> Option<OldData> {
        let format_of = |text: &[u8]| serde_json::from_slice(text).ok().map(|AnyIdentity { format }| format);
        if let Ok(text) = atomic_file::read(disk, identity) {
            let format = format_of(&text).filter(|format| (1..=4).contains(format))?;
            return Some(OldData::Unreleased { format });
        }
        let file = disk.open(identity).ok()?;
        let mut text = vec![0; usize::try_from(file.len().ok()?.min(IDENTITY_BYTES_MAX)).ok()?];
        file.read_at(&mut text, 0).ok()?;
        if text == OldData::MIGRATING {
            return Some(OldData::Migrating);
        }
        matches!(format_of(&text)?, 1 | 2).then_some(OldData::Released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::identity::Identity;
    use kvorum_raft::Environment;
    use kvorum_raft::disk::StdDisk;
    use std::fs;

    fn identity(format: u32) -> Vec<u8> {
        format!(r#"{{"format": {format}, "server_hex": "{}", "cluster": null}}"#, "ab".repeat(20)).into()
    }

    #[test]
    fn the_version_is_told_from_damage() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("identity.json");
        assert_eq!(OldData::in_dir(dir.path()), None);
        for format in 1..=5 {
            fs::write(&file, identity(format)).unwrap();
            assert_eq!(OldData::in_dir(dir.path()), (format <= 2).then_some(OldData::Released));
            atomic_file::write_durably(&StdDisk, &file, &identity(format)).unwrap();
            assert_eq!(OldData::in_dir(dir.path()), (format <= 4).then_some(OldData::Unreleased { format }));
        }
        fs::write(&file, &identity(1)[..30]).unwrap();
        assert_eq!(OldData::in_dir(dir.path()), None);
    }

    #[test]
    fn an_old_identity_is_not_replaced_by_the_copy_in_a_new_log() {
        for old in [&identity(1), OldData::MIGRATING] {
            let dir = tempfile::tempdir().unwrap();
            let load = || Identity::load(&StdDisk, dir.path(), &dir.path().join("wal"), &Environment::real());
            load().unwrap();
            fs::write(dir.path().join("identity.json"), old).unwrap();
            let refusal = load().unwrap_err().to_string();
            assert!(refusal.contains("version") && refusal.contains("kvorum migrate"), "{refusal}");
            assert_eq!(fs::read(dir.path().join("identity.json")).unwrap(), old);
        }
    }
}
