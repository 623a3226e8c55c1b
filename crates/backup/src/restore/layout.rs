//! The first topology of a restored cluster.
//!
//! Contract: it depends only on the backup, the shape, the seed and the level, never on the local machine.

use super::{Shape, hex};
use crate::manifest::Manifest;
use crate::read::VerifyReport;
use anyhow::{Context, Result};
use kvorum_cluster::{
    ClusterSetting, Create, DEFAULT_REPLICAS, Durability, IMPORT_MODE, Layout, MetaCommand, MetaMachine,
    Mode, NewServer, Replica, ServerId, Shard, ShardId, SplitMix64, Topology,
};
use kvorum_keyspace::DATABASES;
use kvorum_node::CreateCluster;
use std::cmp::Reverse;
use std::collections::BTreeMap;

pub(super) fn topology(
    old: &Manifest,
    report: &VerifyReport,
    shape: &Shape,
    seed: u64,
    level: u16,
) -> Result<Topology> {
    let first = report.bare_shard(0)?;
    let first = first.configured().context("the backup has a shard without a configuration")?;
    let is_sharded = shape.shards.is_some_and(|shards| shards > 1);
    let mode = shape.mode.unwrap_or(if is_sharded { Mode::Cluster } else { old.mode });
    let servers = shape.servers.len() as u16;
    let fits = old.durability != Durability::None || servers == 1;
    let durability = shape.durability.unwrap_or(if fits { old.durability } else { Durability::QuorumFsync });
    let old_shards = (mode == old.mode).then_some(old.shards.len() as u16);
    let peers = shape.servers.iter().map(|server| server.peer.to_string()).collect();
    let usual = CreateCluster::new(peers, mode, durability, shape.shards.or(old_shards), None);
    // Without additional servers, there may be no memory for additional replicas.
    let has_grown = shape.servers.len() > old.placement.len();
    let replicas = shape.replicas.unwrap_or(if has_grown {
        old.replicas.max(servers.min(DEFAULT_REPLICAS))
    } else {
        old.replicas
    });
    let mut settings = old.settings.clone();
    settings.remove(IMPORT_MODE);
    settings.remove(kvorum_cluster::DEMOTION);
    kvorum_cluster::upgrade_defaults(&mut settings, report.level, level);
    // The servers apply the others when the level is raised.
    let configured = shape.settings.clone().into_iter();
    settings.extend(configured.filter(|(name, value)| ClusterSetting::level_for(name, value) <= level));
    let databases = match mode {
        Mode::Cluster => DATABASES,
        _ if mode == old.mode => report.database_count,
        _ => usual.databases,
    };
    let inputs = (
        old,
        &shape.servers,
        usual.shards,
        replicas,
        mode,
        durability,
        &settings,
        level,
        shape.overrides.functions_from,
    );
    let mut random = SplitMix64::new(seed ^ u64::from(crc32c::crc32c(&serde_json::to_vec(&inputs)?)));
    let create = MetaCommand::Create(Create {
        // All machines know the time of the backup, and the restored cluster is at least that old.
        cluster_id: kvorum_cluster::ClusterOrigin::Deliberate
            .cluster_id(&hex(32, || random.draw()), old.at_ms),
        mode,
        durability,
        databases,
        shards: usual.shards,
        replicas: replicas.min(servers),
        hash_seed: first.hash_seed,
        id_seed: random.draw(),
        servers: (1..)
            .zip(&shape.servers)
            .map(|(id, server)| NewServer::at(ServerId(id), server.clone()))
            .collect(),
        level,
    });
    let mut meta = MetaMachine::new();
    meta.apply(0, &create.encode())?;
    let mut layout = meta.topology().context("cannot create the cluster topology")?.layout().clone();

    let keeps_shards = old.has_shards(Some(usual.shards), Some(mode));
    if keeps_shards {
        for (shard, file) in layout.shards.iter_mut().zip(&old.shards) {
            shard.id = ShardId(file.shard);
            shard.slots.clone_from(&file.slots);
        }
    }
    let recorded = (keeps_shards && replicas == old.replicas).then(|| recorded_placement(&layout, old));
    layout.shards = recorded
        .flatten()
        .unwrap_or_else(|| balanced(&layout.shards, |shard| report.bytes_in(&shard.slots, level)));
    layout.assign_ports();
    for shard in &mut layout.shards {
        // The group exists, so no replica may found it.
        shard.changed = true;
    }
    if durability != Durability::None {
        layout.wanted_replicas = replicas;
    }
    layout.lineage = old.lineage.continued(&old.cluster_id, old.at_ms);
    Ok(Topology::new(Layout { settings, users: old.users.clone(), ..layout })?)
}

