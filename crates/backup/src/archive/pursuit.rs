//! Finds the newest mark that a follower can reach.
//!
//! Contract: a missing object is late, not corrupt. It only keeps the follower at an earlier mark.

use super::error::ArchiveError;
use super::history::History;
use crate::store::Store;
use anyhow::{Result, ensure};
use kvorum_node::MarkId;

/// A cold start looks no further back than this many histories.
const HISTORIES: usize = 2;

/// The marks that a follower could go to.
pub(crate) struct Candidates {
    /// The best first. Each ascends, and a hole before one of its marks is also before the later ones.
    runs: Vec<Vec<MarkId>>,
}

impl Candidates {
    /// The later marks of the same history. It takes one listing.
    pub(crate) fn after(store: &Store, last: &MarkId) -> Result<Candidates> {
        let times = History::new(store, &last.cluster_id, last.history_ms).marks_after(last.at_ms)?;
        Ok(Candidates {
            runs: vec![times.into_iter().map(|at_ms| MarkId { at_ms, ..last.clone() }).collect()],
        })
    }

    /// The marks and bases of a cluster after `last`, also in later histories.
    pub(crate) fn search(store: &Store, cluster_id: &str, last: Option<&MarkId>) -> Result<Candidates> {
        let last = last.filter(|last| last.cluster_id == cluster_id);
        let mut runs = Vec::new();
        for history in History::all(store, cluster_id)?.iter().rev() {
            let bases = history.bases()?;
            let Some(&newest_ms) = bases.last() else { continue };
            let known_ms = last.filter(|last| last.history_ms == history.id_ms).map(|last| last.at_ms);
            let after_ms = known_ms.unwrap_or(bases[bases.len().saturating_sub(2)] - 1);
            let mut times = history.marks_after(after_ms)?;
            times.extend(bases.into_iter().filter(|at_ms| *at_ms > after_ms));
            times.sort_unstable();
            times.dedup();
            let id = |at_ms| MarkId { cluster_id: cluster_id.to_owned(), history_ms: history.id_ms, at_ms };
            let (newer, older) = times.into_iter().map(id).partition(|id| id.at_ms >= newest_ms);
            runs.extend([newer, older]);
            if last.is_some_and(|last| history.id_ms <= last.history_ms) || runs.len() == 2 * HISTORIES {
                break;
            }
        }
        ensure!(
            !runs.is_empty(),
            "{store} is unavailable, or cluster {cluster_id} archives no log there (backup-log)"
        );
        Ok(Candidates { runs })
    }

    /// Adds the last resort.
    pub(crate) fn push(&mut self, id: MarkId) {
        self.runs.push(vec![id]);
    }

    /// Calls `reach` with ascending successes, up to the newest mark that is complete. Returns the object that is missing
    /// for a later one.
    pub(crate) fn pursue(
        &self,
        mut reach: impl FnMut(&MarkId) -> Result<(), ArchiveError>,
    ) -> Result<Option<String>, ArchiveError> {
        let mut missing = None;
        for run in &self.runs {
            let mut untried = &run[..];
            let mut has_advanced = false;
            for attempt in 0.. {
                // Usually either all of them are complete, or none is.
                let index = match attempt {
                    _ if untried.is_empty() => break,
                    0 => untried.len() - 1,
                    1 => 0,
                    _ => untried.len() / 2,
                };
                match reach(&untried[index]) {
                    Ok(()) => {
                        has_advanced = true;
                        untried = &untried[index + 1..];
                    }
                    Err(ArchiveError::Missing(object)) => {
                        missing = Some(object);
                        untried = &untried[..index];
                    }
                    Err(error) => return Err(error),
                }
            }
            if has_advanced {
                break;
            }
        }
        Ok(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_complete_mark_is_found_in_few_attempts() {
        let run = |times: std::ops::Range<u64>| {
            Vec::from_iter(times.map(|at_ms| MarkId { cluster_id: String::new(), history_ms: 0, at_ms }))
        };
        let candidates = Candidates { runs: vec![run(1000..2000), run(0..1000)] };
        for (complete, newest, most_attempts) in
            [(0..2000, Some(1999), 1), (1000..1234, Some(1233), 12), (0..7, Some(6), 14), (0..0, None, 4)]
        {
            let mut attempts = 0;
            let mut reached = None;
            let missing = candidates.pursue(|id| {
                attempts += 1;
                if !complete.contains(&id.at_ms) {
                    return Err(ArchiveError::Missing("late".to_owned()));
                }
                assert!(reached.replace(id.at_ms) < Some(id.at_ms));
                Ok(())
            });
            assert_eq!((reached, missing.unwrap().is_none()), (newest, newest == Some(1999)));
            assert!(attempts <= most_attempts, "{attempts}");
        }
    }
}
