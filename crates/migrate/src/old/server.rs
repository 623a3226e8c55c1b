//! The files of an old server that belongs to a cluster: its identity, its record of the last run, and its copies of groups.

use super::group::GroupCopy;
use super::log::Log;
use crate::error::{Result, at, damaged};
use kvorum_cluster::{ReplicaId, ServerId};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The content of `identity.json`, as far as it is still needed.
#[derive(Deserialize)]
pub(crate) struct Identity {
    pub(crate) server_hex: String,
    /// `None` for a server that never belonged to a cluster. The field itself is always there.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(crate) cluster: Option<Membership>,
}

#[derive(Deserialize)]
pub(crate) struct Membership {
    pub(crate) cluster_id: String,
    pub(crate) server_id: ServerId,
}

/// The content of `running.json`.
#[derive(Deserialize)]
struct Running {
    boot_id: String,
    clean: bool,
    /// By Raft group.
    replicas: BTreeMap<u64, Tenant>,
}

/// The replica that owns the log of a group.
#[derive(Deserialize)]
struct Tenant {
    replica: ReplicaId,
    /// Entries were acknowledged before they were synced.
    lazy: bool,
    doubt: Option<String>,
    #[serde(default)]
    gone: bool,
}

/// The data of a stopped server.
pub(crate) struct Server {
    dir: PathBuf,
    running: Running,
    log: Log,
}

impl Identity {
    /// Reads the identity in `file`, and checks that the log in `dir` belongs to it.
    pub(crate) fn read(file: &Path, dir: &Path) -> Result<Identity> {
        let identity: Identity = read_json(file)?;
        let owner = dir.join("wal/owner");
        if read(&owner)? != identity.server_hex.as_bytes() {
            return Err(damaged(&owner, format!("server ID does not match {}", file.display())));
        }
        Ok(identity)
    }
}

impl Server {
    /// Reads and checks the log in a data directory.
    pub(crate) fn open(dir: &Path) -> Result<Server> {
        let running: Running = read_json(&dir.join("running.json"))?;
        let log = Log::open(&dir.join("wal"), running.clean)?;
        Ok(Server { dir: dir.to_owned(), running, log })
    }

    /// The server's copy of a group. The rest of a replica that has left is no copy, because its removal may have begun.
    pub(crate) fn copy(&self, group: u64) -> Result<Option<GroupCopy<'_>>> {
        if self.running.replicas.get(&group).is_some_and(|tenant| tenant.gone) {
            return Ok(None);
        }
        GroupCopy::find(group, &self.log, &self.dir.join("snapshots"))
    }

    /// The replica that owns the log of a shard's group.
    pub(crate) fn replica(&self, group: u64) -> Option<ReplicaId> {
        self.tenant(group).map(|tenant| tenant.replica)
    }

    /// Why the log of a group may lack entries that were acknowledged. `boot_id` is that of this machine.
    pub(crate) fn doubt(&self, group: u64, boot_id: &str) -> Option<&str> {
        const UNCLEAN: &str = "the server was not stopped cleanly; if its host crashed, about one second of writes may be \
             missing from its log";
        let tenant = self.tenant(group)?;
        let same_boot = !boot_id.is_empty() && self.running.boot_id == boot_id;
        tenant.doubt.as_deref().or((tenant.lazy && !self.running.clean && !same_boot).then_some(UNCLEAN))
    }

    fn tenant(&self, group: u64) -> Option<&Tenant> {
        self.running.replicas.get(&group).filter(|tenant| !tenant.gone)
    }
}

fn read(file: &Path) -> Result<Vec<u8>> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(damaged(file, "file not found")),
        bytes => bytes.map_err(at(file)),
    }
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Result<T> {
    serde_json::from_slice(&read(file)?).map_err(|error| damaged(file, error))
}
