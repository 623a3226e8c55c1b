//! Orders the backups of one cluster by their position in its logs, because their times may come from a wrong clock.

use crate::read::Backup;
use anyhow::Result;

/// Sorts backups that are in the order of their times, so that the newest one is last.
pub(crate) fn sort_by_position(backups: &mut Vec<Backup<'_>>) {
    let Some(first) = backups.first() else { return };
    let has = |backup: &Backup<'_>, shard| backup.manifest.shards.iter().any(|file| file.shard == shard);
    let shards = first.manifest.shards.iter().map(|file| file.shard);
    let common: Vec<u16> = shards.filter(|shard| backups.iter().all(|backup| has(backup, *shard))).collect();
    let index = |backup: &Backup<'_>| -> u128 {
        let files = backup.manifest.shards.iter().filter(|file| common.contains(&file.shard));
        files.map(|file| u128::from(file.index)).sum()
    };
    if backups.is_sorted_by_key(index) {
        return;
    }
    // A shard that was recovered in place continues from an earlier index, in a higher term.
    backups.sort_by_key(index);
    let mut positions = Vec::new();
    let mut terms: u128 = 0;
    for backup in backups.iter() {
        let files = backup.manifest.shards.iter().filter(|file| common.contains(&file.shard));
        // A damaged backup stays behind its predecessor. It fails when it is used.
        terms = files.map(|file| backup.term_of(file).map(u128::from)).sum::<Result<_>>().unwrap_or(terms);
        positions.push((terms, index(backup)));
    }
    let mut all: Vec<_> = positions.into_iter().zip(backups.drain(..)).collect();
    all.sort_by_key(|(position, _)| *position);
    backups.extend(all.into_iter().map(|(_, backup)| backup));
}
