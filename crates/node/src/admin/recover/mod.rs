//! Creates a new cluster with the data of one that lost its majority for good, from the data directories that are left.
//!
//! For each shard, the copy whose log [reaches farthest](kvorum_raft::Reached) is used: it has every acknowledged write
//! that is in any of the directories, unless the shard has two histories (see [`copies`]). Its state becomes the first state of a new Raft group on one server. The group
//! has new ids ([`Topology::succeeded_by`]), so that messages and data of the old cluster are never accepted in the new
//! one. Other servers join the new cluster as they join any cluster. The copies say who owns a slot, also one that was moving ([`settle`]).
//!
//! Contract: the old directories are only read. The new directory gets its membership in a cluster only when all its
//! data are on disk, and a server refuses to start in an unfinished one. This module cannot check whether the missing
//! servers are really lost.

use crate::admin::new_directory::{NewDirectory, WriteError};
use crate::data_dir::identity::{Identity, random_hex};
use crate::data_dir::layout::{DIVERGED, META_GROUP};
use crate::data_dir::old_formats::OldData;
use crate::data_dir::running::LastNotes;
use crate::local::config::NodeConfig;
use crate::local::set_aside::ASIDE;
use crate::meta::group::MetaImage;
use crate::recovery::pinned_to;
use futures::future::BoxFuture;
use kvorum_cluster::recount::{self, OLD_LEVEL, OverLimit, Recount};
use kvorum_cluster::{
    Address, Configure, CrossSlot, Durability, Layout, MetaError, MetaMachine, Mode, NewServer,
    REPLICAS_PER_SERVER, ServerId, Settlement, ShardId, ShardMachine, SlotSet, Successor, Topology,
    TopologyError, settle,
};
use kvorum_raft::disk::ReadOnlyDisk;
use kvorum_raft::wal::GroupId;
use kvorum_raft::{Committed, Environment, Fatal, Image, Machine, OfflineGroups, Reached, Replayed};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

mod copies;
mod retired;
#[cfg(test)]
mod tests;

/// An entry of a shard's log that the new cluster does not get.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut {
    /// The shard.
    pub shard: ShardId,
    /// The index of the entry.
    pub index: u64,
    /// Whether it gets none of the later entries either.
    pub is_end: bool,
}

/// Why a cluster cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory has neither a log nor a snapshot.
    #[error("{} is not a data directory: it has neither wal/ nor snapshots/", .0.display())]
    NoData(PathBuf),
    /// The files cannot be read.
    #[error("{}: {reason}", dir.display())]
    Unreadable {
        /// The data directory.
        dir: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// The directory has formats that this version does not read.
    #[error("{}: {data}", dir.display())]
    Old {
        /// The data directory.
        dir: PathBuf,
        /// What it holds.
        data: OldData,
    },
    /// No directory has a topology.
    #[error("none of the directories contains the cluster topology")]
    NoTopology,
    /// A cut names a shard that the cluster did not have.
    #[error("the cluster had no shard {0}")]
    NoShard(ShardId),
    /// The directories belong to different clusters.
    #[error("{} belongs to cluster {}, {} to cluster {}", one.0.display(), one.1, other.0.display(), other.1)]
    TwoClusters {
        /// A directory and its cluster.
        one: (PathBuf, String),
        /// Another directory and its cluster.
        other: (PathBuf, String),
    },
    /// The new directory cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The data that are left of a cluster, and the new cluster if one was created from them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// The id of the old cluster.
    pub old_cluster: String,
    /// The id of the new cluster, if one was created.
    pub new_cluster: Option<String>,
    /// The mode of the cluster.
    pub mode: Mode,
    /// Its setting `cross-slot`.
    pub cross_slot: CrossSlot,
    /// The durability of acknowledged writes.
    pub durability: Durability,
    /// Servers of the old cluster whose directories are missing, with their addresses.
    pub absent: Vec<(ServerId, Address)>,
    /// Whether the directories hold a majority of the meta group. Otherwise their topology may be outdated.
    pub has_meta_majority: bool,
    /// The shards.
    pub shards: Vec<RecoveredShard>,
    /// Why the new cluster keeps its old level, at which it serves no clients and evicts no keys.
    pub over_limit: Option<OverLimit>,
}

