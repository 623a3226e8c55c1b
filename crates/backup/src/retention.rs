//! Deletes old backups, the remains of incomplete ones, and archived logs that no backup needs.

use crate::archive::History;
use crate::archive::decisions::Decisions;
use crate::archiver::Cursor;
use crate::catalog::order::sort_by_position;
use crate::manifest::{MANIFEST, formatted};
use crate::read::Backup;
use crate::schedule::Schedule;
use crate::store::Store;
use crate::store::unless_immutable;
use crate::take::{CompletedBackup, Origin, TIME, folder_name};
use anyhow::Result;
use kvorum_node::Promotion;

/// An incomplete backup counts as abandoned when its cut is a day old.
pub(crate) const ABANDONED_MS: u64 = 86_400_000;

/// The numbers of backups that were due for deletion.
#[derive(Clone, Copy, Default, Debug)]
pub struct ExpiredBackups {
    /// Those that are gone.
    pub removed: usize,
    /// Those that the store still protects.
    pub immutable: usize,
}

/// Keeps the `keep` newest complete backups of the cluster and origin of `backup`, which always stays. Deletes
/// the older ones, and returns their number. Also deletes abandoned ones.
///
/// # Errors
/// Those of the store.
pub fn remove_old(store: &Store, backup: &CompletedBackup, keep: u64) -> Result<ExpiredBackups> {
    remove_old_except(store, backup, keep, |_| false)
}

/// Like [`remove_old`], and also deletes the logs before the oldest remaining base backup.
///
/// While the log is archived, the current history stays with its newest base, and the extra backups after
/// gaps do not shorten the period that the schedule covers. The base of a promotion stays, so that it can be repeated.
pub(crate) fn remove_old_with_logs(
    store: &Store,
    backup: &CompletedBackup,
    schedule: &Schedule,
) -> Result<()> {
    let cluster_id = &backup.manifest.cluster_id;
    // A history's cursor is written first, so this order cannot mistake a new history for an old one.
    let histories = History::all(store, cluster_id)?;
    let cursor = if schedule.archives_log { Cursor::load(store, cluster_id)? } else { None };
    let base = cursor.as_ref().and_then(|cursor| cursor.base.as_deref());
    let period_ms = (schedule.interval.as_millis() as u64).saturating_mul(schedule.keep.saturating_sub(1));
    let period_start = formatted(backup.manifest.at_ms.saturating_sub(period_ms), TIME);
    let promoted = promoted_base(store, cluster_id)?;
    let is_needed = |folder: &str| {
        Some(folder) == promoted.as_deref()
            || schedule.archives_log
                && (Some(folder) == base || folder > period_start.as_str() && folder < backup.folder.as_str())
    };
    remove_old_except(store, backup, schedule.keep, is_needed)?;
    for history in histories {
        let is_current = cursor.as_ref().is_some_and(|cursor| cursor.history_ms == history.id_ms);
        trim(store, &history, is_current)?;
    }
    crate::archive::cursors::remove_old(store, cluster_id)
}

/// The folder of the backup that precedes the mark to which a cluster's standby was promoted.
fn promoted_base(store: &Store, cluster_id: &str) -> Result<Option<String>> {
    let Some(Promotion { mark, .. }) = Decisions::of(store, cluster_id).promotion()? else { return Ok(None) };
    let history = History::new(store, cluster_id, mark.history_ms);
    let base_ms = history.bases()?.into_iter().rfind(|at_ms| *at_ms <= mark.at_ms);
    base_ms.map(|at_ms| Ok(history.base(at_ms)?.folder)).transpose()
}

/// Deletes the incomplete backups of one cluster and origin that were cut before `before_ms`.
pub(crate) fn remove_incomplete(
    store: &Store,
    cluster_id: &str,
    origin: Origin,
    before_ms: u64,
) -> Result<()> {
    let limit = folder_name(before_ms, cluster_id, origin);
    for folder in siblings(store, &limit)? {
        if folder < limit && !is_complete(store, &folder)? {
            unless_immutable(store.remove(&folder))?;
        }
    }
    Ok(())
}

pub(crate) fn is_complete(store: &Store, folder: &str) -> Result<bool> {
    Ok(store.len(&format!("{folder}/{MANIFEST}"))?.is_some())
}

