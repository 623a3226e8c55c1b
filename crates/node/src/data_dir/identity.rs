//! The identity of this server, in a small file of its own (`identity.json`). The file is written before anything else
//! of the server and is never derived from the log. See crates/node/FORMATS.md, "Identity".

use crate::data_dir::atomic_file::{read, write_durably};
use crate::data_dir::old_formats::OldData;
use kvorum_cluster::level::{base_level, is_base_level};
use kvorum_cluster::{BASE_LEVEL, Feature, FeatureLevel, NewerLevel};
use kvorum_proto::admin as rpc;
use kvorum_raft::Environment;
use kvorum_raft::disk::Disk;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = "identity.json";

/// Name of the copy in the directory of the log.
const COPY: &str = "owner";

/// Format of `identity.json`. A number never changes its meaning; a new format gets a new number.
const FORMAT: u32 = 5;

/// The format above level 1. It names the level, and Kvorum 0.1 refuses it.
const FORMAT_WITH_LEVEL: u32 = 6;

/// The content of `identity.json`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Identity {
    format: u32,
    /// The highest active level of its cluster that the server has seen. The directory may hold data of that level.
    #[serde(default = "base_level", skip_serializing_if = "is_base_level")]
    pub(crate) level: u16,
    /// 40 hex digits, drawn at random at the first start.
    pub(crate) server_hex: String,
    /// The server's membership in its cluster; `None` for a new server, which belongs to no cluster yet.
    pub(crate) cluster: Option<Membership>,
}

/// The part of `identity.json` that every format from 6 on has.
#[derive(Deserialize)]
struct OfAnyFormat {
    level: u16,
}

fn format_of(level: u16) -> u32 {
    if level.supports(Feature::StoredLevel) { FORMAT_WITH_LEVEL } else { FORMAT }
}

/// A server's membership in its cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Membership {
    pub(crate) cluster_id: String,
    /// Number of this server, starting at 1.
    pub(crate) server_id: u64,
    /// Members of the meta group when the cluster was created.
    pub(crate) meta_members: Vec<MetaMember>,
    /// The cluster's first meta entry. The first leader of the meta group proposes it. It has no effect after that.
    pub(crate) create: serde_json::Value,
    /// The server joined a running cluster. It founds no group and gets all data from the other servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) joined: bool,
}

impl Membership {
    /// The request that makes another server a member of the same new cluster.
    pub(crate) fn request_for(&self, member: &MetaMember) -> rpc::AdoptRequest {
        let members = self.meta_members.iter().map(|member| rpc::MetaMember {
            replica: member.server,
            server: member.server,
            addr: member.addr.clone(),
            server_hex: member.hex.clone(),
        });
        rpc::AdoptRequest {
            keeps_old_data: false,
            cluster_id: self.cluster_id.clone(),
            server_id: member.server,
            meta_members: members.collect(),
            create: self.create.to_string().into(),
            joins: self.joined,
            server_hex: member.hex.clone(),
        }
    }
}

/// One member of the meta group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct MetaMember {
    pub(crate) server: u64,
    /// `host:port` of the member's peer listener.
    pub(crate) addr: String,
    /// The identity of the member's data directory, in hex digits.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) hex: String,
}

/// Why the identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Reading or writing failed.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is damaged or does not belong to this server.
    #[error("{path}: invalid identity file: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The data directory has formats that a server does not read.
    #[error("{path}: {data}")]
    Old {
        /// The file.
        path: PathBuf,
        /// What the directory holds.
        data: OldData,
    },
    /// The cluster was upgraded to a later version.
    #[error("{path}: the data directory {newer}")]
    TooNew {
        /// The file.
        path: PathBuf,
        /// Its level.
        newer: NewerLevel,
    },
    /// The log that belongs to this identity is missing, so the server may have lost a vote.
    #[error(
        "{path}: the log of server {server_hex} is missing; a server that lost its log must not vote again"
    )]
    LogGone {
        /// The directory that should hold the log.
        path: PathBuf,
        /// The server's identity.
        server_hex: String,
    },
}

impl IdentityError {
    /// Whether the file was changed after it was written. Valid content that this version does not understand is no damage.
    fn is_damage(&self) -> bool {
        matches!(self, IdentityError::Io { source, .. } if source.kind() == io::ErrorKind::InvalidData)
    }
}

/// The feature level in the directory of a member; `None` for any other directory.
pub(crate) fn recorded_level(dir: &Path) -> Option<u16> {
    let identity = Identity::read(&kvorum_raft::disk::StdDisk, &dir.join(FILE)).ok()??;
    identity.cluster.is_some().then_some(identity.level)
}

