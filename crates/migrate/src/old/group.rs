//! One server's copy of a Raft group: its newest snapshot, and the entries of its log behind that.
//!
//! Entries at the end that may not have been committed count like the others. Their clients got no reply, or an indefinite one.

use super::fields::invalid;
use super::log::{GroupLog, Log};
use super::numbered_files;
use super::snapshot::Snapshot;
use crate::error::{Result, damaged};
use kvorum_proto::raft as wire;
use kvorum_raft::Reached;
use prost::Message;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Kinds of entries, in the last byte of the payload.
const BLANK: u8 = 0;
const PROPOSED: u8 = 1;
const MEMBERS: u8 = 2;

/// The voters of a group: one set, or two during a change. A committed entry is on a majority of each set.
pub(crate) type Voters = Vec<BTreeSet<u64>>;

/// The state of a group.
pub(crate) trait Machine: Default {
    /// Reads the content of a snapshot.
    fn restore(&mut self, content: &mut impl Read) -> io::Result<()>;

    /// Applies the next entry. `proposed` is `None` for one of Raft's own.
    fn apply(&mut self, term: u64, proposed: Option<&[u8]>) -> io::Result<()>;
}

/// A group's data in one directory.
pub(crate) struct GroupCopy<'a> {
    group: u64,
    snapshot: Option<PathBuf>,
    log: &'a Log,
    /// The first entry to apply on top of the snapshot; `None` when there is none.
    next: Option<u64>,
    /// The last entry of this copy.
    pub(crate) reached: Reached,
}

impl<'a> GroupCopy<'a> {
    /// The copy in a log and a directory of snapshots; `None` when there are no data. Checks the whole snapshot.
    pub(super) fn find(group: u64, log: &'a Log, snapshots: &Path) -> Result<Option<GroupCopy<'a>>> {
        let dir = snapshots.join(format!("group-{group:016x}"));
        let snapshot = numbered_files(&dir, "snapshot-", ".kvs")?.pop().map(|(_, path)| path);
        let mut saved = None;
        if let Some(path) = &snapshot {
            let file = Snapshot::open(path, group)?;
            saved = Some(file.last);
            file.read_with(|_| Ok(()))?;
        }
        let empty = GroupLog::default();
        let GroupLog { purged, entries } = log.group(group).unwrap_or(&empty);
        let next = saved.map_or(0, |saved| saved.index + 1);
        let first = purged.map(|purged| purged + 1).or(entries.keys().next().copied());
        if let Some(first) = first.filter(|first| *first > next) {
            return Err(damaged(&dir, format!("the snapshot of the entries before {first} is missing")));
        }
        // A log with another entry in the place of the snapshot's last one is obsolete.
        let agrees =
            saved.is_none_or(|saved| entries.get(&saved.index).is_none_or(|entry| entry.term == saved.term));
        let last = entries.last_key_value().map(|(&index, entry)| Reached { term: entry.term, index });
        let last = last.filter(|last| agrees && last.index >= next);
        let next = last.map(|_| next);
        Ok(last.or(saved).map(|reached| GroupCopy { group, snapshot, log, next, reached }))
    }

    /// The state after the last entry, and the voters at that point.
    pub(crate) fn replay<M: Machine>(&self) -> Result<(M, Voters)> {
        let (mut machine, mut voters) = (M::default(), Voters::new());
        if let Some(path) = &self.snapshot {
            Snapshot::open(path, self.group)?.read_with(|snapshot| {
                voters = voters_of(&snapshot.membership)?;
                machine.restore(snapshot)
            })?;
        }
        let entries = self.log.group(self.group).zip(self.next).map(|(log, next)| log.entries.range(next..));
        self.log.read(entries.into_iter().flatten(), |term, payload| match payload {
            [proposed @ .., PROPOSED] => machine.apply(term, Some(proposed)),
            [membership @ .., MEMBERS] => {
                voters = voters_of(membership)?;
                machine.apply(term, None)
            }
            [BLANK] => machine.apply(term, None),
            _ => Err(invalid("unknown entry type")),
        })?;
        Ok((machine, voters))
    }
}

/// The field numbers of the message are frozen since before the release.
fn voters_of(membership: &[u8]) -> io::Result<Voters> {
    let membership = wire::Membership::decode(membership).map_err(invalid)?;
    Ok(membership.voters.into_iter().map(|voters| voters.replica.into_iter().collect()).collect())
}
