//! The cluster that a standby becomes. It has the shards of one mark, placed without regard to their sizes, because
//! each server knows only its own.

use super::{Shape, layout, write_directories};
use crate::archive::Mark;
use crate::archive::follower::Follower;
use crate::manifest::{Manifest, ShardFile};
use crate::read::VerifyReport;
use anyhow::{Context, Result, anyhow};
use kvorum_cluster::{Configure, ServerId, ShardId, ShardMachine, SplitMix64, Topology};
use kvorum_node::NodeConfig;
use std::collections::BTreeSet;

/// The new cluster, and one of its servers.
pub(crate) struct Successor<'a> {
    mark: &'a Mark,
    config: &'a NodeConfig,
    pub(crate) topology: Topology,
    /// `None` for a server that is no seed, and joins later.
    server: Option<ServerId>,
}

/// The cluster at a mark, as a backup without data would describe it.
pub(crate) fn manifest_of(mark: &Mark) -> Manifest {
    let files = mark.topology.shards.iter().zip(&mark.shards).map(|(shard, position)| ShardFile {
        shard: shard.id.0,
        slots: shard.slots.clone(),
        index: position.index,
        keys: 0,
        bytes: 0,
        blocks: Vec::new(),
    });
    Manifest::of(&mark.topology, mark.at_ms, files.collect())
}

impl<'a> Successor<'a> {
    /// Its ID depends on the mark and its checksums, so servers with different states cannot form one cluster.
    pub(crate) fn plan(mark: &'a Mark, shape: &Shape, config: &'a NodeConfig) -> Result<Successor<'a>> {
        let old = &mark.topology;
        let first = ShardMachine::new().succeeded_by(Configure::of(old, &old.shards[0]));
        let report = VerifyReport {
            database_count: old.databases,
            bare_shards: vec![first.snapshot().dump()],
            ..VerifyReport::empty(old.level)
        };
        let checksums = mark.shards.iter().map(|shard| shard.checksum);
        let seed = checksums.fold(shape.seed.unwrap_or(0), |seed, sum| SplitMix64::new(seed ^ sum).draw());
        let topology = layout::topology(&manifest_of(mark), &report, shape, seed, config.build.level)?;
        let server = topology.servers.values().find(|server| server.peer_addr() == config.peer_addr());
        Ok(Successor { mark, config, server: server.map(|server| server.id), topology })
    }

    /// The shards of the server.
    pub(crate) fn own_shards(&self) -> BTreeSet<ShardId> {
        self.server
            .iter()
            .flat_map(|server| self.topology.replicas_on(*server))
            .map(|(shard, _)| shard.id)
            .collect()
    }

    /// Writes the server's directory. The follower must have reached the mark.
    pub(crate) fn write(&self, follower: &Follower) -> Result<()> {
        let server = self.server.context("this server is not among the promoted ones")?;
        write_directories(&self.topology, &[(server, self.config)], |shard| {
            let old = self.mark.topology.shard(shard.id).and_then(|old| follower.data(old));
            let mut data = ShardMachine::new().succeeded_by(Configure::of(&self.topology, shard));
            let absorbed = data.absorb(old.with_context(|| format!("shard {} is not loaded", shard.id))?);
            absorbed.map_err(|error| anyhow!("{}", error.text().escape_ascii()))?;
            Ok(data)
        })
    }
}
