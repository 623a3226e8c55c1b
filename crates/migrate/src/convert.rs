//! The conversion from its first check to its last rename, and its report.
//!
//! An attempt that was interrupted before the first exchange of files counts for nothing, because the old version may have
//! run since. The next attempt reads the old files again. After the first exchange, the next attempt only continues.

use crate::directory::{Directory, Pause, Record, Stage};
use crate::error::{MigrateError, Result, at};
use crate::export;
use crate::old::Identity;
use crate::survey::{self, Survey};
use kvorum_cluster::{Configure, ServerId, ShardId};
use kvorum_node::{NewDirectory, WalConfig};
use kvorum_raft::Environment;
use kvorum_raft::disk::{Disk, StdDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Size of the first segment of a new log. The server makes the later segments and the reserve, as it is configured.
const SEGMENT_BYTES: u64 = 1 << 20;

/// What a call did.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The directories were converted.
    Converted(Report),
    /// An interrupted conversion had written all data, and is complete now.
    Continued,
    /// All directories have the formats of this version already.
    NothingToDo,
}

/// The result of a conversion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The id of the cluster; `None` when no directory belongs to one.
    pub cluster_id: Option<String>,
    /// The shards.
    pub shards: Vec<ConvertedShard>,
    /// The directories of servers that never belonged to a cluster, or have left it. They are empty now.
    pub without_cluster: Vec<PathBuf>,
}

/// A shard after the conversion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConvertedShard {
    /// Its number.
    pub id: ShardId,
    /// Number of keys in all databases.
    pub keys: u64,
    /// The directory whose copy reached farthest; `None` when there was no copy.
    pub from: Option<PathBuf>,
    /// The servers that have its data now.
    pub servers: Vec<ServerId>,
    /// Why acknowledged writes may be missing. This is possible only with the durability `quorum-memory`.
    pub doubts: Vec<String>,
}

/// Converts the data directories of all servers of a cluster, except those of the `lost` servers. No directory is named twice,
/// and no server runs in one.
///
/// # Errors
/// See [`MigrateError`]. Unless the error is [`MigrateError::Unfinished`], nothing was changed.
pub fn migrate(dirs: &[PathBuf], lost: &BTreeSet<ServerId>) -> Result<Outcome> {
    migrate_with(dirs, lost, &mut || {})
}

pub(crate) fn migrate_with(dirs: &[PathBuf], lost: &BTreeSet<ServerId>, pause: Pause<'_>) -> Result<Outcome> {
    let dirs = dirs.iter().map(|dir| Directory::examine(dir)).collect::<Result<Vec<_>>>()?;
    match dirs.iter().filter(|dir| dir.stage >= Stage::Exchanging).max_by_key(|dir| dir.stage) {
        Some(ahead) => continue_exchange(&dirs, ahead, lost, pause),
        None => convert(&dirs, lost, pause).map(Outcome::Converted),
    }
}

/// Finishes the conversion that has begun to exchange the files of `ahead`.
fn continue_exchange(
    dirs: &[Directory],
    ahead: &Directory,
    lost: &BTreeSet<ServerId>,
    pause: Pause<'_>,
) -> Result<Outcome> {
    let Some(behind) = dirs.iter().find(|dir| dir.stage != Stage::New) else {
        dirs.iter().try_for_each(Directory::discard_new_files)?;
        return Ok(Outcome::NothingToDo);
    };
    let conversion = |dir: &Directory| dir.record.as_ref().map(|record| record.conversion);
    let other = dirs.iter().find(|dir| conversion(dir) != conversion(ahead));
    let (Some(record), None) = (&ahead.record, other) else {
        let other = other.filter(|other| other.stage != Stage::New).unwrap_or(behind);
        return Err(MigrateError::Mixed { converted: ahead.path.clone(), other: other.path.clone() });
    };
    let is_here =
        |server| dirs.iter().flat_map(|dir| &dir.record).any(|record| record.server == Some(server));
    survey::check_complete(&record.servers, is_here, lost)?;
    dirs.iter().try_for_each(|dir| dir.exchange(pause)).map_err(unfinished)?;
    Ok(Outcome::Continued)
}

fn convert(dirs: &[Directory], lost: &BTreeSet<ServerId>, pause: Pause<'_>) -> Result<Report> {
    dirs.iter().try_for_each(Directory::check_movable)?;
    let identities = dirs.iter().map(|dir| Identity::read(&dir.old_identity(), &dir.path));
    let identities = identities.collect::<Result<Vec<_>>>()?;
    let sources = survey::open(dirs, &identities)?;
    let survey = if sources.is_empty() { None } else { Some(Survey::of(&sources, lost)?) };
    let survey = survey.as_ref();
    let targets = dirs.iter().zip(&identities).map(|(dir, identity)| {
        let server = identity.cluster.as_ref().map(|membership| membership.server_id);
        let server =
            server.filter(|server| survey.is_some_and(|survey| survey.topology.server(*server).is_some()));
        Target { dir, server_hex: &identity.server_hex, server }
    });
    let targets: Vec<Target<'_>> = targets.collect();

    dirs.iter().try_for_each(Directory::discard_new_files)?;
    check_room(&targets, survey)?;
    if let Err(error) = write_new_files(&targets, survey, pause) {
        // The error may be a full disk. The next attempt removes what cannot be removed now.
        dirs.iter().for_each(|dir| _ = dir.discard_new_files());
        return Err(unfinished(error));
    }
    dirs.iter().try_for_each(|dir| dir.block(pause)).map_err(unfinished)?;
    dirs.iter().try_for_each(|dir| dir.exchange(pause)).map_err(unfinished)?;
    Ok(report(&targets, survey, lost))
}

