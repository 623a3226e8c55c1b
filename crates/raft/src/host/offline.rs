//! Groups of a server that does not run: their state is read from its data directory, and new groups can begin with such a state.
//!
//! Contract: reading changes nothing on disk. It goes as far as the directory is intact: a damaged log counts up to the damage,
//! and a damaged snapshot is skipped. Of several copies of a group, the one that [reaches farthest](Reached) has every committed
//! entry that any of them has, because Raft elects leaders by the same rule. Entries at the end that may not have been committed
//! are applied like the others.
//!
//! The caller knows which copies there are, and what the state means.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::PathBuf,
    sync::Arc,
};

use crate::{
    env::{clock::Environment, disk::Disk},
    snapshot::{Header, SnapshotConfig, SnapshotFile, SnapshotStore},
    state_machine::{ApplyError, Image, Machine, restore, run},
    types::{Member, Membership, Payload, StoredMembership, is_membership},
    wal::{GroupId, GroupLog, OfflineLog, Position, Record, Wal, WalError, finish},
};
use futures::future::BoxFuture;
use kvorum_proto::raft as wire;
use prost::Message;

/// Bytes of entries read at a time.
const READ_BYTES: usize = 1 << 20;

/// The position of the last entry in a copy of a group. Of two copies, the one with the greater position has every committed
/// entry that either has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Reached {
    /// Term of the last entry.
    pub term: u64,
    /// Index of the last entry.
    pub index: u64,
}

/// The groups in the data directory of a server that does not run.
pub struct OfflineGroups {
    log: OfflineLog,
    disk: Arc<dyn Disk>,
    environment: Environment,
    snapshots: SnapshotConfig,
}

/// A group's data in one directory.
pub struct GroupCopy {
    group: GroupId,
    log: GroupLog,
    snapshot: Option<Arc<SnapshotFile>>,
    /// Entries to apply on top of the snapshot.
    entries: Range<u64>,
    /// The last entry of this copy.
    pub reached: Reached,
    /// The last entry that its server knew to be committed.
    pub committed: Option<Reached>,
    /// If a file is damaged: why this copy may lack data that its server had.
    pub damage: Option<String>,
}

impl OfflineGroups {
    /// Opens the log in `wal` and the snapshots in `snapshots`.
    ///
    /// # Errors
    /// When the files cannot be read at all.
    pub fn open(
        environment: &Environment,
        disk: Arc<dyn Disk>,
        wal: PathBuf,
        snapshots: PathBuf,
    ) -> Result<OfflineGroups, WalError> {
        let log = OfflineLog::open(environment.clone(), disk.clone(), wal)?;
        let snapshots = SnapshotConfig { dir: snapshots, ..SnapshotConfig::default() };
        Ok(OfflineGroups { log, disk, environment: environment.clone(), snapshots })
    }

    /// The copy of a group that reaches farthest, from its snapshots and its log; `None` when there is no data. Reads all
    /// snapshots of the group.
    pub fn group(&self, group: GroupId) -> Option<GroupCopy> {
        let log = self.log.group(group);
        let mut damage = self.log.damage.clone();
        let environment = self.environment.clone();
        let store = SnapshotStore::of_group(
            self.disk.clone(),
            &self.snapshots,
            group.0,
            environment,
            self.log.space(),
        );
        // A group without a directory has no snapshots.
        let files = store.finished().unwrap_or_default();
        let mut best = GroupCopy::of(group, None, &log);
        for (index, path) in files.into_iter().rev() {
            let copy = match store.load(&path).and_then(|file| file.verify().map(|()| file)) {
                Ok(file) => GroupCopy::of(group, Some(file), &log),
                Err(error) => {
                    // Not reported when the log or another snapshot reaches as far.
                    if best.as_ref().is_none_or(|best| best.reached.index < index) {
                        damage = Some(error.to_string());
                    }
                    None
                }
            };
            // Of equal copies, this takes the last one: with a newer snapshot, fewer entries have to be applied.
            best = best.into_iter().chain(copy).max_by_key(|copy| copy.reached);
        }
        best.map(|copy| GroupCopy { damage, ..copy })
    }
}

impl GroupCopy {
    /// The copy that consists of `snapshot` and the log behind it. Without a snapshot, it is the log alone, or `None` when the
    /// log does not begin with the first entry.
    fn of(group: GroupId, snapshot: Option<Arc<SnapshotFile>>, log: &GroupLog) -> Option<GroupCopy> {
        let last = log.state().last.map(|last| Reached { term: last.term, index: last.index });
        let entry_at = |index: u64| {
            let records = log.read(index..index + 1, 1).ok()?;
            records.first().map(Record::position).filter(|at| at.index == index)
        };
        let alone = snapshot.as_ref().map(|file| reached_by(file));
        let next = alone.map_or(0, |alone| alone.index + 1);
        // A log with another entry in the place of the snapshot's last one is obsolete.
        let agrees = snapshot.as_ref().is_none_or(|file| {
            let last = file.header.last;
            entry_at(last.index).is_none_or(|entry| entry == last)
        });
        let goes_on = last.filter(|last| Some(*last) > alone && last.index >= next);
        let farther = goes_on.filter(|_| agrees && entry_at(next).is_some());
        let reached = farther.or(alone)?;
        let entries = next..farther.map_or(next, |farther| farther.index + 1);
        let saved = log.state().committed.and_then(|bytes| wire::LogId::decode(bytes).ok());
        let in_log = saved.and_then(|saved| entry_at(saved.index.min(reached.index))).filter(|_| agrees);
        let committed = alone.max(in_log.map(|at| Reached { term: at.term, index: at.index }));
        Some(GroupCopy { group, log: log.clone(), snapshot, entries, reached, committed, damage: None })
    }

