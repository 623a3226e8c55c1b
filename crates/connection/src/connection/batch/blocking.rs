//! Commands that wait for a key: BLPOP, XREAD with BLOCK, and their relatives.
//!
//! The shard knows who waits, and serves a client in the same entry as the write that fills the key. The connection has the rest: the time-out,
//! CLIENT UNBLOCK, lost permissions and the end of the connection. Each of them ends the wait by a command in the log, whose place there decides whether the client
//! was served before.
//!
//! A leader change ends all waits. In standalone mode, a command that consumes elements is then routed again.

use super::{Running, Work};
use crate::client::auth::blocked::{PermissionWatch, Revocation};
use crate::client::{Client, Unblock};
use crate::command::{DeferredReply, Reply, UNBLOCKED, reply};
use crate::connection::{Connection, Socket};
use crate::executor::CommandRuns;
use crate::port::backend::{Backend, own};
use crate::port::outcome::BatchOutcome;
use crate::port::state::PortState;
use crate::route::addressing::Addressing;
use crate::route::{READ_ONLY, UNKNOWN, to_leader};
use crate::stats::clock;
use kvorum_keyspace::command::blocking::{timeout, timeout_index};
use kvorum_keyspace::{Args, Command, Flags, Sink, Slot};
use kvorum_replica::{Batch, Served, Waiter};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a client waits to hear whether it was served, after its wait could not be ended because this replica does not lead any more.
const DOUBT: Duration = Duration::from_secs(3);

/// Ends the wait when the connection is gone, so that no element goes to a client that has left.
struct Guard<R: Backend> {
    replica: Arc<R>,
    waiter: u64,
    waits: bool,
}

impl<R: Backend> Drop for Guard<R> {
    fn drop(&mut self) {
        if self.waits
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(self.replica.stop_waiting(self.waiter));
        }
    }
}

/// Whether the client's user may still run its blocked command.
struct Permission<R> {
    watch: PermissionWatch,
    shared: Arc<PortState<R>>,
    client: Arc<Client>,
}

impl<R> Permission<R> {
    fn refuse(&self, Revocation { error, denied, .. }: Revocation) -> Reply {
        if let Some(denied) = denied {
            self.shared.port.record_denial(denied, &self.client);
        }
        reply(move |out| out.error(error.text()))
    }
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Continues a command that has found nothing and waits.
    pub(in crate::connection) fn wait(&mut self, running: Running, waiter: Waiter) -> Running {
        let Some(replica) = self.replica.clone() else { return running };
        let slot = self.is_in_cluster().then_some(waiter.slot);
        let (unblock, unblocked) = oneshot::channel();
        let guard = Guard { replica, waiter: waiter.id, waits: true };
        let permission = Permission {
            watch: PermissionWatch::new(&self.shared.port.server.users, self.client.login().name(), &waiter),
            shared: Arc::clone(&self.shared),
            client: Arc::clone(&self.client),
        };
        let mut later = DeferredReply::of_waiter(
            outcome(waiter, slot, self.session.addressing, unblocked, permission, guard),
            unblock,
        );
        if let Some(how) = self.early_unblock.take() {
            later.unblock(how == Unblock::Error);
        }
        Running { work: Work::Later(later), ..running }
    }

    /// Copies a blocking command for [`resume`](Self::resume). Reads are left out, because a position such as
    /// XREAD's `$` would skip entries.
    pub(in crate::connection) fn copy_if_resumable(
        &self,
        batch: &Batch,
        commands: &CommandRuns,
    ) -> Option<Box<Batch>> {
        let first = commands.get(0)?;
        if !(first.flags.has(Flags::BLOCKING) && first.flags.has(Flags::WRITE) && self.expects_leader()) {
            return None;
        }
        let (command, db, args) = batch.commands().next()?;
        let mut copy = Batch::new();
        copy.push(command, db, &args);
        Some(Box::new(copy))
    }

    /// The batch that continues a wait at the next leader, if a leader change has ended it.
    pub(in crate::connection) fn resume(&mut self, running: &Running, out: &BatchOutcome) -> Option<Batch> {
        let copy = running.resumable.as_ref()?;
        let still_waits = matches!(&running.work, Work::Later(later) if later.can_be_unblocked());
        let lost_leader = out.errors().any(|(_, text)| text == READ_ONLY.as_bytes());
        if !(still_waits && lost_leader && self.uses_links(running.options)) {
            return None;
        }
        let (command, db, args) = copy.commands().next()?;
        let remaining = remaining_timeout(command, &args, clock::since(running.since));
        let mut args: Vec<&[u8]> = args.to_vec();
        if let Some((index, text)) = &remaining {
            args[*index] = text.as_bytes();
        }
        let mut batch = running.options.batch();
        batch.push(command, db, &args);
        Some(batch)
    }
}

