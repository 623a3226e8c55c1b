//! The topology with which a converted cluster begins.
//!
//! Every replica on a converted server gets all data, so no replica is joining or leaving afterwards. A lost server keeps its
//! place and its replicas. To the cluster it is a server that is down, until an empty one takes its place or it is removed.

use kvorum_cluster::{ServerId, Stage, Topology, TopologyError, recount};
use std::collections::BTreeSet;

/// The next version of the old topology. The servers in `lost` are not converted.
pub(crate) fn converted(old: &Topology, lost: &BTreeSet<ServerId>) -> Result<Topology, TopologyError> {
    let mut layout = old.layout().clone();
    layout.version += 1;
    // Only the running servers know their memory, and so whether the data fits at the next level.
    layout.level = recount::OLD_LEVEL;
    layout.last_replica = old.last_replica().0;
    for server in layout.servers.values_mut() {
        server.up = !lost.contains(&server.id);
    }
    for shard in &mut layout.shards {
        let replicas = &mut shard.replicas;
        let before = replicas.len();
        replicas.retain(|replica| replica.stage != Stage::Incoming || !lost.contains(&replica.server));
        // A replica that leaves is still needed if the one that was to replace it is lost.
        if replicas.len() == before {
            replicas.retain(|replica| replica.stage != Stage::Outgoing);
        }
        for replica in replicas.iter_mut().filter(|replica| !replica.stage.is_settled()) {
            replica.stage = Stage::Member;
        }
        // The group exists, so no replica may found it.
        shard.changed = true;
    }
    Topology::new(layout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{MetaCommand, MetaMachine, ReplicaId, ShardId};

    /// Four servers and a shard on the first three, whose replica 2 is moving to server 4.
    fn moving() -> Topology {
        let servers =
            (1..=4).map(|n| serde_json::json!({"id": n, "host": format!("h{n}"), "base_port": 7100}));
        let create = serde_json::json!({"format": 1, "command": {"create": {
            "cluster_id": "c", "mode": "cluster", "durability": "quorum-fsync", "databases": 1, "shards": 1,
            "replicas": 3, "hash_seed": "00".repeat(16), "id_seed": 1, "servers": servers.collect::<Vec<_>>(),
        }}});
        let mut meta = MetaMachine::new();
        meta.apply(0, create.to_string().as_bytes()).unwrap();
        let (shard, old, server) = (ShardId(0), ReplicaId(2), ServerId(4));
        let command = MetaCommand::MoveReplica { shard, old, server, id_seed: 2 };
        command.applied_to(&meta.topology().unwrap()).unwrap().unwrap()
    }

    fn replicas(lost: &[u64]) -> Vec<u64> {
        let topology = converted(&moving(), &lost.iter().copied().map(ServerId).collect()).unwrap();
        assert_eq!(topology.level, 2);
        assert_eq!(topology.last_replica(), ReplicaId(4), "no id is given twice");
        assert!(topology.servers.values().all(|server| server.up != lost.contains(&server.id.0)));
        assert!(topology.all_replicas().all(|(shard, replica)| shard.changed && replica.stage.is_settled()));
        topology.all_replicas().map(|(_, replica)| replica.id.0).collect()
    }

    #[test]
    fn a_move_is_completed_unless_its_target_is_lost() {
        assert_eq!(replicas(&[]), [1, 4, 3]);
        assert_eq!(replicas(&[2]), [1, 4, 3]);
        assert_eq!(replicas(&[4]), [1, 3, 2]);
    }
}
