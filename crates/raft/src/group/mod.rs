//! One replica of a group: propose entries, read, watch the status, transfer the leadership.

pub(crate) mod applied_log;
pub(crate) mod follower_reads;
pub(crate) mod mandate;
pub(crate) mod membership;
pub(crate) mod pause;
pub(crate) mod proposal;
pub(crate) mod ticket;

use crate::types::status::{GroupStats, ProposeError, Role, Status};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{sync::watch, task::AbortHandle};

use crate::{
    engine::types::Data,
    lease::NotLeased,
    replica::{RaftNode, State, heartbeats},
    snapshot::{Managed, SnapshotError, SnapshotStats, Snapshots},
    transport::{ENTRY_BYTES, Inbound},
    types::{EntryContent, Member},
    wal::{GroupId, Local, SyncMode},
};

pub use proposal::Proposal;

/// Why the majority did not confirm a read. No data was read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica does not lead.
    #[error("not the leader")]
    NotLeader {
        /// Replica id of the leader, when known.
        leader: Option<u64>,
    },
    /// The majority did not answer in time.
    #[error("no majority responded")]
    NoQuorum,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Failed,
}

/// Why the leadership was not transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This replica does not lead.
    #[error("not the leader")]
    NotLeader {
        /// Replica id of the leader, when known.
        leader: Option<u64>,
    },
    /// The target is not a voter of the group.
    #[error("replica {to} is not a voter in this group")]
    NotVoter {
        /// The target.
        to: u64,
    },
    /// The target's log is too far behind: the group would accept no proposals until the target has caught up.
    #[error("replica {to} is {behind} entries behind")]
    Behind {
        /// The target.
        to: u64,
        /// Number of entries that it has not acknowledged.
        behind: u64,
    },
    /// The target did not become the leader in time. The group elects a leader.
    #[error("replica {to} did not take over in time")]
    TimedOut {
        /// The target.
        to: u64,
    },
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Failed,
}

/// Why a group could not be initialised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    /// This replica is not among the members.
    #[error("this replica is not a member")]
    NotMember,
    /// The replica has stopped.
    #[error("the replica has stopped: {0}")]
    Failed(String),
}

/// How many entries a follower may lag behind and still become the leader by a transfer. Under load, a follower always lags by
/// the entries in flight. It receives them before it becomes the leader.
const TRANSFER_LAG: u64 = 128;

/// A handle to a replica on this server. Clones share the replica, which runs until [`Group::shutdown`] or
/// [`Host::shutdown`](crate::Host::shutdown). Keep a handle until then: dropping the last one ends the tasks that answer
/// leaders and start elections.
#[derive(Clone)]
pub struct Group {
    shared: Arc<GroupInner>,
}

struct GroupInner {
    replica: Arc<RaftNode>,
    managed: Arc<Managed>,
    snapshots: Arc<Snapshots>,
    inbound: Inbound,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Group {
    pub(crate) fn new(
        replica: Arc<RaftNode>,
        managed: Arc<Managed>,
        snapshots: Arc<Snapshots>,
        inbound: Inbound,
        tasks: Vec<AbortHandle>,
    ) -> Group {
        let tasks = Mutex::new(tasks);
        Group { shared: Arc::new(GroupInner { replica, managed, snapshots, inbound, tasks }) }
    }

    pub(crate) fn inner(&self) -> &RaftNode {
        &self.shared.replica
    }

    /// Id of the group.
    pub fn id(&self) -> GroupId {
        self.inner().shared.group
    }

    /// Replica id of this replica.
    pub fn replica(&self) -> u64 {
        self.inner().shared.me
    }

    /// Starts a new group. Call this on a replica with an empty log: on any one of the members, or on all of them with the same
    /// `members`. Does nothing when the group is initialised. Returns before there is a leader, and perhaps before the first
    /// entry is durable: after a restart, call it again while [`Group::is_initialized`] returns `false`.
    pub fn initialize(&self, members: BTreeMap<u64, Member>) -> BoxFuture<'_, Result<(), InitializeError>> {
        Box::pin(async move {
            if !members.contains_key(&self.replica()) {
                return Err(InitializeError::NotMember);
            }
            self.inner().initialize(members).await
        })
    }

