//! The task of a replica: applies committed entries in order, and does what is due later or takes long.

use std::{pin::Pin, sync::Arc, sync::atomic::Ordering, time::Duration};

use kvorum_proto::peer;

use super::{Errand, Event, Replica, leading::REQUEST_BYTES};
use crate::{
    runtime::give_way,
    snapshot::{SendError, send},
    types::is_same_election,
};

/// Longest wait for an answer to a request to lead.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// A timer that is set anew only when it is needed earlier, because each change costs the runtime a wake-up.
#[derive(Default)]
struct Alarm {
    set: Option<(Duration, Pin<Box<tokio::time::Sleep>>)>,
}

impl Alarm {
    fn set(&mut self, now: Duration, due: Option<Duration>) {
        if let Some(due) = due.filter(|due| self.set.as_ref().is_none_or(|(set, _)| due < set)) {
            self.set = Some((due, Box::pin(tokio::time::sleep(due.saturating_sub(now)))));
        }
    }

    async fn rings(&mut self) {
        match &mut self.set {
            Some((_, sleep)) => sleep.as_mut().await,
            None => std::future::pending().await,
        }
        self.set = None;
    }
}

impl Replica {
    /// Runs until the replica has stopped.
    pub(crate) async fn drive(self: Arc<Self>) {
        let mut alarm = Alarm::default();
        loop {
            if let Err(reason) = self.apply().await {
                self.with(|core| core.fail(reason));
            }
            let due = self.with(|core| {
                core.tick();
                core.save_committed();
                core.failed.is_none().then(|| core.deadline())
            });
            let Some(due) = due else { return };
            let errands = std::mem::take(&mut *self.shared.errands.lock());
            for errand in errands {
                self.shared.environment.spawn(self.clone().run(errand));
            }
            alarm.set(self.shared.environment.now(), due);
            tokio::select! {
                () = self.shared.mailbox.work.notified() => {}
                () = alarm.rings() => {}
            }
        }
    }

    /// Applies all entries that are committed.
    async fn apply(&self) -> Result<(), String> {
        loop {
            // Locked for each turn, so that a snapshot gets its turn while entries keep coming.
            let mut applier = self.applier.lock().await;
            let committed = self.shared.committed.load(Ordering::Acquire);
            if applier.next() >= committed {
                return Ok(());
            }
            let last = applier.turn(&self.shared.log, committed).await?;
            self.with(|core| core.applied(last));
            self.progress.notify_waiters();
        }
    }

    /// Applies the next committed entry in the caller's turn, unless the replica's task applies entries already or has to.
    pub(super) fn apply_next(&self) {
        let Ok(mut applier) = self.applier.try_lock() else { return };
        if applier.next() >= self.shared.committed.load(Ordering::Acquire) {
            return;
        }
        match applier.apply_one(&self.shared.log) {
            Some(Ok(last)) => self.with(|core| core.applied(last)),
            Some(Err(reason)) => self.with(|core| core.fail(reason)),
            None => {}
        }
        self.progress.notify_waiters();
    }

    async fn run(self: Arc<Self>, errand: Errand) {
        match errand {
            Errand::Read { to, stream, from, end } => {
                let read = give_way(|| self.shared.log.read(from..end, REQUEST_BYTES));
                self.handle(Event::Read { to, stream, from, read });
            }
            Errand::Snapshot { to, stream, link, vote } => {
                let has = self.send_snapshot(to, &*link, &vote).await;
                self.handle(Event::SnapshotSent { to, stream, has });
            }
            Errand::Transfer { to, link, request } => {
                let group = self.shared.group.0;
                let request = Some(peer::control_request::Request::Transfer(request));
                let request = peer::ControlRequest { group, to, request };
                let reply = link.control(request, TRANSFER_TIMEOUT).await;
                match reply.map(|reply| reply.reply) {
                    Ok(Some(peer::control_reply::Reply::Transfer(reply))) if reply.refused.is_empty() => {}
                    reply => {
                        tracing::info!(group, to, ?reply, "the replica that is to lead does not want to")
                    }
                }
            }
        }
    }

    /// Sends the newest snapshot. Returns its last entry when the follower has it. Ends when this replica leads no more.
    async fn send_snapshot(
        &self,
        to: u64,
        link: &dyn crate::transport::Link,
        vote: &crate::types::Vote,
    ) -> Option<crate::wal::Position> {
        let file = self.shared.snapshots.current()?;
        let mut status = self.status();
        let deposed = status.wait_for(|status| status.term != vote.term || status.failed.is_some());
        let result = tokio::select! {
            biased;
            _ = deposed => return None,
            result = send(&self.shared.snapshots, link, to, vote, &file) => result,
        };
        match result {
            Ok(theirs) if is_same_election(&theirs, vote) => Some(file.header.last),
            Ok(theirs) => {
                self.handle(Event::Outvoted(theirs));
                None
            }
            Err(error) => {
                if let SendError::Refused(_) | SendError::Read(_) = error {
                    let group = self.shared.group.0;
                    tracing::warn!(group, to, %error, "a snapshot was not installed");
                }
                None
            }
        }
    }
}