    /// Whether this copy has an entry; `None` when its log does not reach back so far.
    pub fn has(&self, entry: Reached) -> Option<bool> {
        if entry.index > self.reached.index {
            return Some(false);
        }
        let snapshot = self.snapshot.as_deref().map(reached_by).filter(|last| last.index == entry.index);
        let term = snapshot.map(|last| last.term).or_else(|| Some(self.log.position(entry.index)?.term));
        term.map(|term| term == entry.term)
    }

    /// Puts a new machine into the state of this copy. Stops early when a record cannot be read, and the result shows the last
    /// entry that was applied. `None` when nothing can be read.
    ///
    /// # Errors
    /// When the machine refuses the data.
    pub fn replay(&self, machine: &dyn Machine) -> Result<Option<Replayed>, ApplyError> {
        self.replay_before(machine, u64::MAX)
    }

    /// Like [`replay`](Self::replay), but applies no entry of the log from `end` on.
    ///
    /// # Errors
    /// When the machine refuses the data.
    pub fn replay_before(&self, machine: &dyn Machine, end: u64) -> Result<Option<Replayed>, ApplyError> {
        let (mut reached, mut voters) = (None, Vec::new());
        if let Some(file) = &self.snapshot {
            restore(file, machine)?;
            reached = Some(reached_by(file));
            voters = file.header.membership.membership.voters.clone();
        }
        let mut entries = self.entries.start..self.entries.end.min(end);
        while !entries.is_empty() {
            let records = match self.log.read(entries.clone(), READ_BYTES) {
                Ok(records) if !records.is_empty() => records,
                Ok(_) => break,
                Err(error) => {
                    tracing::warn!(
                        %error, group = self.group.0,
                        "cannot read the rest of this copy of the log"
                    );
                    break;
                }
            };
            for record in records {
                run(machine, &record)?;
                if is_membership(&record.payload)
                    && let Ok(Payload::Members(membership)) = Payload::decode(&record.payload)
                {
                    voters = membership.voters;
                }
                reached = Some(Reached { term: record.term, index: record.index });
                entries.start = record.index + 1;
            }
        }
        Ok(reached.map(|reached| Replayed { reached, voters }))
    }
}

/// The result of [`GroupCopy::replay`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replayed {
    /// The last entry that was applied.
    pub reached: Reached,
    /// The voters as of that entry: one set, or two during a membership change. Committed entries are on a majority of each set.
    pub voters: Vec<BTreeSet<u64>>,
}

fn reached_by(file: &SnapshotFile) -> Reached {
    let last = file.header.last;
    Reached { term: last.term, index: last.index }
}

/// How a new group begins; the same for all its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Beginning {
    /// The group.
    pub group: GroupId,
    /// The position of the first state. The group's log continues behind it.
    pub at: Reached,
    /// Voters and learners, by replica id.
    pub members: BTreeMap<u64, Member>,
    /// The members that vote.
    pub voters: BTreeSet<u64>,
}

/// Writes the first state of a new group for its replica `me` on this server. Every other member needs the same beginning and
/// the same state. The group elects a leader as soon as a majority of its voters is opened. The log must not contain the group yet.
///
/// # Errors
/// Errors of the disk. The files that were written are useless then.
pub fn begin_with<'a>(
    wal: &'a Wal,
    snapshots: &'a SnapshotConfig,
    environment: &'a Environment,
    me: u64,
    Beginning { group, at, members, voters }: Beginning,
    image: Box<dyn Image>,
) -> BoxFuture<'a, io::Result<()>> {
    Box::pin(async move {
        // The leader is 0, because no leader of this group wrote the entry.
        let last = Position { index: at.index, term: at.term, leader: 0 };
        let members = Membership { voters: vec![voters], members: Arc::new(members) };
        let membership = StoredMembership { at: Some(last), membership: Arc::new(members) };
        let store = SnapshotStore::open(wal.disk(), snapshots, group.0, environment.clone(), wal.space())?;
        let store = Arc::new(store);
        let header = Header { group: group.0, id: store.draw_id(), last, membership };
        store.build(store.begin_build(), (header, image), None).await?;
        let log = wal.group(group);
        finish(|done| log.purge_to(last, done)).await?;
        // The terms continue, too: the first leader gets the next one.
        let vote = wire::Vote { term: at.term, replica: me, committed: false, election: 0 };
        finish(|done| log.save_vote(vote.encode_to_vec().into(), done)).await
    })
}
