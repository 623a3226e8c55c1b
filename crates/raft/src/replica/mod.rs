//! One replica of a group: openraft, and the guards around it.
//!
//! ```text
//! propose ─ lead ──┐              ┌─ guard ─ log store ─ disk
//! append ─ follow ─┼─▶ openraft ──┼─ network ─ peers
//! votes ─ election ┘      ▲       └─ state machine
//! heartbeats ─ mailbox ─ drive            │
//!                                       state ─▶ status, lease
//! ```
//!
//! Contract: the lock of the [`State`] is held for short work in memory, never across an await or a call to the log. The thread of the
//! heartbeats does not take it, and only leaves events ([`Mailbox::tell`]).

pub(crate) mod ballots;
mod drive;
pub(crate) mod election;
pub(crate) mod error;
mod follower;
pub(crate) mod heartbeats;
mod leader;
pub(crate) mod progress;
pub(crate) mod read_rounds;
pub(crate) mod reports;
mod stall;
mod state;
pub(crate) mod visibility;

use std::{
    io,
    ops::Deref,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};

pub(crate) use self::follower::SnapshotVerdict;
pub(crate) use self::leader::{Outcome, outcome};
pub(crate) use self::state::{Begin, Memberships, State};
use crate::{
    engine::{self, EngineFailure, EngineStartError, Raft, Scope},
    env::clock::Environment,
    group::ticket::Tickets,
    lease::{Lease, follower::FollowerLease},
    replica::{progress::Followers, reports::Reports},
    snapshot::{Receiver, SnapshotStore},
    state_machine::{Applier, Machine},
    transport::{Asker, Transport},
    types::{
        Append, Vote,
        status::{GroupStats, Role, Status},
        timing::RaftTiming,
    },
    wal::{GroupId, GroupLog},
};
use ballots::Ballots;
use election::LeaderContact;
use error::{RequestError, StopReason};

/// A longer sync was a stall, and says little about the next one.
const SYNC_TIME_MAX: Duration = Duration::from_secs(3);

/// What a replica works with. Other threads use these parts without its lock.
pub(crate) struct Parts {
    pub(crate) group: GroupId,
    pub(crate) me: u64,
    pub(crate) log: GroupLog,
    pub(crate) environment: Environment,
    pub(crate) timing: RaftTiming,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) machine: Arc<dyn Machine>,
    pub(crate) snapshots: Arc<SnapshotStore>,
    pub(crate) lease: Lease,
    pub(crate) follower_lease: FollowerLease,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) followers: Followers,
    pub(crate) reports: Reports,
    pub(crate) mailbox: Mailbox,
    /// Entries before this one are committed.
    pub(crate) committed: AtomicU64,
}

/// The parts of a replica, and the facts that it publishes. openraft's storage and network have this, and not the [`RaftNode`].
pub(crate) struct ReplicaContext {
    parts: Arc<Parts>,
    pub(crate) scope: Arc<Scope>,
    pub(crate) applier: tokio::sync::Mutex<Applier>,
    pub(crate) ballots: Ballots,
    /// Appends that are on their way to the disk.
    pub(crate) writing: AtomicU64,
    /// Entries before this one have to leave the log, even if a follower still needs them.
    pub(crate) released: AtomicU64,
    /// Notified while this replica leads and has entries that are not committed.
    pub(crate) entries_wait: Notify,
    /// Notified when entries were applied, or acknowledged by a follower.
    pub(crate) progress: Notify,
    /// Notified when this leader has appended entries.
    pub(crate) appended: Notify,
    /// Notified when the commit index has advanced, a snapshot is about to replace it, or the replica has stopped.
    pub(crate) commit_changed: Notify,
    /// The index after the newest snapshot that openraft was asked to install.
    pub(crate) offered_snapshot_end: AtomicU64,
    pub(crate) tickets: Tickets,
    pub(crate) visibility: visibility::Visibility,
    pub(crate) read_rounds: Mutex<read_rounds::ReadRounds>,
    state: Mutex<State>,
    status: watch::Sender<Arc<Status>>,
}