fn remove_old_except(
    store: &Store,
    backup: &CompletedBackup,
    keep: u64,
    is_needed: impl Fn(&str) -> bool,
) -> Result<ExpiredBackups> {
    let abandoned = formatted(backup.manifest.at_ms.saturating_sub(ABANDONED_MS), TIME);
    let mut complete = Vec::new();
    let mut readable = Vec::new();
    for folder in siblings(store, &backup.folder)? {
        match Backup::open(store, format!("{folder}/")) {
            Ok(Some(opened)) => readable.push(opened),
            Err(_) if is_complete(store, &folder)? => {}
            Ok(None) | Err(_) => {
                if folder < abandoned {
                    unless_immutable(store.remove(&folder))?;
                }
                continue;
            }
        }
        complete.push(folder);
    }
    // The position of a backup with a corrupt manifest is unknown, so it keeps the place that its time gives it.
    let name = |opened: &Backup<'_>| opened.folder.trim_end_matches('/').to_owned();
    let names: Vec<String> = readable.iter().map(name).collect();
    sort_by_position(&mut readable);
    for (place, opened) in complete.iter_mut().filter(|folder| names.contains(folder)).zip(&readable) {
        *place = name(opened);
    }
    let older = complete.iter().rev().skip_while(|folder| **folder != backup.folder);
    let mut expired = ExpiredBackups::default();
    for folder in older.skip(keep.max(1) as usize).filter(|folder| !is_needed(folder)) {
        if unless_immutable(store.remove(folder))? {
            expired.removed += 1;
        } else {
            expired.immutable += 1;
        }
    }
    Ok(expired)
}

/// The folders of the same cluster and origin, in the order of their times.
fn siblings(store: &Store, folder: &str) -> Result<Vec<String>> {
    let time_len = formatted(0, TIME).len();
    Ok(store.folders()?.into_iter().filter(|other| other.get(time_len..) == folder.get(time_len..)).collect())
}

/// Deletes the part of a history that no remaining backup can replay.
fn trim(store: &Store, history: &History<'_>, is_current: bool) -> Result<()> {
    for at_ms in history.bases()? {
        let base = history.base(at_ms)?;
        if is_complete(store, &base.folder)? {
            history.remove_before(&base.mark)?;
            return Ok(());
        }
    }
    if !is_current {
        unless_immutable(history.remove())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;
    use crate::store::tests::{put, stores};
    use std::time::Duration;

    #[test]
    fn incomplete_backups_are_deleted_without_a_complete_successor() {
        let [complete, abandoned, recent] =
            [1, 2, 4].map(|at_ms| folder_name(at_ms, "own", Origin::Schedule));
        let foreign = folder_name(0, "other", Origin::Schedule);
        for store in stores(&tempfile::tempdir().unwrap()) {
            put(&store, &format!("{complete}/{MANIFEST}"), b"{}");
            for folder in [&foreign, &abandoned, &recent] {
                put(&store, &format!("{folder}/shard-0.snapshot"), b"half");
            }
            remove_incomplete(&store, "own", Origin::Schedule, 3).unwrap();
            assert_eq!(store.folders().unwrap(), [&*foreign, &*complete, &*recent]);
        }
    }

    #[test]
    fn retention_counts_whole_backups_of_one_cluster_and_origin() {
        let name = |half_day: u64, cluster: &str, origin| {
            folder_name(
                manifest(b"").at_ms + half_day * ABANDONED_MS / 2 - 5 * ABANDONED_MS / 2,
                cluster,
                origin,
            )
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
            assert_eq!(remove_old(&store, &backup, 2).unwrap().removed, 1);
            let mut left = [&others[..], &[own(3), own(4), own(5), own(6)]].concat();
            left.sort();
            assert_eq!(store.folders().unwrap(), left);
            // Extra backups after gaps displace nothing within the period of the schedule.
            put(&store, &format!("{}/{MANIFEST}", own(1)), b"{}");
            for (days, stays) in [(3, true), (1, false)] {
                let interval = Duration::from_millis(days * ABANDONED_MS);
                let schedule = Schedule {
                    to: String::new(),
                    interval,
                    keep: 2,
                    archives_log: true,
                    peer: String::new(),
                };
                remove_old_with_logs(&store, &backup, &schedule).unwrap();
                assert_eq!(is_complete(&store, &own(1)).unwrap(), stays);
            }
            assert_eq!(remove_old(&store, &backup, 1).unwrap().removed, 1);
            assert!(store.folders().unwrap().contains(&own(4)), "it may still be written");
        }
    }
}
