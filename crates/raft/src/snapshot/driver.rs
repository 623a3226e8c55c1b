//! Decides when a group needs a snapshot, and what is purged from its log afterwards: one task per server that checks all its
//! groups in turn.
//!
//! A server builds one snapshot at a time. Each decision is a function of a group's figures ([`Figures`]); the task collects
//! them, then acts. While the disk is nearly full, a snapshot that frees space comes first. While it is full, only such snapshots
//! are taken. The checks go on during a snapshot, and decide how fast it is written.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{SnapshotConfig, archive_hold::ArchiveHold, pace::Urgency};
use crate::{
    replica::{Event, Parts, RaftNode},
    wal::{GroupId, SpaceHandle},
};

/// Why there is no new snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Nothing was applied yet.
    #[error("nothing has been applied yet")]
    Empty,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Failed,
    /// The snapshot could not be written. The replica goes on, and tries again when the next snapshot is due.
    #[error("cannot write the snapshot: {0}")]
    Write(String),
}

/// The newest snapshot of a replica, and counts since the replica was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStats {
    /// Index of the last entry in the newest snapshot; `None` before the first snapshot.
    pub index: Option<u64>,
    /// Size of the newest snapshot, bytes.
    pub bytes: u64,
    /// Bytes of log that were applied since the newest snapshot.
    pub log_bytes: u64,
    /// Index up to which the log was purged.
    pub purged: Option<u64>,
    /// Snapshots built.
    pub built: u64,
    /// Snapshots read: at the start, or because a leader sent one.
    pub installed: u64,
    /// Bytes of snapshots sent to other replicas.
    pub sent_bytes: u64,
    /// Bytes of snapshots received.
    pub received_bytes: u64,
}

/// A replica whose snapshots are taken here.
pub(crate) struct Managed {
    pub(crate) replica: Arc<RaftNode>,
    pub(crate) config: SnapshotConfig,
    /// The size of the last snapshot that was built here, over the size that the machine had expected. 1 before the first one.
    correction: Mutex<f64>,
    /// The last purge left entries for a follower or the archive, so it is repeated.
    is_purge_held: AtomicBool,
    pub(crate) archive: ArchiveHold,
}

/// Snapshots of all groups of a server.
pub(crate) struct Snapshots {
    config: SnapshotConfig,
    space: SpaceHandle,
    groups: Mutex<BTreeMap<GroupId, Weak<Managed>>>,
    /// Held while a snapshot is built.
    building: Semaphore,
    /// Each caller that waits for a snapshot holds a clone.
    callers: Arc<()>,
}

/// Shortest pause after an attempt that failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

impl Snapshots {
    pub(crate) fn new(config: SnapshotConfig, space: SpaceHandle) -> Arc<Snapshots> {
        Arc::new(Snapshots {
            config,
            space,
            groups: Mutex::default(),
            building: Semaphore::new(1),
            callers: Arc::default(),
        })
    }

    pub(crate) fn insert(&self, managed: &Arc<Managed>) {
        self.groups.lock().insert(managed.replica.shared.group, Arc::downgrade(managed));
        // The replica may not have read its data yet. The next snapshot is about as large as the last one.
        let sizes = self.live().into_iter().map(|managed| managed.figures());
        let next_bytes = sizes.map(|figures| figures.next_bytes.max(figures.snapshot_bytes)).max();
        self.space.set_snapshot_bytes(next_bytes.unwrap_or(0));
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.groups.lock().remove(&group);
    }

    /// Builds a snapshot of everything applied, unless the newest one already contains it. Returns the index of its last entry.
    pub(crate) async fn take(&self, managed: &Managed) -> Result<u64, SnapshotError> {
        let _waits = Arc::clone(&self.callers);
        let _one_at_a_time = self.building.acquire().await.map_err(|_| SnapshotError::Failed)?;
        managed.replica.shared.snapshots.set_urgency(Urgency::High);
        managed.build().await
    }