impl Deref for ReplicaContext {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.parts
    }
}

impl ReplicaContext {
    /// Looks at the state.
    pub(crate) fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        look(&self.state.lock())
    }

    /// Changes the state, and publishes the new status.
    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let mut waits = false;
        self.status.send_if_modified(|current| {
            let status = Arc::make_mut(current);
            let is_news = state.describe(status);
            waits = status.role == Role::Leader && status.last > status.committed;
            is_news
        });
        drop(state);
        if waits {
            self.entries_wait.notify_one();
        }
        result
    }

    /// Like [`ReplicaContext::update`], unless the replica has stopped. It stops if the change fails.
    pub(crate) fn checked<R>(
        &self,
        change: impl FnOnce(&mut State) -> Result<R, StopReason>,
    ) -> io::Result<R> {
        let result = self.update(|state| match state.failed().cloned() {
            Some(reason) => Err(reason),
            None => change(state).inspect_err(|reason| state.fail(reason.clone())),
        });
        result.map_err(io::Error::other)
    }

    /// Waits for a future, or fails when the replica stops.
    pub(crate) async fn until_stopped<R>(&self, future: impl Future<Output = R>) -> io::Result<R> {
        let mut status = self.status.subscribe();
        tokio::select! {
            biased;
            _ = status.wait_for(|status| status.failed.is_some()) => Err(io::Error::other("the replica has stopped")),
            result = future => Ok(result),
        }
    }

    /// Waits until the log's queue has room, so that an append does not block the runtime's thread.
    pub(crate) async fn room(&self) {
        while !self.log.has_room() {
            let (sender, woken) = oneshot::channel();
            let wake = Box::new(move || _ = sender.send(()));
            if self.log.when_room(wake) {
                return;
            }
            // An error means that the queue is gone, so there is nothing to wait for.
            let _ = woken.await;
        }
    }

    /// How long a sync is expected to take. It stands for the other replicas' disks, too: throttled volumes slow down together.
    pub(crate) fn sync_time(&self) -> Duration {
        self.log.last_sync_time().min(SYNC_TIME_MAX)
    }

    /// How long a leadership transfer may take. The successor saves the last entries and its vote, and the voters save theirs. Each of
    /// these may wait for an earlier sync.
    pub(crate) fn transfer_timeout(&self) -> Duration {
        self.timing.leaving() + 6 * self.sync_time()
    }

    /// A follower has the log of the leader of `term` up to `index`.
    pub(crate) fn acknowledged(&self, term: u64, follower: u64, index: u64) {
        self.followers.matched(term, follower, index);
        self.update(|state| state.matched(term, follower, index));
        self.progress.notify_waiters();
    }

    /// A member has refused the leader with the vote `own`, because it has voted `theirs`. Returns that vote if it ends the leadership.
    ///
    /// # Errors
    /// The member follows another leader of the same term.
    pub(crate) fn outvoted(&self, own: &Vote, theirs: Vote) -> Result<Vote, RequestError> {
        if theirs.term > own.term {
            return Ok(theirs);
        }
        if theirs.term == own.term && theirs.committed && theirs != *own {
            self.followers.follows_another(own.term);
            self.mailbox.work.notify_one();
        }
        Err(RequestError::OtherLeader)
    }
}

/// Something that the replica's task has to do.
#[derive(PartialEq)]
pub(crate) enum Event {
    /// A leader that this replica does not follow yet has sent a heartbeat.
    Led(Vote),
    /// A member answers heartbeats and does not know what is committed.
    Behind(u64),
    /// A member has voted in a later term.
    Outvoted,
    /// A follower has lost entries that it had acknowledged.
    Forgot,
    /// The leader of this term has asked another replica to lead.
    Asked(u64),
    /// The entries up to this one are in a durable snapshot, and not needed any more.
    Purge(u64),
    /// The replica cannot go on.
    Failed(String),
}

