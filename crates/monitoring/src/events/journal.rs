//! The journal: notes of the servers about what happened to leaders, servers, replicas, disks and snapshots.
//!
//! Every server notes what it sees itself. Servers exchange their notes every few seconds, so that each has those of all, also when a server is
//! gone. `incidents` joins the notes about the same fact. So all servers show the same events as soon as they have exchanged their notes.
//!
//! The journal is kept in `events.json` in the data directory. It is no part of the data: the file is not synced, and a damaged one is
//! replaced by a new one.

use super::migrations::MigrationBatch;
use kvorum_frontend::StallCause;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tracing::warn;

/// Most notes of one server.
const NOTES: usize = 400;

/// Most notes of one server about snapshots, which are frequent.
const SNAPSHOT_NOTES: usize = 40;

/// Layout of the file.
const FORMAT: u32 = 1;

/// A note of a server.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Note {
    /// Ascending on each server, also when its clock is set back.
    pub(crate) id: u64,
    /// When it happened, in milliseconds since the Unix epoch, by the clock of the server that noted it.
    pub(crate) at_ms: u64,
    /// The event.
    #[serde(flatten)]
    pub(crate) fact: Fact,
}

/// An event in the cluster. Servers, shards and replicas are given by their numbers.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(crate) enum Fact {
    /// Another replica leads a shard, or the same one again after the shard had no leader.
    Leader {
        shard: u16,
        /// Raft's term, which belongs to one leader only.
        term: u64,
        /// Server of the last leader.
        from: u64,
        /// Server of the new leader.
        to: u64,
        /// How long the shard had no leader, if the server knows.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gap_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        why: Option<Why>,
    },
    /// The server that notes this leads a shard, and no majority followed it for a while.
    Paused { shard: u16, gap_ms: u64 },
    /// The server that notes this did not hear another one until now. Without a majority, the meta group cannot say so.
    Missed { server: u64, gap_ms: u64 },
    /// The server that notes this disconnected its clients. Servers below level 5 cannot read it.
    Stalled { cause: StallCause, gap_ms: u64 },
    /// The meta group took a server for down, in this version of the topology.
    Down { server: u64, version: u64 },
    /// The meta group heard a server again, in this version of the topology.
    Up { server: u64, version: u64 },
    /// The server that notes this has started.
    Started { after: Ending, boot_id: String },
    /// The server that notes this stops in order.
    Stopping,
    /// A server came to the cluster.
    Joined { server: u64 },
    /// A server left the cluster.
    Left { server: u64 },
    /// A shard got a replica on a server.
    Placed { shard: u16, replica: u64, server: u64 },
    /// A shard lost its replica on a server.
    Dropped { shard: u16, replica: u64, server: u64 },
    /// Slot migrations have ended.
    Migrated(MigrationBatch),
    /// The disk of the server that notes this is full, or has room again.
    Disk { full: bool },
    /// A replica on the server that notes this stopped.
    Failed { shard: u16, reason: String },
    /// The server that notes this wrote a snapshot of a shard.
    Snapshot { shard: u16, bytes: u64 },
    /// The server that notes this got a snapshot from the leader, because it was too far behind for the leader's log.
    Received { shard: u16, bytes: u64 },
}

/// Why a shard has another leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Why {
    /// The last leader transferred the leadership, so that leaders are spread evenly.
    Balance,
    /// The last leader transferred it because an operator or a client asked for it.
    Request,
    /// The last leader transferred it because its server stopped.
    Shutdown,
    /// The last leader transferred it because its disk was full.
    DiskFull,
    /// The last leader transferred it because its replica left the shard.
    Leaves,
    /// The last leader was not heard any more.
    Lost,
}

/// How the run of a server before this one ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Ending {
    /// This is the first run.
    None,
    /// It was stopped in order.
    Stopped,
    /// The process ended without being stopped.
    Died,
    /// The machine was started again since.
    Rebooted,
}

/// The notes of all servers, by the number of the server.
pub(crate) type Notes = BTreeMap<u64, Vec<Note>>;

#[derive(Default, Serialize, Deserialize)]
struct File {
    format: u32,
    cluster_id: String,
    notes: Notes,
}

/// The notes that this server has.
pub(crate) struct Journal {
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    cluster_id: String,
    notes: Notes,
    /// Whether the file lacks notes.
    changed: bool,
}

impl Journal {
    /// An empty journal, to be kept in this directory.
    pub(crate) fn new(dir: &Path) -> Journal {
        Journal { path: dir.join("events.json"), state: Mutex::default() }
    }