    /// Like [`take`](Self::take), but only as fast as it has to be.
    async fn take_calmly(&self, managed: &Arc<Managed>) -> Result<u64, SnapshotError> {
        let _one_at_a_time = self.building.acquire().await.map_err(|_| SnapshotError::Failed)?;
        let (begin, mut build) = (managed.figures(), pin!(managed.build()));
        loop {
            managed.replica.shared.snapshots.set_urgency(self.urgency(managed, &begin));
            if let Ok(built) = tokio::time::timeout(self.config.interval, &mut build).await {
                return built;
            }
            self.repeat_purges(&self.live());
        }
    }

    /// How much time a snapshot has now, which began with these figures.
    fn urgency(&self, managed: &Arc<Managed>, begin: &Figures) -> Urgency {
        let groups = self.live();
        let figures = self.survey(&groups);
        let is_index_full = entries(&figures) / 5 * 4 > self.config.log_entries;
        let is_oversized = figures.iter().any(|figures| figures.oversized && !figures.failed);
        if is_index_full
            || is_oversized
            || Arc::strong_count(&self.callers) > 1
            || self.space.worthwhile_bytes().is_some()
        {
            return Urgency::High;
        }
        let others = groups.iter().zip(figures).filter(|(other, _)| !Arc::ptr_eq(other, managed));
        let others: Vec<Figures> = others.map(|(_, figures)| figures).collect();
        Figures { damaged: managed.figures().damaged, ..*begin }.urgency(&self.config, &others)
    }

    /// Collects the figures of groups, and keeps room on the disk for the largest snapshot.
    fn survey(&self, groups: &[Arc<Managed>]) -> Vec<Figures> {
        let figures: Vec<Figures> = groups.iter().map(|managed| managed.figures()).collect();
        self.space.set_snapshot_bytes(figures.iter().map(|figures| figures.next_bytes).max().unwrap_or(0));
        figures
    }

    /// Allows no more snapshots, and waits until none is being built.
    pub(crate) async fn close(&self) {
        let live = self.live();
        live.iter().for_each(|managed| managed.replica.shared.snapshots.close());
        for managed in live {
            managed.close().await;
        }
    }

    fn live(&self) -> Vec<Arc<Managed>> {
        let mut groups = self.groups.lock();
        groups.retain(|_, managed| managed.strong_count() > 0);
        groups.values().filter_map(Weak::upgrade).collect()
    }