/// The shards with their replicas where the old cluster had them, if each old server has a counterpart.
fn recorded_placement(layout: &Layout, old: &Manifest) -> Option<Vec<Shard>> {
    if layout.servers.len() != old.placement.len() {
        return None;
    }
    let peers: BTreeMap<String, _> =
        layout.servers.values().map(|server| (server.peer_addr(), server)).collect();
    let mut replaced = old.placement.iter().filter(|(peer, _)| !peers.contains_key(*peer));
    let mut hosted = BTreeMap::new();
    for (peer, server) in &peers {
        let shards = match old.placement.get(peer) {
            Some(shards) => shards,
            None if server.zone.is_none() => replaced.next()?.1,
            // The old placement could put the majority of a shard into one zone.
            None => return None,
        };
        hosted.insert(server.id, shards);
    }
    let mut leads: BTreeMap<ServerId, usize> = BTreeMap::new();
    let mut shards = layout.shards.clone();
    for shard in &mut shards {
        let mut hosts: Vec<ServerId> =
            hosted.keys().copied().filter(|server| hosted[server].contains(&shard.id.0)).collect();
        hosts.sort_by_key(|server| leads.get(server).copied());
        *leads.entry(*hosts.first()?).or_default() += 1;
        shard.replicas.truncate(hosts.len());
        for (replica, server) in shard.replicas.iter_mut().zip(hosts) {
            replica.server = server;
        }
    }
    Some(shards)
}

/// Lets the shards exchange their sets of replicas, if that relieves the fullest server. The spread of replicas
/// and leaders over servers and zones stays.
fn balanced(shards: &[Shard], bytes: impl Fn(&Shard) -> u64) -> Vec<Shard> {
    let mut unused: Vec<&Vec<Replica>> = shards.iter().map(|shard| &shard.replicas).collect();
    let mut exchanged = shards.to_vec();
    exchanged.sort_by_cached_key(|shard| Reverse(bytes(shard)));
    let mut before = ServerBytes::default();
    let mut after = ServerBytes::default();
    for shard in &mut exchanged {
        let size = bytes(shard);
        before.add(&shard.replicas, size);
        let emptiest = (0..unused.len()).min_by_key(|&n| after.fullest_of(unused[n]));
        shard.replicas.clone_from(unused.remove(emptiest.expect("there is a set for each shard")));
        after.add(&shard.replicas, size);
    }
    exchanged.sort_by_key(|shard| shard.id);
    if after.0.values().max() < before.0.values().max() { exchanged } else { shards.to_vec() }
}

#[derive(Default)]
struct ServerBytes(BTreeMap<ServerId, u64>);

impl ServerBytes {
    fn add(&mut self, replicas: &[Replica], bytes: u64) {
        for replica in replicas {
            *self.0.entry(replica.server).or_default() += bytes;
        }
    }

    fn fullest_of(&self, replicas: &[Replica]) -> u64 {
        replicas.iter().filter_map(|replica| self.0.get(&replica.server)).copied().max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_large_shards_do_not_share_a_server() {
        let shards = kvorum_cluster::place(&[ServerId(1), ServerId(2)], 4, 1, 7);
        let placed = balanced(&shards, |shard| [100, 1, 100, 1][usize::from(shard.id.0)]);
        let servers: Vec<u64> = placed.iter().map(|shard| shard.replicas[0].server.0).collect();
        assert_eq!(servers, [1, 1, 2, 2]);
        assert_eq!(balanced(&shards, |_| 5), shards);
    }
}
