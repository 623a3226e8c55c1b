//! Compares the replicas of each shard, and takes a replica with wrong data out of service.
//!
//! About once a second, a leader whose data changed puts a check into the log ([`Part::Check`](kvorum_cluster::Part)).
//! Each replica records its checksum at that entry. Servers send each other the latest checksum notes of their replicas
//! about once a second. Each server judges its own replicas by [`kvorum_cluster::checks`]. A replica that differs from
//! a majority of the voters stops serving at once, transfers its leadership and shuts down. Without a majority no
//! replica is stopped: an operator has to decide.
//!
//! Servers compare their topologies, too. A difference is reported, because no majority can say which one is right.

use crate::leadership::transfer::LeaderTransfers;
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::meta::replacements::Replacements;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::checks::{Finding, compare};
use kvorum_cluster::{Note, ReplicaId, ServerId};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::TopologyNote;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::error;

/// Replicas are compared, and checksum notes are sent, once in this many announcements: about as often as there are new notes.
pub(crate) const CHECK_TURNS: usize = 5;

/// Number of checksum notes that are kept for each replica on another server. A replica that is further behind is not compared.
const KEPT: usize = 64;

/// Number of checksum notes that are sent for each replica. The next message makes up for a lost one.
const ANNOUNCED: usize = 4;

/// Compares the replicas on this server with the others, and takes out those that are wrong.
pub(crate) struct Divergence {
    lifecycle: Arc<Lifecycle>,
    views: Arc<Views>,
    shards: Arc<Shards>,
    transfers: Arc<LeaderTransfers>,
    replacements: Arc<Replacements>,
    checks: Checks,
}

impl Divergence {
    pub(crate) fn new(
        lifecycle: Arc<Lifecycle>,
        views: Arc<Views>,
        shards: Arc<Shards>,
        transfers: Arc<LeaderTransfers>,
        replacements: Arc<Replacements>,
    ) -> Divergence {
        Divergence { lifecycle, views, shards, transfers, replacements, checks: Checks::default() }
    }

    /// The latest checksum notes of the replicas on this server.
    pub(crate) fn notes(&self) -> Vec<rpc::ReplicaNote> {
        let shards = self.shards.by_id();
        let notes = shards.values().flat_map(|shard| {
            let notes = shard.notes();
            let replica = shard.replica().0;
            let last = notes.len().saturating_sub(ANNOUNCED);
            notes.into_iter().skip(last).map(move |Note { index, checksum }| rpc::ReplicaNote {
                replica,
                index,
                checksum,
            })
        });
        notes.collect()
    }

    /// Learns the checksum notes that another server sent. Notes of replicas that are not on that server are ignored.
    pub(crate) fn learn_notes(&self, from: ServerId, notes: &[rpc::ReplicaNote]) {
        let Some(view) = self.views.current() else { return };
        for &rpc::ReplicaNote { replica, index, checksum } in notes {
            let replica = ReplicaId(replica);
            if view.topology.server_of(replica).is_some_and(|server| server.id == from) {
                self.checks.learn(replica, Note { index, checksum });
            }
        }
    }

    /// Compares the topology that another server announced with this one's.
    pub(crate) fn compare_topology(&self, from: ServerId, theirs: Option<rpc::TopologyNote>) {
        if let (Some(theirs), Some(own)) = (theirs, self.views.note())
            && self.checks.compare_topology(from, theirs, own)
        {
            error!(
                server = from.0,
                version = own.version,
                "a peer has a different topology with the same version"
            );
        }
    }

    /// Whether a server has another topology than this one under the same version.
    pub(crate) fn has_other_topology(&self, server: ServerId) -> bool {
        self.checks.0.lock().other_topology.contains(&server)
    }

    /// Compares the replicas on this server with the others of their shards, and stops those with wrong data.
    pub(crate) fn check_replicas(&self) {
        if let Some(view) = self.views.current() {
            self.checks.forget_others(|replica| view.topology.replica(replica).is_some());
        }
        let shards = self.shards.by_id();
        for shard in shards.into_values().filter(|shard| shard.wrong().is_none()) {
            self.evaluate(shard);
        }
    }

    fn evaluate(&self, shard: Shard) {
        let (status, me) = (shard.status(), shard.replica());
        let voters: BTreeSet<ReplicaId> = status.voters.iter().copied().map(ReplicaId).collect();
        let notes = self.checks.of(status.members.keys().copied(), (me, shard.notes()));
        for at in compare(&voters, &notes) {
            match at.finding {
                Finding::Diverged { checksum, wrong } => {
                    let Some(own) = wrong.get(&me) else { continue };
                    let reason = format!(
                        "its data differs from the majority's: checksum {own:016x} instead of \
                         {checksum:016x} at index {}",
                        at.index
                    );
                    error!(
                        shard = shard.id().0,
                        replica = me.0,
                        reason,
                        "replica has diverged and stopped serving"
                    );
                    shard.condemn(reason.clone());
                    self.replacements.request_replacement(&shard, reason);
                    self.lifecycle.spawn(take_out(Arc::clone(&self.transfers), shard));
                    return;
                }
                Finding::Split if self.checks.learn_split(me, at.index) => {
                    error!(
                        shard = shard.id().0,
                        index = at.index,
                        "the replicas differ and none has a majority: an operator must choose the correct \
                         one"
                    );
                }
                Finding::Split | Finding::Agreed | Finding::Open => {}
            }
        }
    }
}

/// Transfers the leadership of a condemned replica and shuts the replica down.
async fn take_out(transfers: Arc<LeaderTransfers>, shard: Shard) {
    transfers.transfer_shard(&shard).await;
    shard.group().shutdown().await;
}

/// The checksum notes of the replicas on other servers.
#[derive(Default)]
struct Checks(Mutex<State>);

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