    /// Checks the groups at regular intervals until `snapshots` is dropped.
    pub(crate) async fn run(snapshots: Weak<Snapshots>) {
        let Some(interval) = snapshots.upgrade().map(|snapshots| snapshots.config.interval) else { return };
        loop {
            tokio::time::sleep(interval).await;
            let Some(snapshots) = snapshots.upgrade() else { return };
            if let Err(error) = snapshots.turn().await {
                tracing::warn!(%error, "snapshot failed");
                tokio::time::sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Purges the entries that followers and the archive no longer hold.
    fn repeat_purges(&self, groups: &[Arc<Managed>]) {
        let held_entries: u64 = groups.iter().map(|managed| managed.entries_held_for_archive()).sum();
        let is_short = held_entries > self.config.log_entries || self.space.worthwhile_bytes().is_some();
        for managed in groups {
            let log = &managed.replica.shared.log;
            // A backlog must be gone before it can cost a write. A working archive needs little.
            let room = if self.space.is_low() { log.segment_bytes() } else { u64::MAX };
            managed.archive.review(log, (!is_short).then_some(self.config.archive_bytes.min(room)));
            if managed.is_purge_held.load(Ordering::Relaxed) {
                managed.purge(false);
            }
        }
    }

    async fn turn(&self) -> Result<(), SnapshotError> {
        let groups = self.live();
        for managed in &groups {
            managed.replica.receiver.tidy().await;
        }
        self.repeat_purges(&groups);
        let figures = self.survey(&groups);
        // This needs no snapshot, so it does not wait until the group is the most urgent one.
        let pinned_max = pinned_max(&self.config, &figures);
        for (managed, figures) in groups.iter().zip(&figures) {
            if figures.pinned_ratio(pinned_max) > 1.0 {
                managed.release();
            }
        }
        let releasing = self.space.worthwhile_bytes().and_then(|worthwhile| {
            let room = self.space.snapshot_room().unwrap_or(0);
            most_freeing(&figures, room, worthwhile).map(|which| (which, Due::Release))
        });
        let urgent = || most_urgent(&self.config, &figures).filter(|_| !self.space.is_disk_full());
        let Some((which, due)) = releasing.or_else(urgent) else { return Ok(()) };
        // A snapshot may take minutes, and other groups may be removed meanwhile.
        let managed = &Arc::clone(&groups[which]);
        drop(groups);
        match due {
            Due::Snapshot => match self.take_calmly(managed).await {
                // The status of a stopped replica already shows that it has stopped.
                Err(SnapshotError::Failed | SnapshotError::Empty) => {}
                result => {
                    result?;
                    managed.purge(false);
                }
            },
            // The log may still have entries that are in the newest snapshot, because a replica that is catching up needs
            // them. Then another snapshot would not help, but a purge does.
            Due::Release if managed.is_purgeable() => managed.release(),
            Due::Release => {
                match self.take(managed).await {
                    Err(SnapshotError::Failed | SnapshotError::Empty) => return Ok(()),
                    result => drop(result?),
                }
                // Healthy followers may lack the last entries of so new a snapshot. They have until the next turn at least.
                managed.purge(true);
            }
        }
        Ok(())
    }
}

/// The figures of a group that decide whether it needs a snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct Figures {
    /// Bytes applied since the newest snapshot.
    log_bytes: u64,
    /// The number of these entries.
    entries: u64,
    /// The bytes that the work of these entries counts for, beyond their size.
    work_bytes: u64,
    /// Size of the newest snapshot.
    snapshot_bytes: u64,
    /// Approximate size of the next snapshot.
    next_bytes: u64,
    /// The same, corrected by how far the last estimate was off. It is closer, but more often too low.
    expected_bytes: u64,
    /// Bytes of the shared log from the group's first entry on.
    pinned_bytes: u64,
    /// The same without the newest segment, which is never dropped.
    sealed_bytes: u64,
    /// Bytes of recent entries that the state holds only for a short time, so that a later snapshot need not contain them.
    passing_bytes: u64,
    /// The newest snapshot is not intact.
    damaged: bool,
    /// The newest snapshot is [oversized](super::peak).
    oversized: bool,
    /// The newest snapshot is on its way to another replica.
    sending: bool,
    /// A follower needs entries from before the newest snapshot.
    awaited: bool,
    /// The replica has stopped.
    failed: bool,
}

impl Figures {
    /// Bytes of log after which the group takes another snapshot.
    fn log_max(&self, config: &SnapshotConfig) -> u64 {
        config.log_max(self.snapshot_bytes) + self.passing_bytes
    }

    /// What the log since the newest snapshot counts for.
    fn weight(&self) -> u64 {
        self.log_bytes + self.work_bytes
    }

    /// The bytes of the shared log that the group holds, over its limit. The limit doubles while a follower catches up.
    fn pinned_ratio(&self, pinned_max: u64) -> f64 {
        let allowance = if self.awaited || self.sending { 2.0 } else { 1.0 };
        self.pinned_bytes as f64 / pinned_max.max(1) as f64 / allowance
    }

    /// Whether the group's snapshot should have begun by now: its log may exceed the limit by a quarter until then.
    fn is_overdue(&self, config: &SnapshotConfig) -> bool {
        self.damaged || self.weight() > self.log_max(config) + self.log_max(config) / 4
    }

    /// How soon a snapshot has to be complete that begins with these figures, when the server's other groups have `others`.
    fn urgency(&self, config: &SnapshotConfig, others: &[Figures]) -> Urgency {
        let next = most_urgent(config, others).map(|(at, _)| &others[at]);
        if self.is_overdue(config) || next.is_some_and(|next| next.is_overdue(config)) {
            return Urgency::High;
        }
        // The log may exceed its limit by a half until the snapshot is complete.
        let log_bytes = self.log_max(config) + self.log_max(config) / 2 - self.weight();
        Urgency::Low { expected_bytes: self.expected_bytes.max(1), log_bytes, has_queue: next.is_some() }
    }
}

/// The action that a group needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    /// Take a snapshot, then purge the log before it, except for a tail.
    Snapshot,
    /// Take a snapshot if there is nothing to purge yet, then purge all of the log before the newest one.
    Release,
}

/// Most bytes of the shared log that one of these groups may hold.
fn pinned_max(config: &SnapshotConfig, groups: &[Figures]) -> u64 {
    let all_bytes: u64 = groups.iter().map(|figures| figures.snapshot_bytes).sum();
    let passing_bytes: u64 = groups.iter().map(|figures| figures.passing_bytes).sum();
    config.pinned_bytes.max(all_bytes / 2) + passing_bytes
}

/// The group whose log exceeds its limit the most, and the action that it needs; `None` when no group needs one.
fn most_urgent(config: &SnapshotConfig, groups: &[Figures]) -> Option<(usize, Due)> {
    let pinned_max = pinned_max(config, groups);
    let mut most: Option<(usize, Due, f64)> = None;
    for (at, figures) in groups.iter().enumerate().filter(|(_, figures)| !figures.failed) {
        let log_max = figures.log_max(config);
        // A newer snapshot would replace the one that is being sent, and the transfer would have to start again.
        let timeout = if figures.sending { 2.0 } else { 1.0 };
        let log = figures.weight() as f64 / log_max.max(1) as f64 / timeout;
        let pinned = figures.pinned_ratio(pinned_max);
        let (due, urgency) = match () {
            () if figures.damaged => (Due::Snapshot, f64::INFINITY),
            () if log >= 1.0 && log >= pinned => (Due::Snapshot, log),
            () if pinned > 1.0 => (Due::Release, pinned),
            () if log >= 1.0 => (Due::Snapshot, log),
            () if figures.oversized => (Due::Snapshot, 1.5),
            () => continue,
        };
        if most.is_none_or(|(_, _, most)| urgency > most) {
            most = Some((at, due, urgency));
        }
    }
    most.map(|(at, due, _)| (at, due)).or_else(|| {
        let able = groups.iter().enumerate().filter(|(_, figures)| !figures.failed && !figures.sending);
        let (at, _) = able.clone().max_by_key(|(_, figures)| figures.entries)?;
        (entries(able.map(|(_, figures)| figures)) >= config.log_entries).then_some((at, Due::Snapshot))
    })
}

fn entries<'a>(groups: impl IntoIterator<Item = &'a Figures>) -> u64 {
    groups.into_iter().map(|figures| figures.entries).sum()
}

