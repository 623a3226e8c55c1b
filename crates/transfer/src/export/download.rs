//! Fetches a snapshot from each shard's leader with SYNC.
//!
//! Contract: the snapshots have each cross-slot transaction whole or not at all, because the cluster pauses those until
//! all snapshots are taken. Other writes go on, so the snapshots are not of one moment.

use std::fs::File;

use kvorum_progress::ByteCounter;
use kvorum_resp::client::ErrorCode;

use super::error::ExportError;
use super::output::Output;
use crate::destination::{Leader, Target};
use crate::error::{Context, Error, Result, SourceError};
use crate::net::connection::Connection;
use crate::net::retry::Retry;
use crate::net::slots::Slots;
use crate::net::snapshot::{self, Incoming};

/// Returns the shards' RDB files. After a transient error, all shards begin again.
pub(super) fn download_all(cluster: &Target, output: &Output) -> Result<Vec<File>> {
    let mut retry = Retry::default();
    let files = loop {
        match attempt(cluster, output) {
            Ok(files) => break files,
            Err(error) => retry.after(error)?,
        }
    };
    for mut leader in cluster.leaders() {
        if leader.run(Slots::read)?.fingerprint() != cluster.slots.fingerprint() {
            return Err(SourceError::SlotMigration.into());
        }
    }
    Ok(files)
}

fn attempt(cluster: &Target, output: &Output) -> Result<Vec<File>> {
    // All connections are made first, which keeps the pause short.
    let leaders = in_parallel(cluster.leaders(), |mut leader| leader.run(announce).map(|()| leader))?;
    let mut coordinator = cluster.leader(0);
    let is_paused = cluster.slots.shards() > 1 && coordinator.run(pause)?;
    let begun = in_parallel(leaders, |mut leader| {
        let incoming = leader.attempt(|connection| begin(connection, is_paused))?;
        Ok((leader, incoming))
    })?;
    if is_paused {
        coordinator.attempt(|connection| connection.call(&["REPLCONF", "cut", "end"]))?;
    }

    let received = ByteCounter::default();
    let _progress = received.show("Receiving", 0);
    let downloads = begun.into_iter().map(|begun| Ok((begun, output.scratch_file()?)));
    in_parallel(downloads.collect::<Result<_>>()?, |((mut leader, incoming), file): ((Leader, _), _)| {
        leader.attempt(|connection| {
            snapshot::receive(connection, incoming, &file, |bytes| received.add(bytes))
                .on_server("SYNC", &connection.address)
        })?;
        Ok(file)
    })
}

fn announce(connection: &mut Connection) -> Result<()> {
    snapshot::announce(connection, "capa", "eof")?;
    snapshot::announce(connection, "rdb-only", "1")
}

/// Returns false if the cluster has no cross-slot transactions.
fn pause(connection: &mut Connection) -> Result<bool> {
    match connection.call(&["REPLCONF", "cut", "begin"]) {
        Err(error) if error.code() == Some(ErrorCode::NoPerm) => Err(ExportError::CutDenied.into()),
        // A server before version 0.4 does not know the option.
        Err(error) if error.is_permanent_rejection() => Ok(false),
        reply => Ok(reply?.integer() == Some(1)),
    }
}

fn begin(connection: &mut Connection, is_paused: bool) -> Result<Incoming> {
    if is_paused {
        connection.call(&["REPLCONF", "cut", "join"])?;
    }
    connection.client.queue(&["SYNC"]);
    snapshot::begin(connection).on_server("SYNC", &connection.address)
}

fn in_parallel<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> Result<R> + Sync) -> Result<Vec<R>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(items.into_iter().map(|item| scope.spawn(|| work(item))));
        threads.into_iter().map(|thread| thread.join().map_err(|_| Error::Panicked)?).collect()
    })
}