/// The data that are left of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveredShard {
    /// The shard's number.
    pub id: ShardId,
    /// The shard's slots, as text.
    pub slots: String,
    /// The databases that are pinned to them, as text.
    pub databases: Option<String>,
    /// The directory whose copy is used; `None` when there is no copy, so that the shard starts empty.
    pub from: Option<PathBuf>,
    /// The last entry of that copy.
    pub reached: Option<Reached>,
    /// The log's clock at that entry, in milliseconds since 1970.
    pub clock_ms: u64,
    /// Number of keys.
    pub keys: u64,
    /// The memory of those keys, in accounted bytes at the newest level.
    pub memory_bytes: u64,
    /// Servers that had a replica of which no copy was given.
    pub absent: Vec<ServerId>,
    /// Whether no acknowledged write is missing: the copies of a majority of the voters are here, undamaged and not in doubt, and
    /// nothing that any copy has is left out.
    pub is_complete: bool,
    /// Whether acknowledged writes are known to be left out. The remarks say which.
    pub loses_writes: bool,
    /// Copies that may lack data or cannot be used, and why.
    pub remarks: Vec<String>,
}

/// Examines the data directories of a cluster. With a `target`, it also creates a new cluster from them: the data
/// directory of the server that `target` configures.
///
/// # Errors
/// See [`RecoverError`]. The old directories are never changed.
pub fn recover<'a>(
    dirs: &'a [PathBuf],
    cuts: &'a [Cut],
    target: Option<&'a NodeConfig>,
) -> BoxFuture<'a, Result<Recovery, RecoverError>> {
    Box::pin(async move {
        let environment = Environment::real();
        let mut old = Vec::new();
        for dir in dirs {
            if let Some(data) = OldData::in_dir(dir) {
                return Err(RecoverError::Old { dir: dir.clone(), data });
            }
            // Data that a server has set aside or kept may still be the best copy.
            let places = [dir.clone(), dir.join(ASIDE), dir.join(DIVERGED)]
                .into_iter()
                .filter(|place| has_data(place));
            let opened = old.len();
            for place in places {
                old.push(OldDirectory::open(&environment, &place)?);
            }
            if old.len() == opened {
                return Err(RecoverError::NoData(dir.clone()));
            }
        }
        let (meta, topology) = newest_topology(&old)?;
        if let Some(cut) = cuts.iter().find(|cut| topology.shard(cut.shard).is_none()) {
            return Err(RecoverError::NoShard(cut.shard));
        }
        // The new server will hold all of them, too.
        let (mut shards, mut claims, mut machines) = (Vec::new(), BTreeMap::new(), Vec::new());
        // The topology may be older than a shard that has got the pinned databases, or cluster mode.
        let mut databases = topology.databases;
        let mut has_cluster_mode = false;
        for shard in &topology.shards {
            let mut chosen = copies::choose(&old, &topology, shard, cuts);
            if chosen.0.from.is_none() {
                chosen =
                    retired::choose(&environment, &old, &topology, shard, cuts, &chosen.0)?.unwrap_or(chosen);
            }
            let (found, machine) = chosen;
            shards.push(found);
            claims.insert(shard.id, machine.claim());
            databases = databases.max(machine.keyspace().databases());
            has_cluster_mode |= machine.configured().is_some_and(|shard| shard.mode == Mode::Cluster);
            machines.extend(target.map(|_| machine));
        }
        let Settlement { topology, incomplete } = settle(&topology, &claims);
        let mut layout = Layout { databases, ..topology.layout().clone() };
        if has_cluster_mode {
            layout.convert();
        }
        let topology = Topology::new(layout).expect("more databases and cluster mode keep a topology valid");
        let pinned_to = |slots: &SlotSet| pinned_to(topology.mode, databases, slots);
        for (found, shard) in shards.iter_mut().zip(&topology.shards) {
            found.slots = shard.slots.to_string();
            found.databases = pinned_to(&shard.slots);
            if let Some(slots) = incomplete.get(&shard.id) {
                (found.is_complete, found.loses_writes) = (false, true);
                let also =
                    pinned_to(slots).map(|databases| format!(" and of {databases}")).unwrap_or_default();
                found
                    .remarks
                    .insert(0, format!("keys of slots {slots}{also} are missing: the copy ends before their migration finished"));
            }
        }
        let mut new = None;
        if let Some(config) = target {
            for ((found, shard), machine) in shards.iter_mut().zip(&topology.shards).zip(&mut machines) {
                machine.keep_slots(&shard.slots);
                let keyspace = machine.keyspace();
                found.keys = (0..keyspace.databases()).map(|db| keyspace.len(db) as u64).sum();
            }
            let new = new.insert(NewCluster::begin(config, &topology, &machines).await?);
            for (shard, machine) in topology.shards.iter().zip(machines) {
                new.add(shard.id, machine).await?;
            }
        }
        let over_limit = new.as_ref().and_then(|new| new.over_limit);
        let new_cluster = new.map(NewCluster::finish).transpose()?;
        let present: BTreeSet<ServerId> = old.iter().filter_map(|dir| dir.server).collect();
        let absent = topology.servers.values().filter(|server| !present.contains(&server.id));
        let is_majority = |voters: &BTreeSet<u64>| {
            2 * present.iter().filter(|server| voters.contains(&server.0)).count() > voters.len()
        };
        Ok(Recovery {
            has_meta_majority: meta.voters.iter().all(is_majority),
            old_cluster: topology.cluster_id.clone(),
            new_cluster,
            over_limit,
            mode: topology.mode,
            cross_slot: topology.cross_slot(),
            durability: topology.durability,
            absent: absent.map(|server| (server.id, Address::new(&server.host, server.base_port))).collect(),
            shards,
        })
    })
}