/// On a disk that is full, or nearly: the group whose next snapshot fits into `room` and frees the most space. It has to free at
/// least `worthwhile` bytes, and at least a quarter of its own size.
fn most_freeing(groups: &[Figures], room: u64, worthwhile: u64) -> Option<usize> {
    let freed = |figures: &Figures| {
        let log_bytes = figures.log_bytes.saturating_sub(figures.passing_bytes).max(figures.sealed_bytes);
        (figures.snapshot_bytes + log_bytes).saturating_sub(figures.next_bytes)
    };
    let is_worth_it = |figures: &Figures| freed(figures) >= worthwhile.max(figures.next_bytes / 4).max(1);
    let possible = |figures: &Figures| !figures.failed && figures.next_bytes <= room && is_worth_it(figures);
    let groups = groups.iter().enumerate().filter(|(_, figures)| possible(figures));
    groups.max_by_key(|(_, figures)| freed(figures)).map(|(at, _)| at)
}

impl Managed {
    pub(crate) fn new(replica: Arc<RaftNode>, config: SnapshotConfig) -> Managed {
        Managed {
            replica,
            config,
            correction: Mutex::new(1.0),
            is_purge_held: AtomicBool::new(false),
            archive: ArchiveHold::none(),
        }
    }

    /// Allows no more snapshots, and waits until none is being built.
    pub(crate) async fn close(&self) {
        let store = &self.replica.shared.snapshots;
        store.close();
        store.quiet().await;
    }

