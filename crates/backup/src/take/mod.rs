//! Takes a backup of a running cluster.

mod meter;

use crate::manifest::{MANIFEST, Manifest, ShardFile, formatted};
use crate::retention::{ABANDONED_MS, remove_incomplete};
use crate::store::Store;
use anyhow::{Context, Result, ensure};
use kvorum_node::AdminCredentials;
use kvorum_node::{AdminError, BackupCut, BackupParts, FailoverClient};
use meter::BackupMeter;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tracing::warn;

/// After the first failed attempt, further ones begin for this long.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after an attempt doubles from the first of these to the second, because each attempt may hold writes.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// Time-out of each part. The server gives up a silent leader earlier, and names it.
const PART_TIMEOUT: Duration = Duration::from_secs(15);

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
/// A manual backup moves to another server when this one fails.
///
/// # Errors
/// Those of the store, or of the last attempt. The store then has no new manifest.
pub fn take(
    server: &str,
    credentials: AdminCredentials,
    store: &Store,
    origin: Origin,
) -> Result<CompletedBackup> {
    take_with_cut(server, credentials, store, origin, false).map(|(backup, _)| backup)
}

/// Like [`take`]. A `replayable` backup has the whole state of each shard, and can be a base of the log archive.
pub(crate) fn take_with_cut(
    server: &str,
    credentials: AdminCredentials,
    store: &Store,
    origin: Origin,
    replayable: bool,
) -> Result<(CompletedBackup, BackupCut)> {
    // Its thread answers the server's keep-alive probes while this one waits for the store.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("starting the async runtime")?;
    let mut client = runtime.block_on(FailoverClient::connect(server, credentials))?;
    let meter = BackupMeter::start();
    let (mut pause, mut deadline) = (PAUSES.0, None);
    let (mut backup, cut) = loop {
        let error = match attempt(&runtime, &mut client, store, origin, replayable, &meter) {
            Ok(taken) => break taken,
            Err(error) => error,
        };
        let may_pass = matches!(error.downcast_ref(), Some(AdminError::Interrupted { .. }));
        let has_moved =
            origin == Origin::Command && error.is::<AdminError>() && runtime.block_on(fail_over(&mut client));
        if !(may_pass || has_moved)
            || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT)
        {
            return Err(error.context("backup failed"));
        }
        std::thread::sleep(pause);
        pause = PAUSES.1.min(2 * pause);
    };
    let record = |client: &mut FailoverClient| {
        runtime.block_on(client.current().record_backup(cut.at_ms, origin == Origin::Schedule))
    };
    let mut recorded = record(&mut client);
    if recorded.is_err() && origin == Origin::Command && runtime.block_on(fail_over(&mut client)) {
        recorded = record(&mut client);
    }
    backup.unrecorded = recorded.err().map(|error| error.to_string());
    Ok((backup, cut))
}

/// Moves to another server if the current one does not respond. Returns whether it did.
async fn fail_over(client: &mut FailoverClient) -> bool {
    client.discover().await.is_err() && client.switch().await
}

fn attempt(
    runtime: &Runtime,
    client: &mut FailoverClient,
    store: &Store,
    origin: Origin,
    replayable: bool,
    meter: &BackupMeter,
) -> Result<(CompletedBackup, BackupCut)> {
    let mut parts = runtime.block_on(client.current().backup(replayable))?;
    let cut = runtime.block_on(parts.cut(PART_TIMEOUT))?;
    client.learn(&cut.topology);
    meter.begin_attempt(&cut);
    let folder = folder_name(cut.at_ms, &cut.topology.cluster_id, origin);
    let held = cut.shards.iter().map(|shard| shard.held).max().unwrap_or_default();
    match write(runtime, &mut parts, &cut, store, &folder, meter) {
        Ok(manifest) => Ok((CompletedBackup { folder, manifest, held, unrecorded: None }, cut)),
        Err(error) => {
            // The remains of killed backups may be what fills the store.
            let abandoned_ms = cut.at_ms.saturating_sub(ABANDONED_MS);
            let removed = store
                .remove(&folder)
                .and_then(|()| remove_incomplete(store, &cut.topology.cluster_id, origin, abandoned_ms));
            if let Err(error) = removed {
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
    meter: &BackupMeter,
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
            meter.add(piece.len());
            out.write(&piece).with_context(|| writing(&name))?;
        }
        out.finish().with_context(|| writing(&name))?;
        shards.push(file);
        meter.finish_shard();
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
pub(crate) const TIME: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The folder of a backup that is cut at this time.
pub(crate) fn folder_name(at_ms: u64, cluster_id: &str, origin: Origin) -> String {
    let cluster: String = cluster_id.chars().take(8).collect();
    let suffix = if origin == Origin::Schedule { "-scheduled" } else { "" };
    format!("{}-{cluster}{suffix}", formatted(at_ms, TIME))
}
