//! Applies committed entries to a replica's machine.
//!
//! openraft's worker takes each commit through three queues, and reports back to openraft's core. While commits are frequent,
//! the worker is suspended, and entries are applied as soon as openraft has saved their commit index. The worker later gets
//! them as one batch, and skips them.
//!
//! A suspension lasts up to 20 ms. Snapshot installs and membership changes still go through the worker.

use std::{
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use crate::{replica::ReplicaContext, types::is_membership, wal::Record};

/// How often a follower asks again for memory.
pub(super) const RESERVE_POLL: Duration = Duration::from_millis(2);

/// How long the worker is suspended. Its snapshot commands wait meanwhile.
const SUSPENSION: Duration = Duration::from_millis(20);

/// A suspension also ends after this many entries, so that the worker can take them in one batch.
const SUSPENSION_ENTRIES: u64 = 256;

/// The worker is suspended if its batches are at most this far apart. Otherwise the timer would cost more than it saves.
pub(super) const FREQUENT: Duration = Duration::from_millis(10);

/// Applies the next entry, and completes its proposal.
///
/// # Errors
/// The replica has stopped, perhaps because of this entry.
pub(super) async fn apply(shared: &ReplicaContext, record: &Record) -> io::Result<()> {
    while must_wait(shared) {
        tokio::time::sleep(RESERVE_POLL).await;
    }
    // Locked for each entry, so that a snapshot can begin while entries keep coming. That also lets other tasks run.
    let mut applier = shared.applier.lock().await;
    if shared.follower_lease.has_ended() {
        return Err(io::Error::other("the replica has stopped"));
    }
    let applied = applier.apply(record).await.map_err(|error| Arc::new(error).into());
    shared.checked(|state| applied.map(|()| state.applied(record.position())))?;
    shared.progress.notify_waiters();
    shared.tickets.complete(record.position());
    Ok(())
}

/// Applies entries from index `next` on, in place of the suspended worker.
///
/// Returns early for what only the worker can do: install a snapshot, complete a membership change, or read from the disk.
pub(super) async fn apply_ahead(shared: Arc<ReplicaContext>, mut next: u64) {
    let end = next + SUSPENSION_ENTRIES;
    let mut timer = pin!(tokio::time::sleep(SUSPENSION));
    while !shared.follower_lease.has_ended() {
        // Read in this order, so that a commit which follows a queued snapshot is never seen without that snapshot.
        let committed = shared.committed.load(Ordering::Acquire);
        if next < shared.offered_snapshot_end.load(Ordering::Acquire) {
            return;
        }
        while next < committed {
            match shared.log.recent(next).filter(|record| !is_membership(&record.payload)) {
                Some(record) if apply(&shared, &record).await.is_ok() => next += 1,
                _ => return,
            }
        }
        if next >= end {
            return;
        }
        tokio::select! {
            biased;
            () = &mut timer => return,
            () = shared.commit_changed.notified() => {}
        }
    }
}

/// See [`Machine::reserve_passing`](crate::Machine::reserve_passing).
fn must_wait(shared: &ReplicaContext) -> bool {
    shared.machine.passing_bytes() > 0
        && !shared.follower_lease.has_ended()
        && shared.read(|state| state.leads().is_none())
        && !shared.machine.reserve_passing()
}