    fn figures(&self) -> Figures {
        let Parts { log, machine, snapshots: store, .. } = &**self.replica.shared;
        let next_bytes = machine.snapshot_bytes();
        let snapshot = store.current().map(|file| file.header.last.index);
        // Another snapshot would not free what the archive holds.
        let archive_end = snapshot.filter(|_| self.purge_limit() < snapshot).map_or(0, |index| index + 1);
        let pinned_bytes = log.pinned_bytes_from(archive_end);
        Figures {
            log_bytes: store.uncovered_bytes(),
            entries: store.applied_next().saturating_sub(snapshot.map_or(0, |index| index + 1)),
            work_bytes: store.uncovered_work_bytes(),
            awaited: self.is_purgeable() && self.slowest().is_some_and(|has| Some(has) < snapshot),
            snapshot_bytes: store.current().map_or(0, |file| file.bytes),
            next_bytes,
            expected_bytes: (next_bytes as f64 * *self.correction.lock()) as u64,
            pinned_bytes,
            sealed_bytes: pinned_bytes.saturating_sub(log.segment_bytes()),
            passing_bytes: store.passing_bytes(),
            damaged: store.is_damaged(),
            oversized: store.is_oversized(),
            sending: store.sending().is_some(),
            failed: self.has_failed(),
        }
    }

    fn has_failed(&self) -> bool {
        self.replica.status().borrow().failed.is_some()
    }

    pub(crate) fn stats(&self) -> SnapshotStats {
        let store = &self.replica.shared.snapshots;
        let current = store.current();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SnapshotStats {
            index: current.as_ref().map(|file| file.header.last.index),
            bytes: current.as_ref().map_or(0, |file| file.bytes),
            log_bytes: store.uncovered_bytes(),
            purged: self.purged(),
            built: read(&store.counters.built),
            installed: read(&store.counters.installed),
            sent_bytes: read(&store.counters.sent_bytes),
            received_bytes: read(&store.counters.received_bytes),
        }
    }

    fn purged(&self) -> Option<u64> {
        self.replica.shared.log.state().purged.map(|purged| purged.index)
    }

    /// Builds a snapshot of everything applied. Returns the index of its last entry.
    async fn build(&self) -> Result<u64, SnapshotError> {
        let store = &self.replica.shared.snapshots;
        let (attempt, index, frozen) = {
            // Nothing is applied meanwhile.
            let applier = self.replica.shared.applier.lock().await;
            if self.has_failed() {
                return Err(SnapshotError::Failed);
            }
            let Some(last) = applier.last() else { return Err(SnapshotError::Empty) };
            let current = store.current().map(|file| file.header.last.index);
            if current >= Some(last.index) && !store.is_damaged() {
                // The caller that began this snapshot may have stopped waiting for it.
                store.peak.finish_build();
                return Ok(last.index);
            }
            store.peak.begin_build();
            (store.begin_build(), last.index, applier.freeze().ok_or(SnapshotError::Empty)?)
        };
        let estimate = self.replica.shared.machine.snapshot_bytes();
        let built = store.build(attempt, frozen, Some(self.replica.shared.machine.clone())).await;
        let built = match built {
            Ok(built) => built,
            Err(error) => {
                // Installing a leader's snapshot drops the state that was being written, and takes this one's place.
                let _installed = self.replica.shared.applier.lock().await;
                let newer =
                    store.current().map(|file| file.header.last.index).filter(|newest| *newest > index);
                return newer.ok_or_else(|| SnapshotError::Write(error.to_string()));
            }
        };
        store.peak.finish_build();
        // In a small snapshot, the header would count for too much.
        *self.correction.lock() = (built.bytes as f64 / estimate.max(1) as f64).min(1.0);
        Ok(index)
    }

    /// Whether the log still has entries up to the purge limit.
    fn is_purgeable(&self) -> bool {
        self.purge_limit() > self.purged()
    }

    /// The last entry that is in the newest snapshot, and not held for the archive.
    fn purge_limit(&self) -> Option<u64> {
        self.archive.purge_limit(self.replica.shared.snapshots.current()?.header.last.index)
    }

    fn entries_held_for_archive(&self) -> u64 {
        let Parts { log, snapshots: store, .. } = &**self.replica.shared;
        store.current().map_or(0, |file| self.archive.held_entries(log, file.header.last.index))
    }