/// The position and new value of the timeout argument; `None` if the command waits forever.
fn remaining_timeout(command: &Command, args: Args<'_>, waited: Duration) -> Option<(usize, String)> {
    // Zero would mean forever.
    let left_ms = timeout(command, args)?.saturating_sub(waited).as_millis().max(1);
    let index = timeout_index(command, args)?;
    if command.flags.has(Flags::TIMEOUT_OPTION) {
        return Some((index, left_ms.to_string()));
    }
    Some((index, format!("{}.{:03}", left_ms / 1000, left_ms % 1000)))
}

/// Waits for the reply, the time-out, CLIENT UNBLOCK or the loss of the permission.
async fn outcome<R: Backend>(
    mut waiter: Waiter,
    slot: Option<Slot>,
    addressing: Addressing,
    unblocked: oneshot::Receiver<bool>,
    mut permission: Permission<R>,
    mut guard: Guard<R>,
) -> Reply {
    let time_out = async {
        match waiter.timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    let wants_error = tokio::select! {
        biased;
        Ok(revocation) = &mut permission.watch.revoked => {
            let is_stopped = guard.replica.stop_waiting(waiter.id).await;
            let served = if is_stopped || revocation.is_read { Some(Served::Not) } else { late_outcome(waiter).await };
            guard.waits = false;
            return match served {
                Some(Served::Not) => permission.refuse(revocation),
                served => answer(served, slot, addressing, &*guard.replica).await,
            };
        }
        served = &mut waiter.served => {
            guard.waits = false;
            return answer(served.ok(), slot, addressing, &*guard.replica).await;
        }
        Ok(with_error) = unblocked => with_error,
        () = time_out => false,
    };
    if guard.replica.stop_waiting(waiter.id).await {
        guard.waits = false;
        return reply(move |out| if wants_error { out.error(UNBLOCKED) } else { out.null_array() });
    }
    let served = late_outcome(waiter).await;
    guard.waits = false;
    answer(served, slot, addressing, &*guard.replica).await
}

/// The outcome of a wait that could not be ended; `None` when nobody knows.
async fn late_outcome(waiter: Waiter) -> Option<Served> {
    tokio::time::timeout(DOUBT, waiter.served).await.ok()?.ok()
}

/// Waits until this server knows a leader of the shard that has the slot, so that the client is not redirected in vain.
async fn new_leader(replica: &dyn Backend, slot: Slot) {
    loop {
        let changed = replica.leadership_changes();
        let view = replica.view();
        let leader = view.topology.shard_of_slot(slot).and_then(|shard| view.leader(shard));
        if leader.is_some() {
            return;
        }
        changed.await;
    }
}

/// The reply to a command that was served or has lost its leader; `None` when nobody knows. `slot` is set in cluster mode.
async fn answer(
    served: Option<Served>,
    slot: Option<Slot>,
    addressing: Addressing,
    replica: &dyn Backend,
) -> Reply {
    match (served, slot) {
        (Some(Served::Reply(sink)), _) => {
            let sink = own(sink);
            reply(move |out| *out = sink.into_sink())
        }
        (Some(Served::Not), Some(slot)) => {
            replica.await_new_owner(slot).await;
            let _ = tokio::time::timeout(DOUBT, new_leader(replica, slot)).await;
            let text = to_leader(&replica.view(), slot, addressing);
            reply(move |out| out.error(text.as_bytes()))
        }
        (Some(Served::Not), None) => reply(|out| out.error(READ_ONLY.as_bytes())),
        (None, _) => reply(|out| out.error(UNKNOWN.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_command_keeps_its_deadline() {
        for (line, expected) in [
            ("BLPOP a b 0", None),
            ("BLPOP a b 5", Some((3, "3.050"))),
            ("BLMPOP 1 1 a LEFT", Some((1, "0.001"))),
            ("XREADGROUP GROUP g c BLOCK 2000 STREAMS block >", Some((5, "50"))),
        ] {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            let command = kvorum_keyspace::lookup(args[0]).unwrap();
            let remaining = remaining_timeout(command, &args, Duration::from_millis(1950));
            assert_eq!(remaining.as_ref().map(|(index, text)| (*index, text.as_str())), expected, "{line}");
        }
    }
}
