//! The task of a replica: passes events on to openraft, and notices when openraft has ended.

use std::{sync::Arc, time::Duration};

use openraft_rt::WatchReceiver;

use super::{Event, RaftNode, error::StopReason, leader::Resignation};
use crate::env::runtime::Alarm;

/// openraft ignores a wish for a snapshot while it handles an earlier one. So the wish is repeated after this time.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

impl RaftNode {
    /// Runs until the replica has stopped.
    pub(super) async fn drive(self: Arc<Self>) {
        let shared = &self.shared;
        let (mut alarm, mut resignation) = (Alarm::default(), Resignation::default());
        let mut engine = self.raft.server_metrics();
        while !shared.follower_lease.has_ended() {
            let events = std::mem::take(&mut *shared.mailbox.events.lock());
            for event in events {
                self.take(event).await;
            }
            let due = self.resign_if_due(&mut resignation).await;
            alarm.set(shared.environment.now(), due);
            tokio::select! {
                biased;
                () = shared.mailbox.work.notified() => {}
                () = alarm.rings() => {}
                changed = engine.changed() => if changed.is_err() {
                    let fatal = self.raft.is_initialized().await.err();
                    let reason = fatal.map_or(StopReason::Shutdown, |fatal| self.failure(fatal));
                    shared.update(|state| state.fail(reason));
                },
            }
        }
        self.stop().await;
    }

    /// A request to openraft fails only when it has ended, so the results need no look.
    async fn take(self: &Arc<Self>, event: Event) {
        let (shared, trigger) = (&self.shared, self.raft.trigger());
        match event {
            // A former leader learns of the later vote by the answer to its heartbeat.
            Event::Led(vote)
                if shared.read(|state| state.admits(&vote) && state.last_vote() != Some(vote)) =>
            {
                let replica = self.clone();
                shared.environment.spawn(async move { _ = replica.follow(vote).await });
            }
            Event::Led(_) => {}
            // openraft's heartbeat is an append without entries. It carries what is committed, and brings back a later vote.
            Event::Behind(to) => _ = (trigger.reset_backoff([to]).await, trigger.heartbeat().await),
            Event::Outvoted => _ = trigger.heartbeat().await,
            Event::Forgot => shared.update(super::State::exclude_forgetful),
            Event::Asked(term) if shared.read(|state| state.leads() == Some(term) && state.is_removed()) => {
                self.step_down(term)
            }
            Event::Asked(_) => {}
            Event::Purge(upto) => _ = shared.environment.spawn(self.clone().purge(upto)),
            Event::Failed(message) => shared.update(|state| state.fail(StopReason::Log(message))),
        }
    }

    /// Tells openraft of the newest snapshot, and has it purge the log up to an entry in it.
    async fn purge(self: Arc<Self>, upto: u64) {
        let (trigger, mut known) = (self.raft.trigger(), self.raft.watch_snapshot_progress());
        while known.get().is_none_or(|last| last.index < upto) {
            if trigger.snapshot().await.is_err() {
                return;
            }
            let _ = tokio::time::timeout(SNAPSHOT_TIMEOUT, known.changed()).await;
        }
        let _ = trigger.purge_log(upto).await;
    }
}