    /// The last entry of the slowest follower that can go on from this log: one that answers, or one that is receiving a snapshot.
    fn slowest(&self) -> Option<u64> {
        let Parts { lease, timing, snapshots: store, .. } = &**self.replica.shared;
        let (status, purged) = (self.replica.status().borrow().clone(), self.purged());
        let answering = lease.ages().into_iter().filter(|(_, age)| *age < timing.lease());
        let matched = answering.filter_map(|(id, _)| status.matched.get(&id).copied());
        matched.filter(|has| Some(*has) >= purged).chain(store.sending()).min()
    }

    /// Writes a snapshot of everything applied into another directory. This also works when the replica has stopped.
    pub(crate) async fn copy_to(&self, dir: PathBuf) -> Result<(), SnapshotError> {
        let failed = |error: std::io::Error| SnapshotError::Write(error.to_string());
        let frozen = self.replica.shared.applier.lock().await.freeze().ok_or(SnapshotError::Empty)?;
        let store = Arc::new(self.replica.shared.snapshots.elsewhere(dir).map_err(failed)?);
        store.build(store.begin_build(), frozen, None).await.map(drop).map_err(failed)
    }

    /// Purges all of the log before the newest snapshot, and ends the replication streams that would delay that. Their followers get the
    /// snapshot.
    fn release(&self) {
        let Some(limit) = self.purge_limit() else { return };
        self.purge(true);
        self.replica.shared.released.fetch_max(limit + 1, Ordering::Relaxed);
    }

    /// Purges the log before the newest snapshot: all of it, or all but a short tail and what followers still need.
    /// What the archive holds stays in both cases.
    pub(crate) fn purge(&self, all: bool) {
        let Parts { log, snapshots: store, .. } = &**self.replica.shared;
        let Some(snapshot) = store.current().map(|file| file.header.last.index) else { return };
        let mut upto = self.archive.purge_limit(snapshot);
        let needed = self.slowest().filter(|has| !all && *has < snapshot);
        self.is_purge_held.store(needed.is_some() || upto < Some(snapshot), Ordering::Relaxed);
        if !all {
            let kept = log.tail_begin(self.config.keep_entries, self.config.keep_bytes);
            upto = upto.min(kept.checked_sub(1));
            upto = upto.min(needed.or(upto));
        }
        if let Some(upto) = upto.filter(|upto| self.purged() < Some(*upto)) {
            self.replica.shared.mailbox.notify(Event::Purge(upto));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: fn() -> SnapshotConfig =
        || SnapshotConfig { log_bytes: 100, pinned_bytes: 1000, ..SnapshotConfig::default() };

    #[test]
    fn the_longest_log_comes_first_and_short_ones_not_at_all() {
        let quiet = Figures { log_bytes: 99, ..Figures::default() };
        let busy = Figures { log_bytes: 150, ..Figures::default() };
        let busier = Figures { log_bytes: 200, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[]), None);
        assert_eq!(most_urgent(&CONFIG(), &[quiet, quiet]), None);
        assert_eq!(most_urgent(&CONFIG(), &[busy, quiet, busier]), Some((2, Due::Snapshot)));
        let failed = Figures { failed: true, ..busier };
        assert_eq!(most_urgent(&CONFIG(), &[busy, failed]), Some((0, Due::Snapshot)));
    }

    #[test]
    fn the_entries_of_all_groups_share_one_limit() {
        let config = SnapshotConfig { log_entries: 10, ..CONFIG() };
        let groups = [3, 5, 2].map(|entries| Figures { entries, ..Figures::default() });
        assert_eq!(most_urgent(&config, &groups[..2]), None);
        assert_eq!(most_urgent(&config, &groups), Some((1, Due::Snapshot)));
    }

    #[test]
    fn work_counts_like_bytes() {
        let costly = Figures { log_bytes: 10, work_bytes: 89, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[costly]), None);
        assert_eq!(most_urgent(&CONFIG(), &[Figures { work_bytes: 90, ..costly }]), Some((0, Due::Snapshot)));
        assert_eq!(Figures { work_bytes: 116, ..costly }.urgency(&CONFIG(), &[]), Urgency::High);
    }