fn has_data(dir: &Path) -> bool {
    ["wal", "snapshots"].iter().any(|part| dir.join(part).is_dir())
}

/// The data directory of a server that is not running.
struct OldDirectory {
    path: PathBuf,
    /// The cluster and the server's number in it, if the identity can be read.
    cluster: Option<String>,
    server: Option<ServerId>,
    notes: Option<LastNotes>,
    groups: OfflineGroups,
}

impl OldDirectory {
    fn open(environment: &Environment, path: &Path) -> Result<OldDirectory, RecoverError> {
        let (disk, wal, snapshots) = (ReadOnlyDisk, path.join("wal"), path.join("snapshots"));
        let identity = Identity::read(&disk, &path.join("identity.json")).ok().flatten();
        let membership = identity.and_then(|identity| identity.cluster);
        let groups = OfflineGroups::open(environment, Arc::new(disk), wal, snapshots)
            .map_err(|error| RecoverError::Unreadable { dir: path.to_owned(), reason: error.to_string() })?;
        Ok(OldDirectory {
            path: path.to_owned(),
            server: membership.as_ref().map(|membership| ServerId(membership.server_id)),
            cluster: membership.map(|membership| membership.cluster_id),
            notes: LastNotes::read(&disk, path),
            groups,
        })
    }

    /// The last topology that this server knew.
    fn topology(&self) -> Option<(Replayed, Arc<Topology>)> {
        let machine = OldMeta(Mutex::new(MetaMachine::new()));
        let replayed = match self.groups.group(GroupId(META_GROUP))?.replay(&machine) {
            Ok(replayed) => replayed?,
            Err(error) => {
                tracing::warn!(
                    %error, dir = %self.path.display(),
                    "cannot read the topology from this directory"
                );
                return None;
            }
        };
        let topology = machine.0.lock().topology()?;
        Some((replayed, topology))
    }
}

/// The newest topology in any of the directories. Fails if a directory belongs to another cluster.
fn newest_topology(old: &[OldDirectory]) -> Result<(Replayed, Arc<Topology>), RecoverError> {
    let known = old.iter().filter_map(OldDirectory::topology).max_by_key(|(meta, _)| meta.reached);
    let (meta, topology) = known.ok_or(RecoverError::NoTopology)?;
    let clusters = || old.iter().filter_map(|dir| Some((dir.path.clone(), dir.cluster.clone()?)));
    let one = clusters().find(|(_, cluster)| *cluster == topology.cluster_id);
    let other = clusters().find(|(_, cluster)| *cluster != topology.cluster_id);
    match (one, other) {
        (Some(one), Some(other)) => Err(RecoverError::TwoClusters { one, other }),
        _ => Ok((meta, topology)),
    }
}

