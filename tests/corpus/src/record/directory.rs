//! Reads the log and the snapshots of a group from the data directory of a server.

use crate::recording::Entry;
use anyhow::{Context, Result, ensure};
use kvorum_cluster::Layout;
use kvorum_raft::disk::ReadOnlyDisk;
use kvorum_raft::{Committed, Environment, Fatal, GroupId, Image, Machine, OfflineGroups};
use parking_lot::Mutex;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Keeps what a replica would apply.
#[derive(Default)]
struct Capture {
    snapshot: Mutex<Option<Vec<u8>>>,
    entries: Mutex<Vec<Entry>>,
}

impl Machine for Capture {
    fn apply(&self, entry: Committed<'_>) -> Result<(), Fatal> {
        self.entries.lock().push(Entry {
            term: entry.term,
            content: entry.data.to_vec(),
            outcome: Vec::new(),
        });
        Ok(())
    }

    fn blank(&self, _: u64, term: u64) {
        self.entries.lock().push(Entry { term, content: Vec::new(), outcome: Vec::new() });
    }

    fn snapshot(&self) -> Box<dyn Image> {
        unreachable!("a replay takes no snapshot")
    }

    fn restore(&self, content: &mut dyn Read) -> Result<(), Fatal> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes).map_err(|error| Fatal(error.to_string()))?;
        *self.snapshot.lock() = Some(bytes);
        Ok(())
    }
}

fn capture(wal: PathBuf, snapshots: PathBuf, group: u64) -> Result<Capture> {
    let groups = OfflineGroups::open(&Environment::real(), Arc::new(ReadOnlyDisk), wal, snapshots)?;
    let copy = groups.group(GroupId(group)).context("the log does not begin with its first entry")?;
    let capture = Capture::default();
    copy.replay(&capture)?;
    Ok(capture)
}

/// All entries of a group, without outcomes. The log must be short enough that a snapshot has purged none.
pub(super) fn entries(dir: &Path, group: u64) -> Result<Vec<Entry>> {
    let no_snapshots = tempfile::tempdir()?;
    let entries = capture(dir.join("wal"), no_snapshots.path().to_owned(), group)?.entries.into_inner();
    ensure!(!entries.is_empty(), "group {group} has no log");
    Ok(entries)
}

/// The topology that a server has stored last.
pub(super) fn topology(dir: &Path) -> Result<Layout> {
    let bytes = std::fs::read(dir.join("topology.json"))?;
    // A checksum follows the object.
    Ok(serde_json::Deserializer::from_slice(&bytes)
        .into_iter()
        .next()
        .context("topology.json is empty")??)
}

/// The content of the newest snapshot of a group.
pub(super) fn snapshot(dir: &Path, group: u64) -> Result<Vec<u8>> {
    // Scanning the log would take longer than a phase of a slot migration.
    let no_log = tempfile::tempdir()?;
    capture(no_log.path().to_owned(), dir.join("snapshots"), group)?
        .snapshot
        .into_inner()
        .context("there is no snapshot")
}
