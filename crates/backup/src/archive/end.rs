//! Keeps a restore from leaving out archived writes unnoticed.

use super::error::{ArchiveError, ReplayError};
use super::flushes::Flush;
use super::history::{History, end_ms, folder, supersedes};
use super::target::{RecoveryTarget, Timestamp};
use super::undo::{flush_commands, precedes};
use crate::archiver::Cursor;
use crate::manifest::Manifest;
use crate::store::Store;
use anyhow::Result;

/// The target of a restore that names none: `latest`, or `None` for the `newest` backup if there is no archive.
///
/// # Errors
/// When a flush follows that backup. Only the user knows whether the restore is meant to undo it.
pub(crate) fn default_target(store: &Store, newest: &Manifest) -> Result<Option<RecoveryTarget>> {
    let histories = History::all(store, &newest.cluster_id)?;
    for history in &histories {
        let (commands, errors) = flush_commands(history)?;
        if let Some(error) = errors.into_iter().next() {
            return Err(ReplayError::FlushesUnknown(error).into());
        }
        // Positions in the log are exact, whereas times come from different clocks.
        let base = history.base(newest.at_ms).ok();
        let is_later = |command: &&Vec<Flush>| match &base {
            Some(base) => precedes(&base.mark, command),
            None => command[0].at_ms > newest.at_ms,
        };
        if let Some(flush) = commands.iter().find(is_later).map(|command| command[0]) {
            return Err(ReplayError::FlushFollows {
                flush: format!("{} at {}", flush.scope, Timestamp(flush.at_ms)),
                before: RecoveryTarget::BeforeFlush(flush.id()),
            }
            .into());
        }
    }
    Ok((!histories.is_empty()).then_some(RecoveryTarget::Latest))
}

/// Compares the archive with the cluster's `newest` backup. Returns a line for the user if `target` takes that
/// backup although the archive reaches further, or because there is none, or takes an older archive.
///
/// # Errors
/// When `target` needs the current history, and that has lost its bases.
pub(crate) fn check_end(
    store: &Store,
    newest: &Manifest,
    target: Option<RecoveryTarget>,
) -> Result<Option<String>> {
    let cluster_id = &newest.cluster_id;
    match target {
        None => {
            // A backup must restore even if the archive is unreadable.
            let end_ms = end_ms(store, cluster_id).ok().flatten();
            let end = end_ms.filter(|end_ms| *end_ms > newest.at_ms).map(Timestamp);
            Ok(end.map(|end| format!("The log archive continues to {end}; add --at latest to include it.\n")))
        }
        Some(RecoveryTarget::BeforeFlush(_)) => Ok(None),
        Some(RecoveryTarget::Time(at_ms)) if at_ms < newest.at_ms => Ok(None),
        Some(_) => {
            check_base(store, newest)?;
            let location = store.location(&folder(cluster_id));
            if History::all(store, cluster_id)?.is_empty() {
                return Ok(Some(format!(
                    "There is no log archive in {location}, so the backup is the latest state.\n"
                )));
            }
            let is_older =
                target != Some(RecoveryTarget::Latest) && !supersedes(store, cluster_id, newest.at_ms)?;
            let at = Timestamp(newest.at_ms);
            Ok(is_older.then(|| format!("Warning: the backup of {at} is newer than the archive's last mark; --at latest uses it.\n")))
        }
    }
}

/// Only the cursor tells a history that lost its bases from one that never had any.
fn check_base(store: &Store, newest: &Manifest) -> Result<()> {
    let Some(cursor) = Cursor::load(store, &newest.cluster_id)? else { return Ok(()) };
    let Some(backup) = cursor.base.filter(|_| cursor.mark_ms > newest.at_ms) else { return Ok(()) };
    let history = History::new(store, &newest.cluster_id, cursor.history_ms);
    if !history.bases()?.is_empty() {
        return Ok(());
    }
    // A base is named after the time in its backup's folder.
    let time = backup.split('-').next().unwrap_or_default();
    let object = store.location(&history.name(&format!("bases/{time}")));
    Err(ReplayError::OnlyBackup { error: ArchiveError::Missing(object), last: Timestamp(newest.at_ms) }
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackupSelector;
    use crate::archive::cursors;
    use crate::manifest::tests::manifest;

    #[test]
    fn archived_writes_are_never_left_out_silently() {
        let dir = tempfile::tempdir().unwrap();
        let location = dir.path().to_str().unwrap();
        let store = Store::open(location).unwrap();
        let select = |at| {
            let selected = BackupSelector { at, ..BackupSelector::default() }.select(location);
            selected.map(|selected| selected.describe()).map_err(|error| error.to_string())
        };
        let back_up = |folder: &str, at_ms| {
            let manifest = Manifest { at_ms, cluster_id: "a".to_owned(), ..manifest(b"") };
            store.put(&format!("{folder}/manifest.json"), manifest.encode().as_bytes()).unwrap();
        };
        let latest = Some(RecoveryTarget::Latest);
        back_up("19700101T000001.000Z-a", 1000);
        assert!(select(latest).unwrap().contains("no log archive"));

        let history = History::new(&store, "a", 0);
        let cursor = br#"{"history_ms": 0, "mark_ms": 2000, "base": "19700101T000001.000Z-a", "shards": {}}"#;
        store.put(&cursors::name("a", 0), cursor).unwrap();
        store.put(&history.base_name(1000), b"").unwrap();
        store.put(&history.mark_name(2000), b"").unwrap();
        assert!(select(None).unwrap().contains("continues to 1970-01-01T00:00:02.000Z"));
        for (at_ms, warns) in [(1000, false), (3000, true)] {
            let newest = Manifest { at_ms, cluster_id: "a".to_owned(), ..manifest(b"") };
            assert_eq!(check_end(&store, &newest, Some(RecoveryTarget::EndOfLogs)).unwrap().is_some(), warns);
        }

        let corrupt = select(latest).unwrap_err();
        assert!(
            corrupt.contains("is corrupt") && corrupt.contains("is 1970-01-01T00:00:01.000Z"),
            "{corrupt}"
        );
        store.remove_file(&history.base_name(1000)).unwrap();
        assert!(select(latest).unwrap_err().contains(&format!("{} is missing", history.base_name(1000))));
        select(None).unwrap();
        back_up("19700101T000003.000Z-a", 3000);
        assert!(select(latest).unwrap().contains("Reached 1970-01-01T00:00:03.000Z"));
    }
}
