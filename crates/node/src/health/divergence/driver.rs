//! Compares the states of a shard's replicas, and replaces one that is wrong.

use crate::node::Node;
use crate::shard::Shard;
use kvorum_cluster::checks::{Finding, compare};
use kvorum_cluster::{Note, ReplicaId, ServerId};
use kvorum_proto::admin as rpc;
use std::collections::BTreeSet;
use tracing::error;

/// Number of checksum notes that are sent for each replica. The next message makes up for a lost one.
const ANNOUNCED: usize = 4;

impl Node {
    /// The latest checksum notes of the replicas on this server.
    pub(crate) fn notes(&self) -> Vec<rpc::ReplicaNote> {
        let shards = self.shards().borrow().clone();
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
        let Some(view) = self.view() else { return };
        for &rpc::ReplicaNote { replica, index, checksum } in notes {
            let replica = ReplicaId(replica);
            if view.topology.server_of(replica).is_some_and(|server| server.id == from) {
                self.0.checks.learn(replica, Note { index, checksum });
            }
        }
    }

    /// Compares the topology that another server announced with this one's.
    pub(crate) fn compare_topology(&self, from: ServerId, theirs: Option<rpc::TopologyNote>) {
        if let (Some(theirs), Some(own)) = (theirs, self.0.views.note())
            && self.0.checks.compare_topology(from, theirs, own)
        {
            error!(
                server = from.0,
                version = own.version,
                "another server has another topology under the same version"
            );
        }
    }

    /// Whether a server has another topology than this one under the same version.
    pub fn has_other_topology(&self, server: ServerId) -> bool {
        self.0.checks.0.lock().other_topology.contains(&server)
    }

    /// Compares the replicas on this server with the others of their shards, and stops those with wrong data.
    pub(crate) fn check_replicas(&self) {
        if let Some(view) = self.view() {
            self.0.checks.forget_others(|replica| view.topology.replica(replica).is_some());
        }
        let shards = self.shards().borrow().clone();
        for shard in shards.into_values().filter(|shard| shard.wrong().is_none()) {
            self.evaluate(shard);
        }
    }

    fn evaluate(&self, shard: Shard) {
        let (status, me) = (shard.status(), shard.replica());
        let voters: BTreeSet<ReplicaId> = status.voters.iter().copied().map(ReplicaId).collect();
        let notes = self.0.checks.of(status.members.keys().copied(), (me, shard.notes()));
        for at in compare(&voters, &notes) {
            match at.finding {
                Finding::Diverged { checksum, wrong } => {
                    let Some(own) = wrong.get(&me) else { continue };
                    let reason = format!(
                        "its data differ from those of the majority: checksum {own:016x} instead of {checksum:016x} at \
                         index {}",
                        at.index
                    );
                    error!(
                        shard = shard.id().0,
                        replica = me.0,
                        reason,
                        "replica is wrong and serves no more"
                    );
                    shard.condemn(reason.clone());
                    self.request_replacement(&shard, reason);
                    self.spawn(self.clone().take_out(shard));
                    return;
                }
                Finding::Split if self.0.checks.learn_split(me, at.index) => {
                    error!(
                        shard = shard.id().0,
                        index = at.index,
                        "the replicas differ and none has a majority: an operator has to decide which is right"
                    );
                }
                Finding::Split | Finding::Agreed | Finding::Open => {}
            }
        }
    }

    /// Transfers the leadership of a condemned replica and shuts the replica down.
    async fn take_out(self, shard: Shard) {
        self.transfer_shard(&shard).await;
        shard.group().shutdown().await;
    }
}
