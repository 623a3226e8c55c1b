//! Takes a backup of a running cluster, and removes old ones.

use crate::manifest::{MANIFEST, Manifest, ShardFile, formatted};
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use kvorum_cluster::{Feature, FeatureLevel};
use kvorum_node::{AdminClient, AdminError, BackupCut, BackupParts};
use kvorum_tls::PeerTls;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tracing::warn;

/// After the first failed attempt, further ones begin for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after an attempt doubles from the first of these to the second, because each attempt may hold writes.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Time-out of each part. The server gives up a silent leader earlier, and names it.
const PART_TIMEOUT: Duration = Duration::from_secs(15);

/// An unfinished backup counts as abandoned when its cut is a day old.
const ABANDONED_MS: u64 = 86_400_000;

/// The maker of a backup. Retention counts each kind by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// `kvorum backup`.
    Command,
    /// The servers' schedule.
    Schedule,
}

/// A backup that was written successfully.
#[derive(Clone, Debug)]
pub struct CompletedBackup {
    /// Its folder in the store.
    pub folder: String,
    /// Its manifest.
    pub manifest: Manifest,
    /// The longest time for which its cut held the writes of a shard.
    pub held: Duration,
    /// Why the cluster has not recorded it, if it has not.
    pub unrecorded: Option<String>,
}

/// Takes a backup through the server with this peer address. Begins again when a leader changes or a connection breaks.
///
/// # Errors
/// Those of the store, or of the last attempt. The store then has no new manifest.
pub fn take(
    server: &str,
    tls: Option<Arc<PeerTls>>,
    store: &Store,
    origin: Origin,
) -> Result<CompletedBackup> {
    // Its thread answers the server's keep-alive probes while this one waits for the store.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("starting the async runtime")?;
    let mut client = runtime.block_on(AdminClient::connect(server, tls))?;
    let (mut pause, mut deadline) = (PAUSES.0, None);
    let mut backup = loop {
        let error = match attempt(&runtime, &mut client, store, origin) {
            Ok(backup) => break backup,
            Err(error) => error,
        };
        let may_pass = matches!(error.downcast_ref(), Some(AdminError::Interrupted { .. }));
        if !may_pass || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT) {
            return Err(error.context("backup failed"));
        }
        std::thread::sleep(pause);
        pause = PAUSES.1.min(2 * pause);
    };
    if backup.manifest.level.supports(Feature::BackupTimes) {
        let recorded =
            runtime.block_on(client.record_backup(backup.manifest.at_ms, origin == Origin::Schedule));
        backup.unrecorded = recorded.err().map(|error| error.to_string());
    }
    Ok(backup)
}

fn attempt(
    runtime: &Runtime,
    client: &mut AdminClient,
    store: &Store,
    origin: Origin,
) -> Result<CompletedBackup> {
    let mut parts = runtime.block_on(client.backup(false))?;
    let cut = runtime.block_on(parts.cut(PART_TIMEOUT))?;
    let folder = formatted(cut.at_ms, TIME) + &suffix(&cut.topology.cluster_id, origin);
    let held = cut.shards.iter().map(|shard| shard.held).max().unwrap_or_default();
    match write(runtime, &mut parts, &cut, store, &folder) {
        Ok(manifest) => Ok(CompletedBackup { folder, manifest, held, unrecorded: None }),
        Err(error) => {
            if let Err(error) = store.remove(&folder) {
                warn!("{error:#}");
            }
            Err(error)
        }
    }
}

