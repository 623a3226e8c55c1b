//! The client ports of replicas, in clusters with more shards than a server has ports.

use crate::support::{after, growing, recovered, with_next_shard, without_shard};
use kvorum_cluster::spread;
use kvorum_cluster::{MetaCommand, MetaRefusal, ServerId, ServerState, ShardId, Topology, TopologyError};
use kvorum_keyspace::{SLOTS, Slot};

/// The port of a shard's first replica.
fn port(topology: &Topology, shard: u16) -> u16 {
    topology.address(topology.shard(ShardId(shard)).unwrap().replicas[0].id).unwrap().1
}

#[test]
fn a_cluster_has_up_to_4096_shards() {
    let topology = growing(126, 4096);
    for slot in (0..SLOTS).filter_map(Slot::new) {
        assert!(topology.shard_of_slot(slot).unwrap().slots.contains(slot));
    }
    assert!(
        topology.all_replicas().all(|(shard, replica)| replica.port_offset.is_none() == (shard.id.0 < 98))
    );
}

#[test]
fn a_small_cluster_stores_nothing_about_ports() {
    let topology = with_next_shard(&without_shard(&growing(3, 3), 1));
    assert_eq!(port(&topology, 3) % 100, 3);
    let json = serde_json::to_string(&topology).unwrap();
    assert!(!json.contains("port_offset") && !json.contains("freed_ports"), "{json}");
}

#[test]
fn a_new_replica_avoids_the_ports_that_were_freed_last() {
    let full = growing(1, 98);
    assert_eq!(full.next_shard(1, &[]), Err(MetaRefusal::FewServers { needed: 1, available: 0 }));
    let add = MetaCommand::AddShard { shard: ShardId(98), servers: vec![ServerId(1)], id_seed: 1 };
    assert_eq!(add.applied_to(&full), Err(TopologyError::ServerFull(ServerId(1), 99).into()));
    let freed = [51, 50, 9, 8, 7, 6, 5, 4, 3, 2];
    let mut topology = freed.iter().fold(full, |topology, shard| without_shard(&topology, *shard));
    // Eight ports are remembered. The others come first, by their numbers.
    for (shard, offset) in (98..).zip([50, 51, 9, 8, 7, 6, 5, 4, 3, 2]) {
        topology = with_next_shard(&topology);
        assert_eq!(port(&topology, shard), 7100 + offset);
    }
    assert!(topology.freed_ports.is_empty());
}

#[test]
fn a_replica_that_replaces_another_on_its_server_keeps_the_port() {
    let topology = growing(6, 150);
    let (shard, old) = (ShardId(149), &topology.shards[149].replicas[0]);
    for command in [
        MetaCommand::ReplaceReplica { shard, old: old.id, server: old.server, id_seed: 1 },
        MetaCommand::RenewServer { old: old.server, hex: "0".repeat(40), id_seed: 1 },
    ] {
        assert_eq!(port(&after(&topology, &command), 149), port(&topology, 149));
    }
}

#[test]
fn a_replica_whose_number_is_taken_on_its_new_server_gets_another_port() {
    // Servers 4 to 6 have the odd shards, so shard 99 has their base ports.
    let topology = growing(6, 100);
    assert_eq!(port(&topology, 99) % 100, 0);
    let old = topology.shards[0].replicas[0].id;
    let moves = MetaCommand::MoveReplica { shard: ShardId(0), old, server: ServerId(4), id_seed: 1 };
    assert_eq!(port(&after(&topology, &moves), 0), 7402);
}

#[test]
fn no_step_puts_a_replica_on_a_full_server() {
    let (server, full) = (ServerId(1), growing(6, 196));
    assert!(spread::cannot_leave(&full, server, false).unwrap().contains("more than 98 replicas"));
    assert!(
        spread::cannot_leave(&growing(6, 170), server, false).is_some(),
        "85 replicas, and 39 free ports"
    );
    assert_eq!(spread::cannot_leave(&growing(6, 140), server, false), None);
    for command in [
        MetaCommand::SetTenure { server, tenure: ServerState::Away },
        MetaCommand::WantReplicas { replicas: 4 },
    ] {
        assert_eq!(spread::due(&after(&full, &command), 2, &|_, _, _| true), []);
    }
}

#[test]
fn a_recovered_cluster_has_its_shards_on_the_ports_of_one_server() {
    let large = growing(6, 99);
    assert_eq!(recovered(&large), Err(TopologyError::ServerFull(ServerId(7), 99)));
    assert_eq!(port(&recovered(&without_shard(&large, 40)).unwrap(), 98), 7140);
}