/// Events that nobody has handled yet.
#[derive(Default)]
pub(crate) struct Mailbox {
    events: Mutex<Vec<Event>>,
    /// Wakes the replica's task.
    pub(crate) work: Notify,
}

impl Mailbox {
    /// Leaves an event, unless the same one waits. Never waits.
    pub(crate) fn notify(&self, event: Event) {
        let mut events = self.events.lock();
        if !events.contains(&event) {
            events.push(event);
        }
        drop(events);
        self.work.notify_one();
    }
}

/// A replica on this server.
pub(crate) struct RaftNode {
    pub(crate) shared: Arc<ReplicaContext>,
    raft: Raft,
    pub(crate) receiver: Arc<Receiver>,
    appends: mpsc::UnboundedSender<(Append, Asker)>,
    /// Entries before this one were known to be committed when the last heartbeats were sent.
    pub(crate) told: AtomicU64,
}

impl RaftNode {
    /// Starts a replica that has applied what `applier` has applied. Returns it with the tasks that it needs.
    ///
    /// # Errors
    /// Why openraft refuses the log.
    pub(crate) async fn start(
        parts: Parts,
        begin: Begin,
        applier: Applier,
        receiver: Arc<Receiver>,
    ) -> Result<(Arc<RaftNode>, Vec<tokio::task::AbortHandle>), EngineStartError> {
        let (environment, parts) = (parts.environment.clone(), Arc::new(parts));
        let shared = Arc::new(ReplicaContext {
            scope: Scope::new(environment.clone()),
            applier: tokio::sync::Mutex::new(applier),
            ballots: Ballots::new(environment.clone()),
            writing: AtomicU64::new(0),
            released: AtomicU64::new(0),
            entries_wait: Notify::new(),
            progress: Notify::new(),
            appended: Notify::new(),
            commit_changed: Notify::new(),
            offered_snapshot_end: AtomicU64::new(0),
            tickets: Tickets::default(),
            visibility: visibility::Visibility::default(),
            read_rounds: Mutex::default(),
            state: Mutex::new(State::new(parts.clone(), begin)),
            status: watch::Sender::new(Arc::default()),
            parts,
        });
        shared.update(|_| ());
        let raft = engine::start(&shared).await?;
        let (appends, arrived) = mpsc::unbounded_channel();
        let replica = Arc::new(RaftNode { shared, raft, receiver, appends, told: AtomicU64::new(0) });
        let tasks = [
            environment.spawn(replica.clone().drive()),
            environment.spawn(replica.clone().answer_appends(arrived)),
            environment.spawn(replica.clone().campaign()),
            environment.spawn(replica.clone().watch_stall()),
        ];
        Ok((replica, tasks.map(|task| task.abort_handle()).to_vec()))
    }

    /// The replica's status. The receiver is not notified when only the positions of the log have changed.
    pub(crate) fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.shared.status.subscribe()
    }

    /// The current status. It cannot change while it is borrowed.
    pub(crate) fn borrow_status(&self) -> watch::Ref<'_, Arc<Status>> {
        self.shared.status.borrow()
    }

    /// Counts of elections and leader changes since the replica was opened.
    pub(crate) fn stats(&self) -> GroupStats {
        self.shared.read(State::stats)
    }

    /// Stops the replica and keeps its log, which it does not change after this. Proposals in flight end as lost.
    pub(crate) async fn stop(&self) {
        self.shared.update(|state| state.fail(StopReason::Shutdown));
        self.shared.commit_changed.notify_one();
        // The error is that of a task that has ended already.
        let _ = self.raft.shutdown().await;
    }

    /// Why openraft does not answer.
    fn failure(&self, error: impl Into<EngineFailure>) -> StopReason {
        self.shared
            .read(|state| state.failed().cloned())
            .unwrap_or_else(|| StopReason::Engine(Arc::new(error.into())))
    }
}
