//! Starts a replica from its newest intact snapshot and the log behind it.
//!
//! `docs/internals/formats.md` has the rules. No acknowledged entry may be missing after the start. Where that cannot be shown, the
//! replica does not start.

use std::{io, path::PathBuf, sync::Arc};

use super::{
    Receiver, SnapshotFile, SnapshotStore,
    format::{Header, ReadError},
    store::Partial,
};
use crate::{
    env::runtime::blocking,
    state_machine::{ApplyError, Machine, restore},
    wal::{GroupLog, GroupState, finish},
};

/// Why a replica cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(
        "{0}; it may contain acknowledged writes that the log does not cover: this replica has to be \
         replaced"
    )]
    Damaged(ReadError),
    #[error(
        "the log starts after entry {purged}, but the snapshot of the earlier entries is missing in {}",
        dir.display()
    )]
    Missing { purged: u64, dir: PathBuf },
    #[error("the log starts after entry {purged}, but {} ends at entry {last}", file.display())]
    Gap { purged: u64, last: u64, file: PathBuf },
    #[error("{} exists, but the log is empty: the log and its votes were lost", file.display())]
    LogLost { file: PathBuf },
    #[error(transparent)]
    Restore(#[from] ApplyError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

impl StartError {
    /// Whether another attempt is useless, because the missing data is gone.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            StartError::Damaged(_)
                | StartError::Missing { .. }
                | StartError::Gap { .. }
                | StartError::LogLost { .. }
        )
    }
}

/// Puts the machine into the state of the newest snapshot, which becomes the store's current one, and removes entries from the
/// log that contradict it. Returns the receiving end for snapshots of leaders.
pub(crate) async fn start(
    store: &Arc<SnapshotStore>,
    machine: &Arc<dyn Machine>,
    log: &GroupLog,
) -> Result<Receiver, StartError> {
    let state = log.state();
    let (current, partial) = {
        let (store, machine, state) = (store.clone(), machine.clone(), state.clone());
        let environment = store.environment().clone();
        blocking(&environment, move || read(&store, &*machine, &state)).await?
    };
    if let Some(file) = &current {
        reconcile(&file.header, log, &state)
            .await
            .map_err(|source| StartError::Io { path: file.path.clone(), source })?;
    }
    Ok(Receiver::new(store.clone(), partial))
}

type Found = (Option<Arc<SnapshotFile>>, Option<Partial>);

fn read(store: &SnapshotStore, machine: &dyn Machine, log: &GroupState) -> Result<Found, StartError> {
    let io = |source| StartError::Io { path: store.dir().to_owned(), source };
    let purged = log.purged.map(|purged| purged.index);
    let mut damaged: Option<(u64, ReadError)> = None;
    let mut current = None;
    for (index, path) in store.finished().map_err(io)? {
        if log.vote.is_none() && log.last.is_none() {
            return Err(StartError::LogLost { file: path });
        }
        if purged > Some(index) {
            // Older snapshots do not reach that far either.
            let purged = purged.unwrap_or(0);
            return Err(match damaged {
                Some((_, damage)) => StartError::Damaged(damage),
                None => StartError::Gap { purged, last: index, file: path },
            });
        }
        match store.load(&path).and_then(|file| file.verify().map(|()| file)) {
            Ok(file) => {
                current = Some(file);
                break;
            }
            Err(ReadError::Io { file, source }) => return Err(StartError::Io { path: file, source }),
            Err(damage) => {
                damaged.get_or_insert((index, damage));
            }
        }
    }
    if current.is_none()
        && damaged.is_none()
        && let Some(purged) = purged
    {
        return Err(StartError::Missing { purged, dir: store.dir().to_owned() });
    }
    if let Some((index, damage)) = damaged {
        // The log can replace the damaged snapshot if it begins where the older snapshot ends, or earlier, and reaches as far as
        // the damaged one. It has no gaps.
        let begins = current.as_ref().map(|file: &Arc<SnapshotFile>| file.header.last.index);
        let reaches = log.last.map(|last| last.index).max(begins);
        if begins < purged || reaches < Some(index) {
            return Err(StartError::Damaged(damage));
        }
        tracing::warn!(
            %damage, group = store.group(),
            "skipping a corrupt snapshot: the log covers its entries"
        );
    }
    if let Some(file) = &current {
        restore(file, machine)?;
    }
    let partial = store.settle(current.clone()).map_err(io)?;
    Ok((current, partial))
}

/// Removes entries from the log that contradict the snapshot. Such a log was not completely on disk when power was lost. The
/// snapshot holds only committed entries, so none of the contradicting entries was committed.
async fn reconcile(snapshot: &Header, log: &GroupLog, state: &GroupState) -> io::Result<()> {
    let last = snapshot.last;
    let purged = state.purged.map(|purged| purged.index);
    if purged >= Some(last.index) {
        return Ok(());
    }
    let stored = log.read(last.index..last.index + 1, 1)?;
    match stored.first().filter(|record| record.index == last.index) {
        Some(record) if record.position() == last => return Ok(()),
        Some(_) => {
            let keep = last.index.checked_sub(1);
            finish(|done| log.truncate_after(keep, done)).await?;
        }
        None => {}
    }
    finish(|done| log.purge_to(last, done)).await
}