    #[test]
    fn a_follower_that_catches_up_holds_the_log_up_to_a_limit() {
        let awaited = Figures { pinned_bytes: 2000, awaited: true, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[awaited]), None);
        assert_eq!(
            most_urgent(&CONFIG(), &[Figures { pinned_bytes: 2001, ..awaited }]),
            Some((0, Due::Release))
        );
    }

    #[test]
    fn a_snapshot_has_less_time_when_others_need_one() {
        let due = Figures { log_bytes: 110, expected_bytes: 700, ..Figures::default() };
        let (quiet, overdue) = (Figures { log_bytes: 99, ..due }, Figures { log_bytes: 126, ..due });
        let low = |has_queue| Urgency::Low { expected_bytes: 700, log_bytes: 40, has_queue };
        assert_eq!(due.urgency(&CONFIG(), &[quiet]), low(false));
        assert_eq!(due.urgency(&CONFIG(), &[quiet, due]), low(true));
        assert_eq!(due.urgency(&CONFIG(), &[due, overdue]), Urgency::High);
        assert_eq!(due.urgency(&CONFIG(), &[Figures { failed: true, ..overdue }]), low(false));
        assert_eq!(due.urgency(&CONFIG(), &[Figures { damaged: true, ..quiet }]), Urgency::High);
        assert_eq!(overdue.urgency(&CONFIG(), &[]), Urgency::High);
    }

    #[test]
    fn large_states_are_written_less_often() {
        let large = Figures { log_bytes: 499, snapshot_bytes: 1000, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[large]), None);
        let large = Figures { log_bytes: 500, ..large };
        assert_eq!(most_urgent(&CONFIG(), &[large]), Some((0, Due::Snapshot)));
    }

    #[test]
    fn temporary_use_of_the_disk_is_not_held_against_the_log() {
        let passing =
            Figures { log_bytes: 599, passing_bytes: 500, pinned_bytes: 1500, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[passing]), None);
        let longer = Figures { log_bytes: 600, ..passing };
        assert_eq!(most_urgent(&CONFIG(), &[longer]), Some((0, Due::Snapshot)));
        let over = Figures { passing_bytes: 0, ..passing };
        assert_eq!(most_urgent(&CONFIG(), &[over]), Some((0, Due::Snapshot)));
    }

    #[test]
    fn an_idle_group_does_not_hold_the_log() {
        let idle = Figures { log_bytes: 1, pinned_bytes: 1001, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[idle]), Some((0, Due::Release)));
        let others = Figures { snapshot_bytes: 4000, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[idle, others]), None);
    }

    #[test]
    fn on_a_full_disk_the_space_that_a_snapshot_frees_counts() {
        let flushed = Figures { snapshot_bytes: 500, ..Figures::default() };
        let halved = Figures { snapshot_bytes: 2000, next_bytes: 1000, ..Figures::default() };
        let grown = Figures { snapshot_bytes: 1000, log_bytes: 300, next_bytes: 1300, ..Figures::default() };
        assert_eq!(most_freeing(&[flushed, halved, grown], 1000, 10), Some(1));
        assert_eq!(most_freeing(&[flushed, halved, grown], 999, 10), Some(0), "there is no room");
        assert_eq!(most_freeing(&[grown], u64::MAX, 0), None, "it would be written for nothing");
        let overwritten = Figures { log_bytes: 700, ..grown };
        assert_eq!(most_freeing(&[overwritten], u64::MAX, 400), Some(0));
        assert_eq!(most_freeing(&[overwritten], u64::MAX, 401), None);
        let holding = Figures { sealed_bytes: 700, ..grown };
        assert_eq!(most_freeing(&[holding], u64::MAX, 0), Some(0), "others' entries wait for its own");
    }

    #[test]
    fn a_transfer_is_given_time_and_damage_none() {
        let sending = Figures { log_bytes: 150, sending: true, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[sending]), None);
        let long = Figures { log_bytes: 200, ..sending };
        assert_eq!(most_urgent(&CONFIG(), &[long]), Some((0, Due::Snapshot)));
        let damaged = Figures { damaged: true, ..Figures::default() };
        assert_eq!(most_urgent(&CONFIG(), &[long, damaged]), Some((1, Due::Snapshot)));
    }
}