    /// Whether the group was initialised, as far as this replica knows. `false` on a stopped replica.
    pub fn is_initialized(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.inner().shared.read(State::is_initialized) })
    }

    /// Sets when appended entries count as durable on this replica, from the next entry on. Votes are always synced.
    pub fn set_durability(&self, mode: SyncMode) {
        self.inner().shared.log.set_sync(mode);
    }

    /// Proposes an entry. Waits only for room in the group's queue, which determines the order of the proposals. In this process,
    /// [`Machine::apply`](crate::Machine::apply) gets `local` together with the entry.
    pub async fn propose(
        &self,
        content: impl Into<EntryContent>,
        local: Option<Local>,
    ) -> Result<Proposal, ProposeError> {
        let content = content.into();
        if content.len() >= ENTRY_BYTES {
            return Err(ProposeError::TooLarge { bytes: content.len() });
        }
        let ticket = Arc::default();
        let data = Data { payload: content.0, local, ticket: Some(Arc::clone(&ticket)) };
        Ok(Proposal::new(self.inner().propose(data).await, ticket, &self.inner().shared))
    }

    /// Whether a read of the machine's state is linearizable right now: this replica leads, has applied the first entry of its
    /// term, and holds a lease. Cheap; does not wait. Call this before the read: state that is read after an `Ok` contains every
    /// write that was acknowledged before the call.
    #[inline]
    pub fn read_lease(&self) -> Result<(), NotLeased> {
        self.inner().shared.lease.check_read()
    }

    /// Whether this replica leads, has applied the first entry of its term, and has heard a majority lately. With short promises, this
    /// does not prove that no other replica leads.
    #[inline]
    pub fn lease(&self) -> Result<(), NotLeased> {
        self.inner().shared.lease.check()
    }

    /// Waits for the heartbeats that follow [`NotLeased::Lapsed`]. Returns whether they prove that this replica still leads in `term`.
    pub fn renewal(&self, term: u64) -> BoxFuture<'_, bool> {
        let (lease, timing) = (&self.inner().shared.lease, &self.inner().shared.timing);
        let verdict = move || match lease.check_read() {
            Err(NotLeased::Lapsed) => None,
            checked => Some(checked.is_ok() && lease.leads() == Some(term)),
        };
        Box::pin(async move { lease.wait_for(timing.promise(), verdict).await.unwrap_or(false) })
    }

    /// With a [lease](Group::lease): for how long another replica may have led without this one knowing. Zero while it may answer reads.
    pub fn unconfirmed_for(&self) -> Option<Duration> {
        self.inner().shared.lease.unconfirmed_for()
    }

    /// From now on, followers replace this leader within a short promise when its connections are closed.
    pub fn shorten_promises(&self) {
        self.inner().shared.lease.shorten(self.shared.inbound.reads_begin());
    }

    /// Confirms with a majority that this replica leads, and waits until every entry that was committed by then is applied. A
    /// read after that is linearizable without a lease.
    pub fn read_index(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            let replica = &self.shared.replica;
            let (lease, environment) = (&replica.shared.lease, &replica.shared.environment);
            let status = replica.status().borrow().clone();
            if status.failed.is_some() {
                return Err(ReadError::Failed);
            }
            let (asked, Some(term)) =
                (environment.now(), lease.leads().filter(|_| status.role == Role::Leader))
            else {
                return Err(ReadError::NotLeader { leader: status.leader });
            };
            // Everything that was acknowledged to a client is committed here, once the first entry of this term is.
            let committed = || replica.shared.committed.load(Ordering::Acquire);
            let end = committed();
            let verdict = || match lease.confirmed(term, asked) {
                Some(true) => Some(Ok(())),
                Some(false) => {
                    heartbeats::confirm_read(replica, asked);
                    None
                }
                None => Some(Err(ReadError::NotLeader { leader: None })),
            };
            lease.wait_for(lease.length(), verdict).await.unwrap_or(Err(ReadError::NoQuorum))?;
            loop {
                let mut applied = std::pin::pin!(replica.shared.progress.notified());
                applied.as_mut().enable();
                let status = replica.status().borrow().clone();
                match status.failed {
                    Some(_) => return Err(ReadError::Failed),
                    None if status.term != term => {
                        return Err(ReadError::NotLeader { leader: status.leader });
                    }
                    None if status.ready && status.applied + 1 >= end => return Ok(()),
                    // A leader that cannot commit its first entry may wait for ever.
                    None => drop(tokio::time::timeout(replica.shared.timing.lease(), applied).await),
                }
            }
        })
    }

    /// Transfers the leadership to a voter whose log is nearly complete, and waits until that voter leads. This replica refuses
    /// proposals meanwhile. Its lease ends for its term, even if the transfer fails. When the target does not become the leader,
    /// the group elects one.
    pub fn transfer_leader(&self, to: u64) -> BoxFuture<'_, Result<(), TransferError>> {
        Box::pin(async move {
            let replica = &self.shared.replica;
            let mut status = replica.status();
            let term = {
                let status = status.borrow();
                if status.failed.is_some() {
                    return Err(TransferError::Failed);
                }
                if status.role != Role::Leader {
                    return Err(TransferError::NotLeader { leader: status.leader });
                }
                if to == replica.shared.me {
                    return Ok(());
                }
                if !status.voters.contains(&to) {
                    return Err(TransferError::NotVoter { to });
                }
                let matched = status.matched.get(&to).copied().unwrap_or(0);
                let behind = status.last.saturating_sub(matched);
                if behind > TRANSFER_LAG {
                    return Err(TransferError::Behind { to, behind });
                }
                status.term
            };
            replica.transfer(term, to).await;
            let taken_over = status.wait_for(|status| {
                status.failed.is_some() || (status.term > term && status.leader.is_some())
            });
            let deadline = replica.shared.transfer_timeout();
            match tokio::time::timeout(deadline, taken_over).await {
                Ok(Ok(status)) if status.failed.is_some() => Err(TransferError::Failed),
                Ok(Ok(status)) if status.leader == Some(to) => Ok(()),
                // The status names the new leader only after this replica's vote is on its disk, which may stall.
                Err(_) if replica.shared.leader_contact.leader_after(term) == Some(to) => Ok(()),
                Ok(Ok(_)) | Err(_) => Err(TransferError::TimedOut { to }),
                Ok(Err(_)) => Err(TransferError::Failed),
            }
        })
    }

    /// The replica's status. The receiver is not notified when only the positions of the log have changed.
    pub fn status(&self) -> watch::Receiver<Arc<Status>> {
        self.inner().status()
    }

    /// The current status, without the cost of a subscription. The replica is blocked while it is borrowed.
    pub fn borrow_status(&self) -> watch::Ref<'_, Arc<Status>> {
        self.inner().borrow_status()
    }

    /// How long ago this leader sent the last request that a majority acknowledged. `None` when this replica does not lead, when
    /// no majority has acknowledged a request yet, and for a sole voter.
    pub fn quorum_age(&self) -> Option<Duration> {
        self.inner().shared.lease.quorum_age()
    }

    /// On the leader: for each other replica, how long ago the leader sent the last request that the replica acknowledged.
    /// Replicas that were not heard in this term are left out. Empty on other replicas.
    pub fn member_ages(&self) -> BTreeMap<u64, Duration> {
        self.inner().shared.lease.ages()
    }

    /// On a follower: when its leader was last heard, by the environment's clock, and after how much silence the leader counts as
    /// lost. `None` when this replica follows no leader, or has not heard it yet.
    pub fn leader_heard(&self) -> Option<(Duration, Duration)> {
        let (shared, status) = (&self.inner().shared, self.inner().status().borrow().clone());
        status.leader.filter(|leader| *leader != shared.me)?;
        shared.leader_contact.timeout_for(status.term, &shared.timing)
    }

    /// Whether this follower expects an election at once, because its leader's connections were closed a moment ago.
    pub fn leader_seems_dead(&self) -> bool {
        let shared = &self.inner().shared;
        shared
            .follower_lease
            .early_end()
            .is_some_and(|end| shared.environment.now() < end + shared.timing.turn())
    }

    /// How long ago `replica` resigned as the leader and asked this replica to lead, because its entries reached no majority.
    /// `None` when it has not done so since this replica was opened.
    pub fn since_gave_way(&self, replica: u64) -> Option<Duration> {
        self.inner().shared.reports.since_gave_way(replica)
    }

    /// Writes a snapshot of everything applied here into another directory of snapshots, where nothing removes it. This also works when
    /// the replica has stopped.
    pub fn copy_to(&self, dir: std::path::PathBuf) -> BoxFuture<'_, Result<(), SnapshotError>> {
        Box::pin(self.shared.managed.copy_to(dir))
    }

    /// Takes a snapshot of everything applied here, unless the newest one already contains it. Then purges the log before the
    /// snapshot, except for the tail that the settings keep. Returns the index of the last entry in the snapshot. Waits for its
    /// turn, because a server builds one snapshot at a time.
    pub fn snapshot(&self) -> BoxFuture<'_, Result<u64, SnapshotError>> {
        Box::pin(async move {
            let index = self.shared.snapshots.take(&self.shared.managed).await?;
            self.shared.managed.purge(false);
            Ok(index)
        })
    }

    /// Figures about this replica's snapshots.
    pub fn snapshot_stats(&self) -> SnapshotStats {
        self.shared.managed.stats()
    }

    /// Numbers of the last frame written to this server's log, and of the last one known to be on its disk.
    pub fn frames(&self) -> (u64, u64) {
        self.inner().shared.log.frames()
    }

    /// Counts of this replica's elections and leader changes.
    pub fn stats(&self) -> GroupStats {
        self.inner().stats()
    }

    /// Stops the replica and keeps its log. Proposals in flight end as [`ProposeError::Lost`].
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let replica = &self.shared.replica;
            self.shared.inbound.remove(replica.shared.group.0, replica.shared.me);
            self.shared.snapshots.remove(replica.shared.group);
            replica.stop().await;
            self.shared.managed.close().await;
            for task in self.shared.tasks.lock().drain(..) {
                task.abort();
            }
        })
    }
}

impl Drop for GroupInner {
    fn drop(&mut self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}