fn write(
    runtime: &Runtime,
    parts: &mut BackupParts,
    cut: &BackupCut,
    store: &Store,
    folder: &str,
) -> Result<Manifest> {
    let (topology, mut shards) = (&cut.topology, Vec::new());
    let writing = |name: &str| format!("writing {}", store.location(name));
    for (shard, at) in topology.shards.iter().zip(&cut.shards) {
        let mut file = ShardFile {
            shard: shard.id.0,
            slots: shard.slots.clone(),
            index: at.index,
            keys: at.keys,
            bytes: 0,
            blocks: Vec::new(),
        };
        let name = format!("{folder}/{}", file.name());
        let mut out = store.create(&name).with_context(|| writing(&name))?;
        while let Some(piece) = runtime.block_on(parts.next_chunk(PART_TIMEOUT))? {
            file.add(&piece);
            out.write(&piece).with_context(|| writing(&name))?;
        }
        out.finish().with_context(|| writing(&name))?;
        shards.push(file);
    }
    for file in &shards {
        let name = format!("{folder}/{}", file.name());
        ensure!(
            store.len(&name)? == Some(file.bytes),
            "{} was deleted or modified during the backup",
            store.location(&name)
        );
    }
    let manifest = Manifest::of(topology, cut.at_ms, shards);
    let name = format!("{folder}/{MANIFEST}");
    let written = store
        .create(&name)
        .and_then(|mut out| out.write(manifest.encode().as_bytes()).and_then(|()| out.finish()));
    written.with_context(|| writing(&name))?;
    Ok(manifest)
}

/// The beginning of a folder's name. Names sort by it.
const TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The rest of a folder's name.
fn suffix(cluster_id: &str, origin: Origin) -> String {
    let cluster: String = cluster_id.chars().take(8).collect();
    format!("-{cluster}{}", if origin == Origin::Schedule { "-scheduled" } else { "" })
}

/// Keeps the `keep` newest whole backups of the cluster and origin of `backup`, which always stays. Removes the older ones, and returns their
/// number. Also removes unfinished ones that nobody can be writing any more.
///
/// # Errors
/// Those of the store.
pub fn remove_old(store: &Store, backup: &CompletedBackup, keep: u64) -> Result<usize> {
    let time_len = formatted(0, TIME).len();
    let is_older =
        |folder: &String| *folder < backup.folder && folder.get(time_len..) == backup.folder.get(time_len..);
    let abandoned = formatted(backup.manifest.at_ms.saturating_sub(ABANDONED_MS), TIME);
    let (mut kept, mut removed) = (1, 0);
    for folder in store.folders()?.into_iter().rev().filter(is_older) {
        let is_whole = store.len(&format!("{folder}/{MANIFEST}"))?.is_some();
        if is_whole && kept < keep {
            kept += 1;
        } else if is_whole || folder < abandoned {
            store.remove(&folder)?;
            removed += usize::from(is_whole);
        }
    }
    Ok(removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;
    use crate::store::tests::{put, stores};

    #[test]
    fn retention_counts_whole_backups_of_one_cluster_and_origin() {
        let name = |half_day: u64, cluster: &str, origin| {
            formatted(manifest(b"").at_ms + half_day * ABANDONED_MS / 2 - 5 * ABANDONED_MS / 2, TIME)
                + &suffix(cluster, origin)
        };
        let own = |half_day| name(half_day, "own", Origin::Schedule);
        let others =
            [name(0, "other", Origin::Schedule), name(0, "own", Origin::Command), "notes".to_owned()];
        for store in stores(&tempfile::tempdir().unwrap()) {
            [own(1), own(3), own(5)]
                .iter()
                .chain(&others)
                .for_each(|folder| put(&store, &format!("{folder}/{MANIFEST}"), b"{}"));
            [own(2), own(4), own(6)]
                .iter()
                .for_each(|folder| put(&store, &format!("{folder}/shard-0.snapshot"), b"half"));
            let backup = CompletedBackup {
                folder: own(5),
                manifest: manifest(b""),
                held: Duration::ZERO,
                unrecorded: None,
            };
            assert_eq!(remove_old(&store, &backup, 2).unwrap(), 1);
            let mut left = [&others[..], &[own(3), own(4), own(5), own(6)]].concat();
            left.sort();
            assert_eq!(store.folders().unwrap(), left);
            assert_eq!(remove_old(&store, &backup, 1).unwrap(), 1);
            assert!(store.folders().unwrap().contains(&own(4)), "it may still be written");
        }
    }
}
