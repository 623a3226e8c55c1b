//! Moves the replica of a retired group to `fenced/group-N/`, which no server deletes.
//!
//! That directory has the layout of a data directory, with a topology in which the group still exists. So
//! `kvorum cluster recover` can read it. Every step can be repeated, and the original is deleted last.

use crate::data_dir::layout::{META_GROUP, fenced_group};
use crate::local::LocalServer;
use crate::meta::group::MetaImage;
use kvorum_cluster::{Layout, MetaMachine, Moves, RecoveryDecision, Shard, SlotSet, Topology};
use kvorum_raft::disk::has_files;
use kvorum_raft::wal::{GroupLog, Wal, WalConfig};
use kvorum_raft::{
    Beginning, Group, GroupId, Host, Member, Reached, SnapshotConfig, begin_with, block_in_place,
};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tracing::error;

/// Segments are preallocated, and most copies are short.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Bytes of entries verified at a time.
const READ_BYTES: usize = 1 << 20;

/// The directory for this server's replica of a retired group.
pub(crate) fn dir_of(local: &LocalServer, group: u64) -> PathBuf {
    fenced_group(&local.config().dir, group)
}

/// Takes a snapshot of an open replica whose log is corrupt: its memory may be the last copy of those entries.
pub(crate) async fn snapshot_if_corrupt(wal: &Wal, group: &Group) {
    if !block_in_place(|| is_readable(&wal.group(group.id())))
        && let Err(error) = group.snapshot().await
    {
        error!(%error, group = group.id().0, "cannot take a snapshot of a replica whose log is corrupt");
    }
}

fn is_readable(log: &GroupLog) -> bool {
    let state = log.state();
    let mut next = state.purged.map_or(0, |purged| purged.index + 1);
    let end = state.last.map_or(0, |last| last.index + 1);
    while next < end {
        let records = log.read(next..end, READ_BYTES).unwrap_or_default();
        let Some(last) = records.last() else { return false };
        next = last.index + 1;
    }
    true
}

/// Saves the log and the snapshots of a closed replica. The host may forget the group afterwards.
pub(crate) async fn set_aside(
    local: &LocalServer,
    host: &Host,
    topology: &Topology,
    decision: &RecoveryDecision,
) -> io::Result<()> {
    let disk = &local.platform().disk;
    let dir = dir_of(local, decision.old_group);
    let group = GroupId(decision.old_group);
    if !has_files(&**disk, &dir.join("wal"))? {
        let unfinished = dir.join("wal.tmp");
        let wal = block_in_place(|| create_log(local, &unfinished))?;
        write_topology(local, &wal, &dir, with_only(topology, decision)?).await?;
        host.copy_log(group, &wal).await?;
        block_in_place(|| wal.close());
        disk.rename(&unfinished, &dir.join("wal"))?;
    }
    block_in_place(|| {
        disk.sync_dir(&dir)?;
        host.move_snapshots(group, &dir.join("snapshots"))
    })
}

fn create_log(local: &LocalServer, dir: &Path) -> io::Result<Wal> {
    let disk = Arc::clone(&local.platform().disk);
    disk.remove_all(dir)?;
    let config = WalConfig {
        segment_bytes: local.config().wal.segment_bytes.min(SEGMENT_BYTES),
        reserve_bytes: 0,
        spare_segments: 0,
        tail_bytes: 0,
        ..WalConfig::default()
    };
    let (wal, _) =
        Wal::open_in(local.environment(), disk, dir.to_owned(), config).map_err(io::Error::other)?;
    Ok(wal)
}

/// A topology whose only shard is the retired group. The shard may have been removed from the cluster since.
fn with_only(topology: &Topology, decision: &RecoveryDecision) -> io::Result<Topology> {
    let model = topology.shard(decision.shard).unwrap_or(&topology.shards[0]);
    let mut shard =
        Shard { id: decision.shard, group: decision.old_group, slots: SlotSet::all(), ..model.clone() };
    for replica in &mut shard.replicas {
        replica.port_offset = Some(0);
    }
    let layout = Layout {
        shards: vec![shard],
        moves: Moves::default(),
        recoveries: Vec::new(),
        ..topology.layout().clone()
    };
    Topology::new(layout).map_err(io::Error::other)
}

async fn write_topology(local: &LocalServer, wal: &Wal, dir: &Path, topology: Topology) -> io::Result<()> {
    let me = local.identity().server_id.map_or(0, |id| id.0);
    let beginning = Beginning {
        group: GroupId(META_GROUP),
        at: Reached { term: 1, index: 0 },
        members: [(me, Member { server: me, addr: local.config().peer_addr() })].into(),
        voters: [me].into(),
    };
    let snapshots = SnapshotConfig { dir: dir.join("snapshots"), ..local.config().snapshots.clone() };
    let state = MetaImage(MetaMachine::starting_with(topology));
    begin_with(wal, &snapshots, local.environment(), me, beginning, Box::new(state)).await
}
