//! The objects in which the archive's writer keeps its position.
//!
//! From level 4 on, each position is a new object with the next number, because protected buckets reject overwrites
//! or keep every version. Number 0 is the single object that earlier levels overwrite.

use super::folder;
use crate::store::{Store, unless_immutable};
use anyhow::Result;

const MAX_BYTES: u64 = 16 << 20;

/// One page of a listing in S3.
const PER_FOLDER: u64 = 1000;

pub(crate) fn name(cluster_id: &str, number: u64) -> String {
    match number {
        0 => format!("{}/cursor.json", folder(cluster_id)),
        _ => format!("{}/cursors/{:016}/{number:016}.json", folder(cluster_id), number - number % PER_FOLDER),
    }
}

/// The highest number, and the content of its object.
pub(crate) fn newest(store: &Store, cluster_id: &str) -> Result<(u64, Option<Vec<u8>>)> {
    let mut folders = folders(store, cluster_id)?;
    let mut number = 0;
    while number == 0
        && let Some(folder) = folders.pop()
    {
        let files = store.list(&folder)?;
        number =
            files.iter().filter_map(|file| file.name.strip_suffix(".json")?.parse().ok()).max().unwrap_or(0);
    }
    Ok((number, store.get(&name(cluster_id, number), MAX_BYTES)?))
}

/// Keeps the newest cursor's folder, and the one before it, which a reader may just have listed.
pub(crate) fn remove_old(store: &Store, cluster_id: &str) -> Result<()> {
    let first_kept = name(cluster_id, newest(store, cluster_id)?.0.saturating_sub(PER_FOLDER).max(1));
    let is_old = |folder: &&String| **folder < first_kept && !first_kept.starts_with(*folder);
    for folder in folders(store, cluster_id)?.iter().filter(is_old) {
        if !unless_immutable(store.remove_folder(folder))? {
            break;
        }
    }
    Ok(())
}

fn folders(store: &Store, cluster_id: &str) -> Result<Vec<String>> {
    let root = format!("{}/cursors", folder(cluster_id));
    Ok(store.folders_in(&root)?.iter().map(|name| format!("{root}/{name}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_number_counts_and_old_folders_go() {
        for store in crate::store::tests::stores(&tempfile::tempdir().unwrap()) {
            for (number, folders_left) in [(0, 0), (1, 1), (999, 1), (1000, 2), (2000, 2), (9000, 1)] {
                let content = number.to_string().into_bytes();
                store.put(&name("a", number), &content).unwrap();
                remove_old(&store, "a").unwrap();
                assert_eq!(newest(&store, "a").unwrap(), (number, Some(content)));
                assert_eq!(folders(&store, "a").unwrap().len(), folders_left);
            }
        }
    }
}
