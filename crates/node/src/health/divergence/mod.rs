//! Compares the replicas of each shard, and takes a replica with wrong data out of service.
//!
//! About once a second, a leader whose data changed puts a check into the log ([`Part::Check`](kvorum_cluster::Part)).
//! Each replica records its checksum at that entry. Servers send each other the latest checksum notes of their replicas
//! about once a second. Each server judges its own replicas by [`kvorum_cluster::checks`]. A replica that differs from
//! a majority of the voters stops serving at once, transfers its leadership and shuts down. Without a majority no
//! replica is stopped: an operator has to decide.
//!
//! Servers compare their topologies, too. A difference is reported, because no majority can say which one is right.

mod driver;

use kvorum_cluster::{Note, ReplicaId, ServerId};
use kvorum_proto::admin::TopologyNote;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// Replicas are compared, and checksum notes are sent, once in this many announcements: about as often as there are new notes.
pub(crate) const CHECK_TURNS: usize = 5;

/// Number of checksum notes that are kept for each replica on another server. A replica that is further behind is not compared.
const KEPT: usize = 64;

/// The checksum notes of the replicas on other servers.
#[derive(Default)]
pub(crate) struct Checks(Mutex<State>);

#[derive(Default)]
struct State {
    /// The servers that had another topology than this one under the same version.
    other_topology: BTreeSet<ServerId>,
    /// For each replica on another server: its checksums by log index.
    notes: BTreeMap<ReplicaId, BTreeMap<u64, u64>>,
    /// The last index at which the replicas of a shard differed without a majority, by the replica here. Each case is logged once.
    split: BTreeMap<ReplicaId, u64>,
}

impl Checks {
    /// Compares the topology of a server with this one's, if they have the same version. Returns whether a difference is new.
    fn compare_topology(&self, server: ServerId, theirs: TopologyNote, own: TopologyNote) -> bool {
        let differing = &mut self.0.lock().other_topology;
        if theirs == own {
            differing.remove(&server);
        }
        theirs.version == own.version && theirs != own && differing.insert(server)
    }

    fn learn(&self, replica: ReplicaId, note: Note) {
        let notes = &mut self.0.lock().notes;
        let notes = notes.entry(replica).or_default();
        notes.insert(note.index, note.checksum);
        if notes.len() > KEPT {
            notes.pop_first();
        }
    }

    /// Removes the checksum notes of replicas that no longer exist.
    fn forget_others(&self, is_there: impl Fn(ReplicaId) -> bool) {
        let mut state = self.0.lock();
        state.notes.retain(|&replica, _| is_there(replica));
        state.split.retain(|&replica, _| is_there(replica));
    }

    /// The checksum notes of these members and of `own`, the replica here.
    fn of(
        &self,
        members: impl Iterator<Item = u64>,
        own: (ReplicaId, Vec<Note>),
    ) -> BTreeMap<ReplicaId, Vec<Note>> {
        let state = self.0.lock();
        let known = members.map(ReplicaId).filter_map(|replica| {
            let notes = state.notes.get(&replica)?.iter();
            Some((replica, notes.map(|(&index, &checksum)| Note { index, checksum }).collect()))
        });
        known.chain([own]).collect()
    }

    /// Records that the replicas differ without a majority at `index`. Returns whether that is new.
    fn learn_split(&self, replica: ReplicaId, index: u64) -> bool {
        self.0.lock().split.insert(replica, index).is_none_or(|last| last < index)
    }
}

#[cfg(test)]
mod tests;