impl Identity {
    /// Reads the identity in `dir`, or creates one for a new server. `wal_dir` holds a copy of it in the file `owner`.
    /// The copy shows that the log belongs to this server, and it replaces a missing identity.
    pub(crate) fn load(
        disk: &dyn Disk,
        dir: &Path,
        wal_dir: &Path,
        environment: &Environment,
    ) -> Result<Identity, IdentityError> {
        let (path, copy_path) = (dir.join(FILE), wal_dir.join(COPY));
        let found = (Identity::read(disk, &path), Identity::read(disk, &copy_path));
        let both_are_there = matches!(found, (Ok(Some(_)), Ok(Some(_))));
        let (own, copy) = match found {
            // One intact copy is enough.
            (Err(error), Ok(Some(copy))) if error.is_damage() => (None, Some(copy)),
            (Ok(Some(own)), Err(error)) if error.is_damage() => (Some(own.clone()), Some(own)),
            (own, copy) => (own?, copy?),
        };
        let is_whole = both_are_there && own == copy;
        let identity = match (own, copy) {
            (Some(identity), Some(copy)) if identity.server_hex == copy.server_hex => identity,
            (Some(identity), Some(copy)) => {
                let reason =
                    format!("the log belongs to server {}, not {}", copy.server_hex, identity.server_hex);
                return Err(IdentityError::Damaged { path: copy_path, reason });
            }
            (Some(identity), None) if identity.cluster.is_some() => {
                let server_hex = identity.server_hex;
                return Err(IdentityError::LogGone { path: wal_dir.to_owned(), server_hex });
            }
            // A server without a cluster has acknowledged nothing that it could lose.
            (Some(identity), None) => identity,
            (None, Some(copy)) => copy,
            (None, None) => Identity {
                format: FORMAT,
                level: BASE_LEVEL,
                server_hex: random_hex::<20>(environment),
                cluster: None,
            },
        };
        if !is_whole {
            // Write the copy first: an identity without a copy would look like a lost log.
            disk.create_dir_all(wal_dir)
                .map_err(|source| IdentityError::Io { path: wal_dir.to_owned(), source })?;
            identity.save_as(disk, &copy_path)?;
            identity.save_as(disk, &path)?;
        }
        Ok(identity)
    }

    /// The identity in a file; `None` when there is no such file.
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Identity>, IdentityError> {
        let old = || OldData::of(disk, path).map(|data| IdentityError::Old { path: path.to_owned(), data });
        let bytes = match read(disk, path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(old().unwrap_or(IdentityError::Io { path: path.to_owned(), source })),
        };
        let damaged = |reason: String| IdentityError::Damaged { path: path.to_owned(), reason };
        if bytes == super::layout::UNFINISHED {
            return Err(damaged(
                "the restore or recovery that wrote this directory did not finish; empty the directory and \
                 run it again"
                    .to_owned(),
            ));
        }
        // A later format may change every field but this one.
        if let Ok(OfAnyFormat { level }) = serde_json::from_slice(&bytes) {
            NewerLevel::check(level)
                .map_err(|newer| IdentityError::TooNew { path: path.to_owned(), newer })?;
        }
        let identity: Identity =
            serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        let format = format_of(identity.level);
        if identity.format != format {
            return Err(old().unwrap_or_else(|| {
                damaged(format!("unsupported format {}: expected {format}", identity.format))
            }));
        }
        Ok(Some(identity))
    }

    /// The identity of the same server with a membership in a cluster.
    pub(crate) fn with(&self, membership: Membership) -> Identity {
        Identity { cluster: Some(membership), ..self.clone() }
    }

    /// The identity of the same server in a cluster of this level.
    pub(crate) fn at_level(&self, level: u16) -> Identity {
        Identity { format: format_of(level), level, ..self.clone() }
    }

    /// Replaces the file in `dir`, atomically and durably, and then the copy in the directory of the log.
    pub(crate) fn save(&self, disk: &dyn Disk, dir: &Path) -> Result<(), IdentityError> {
        self.save_as(disk, &dir.join(FILE))?;
        self.save_as(disk, &dir.join("wal").join(COPY))
    }

    fn save_as(&self, disk: &dyn Disk, path: &Path) -> Result<(), IdentityError> {
        let bytes = serde_json::to_vec_pretty(self).expect("an identity is plain data");
        write_durably(disk, path, &bytes)
            .map_err(|source| IdentityError::Io { path: path.to_owned(), source })
    }
}

