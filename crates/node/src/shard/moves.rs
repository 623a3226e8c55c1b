//! The methods of a replica for moves of slots.

use super::Shard;
use super::proposer::steps::{Control, Pause, StepError, Steps};
use crate::memory::staging::Handovers;
use crate::shard::load::Load;
use bytes::Bytes;
use kvorum_cluster::{MoveState, SettingValues, SlotSet, Step};
use kvorum_keyspace::{Keyspace, Slot};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

impl Shard {
    /// Whether the replica owns a slot, by the entries that it has applied.
    pub fn owns(&self, slot: Slot) -> bool {
        self.0.replica.with(|machine| machine.owns(slot))
    }

    /// The load of each of these slots. Commands count since the replica was loaded.
    pub fn loads(&self, slots: &SlotSet) -> Vec<Load> {
        self.0.replica.with(|machine| {
            let load = |slot: Slot| {
                let totals = machine.keyspace().totals_of([slot].into_iter());
                Load {
                    evictable: machine.keyspace().evictable_bytes_of(slot),
                    slots: 1,
                    keys: totals.keys as u64,
                    bytes: totals.bytes,
                    commands: machine.uses().of(slot),
                }
            };
            slots.iter().map(load).collect()
        })
    }

    /// Accounted bytes of the keys that are arriving.
    pub fn staged_bytes(&self) -> u64 {
        self.0.replica.memory.staged()
    }

    pub(crate) fn handovers(&self) -> &Handovers {
        &self.0.replica.memory.handovers
    }

    /// Whether no cross-slot request keeps these slots from leaving.
    pub(crate) fn may_release(&self, slots: &SlotSet) -> bool {
        self.0.replica.with(|machine| machine.may_release(slots))
    }

    pub(crate) fn last_move(&self) -> Option<MoveState> {
        self.0.replica.with(|machine| machine.last_move().cloned())
    }

    /// The settings under which commands run.
    pub(crate) fn settings(&self) -> SettingValues {
        self.0.replica.with(|machine| machine.configured().map(|is| is.settings.clone()).unwrap_or_default())
    }

    /// Uses the redo stream between two entries. `work` must be short, and must change no data.
    pub(crate) fn with_outlet<R>(&self, work: impl FnOnce(&mut Keyspace) -> R) -> R {
        self.0.replica.with_outlet(work)
    }

    /// Takes steps through the log, in one entry, in the order of the calls. The future returns its index.
    pub(crate) fn take_steps(
        &self,
        steps: Vec<Step>,
        piece: Bytes,
    ) -> impl Future<Output = Result<u64, StepError>> {
        let (applied, outcome) = oneshot::channel();
        let _ = self.0.controls.send(Steps { steps, piece, ..Steps::new(applied) }.into());
        let outcome = timeout(self.0.write_timeout, outcome);
        async { outcome.await.ok().and_then(Result::ok).unwrap_or(Err(StepError::NotLeader)) }
    }

    /// Holds writes while the redo stream has reached this offset.
    pub(crate) fn limit_redo(&self, offset: Option<u64>) {
        let _ = self.0.controls.send(Control::LimitRedo(offset));
    }

    /// Runs `work` while no write is in flight or proposed. Writes go on after `limit`, also if the work does.
    pub(crate) async fn paused<T>(&self, limit: Duration, work: impl Future<Output = T>) -> T {
        let ((drained, is_drained), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
        let _ = self.0.controls.send(Control::Pause(Pause { drained: Some(drained), resumed }));
        let mut work = pin!(async {
            let _ = is_drained.await;
            work.await
        });
        if let Ok(done) = timeout(limit, &mut work).await {
            return done;
        }
        drop(resume);
        work.await
    }
}