    /// Reads the notes of this cluster from the file.
    pub(crate) fn load(&self, cluster_id: &str) {
        let file = match std::fs::read(&self.path) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                warn!(%error, file = %self.path.display(), "cannot read the event journal; starting a new one");
                File::default()
            }),
            Err(_) => File::default(),
        };
        let mut state = self.state.lock();
        cluster_id.clone_into(&mut state.cluster_id);
        if file.format == FORMAT && file.cluster_id == cluster_id {
            state.notes = file.notes;
        }
    }

    /// Adds a note of this server, whose number is `me`.
    pub(crate) fn note(&self, me: u64, at_ms: u64, fact: Fact) {
        let mut state = self.state.lock();
        let notes = state.notes.entry(me).or_default();
        let id = notes.last().map_or(0, |last| last.id + 1).max(at_ms);
        notes.push(Note { id, at_ms, fact });
        trim(notes);
        state.changed = true;
    }

    /// Adds notes that another server made.
    pub(crate) fn learn(&self, server: u64, new: Vec<Note>) {
        let mut state = self.state.lock();
        let notes = state.notes.entry(server).or_default();
        let last = notes.last().map_or(0, |last| last.id);
        let known = notes.len();
        notes.extend(new.into_iter().filter(|note| note.id > last));
        if notes.len() > known {
            trim(notes);
            state.changed = true;
        }
    }

    /// The notes of a server that are newer than `after`.
    pub(crate) fn notes_after(&self, server: u64, after: u64) -> Vec<Note> {
        let state = self.state.lock();
        let notes = state.notes.get(&server).into_iter().flatten();
        notes.filter(|note| note.id > after).cloned().collect()
    }

    /// The newest note of a server; 0 without any.
    pub(crate) fn last(&self, server: u64) -> u64 {
        self.state.lock().notes.get(&server).and_then(|notes| notes.last()).map_or(0, |note| note.id)
    }

    /// All notes.
    pub(crate) fn notes(&self) -> Notes {
        self.state.lock().notes.clone()
    }

    /// Writes the file if it lacks notes. Waits for the disk, so it must not run on a thread that serves clients.
    pub(crate) fn save(&self) {
        let (file, text) = {
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.changed) {
                return;
            }
            let (cluster_id, notes) = (state.cluster_id.clone(), state.notes.clone());
            (self.path.with_extension("json.new"), File { format: FORMAT, cluster_id, notes })
        };
        let text = serde_json::to_vec(&text).expect("numbers and texts have a JSON form");
        let written = std::fs::write(&file, text).and_then(|()| std::fs::rename(&file, &self.path));
        if let Err(error) = written {
            // For example because the disk is full. The next turn tries again.
            tracing::debug!(%error, "cannot write the event journal");
            self.state.lock().changed = true;
        }
    }
}

fn trim(notes: &mut Vec<Note>) {
    let is_snapshot = |note: &Note| matches!(note.fact, Fact::Snapshot { .. });
    if notes.iter().filter(|note| is_snapshot(note)).count() > SNAPSHOT_NOTES
        && let Some(oldest) = notes.iter().position(is_snapshot)
    {
        notes.remove(oldest);
    }
    let extra = notes.len().saturating_sub(NOTES);
    notes.drain(..extra);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_survive_a_restart_and_a_damaged_file_does_no_harm() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::new(dir.path());
        journal.load("a");
        journal.note(1, 500, Fact::Stopping);
        journal.note(1, 400, Fact::Disk { full: true });
        let others = journal.notes_after(1, 0);
        assert_eq!(others.iter().map(|note| note.id).collect::<Vec<_>>(), [500, 501], "ids ascend");
        journal.learn(2, others.clone());
        journal.learn(2, others);
        journal.save();
        let again = Journal::new(dir.path());
        again.load("a");
        assert_eq!((again.notes(), again.last(1), again.last(2)), (journal.notes(), 501, 501));
        assert_eq!(again.notes()[&2].len(), 2, "what is known is not added twice");
        again.load("another cluster");
        let other = Journal::new(dir.path());
        other.load("another cluster");
        assert_eq!(other.notes(), Notes::new());
        std::fs::write(dir.path().join("events.json"), "{\"format\":1,").unwrap();
        other.load("a");
        assert_eq!(other.notes(), Notes::new());
    }

    #[test]
    fn snapshots_do_not_displace_other_notes() {
        let journal = Journal::new(Path::new("unused"));
        journal.note(1, 1, Fact::Stopping);
        for at in 2..2_000 {
            journal.note(1, at, Fact::Snapshot { shard: 0, bytes: 1 });
        }
        let notes = journal.notes_after(1, 0);
        assert_eq!(notes.len(), 1 + SNAPSHOT_NOTES);
        assert_eq!(notes[0].fact, Fact::Stopping);
        for at in 2_000..3_000 {
            journal.note(1, at, Fact::Stopping);
        }
        assert_eq!(journal.notes_after(1, 0).len(), NOTES);
    }
}
