//! openraft's own suite for stores. It needs a state machine whose snapshots any log may have, so that one is a stand-in.

use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, RaftSnapshotBuilder, StorageError,
    alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
    storage::{EntryResponder, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use parking_lot::Mutex;

use super::*;
use crate::{
    Environment, TokioClock,
    env::disk::MemoryDisk,
    wal::{GroupId, Wal, WalConfig},
};

/// Knows how far it has applied, and nothing else.
#[derive(Clone, Default)]
struct Marks {
    applied: SnapshotMetaOf<Types>,
    snapshot: Arc<Mutex<Option<SnapshotMetaOf<Types>>>>,
}

fn snapshot(meta: SnapshotMetaOf<Types>) -> SnapshotOf<Types, ()> {
    SnapshotOf::<Types, ()> { meta, snapshot: () }
}

impl RaftSnapshotBuilder<Types> for Marks {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        *self.snapshot.lock() = Some(self.applied.clone());
        Ok(snapshot(self.applied.clone()))
    }
}

impl RaftStateMachine<Types> for Marks {
    type SnapshotData = ();
    type SnapshotBuilder = Marks;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.next().await.transpose()? {
            self.applied.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(members) = entry.payload {
                self.applied.last_membership = StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
            }
            responder.into_iter().for_each(|responder| responder.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Marks {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        self.applied = meta.clone();
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(self.snapshot.lock().clone().map(snapshot))
    }
}

struct Fresh;

impl StoreBuilder<Types, LogStore, Marks, Wal> for Fresh {
    async fn build(&self) -> Result<(Wal, LogStore, Marks), StorageError<Types>> {
        let config = WalConfig { segment_bytes: 1 << 20, reserve_bytes: 0, ..WalConfig::default() };
        let environment = Environment::simulated(Arc::new(TokioClock::new()), 1);
        let (wal, _) =
            Wal::open_in(&environment, Arc::new(MemoryDisk::default()), "/wal".into(), config).unwrap();
        let store = LogStore(wal.group(GroupId(1)));
        Ok((wal, store, Marks::default()))
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_passes_the_suite_of_openraft() {
    Suite::test_all(Fresh).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn entries_that_wait_to_be_applied_hold_no_payload() {
    let (_wal, store, _) = Fresh.build().await.unwrap();
    let payload = crate::EntryContent::from(vec![7; 1000]).0;
    let data = |index| Record { index, term: 1, leader: 9, payload: payload.clone(), local: None };
    finish(|done| store.0.append((0..3).map(data).collect(), done)).await.unwrap();
    let mut reader = crate::engine::log_reader::LogReader(store);

    let waiting: Vec<_> = reader.entries_stream(1..3).await.map(Result::unwrap).collect().await;
    let positions: Vec<_> = waiting.iter().map(|entry| position(entry.log_id)).collect();
    assert_eq!(positions, [data(1).position(), data(2).position()]);
    assert!(waiting.iter().all(|entry| matches!(entry.payload, EntryPayload::Blank)));

    let replicated = reader.limited_get_log_entries(1, 2).await.unwrap().remove(0);
    assert_eq!(record(replicated).payload, payload);
}
