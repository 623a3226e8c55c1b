//! A replica's [`Applier`](crate::state_machine::Applier) as openraft's state machine.
//!
//! `snapshot/driver.rs` builds the snapshots. When openraft asks for one, it gets the newest that is there.

use std::{io, sync::Arc, time::Duration};

use futures::{Stream, StreamExt};
use openraft::{
    RaftSnapshotBuilder,
    alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
    storage::{EntryResponder, RaftStateMachine},
};

use super::{
    log_store::read,
    types::{SnapshotData, Types, log_id, position, snapshot, stored_membership},
};
use crate::{
    replica::ReplicaContext,
    state_machine::{APPLY_BYTES, missing},
};

/// How often a follower asks again for memory.
const RESERVE_POLL: Duration = Duration::from_millis(2);

/// How long a leader's snapshot waits for memory before it is loaded anyway.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// The machine of a replica.
pub(crate) struct StateMachine(pub(super) Arc<ReplicaContext>);

/// The snapshot that was the newest one when openraft asked.
pub(crate) struct Newest(SnapshotData);

impl RaftSnapshotBuilder<Types> for Newest {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, SnapshotData>> {
        let none = SnapshotOf::<Types, SnapshotData> { meta: Default::default(), snapshot: None };
        Ok(self.0.take().map_or(Ok(none), snapshot)?)
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Newest;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applier = self.0.applier.lock().await;
        Ok((applier.last().map(log_id), stored_membership(applier.membership())?))
    }

    /// The entries come [without their payloads](super::log_reader).
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let shared = &self.0;
        let mut records = Vec::new().into_iter();
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            let next = position(entry.log_id);
            while must_wait(shared) {
                tokio::time::sleep(RESERVE_POLL).await;
            }
            if records.as_slice().is_empty() {
                let end = next.index + 1 + entries.size_hint().0 as u64;
                records = read(&shared.log, next.index..end, APPLY_BYTES)?.into_iter();
            }
            let record = records
                .next()
                .filter(|record| record.position() == next)
                .ok_or_else(|| missing(next.index))?;
            // Locked for each entry, so that a snapshot can begin while entries keep coming. That also lets other tasks run.
            let mut applier = shared.applier.lock().await;
            if shared.follower_lease.has_ended() {
                return Err(io::Error::other("the replica has stopped"));
            }
            let applied = applier.apply(&record).await.map_err(|error| Arc::new(error).into());
            shared.checked(|state| applied.map(|()| state.applied(record.position())))?;
            shared.progress.notify_waiters();
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Newest {
        Newest(self.0.snapshots.current())
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, file: SnapshotData) -> io::Result<()> {
        let (shared, file) =
            (&self.0, file.ok_or_else(|| io::Error::other("there is no snapshot to install"))?);
        let header = file.header.clone();
        let has_memory = async {
            while !shared.machine.has_memory_to_restore(file.bytes) {
                tokio::time::sleep(RESERVE_POLL).await;
            }
        };
        let _ = shared.until_stopped(tokio::time::timeout(MEMORY_TIMEOUT, has_memory)).await?;
        let mut applier = shared.applier.lock().await;
        let installed = applier.install(file).await.map_err(|error| Arc::new(error).into());
        shared.checked(|state| installed.map(|()| state.installed(header.last, header.membership)))?;
        shared.progress.notify_waiters();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, SnapshotData>>> {
        Ok(self.0.snapshots.current().map(snapshot).transpose()?)
    }
}

/// See [`Machine::reserve_passing`](crate::Machine::reserve_passing).
fn must_wait(shared: &ReplicaContext) -> bool {
    shared.machine.passing_bytes() > 0
        && !shared.follower_lease.has_ended()
        && shared.read(|state| state.leads().is_none())
        && !shared.machine.reserve_passing()
}
