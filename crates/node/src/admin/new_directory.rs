//! Writes the data directory of a server from state: the topology, and the data of the server's replicas. Each of them
//! becomes the first state of its Raft group, as a snapshot with an empty log behind it.
//!
//! Contract: the directory gets its identity only when all its data are on disk, and a server refuses to start in an
//! unfinished one. The caller gives all members of a group the same state.

use crate::data_dir::atomic_file::write_durably;
use crate::data_dir::identity::{Identity, Membership};
use crate::data_dir::layout::{META_GROUP, UNFINISHED};
use crate::data_dir::running::Running;
use crate::data_dir::topology::TopologyFile;
use crate::local::platform::boot_id;
use crate::local::secured;
use crate::meta::group::MetaImage;
use crate::meta::members;
use crate::shard::state;
use futures::future::BoxFuture;
use kvorum_cluster::{Durability, MetaMachine, ServerId, Shard, ShardMachine, Topology};
use kvorum_raft::disk::{Disk, StdDisk};
use kvorum_raft::wal::{GroupId, Wal, WalConfig};
use kvorum_raft::{Beginning, Environment, Image, Member, Reached, SnapshotConfig, begin_with};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Why a new data directory cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("writing {}: {reason}", dir.display())]
pub struct WriteError {
    /// The data directory.
    pub dir: PathBuf,
    /// The reason.
    pub reason: String,
}

impl WriteError {
    pub(crate) fn at<E: Display>(dir: &Path) -> impl FnOnce(E) -> WriteError {
        move |error| WriteError { dir: dir.to_owned(), reason: error.to_string() }
    }
}

/// A data directory that is being written.
pub struct NewDirectory {
    dir: PathBuf,
    environment: Environment,
    identity: Identity,
    running: Running,
    wal: Wal,
}

impl NewDirectory {
    /// Begins the directory of the server with this identity. `dir` holds no data of a server yet.
    ///
    /// # Errors
    /// Errors of the disk, here and in the other methods. The directory is useless then.
    pub fn begin(dir: &Path, server_hex: String, wal: WalConfig) -> Result<NewDirectory, WriteError> {
        let (disk, environment, wal_dir) = (Arc::new(StdDisk), Environment::real(), dir.join("wal"));
        disk.create_dir_all(dir).map_err(WriteError::at(dir))?;
        let mut identity =
            Identity::load(&*disk, dir, &wal_dir, &environment).map_err(WriteError::at(dir))?;
        identity.server_hex = server_hex;
        write_durably(&*disk, &dir.join("identity.json"), UNFINISHED).map_err(WriteError::at(dir))?;
        disk.create_dir_all(&dir.join("snapshots")).map_err(WriteError::at(dir))?;
        let running = Running::load(disk.clone(), dir, &boot_id(), environment.draw(), false)
            .map_err(WriteError::at(dir))?;
        let (wal, _) = Wal::open_in(&environment, disk, wal_dir, wal).map_err(WriteError::at(dir))?;
        Ok(NewDirectory { dir: dir.to_owned(), environment, identity, running, wal })
    }

    /// Makes this the directory of server `me` of the topology. All servers are members of the meta group, and `voters` vote in it.
    /// Without this call, the server belongs to no cluster.
    pub fn add_topology<'a>(
        &'a mut self,
        topology: &'a Topology,
        me: ServerId,
        voters: &'a BTreeSet<ServerId>,
    ) -> BoxFuture<'a, Result<(), WriteError>> {
        Box::pin(async move {
            let servers = topology.servers.values();
            let members =
                servers.map(|server| (server.id.0, Member { server: server.id.0, addr: server.peer_addr() }));
            let beginning = Beginning {
                group: GroupId(META_GROUP),
                at: Reached { term: 1, index: 0 },
                members: members.collect(),
                voters: voters.iter().map(|voter| voter.0).collect(),
            };
            let state = MetaImage(MetaMachine::starting_with(topology.clone()));
            self.begin_group(me.0, beginning, Box::new(state)).await?;
            TopologyFile::new(Arc::new(StdDisk), &self.dir).save(topology);
            // Like a server that joined, this one founds no group.
            self.identity = self.identity.at_level(topology.level).with(Membership {
                cluster_id: topology.cluster_id.clone(),
                server_id: me.0,
                meta_members: Vec::new(),
                create: serde_json::Value::Null,
                joined: true,
            });
            Ok(())
        })
    }

    /// Adds the replica that server `me` has of a shard, if it has one. All [members](Shard::members) of the shard vote.
    /// `data` has a place in a log, and the shard's log continues from there.
    pub fn add_replica<'a>(
        &'a self,
        topology: &'a Topology,
        shard: &'a Shard,
        me: ServerId,
        data: &'a ShardMachine,
    ) -> BoxFuture<'a, Result<(), WriteError>> {
        Box::pin(async move {
            let Some(replica) = shard.replica_on(me) else { return Ok(()) };
            let lazy = topology.durability == Durability::QuorumMemory;
            self.running.occupy(shard.group, replica.id, lazy).map_err(WriteError::at(&self.dir))?;
            let members = members(topology, shard);
            let beginning = Beginning {
                group: GroupId(shard.group),
                at: Reached { term: data.term(), index: data.applied().expect("it has a place in a log") },
                voters: members.keys().copied().collect(),
                members,
            };
            self.begin_group(replica.id.0, beginning, Box::new(state::Frozen(data.snapshot()))).await
        })
    }

    /// Makes the server require the cluster secret that it has at its first start, as in any new cluster.
    pub fn require_configured_secret(&self) -> Result<(), WriteError> {
        secured::mark_at_first_start(&self.dir).map_err(WriteError::at(&self.dir))
    }

    /// Writes the identity. From now on a server starts in the directory.
    pub fn finish(self) -> Result<(), WriteError> {
        self.wal.close();
        self.running.stopped().map_err(WriteError::at(&self.dir))?;
        self.identity.save(&StdDisk, &self.dir).map_err(WriteError::at(&self.dir))
    }

    async fn begin_group(
        &self,
        me: u64,
        beginning: Beginning,
        state: Box<dyn Image>,
    ) -> Result<(), WriteError> {
        // The operator waits for the result, so do not limit the disk bandwidth.
        let snapshots = SnapshotConfig {
            dir: self.dir.join("snapshots"),
            bytes_per_second: 0,
            ..SnapshotConfig::default()
        };
        let begun = begin_with(&self.wal, &snapshots, &self.environment, me, beginning, state);
        begun.await.map_err(WriteError::at(&self.dir))
    }
}