/// A directory, and the server that it is after the conversion.
struct Target<'a> {
    dir: &'a Directory,
    server_hex: &'a str,
    /// `None` for a server without a cluster.
    server: Option<ServerId>,
}

/// Fails if a file system has no room for the new files of all directories on it.
fn check_room(targets: &[Target<'_>], survey: Option<&Survey<'_>>) -> Result<()> {
    let mut needed_by_device = BTreeMap::new();
    for Target { dir: Directory { path, .. }, server, .. } in targets {
        let shards = survey.iter().flat_map(|survey| survey.topology.shards.iter().zip(&survey.shards));
        let here =
            shards.filter(|(shard, _)| server.is_some_and(|server| shard.replica_on(server).is_some()));
        let device = std::fs::metadata(path).map_err(at(path))?.dev();
        let needed_bytes = needed_by_device.entry(device).or_default();
        // The second segment's worth is for the small files.
        *needed_bytes += 2 * SEGMENT_BYTES + here.map(|(_, shard)| shard.snapshot_bytes).sum::<u64>();
    }
    for Target { dir: Directory { path, .. }, .. } in targets {
        let needed_bytes = needed_by_device[&std::fs::metadata(path).map_err(at(path))?.dev()];
        let free_bytes = StdDisk.available_bytes(path).map_err(at(path))?;
        if free_bytes < needed_bytes {
            return Err(MigrateError::NoRoom { dir: path.clone(), free_bytes, needed_bytes });
        }
    }
    Ok(())
}

/// Writes a complete data directory of this version inside each old one.
fn write_new_files(targets: &[Target<'_>], survey: Option<&Survey<'_>>, pause: Pause<'_>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime without threads and sockets needs nothing of the system");
    let wal = WalConfig { segment_bytes: SEGMENT_BYTES, reserve_bytes: 0, ..WalConfig::default() };
    let mut new = Vec::new();
    for Target { dir, server_hex, .. } in targets {
        pause();
        new.push(NewDirectory::begin(&dir.new_files(), (*server_hex).to_owned(), wal.clone())?);
    }
    if let Some(survey) = survey {
        let members = targets.iter().zip(&mut new).filter_map(|(target, new)| Some((target.server?, new)));
        runtime.block_on(write_groups(members.collect(), survey, pause))?;
    }
    let conversion = Environment::real().draw();
    let servers = survey.map(|survey| survey::addresses(&survey.topology)).unwrap_or_default();
    for (target, new) in targets.iter().zip(new) {
        pause();
        new.finish()?;
        target.dir.record_new_files(&Record {
            conversion,
            server: target.server,
            servers: servers.clone(),
        })?;
    }
    Ok(())
}

async fn write_groups(
    mut servers: Vec<(ServerId, &mut NewDirectory)>,
    Survey { topology, meta_voters, shards }: &Survey<'_>,
    pause: Pause<'_>,
) -> Result<()> {
    for (server, new) in &mut servers {
        new.add_topology(topology, *server, meta_voters).await?;
    }
    for (shard, found) in topology.shards.iter().zip(shards) {
        pause();
        let (strings, at) = found.read()?;
        let data = export::replica(strings, &Configure::of(topology, shard), at)
            .map_err(|error| MigrateError::Unfit(format!("shard {}: {error}", shard.id)))?;
        for (server, new) in &servers {
            new.add_replica(topology, shard, *server, &data).await?;
        }
    }
    Ok(())
}

fn report(targets: &[Target<'_>], survey: Option<&Survey<'_>>, lost: &BTreeSet<ServerId>) -> Report {
    let shards = survey.iter().flat_map(|survey| survey.topology.shards.iter().zip(&survey.shards));
    let shards = shards.map(|(shard, found)| {
        let servers: BTreeSet<ServerId> = shard.replicas.iter().map(|replica| replica.server).collect();
        ConvertedShard {
            id: shard.id,
            keys: found.keys,
            from: found.best.as_ref().map(|(dir, _)| dir.path.clone()),
            servers: servers.difference(lost).copied().collect(),
            doubts: found.doubts.clone(),
        }
    });
    let without_cluster = targets.iter().filter(|target| target.server.is_none());
    Report {
        cluster_id: survey.map(|survey| survey.topology.cluster_id.clone()),
        shards: shards.collect(),
        without_cluster: without_cluster.map(|target| target.dir.path.clone()).collect(),
    }
}

fn unfinished(error: MigrateError) -> MigrateError {
    MigrateError::Unfinished(Box::new(error))
}