/// A random id of `BYTES` bytes, in hex.
pub(crate) fn random_hex<const BYTES: usize>(environment: &Environment) -> String {
    let bytes: [u8; BYTES] = std::array::from_fn(|_| environment.draw() as u8);
    hex::encode(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_raft::disk::StdDisk;
    use std::fs;

    fn load(dir: &Path, wal_dir: &Path) -> Result<Identity, IdentityError> {
        Identity::load(&StdDisk, dir, wal_dir, &Environment::real())
    }

    #[test]
    fn an_identity_comes_back_and_keeps_its_cluster() {
        for joined in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let wal = dir.path().join("wal");
            let identity = load(dir.path(), &wal).unwrap().with(Membership {
                cluster_id: "c".into(),
                server_id: 2,
                meta_members: vec![MetaMember { server: 1, addr: "h:1".into(), hex: "0a".into() }],
                create: serde_json::json!({"a": 1}),
                joined,
            });
            identity.save(&StdDisk, dir.path()).unwrap();
            assert_eq!(load(dir.path(), &wal).unwrap(), identity);
            let text = String::from_utf8(read(&StdDisk, &dir.path().join(FILE)).unwrap()).unwrap();
            assert_eq!(text.contains("joined"), joined);
            for (format, why) in [(4, "never released"), (6, "unsupported format 6: expected 5")] {
                let other = text.replace("\"format\": 5", &format!("\"format\": {format}"));
                for file in [dir.path().join(FILE), wal.join(COPY)] {
                    write_durably(&StdDisk, &file, other.as_bytes()).unwrap();
                }
                let error = load(dir.path(), &wal).unwrap_err();
                assert!(error.to_string().contains(why), "{error}");
            }
        }
    }

    #[test]
    fn the_level_is_kept_and_a_later_one_names_its_version() {
        let dir = tempfile::tempdir().unwrap();
        let (identity, wal) = (adopted(dir.path()), dir.path().join("wal"));
        let text = || String::from_utf8(read(&StdDisk, &dir.path().join(FILE)).unwrap()).unwrap();
        assert!(text().contains("\"format\": 5") && !text().contains("level"), "as Kvorum 0.1 wrote it");
        identity.at_level(2).save(&StdDisk, dir.path()).unwrap();
        assert!(text().contains("\"format\": 6"), "Kvorum 0.1 refuses it");
        assert_eq!(load(dir.path(), &wal).unwrap().level, 2);
        write_durably(&StdDisk, &dir.path().join(FILE), br#"{"format": 9, "level": 7}"#).unwrap();
        let error = load(dir.path(), &wal).unwrap_err().to_string();
        assert!(error.contains("identity.json: the data directory needs Kvorum 0.7 or later"), "{error}");
    }

    fn adopted(dir: &Path) -> Identity {
        let (cluster_id, create) = ("c".to_owned(), serde_json::Value::Null);
        let identity = load(dir, &dir.join("wal")).unwrap();
        let adopted = identity.with(Membership {
            cluster_id,
            server_id: 2,
            meta_members: Vec::new(),
            create,
            joined: true,
        });
        adopted.save(&StdDisk, dir).unwrap();
        adopted
    }

    #[test]
    fn a_server_of_a_cluster_that_lost_its_log_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("wal");
        let virgin = load(dir.path(), &wal).unwrap();
        fs::remove_dir_all(&wal).unwrap();
        assert_eq!(load(dir.path(), &wal).unwrap(), virgin, "it had promised nothing");
        adopted(dir.path());
        fs::remove_dir_all(&wal).unwrap();
        assert!(matches!(load(dir.path(), &wal), Err(IdentityError::LogGone { .. })));
    }

    #[test]
    fn an_identity_that_is_missing_is_taken_from_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let adopted = adopted(dir.path());
        fs::remove_file(dir.path().join(FILE)).unwrap();
        for _ in 0..2 {
            assert_eq!(load(dir.path(), &dir.path().join("wal")).unwrap(), adopted);
        }
        // The copy of another server's log is refused.
        let other = tempfile::tempdir().unwrap();
        load(other.path(), &other.path().join("wal")).unwrap();
        fs::copy(other.path().join("wal/owner"), dir.path().join("wal/owner")).unwrap();
        let refused = load(dir.path(), &dir.path().join("wal")).unwrap_err();
        assert!(refused.to_string().contains("the log belongs to server"), "{refused}");
    }

    #[test]
    fn one_of_two_identities_is_enough_and_no_byte_is_believed_that_changed() {
        let dir = tempfile::tempdir().unwrap();
        let (adopted, wal) = (adopted(dir.path()), dir.path().join("wal"));
        for file in [dir.path().join(FILE), wal.join(COPY)] {
            let whole = fs::read(&file).unwrap();
            for place in (0..whole.len()).step_by(61) {
                let mut damaged = whole.clone();
                damaged[place] ^= 0x10;
                fs::write(&file, damaged).unwrap();
                assert!(Identity::read(&StdDisk, &file).unwrap_err().is_damage(), "{place}");
                assert_eq!(load(dir.path(), &wal).unwrap(), adopted, "{place}");
                assert_eq!(fs::read(&file).unwrap(), whole, "{place}");
            }
        }
    }

    #[test]
    fn a_damaged_identity_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"{").unwrap();
        let error = load(dir.path(), &dir.path().join("wal")).unwrap_err();
        assert!(error.to_string().contains("identity.json"), "{error}");
    }
}
