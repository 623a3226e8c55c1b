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
    apply::{FREQUENT, RESERVE_POLL, apply, apply_ahead},
    log_store::read,
    tasks::{keep_worker_running, suspend_worker},
    types::{SnapshotData, Types, log_id, position, snapshot, stored_membership},
};
use crate::{
    replica::{ReplicaContext, State},
    state_machine::{APPLY_BYTES, missing},
};

/// How long a leader's snapshot waits for memory before it is loaded anyway.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// The machine of a replica.
pub(crate) struct StateMachine {
    shared: Arc<ReplicaContext>,
    /// openraft has passed on the entries before this one. The machine may be [ahead](super::apply).
    next: u64,
    /// When it passed on the last batch.
    last_batch: Duration,
}

impl StateMachine {
    pub(super) fn new(shared: Arc<ReplicaContext>) -> StateMachine {
        StateMachine { next: shared.read(State::next_to_apply), shared, last_batch: Duration::ZERO }
    }
}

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
        let applier = self.shared.applier.lock().await;
        Ok((applier.last().map(log_id), stored_membership(applier.membership())?))
    }

    /// The entries come [without their payloads](super::log_reader).
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        keep_worker_running();
        let shared = &self.shared;
        let (applied, now) = (shared.read(State::next_to_apply), shared.environment.now());
        let is_frequent = applied > self.next || now <= self.last_batch + FREQUENT;
        let mut records = Vec::new().into_iter();
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            let next = position(entry.log_id);
            if next.index >= applied {
                if records.as_slice().is_empty() {
                    let end = next.index + 1 + entries.size_hint().0 as u64;
                    records = read(&shared.log, next.index..end, APPLY_BYTES)?.into_iter();
                }
                let record = records.next().filter(|record| record.position() == next);
                apply(shared, &record.ok_or_else(|| missing(next.index))?).await?;
            }
            self.next = next.index + 1;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        self.last_batch = now;
        if is_frequent && self.next == shared.read(State::committed) {
            suspend_worker(Box::pin(apply_ahead(Arc::clone(shared), self.next)));
        }
        Ok(())
    }

    /// A snapshot that is ahead of openraft is withheld, because openraft would purge entries that its worker has yet to read.
    async fn get_snapshot_builder(&mut self) -> Newest {
        Newest(self.shared.snapshots.current().filter(|file| file.header.last.index < self.next))
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, file: SnapshotData) -> io::Result<()> {
        keep_worker_running();
        let (shared, file) =
            (&self.shared, file.ok_or_else(|| io::Error::other("there is no snapshot to install"))?);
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
        self.next = header.last.index + 1;
        shared.progress.notify_waiters();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, SnapshotData>>> {
        Ok(self.shared.snapshots.current().map(snapshot).transpose()?)
    }
}