/// The state machine into which a copy of the meta group is replayed.
struct OldMeta(Mutex<MetaMachine>);

impl Machine for OldMeta {
    fn apply(&self, entry: Committed<'_>) -> Result<(), Fatal> {
        let applied = self.0.lock().apply(entry.index, entry.data);
        match applied {
            Ok(()) | Err(MetaError::Refused(_)) => Ok(()),
            Err(MetaError::Fault(fault)) => Err(Fatal(fault.to_string())),
        }
    }

    fn blank(&self, index: u64, _: u64) {
        self.0.lock().advance(index).expect("a copy is read in order");
    }

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(MetaImage(self.0.lock().clone()))
    }

    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes).map_err(|error| Fatal(error.to_string()))?;
        *self.0.lock() = MetaMachine::restore(&bytes).map_err(|error| Fatal(error.to_string()))?;
        Ok(())
    }
}

/// The new cluster, while the data directory of its first server is being written.
struct NewCluster {
    topology: Topology,
    server: ServerId,
    directory: NewDirectory,
    over_limit: Option<OverLimit>,
}

impl NewCluster {
    /// `data` has the state of each shard, in their order.
    async fn begin(
        config: &NodeConfig,
        old: &Topology,
        data: &[ShardMachine],
    ) -> Result<NewCluster, WriteError> {
        let (dir, environment) = (&config.dir, Environment::real());
        let server_hex = random_hex::<20>(&environment);
        let at_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64);
        let successor = Successor {
            cluster_id: kvorum_cluster::ClusterOrigin::Deliberate
                .cluster_id(&random_hex::<16>(&environment), at_ms),
            id_seed: environment.draw(),
            server: NewServer::at(ServerId(0), config.location()),
            server_hex: server_hex.clone(),
            at_ms,
        };
        let topology = old.succeeded_by(successor).map_err(|error| match error {
            TopologyError::ServerFull(_, shards) => format!(
                "a recovered cluster starts on one server, which has ports for {REPLICAS_PER_SERVER} \
                 shards, but this cluster has {shards}. Restore a backup on several servers with `kvorum \
                 restore`"
            ),
            error => error.to_string(),
        });
        let mut topology = topology.map_err(WriteError::at(dir))?;
        let sizes = data.iter().map(|data| Recount::of(|level| data.keyspace().used_memory_at(level)));
        let sizes: BTreeMap<_, _> = old.shards.iter().map(|shard| shard.id).zip(sizes).collect();
        let is_recounted = data.iter().map(ShardMachine::level).fold(old.level, u16::max) <= OLD_LEVEL;
        let fits = recount::check(&topology, |shard| sizes[&shard.id], |_| config.data_memory);
        let over_limit = fits.err().filter(|_| is_recounted);
        if over_limit.is_some() {
            let layout = Layout { level: OLD_LEVEL, ..topology.layout().clone() };
            topology = Topology::new(layout).map_err(WriteError::at(dir))?;
        }
        let server = topology.last_server();
        let mut directory = NewDirectory::begin(dir, server_hex, config.wal.clone())?;
        directory.require_configured_secret()?;
        directory.add_topology(&topology, server, &BTreeSet::from([server])).await?;
        Ok(NewCluster { topology, server, directory, over_limit })
    }

    /// Makes the data of a shard the first state of its new group.
    async fn add(&self, id: ShardId, data: ShardMachine) -> Result<(), WriteError> {
        let shard = self.topology.shard(id).expect("the shards are the old ones");
        let data = data.succeeded_by(Configure::of(&self.topology, shard));
        self.directory.add_replica(&self.topology, shard, self.server, &data).await
    }

    /// Completes the directory, and returns the cluster's id.
    fn finish(self) -> Result<String, WriteError> {
        self.directory.finish()?;
        Ok(self.topology.cluster_id.clone())
    }
}
