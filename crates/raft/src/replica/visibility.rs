//! When committed entries become visible on followers, as their leader tracks and hastens it.
//!
//! A leader normally delays a commit announcement until it can travel with entries. A follower that serves
//! reads, or that WAIT is waiting for, gets it at once.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use kvorum_proto::peer::{self, control_reply::Reply, control_request::Request};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{RaftNode, ReplicaContext};
use crate::transport::LinkError;

/// After a follower has asked for a read index, commits are announced to it at once for this long.
pub const EAGER_COMMITS: Duration = Duration::from_secs(1);

/// Confirms that this replica leads, and returns the clock for a follower's reads. The argument is a
/// clock value that the follower needs in the log, or 0. Both values are opaque to this crate.
pub type LeaderCheck = Box<dyn Fn(u64) -> BoxFuture<'static, Option<u64>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Visibility {
    pub(crate) leader_check: OnceLock<LeaderCheck>,
    /// The highest commit index that was sent to a follower.
    announced: AtomicU64,
    followers: Mutex<BTreeMap<u64, FollowerProgress>>,
    became_eager: Notify,
    /// Notified when a follower reports a higher applied index.
    pub(crate) applied_changed: Notify,
}

#[derive(Default)]
struct FollowerProgress {
    eager_until: Duration,
    applied: u64,
    /// A request for its applied index is outstanding.
    is_polled: bool,
}

impl Visibility {
    /// Must be called before a commit index is sent.
    pub(crate) fn record_announced(&self, index: u64) {
        self.announced.fetch_max(index, Ordering::SeqCst);
    }

    pub(crate) fn announced(&self) -> u64 {
        self.announced.load(Ordering::SeqCst)
    }

    pub(crate) fn record_applied(&self, replica: u64, index: u64) {
        let mut followers = self.followers.lock();
        let follower = followers.entry(replica).or_default();
        if index > follower.applied {
            follower.applied = index;
            self.applied_changed.notify_waiters();
        }
    }

    pub(crate) fn applied_by(&self, replica: u64) -> u64 {
        self.followers.lock().get(&replica).map_or(0, |follower| follower.applied)
    }

    /// Returns the previous value.
    fn set_polled(&self, replica: u64, is_polled: bool) -> bool {
        std::mem::replace(&mut self.followers.lock().entry(replica).or_default().is_polled, is_polled)
    }
}

impl ReplicaContext {
    fn make_eager(&self, replica: u64) {
        let until = self.environment.now() + EAGER_COMMITS;
        self.visibility.followers.lock().entry(replica).or_default().eager_until = until;
        self.visibility.became_eager.notify_waiters();
    }

    /// Resolves when commits must be announced to this follower without delay.
    pub(crate) async fn wants_commit(&self, replica: u64) {
        loop {
            let changed = self.visibility.became_eager.notified();
            let until = self.visibility.followers.lock().get(&replica).map(|follower| follower.eager_until);
            if until.is_some_and(|until| self.environment.now() < until) {
                return;
            }
            changed.await;
        }
    }

    pub(crate) fn applied(&self) -> u64 {
        self.status.borrow().applied
    }

    /// Waits until the entry at `index` is applied here. Returns false if the replica stops first.
    pub(crate) async fn wait_applied(&self, index: u64) -> bool {
        let waiting = async {
            loop {
                let progress = self.progress.notified();
                if self.applied() >= index {
                    return;
                }
                progress.await;
            }
        };
        self.until_stopped(waiting).await.is_ok()
    }

    /// Sends a control request to another member.
    pub(crate) async fn ask(&self, to: u64, request: Request) -> Result<Reply, LinkError> {
        let members = self.status.borrow().members.clone();
        let member = members.get(&to).ok_or_else(|| LinkError::not_sent("not a member"))?;
        let request = peer::ControlRequest { group: self.group.0, to, request: Some(request) };
        let link = self.transport.link(member.server, &member.addr);
        let answer = link.control(request, 2 * self.timing.lease()).await?;
        answer.reply.ok_or_else(|| LinkError::interrupted("malformed control reply"))
    }
}

impl RaftNode {
    /// Answers a follower's request for a read index; `None` if this replica cannot confirm that it leads.
    pub(crate) async fn grant_read_index(&self, request: peer::ReadIndexRequest) -> Option<peer::ReadIndex> {
        let shared = &self.shared;
        shared.make_eager(request.from);
        let clock_ms = shared.visibility.leader_check.get()?(request.clock_ms).await?;
        let committed = shared.committed.load(Ordering::Acquire).saturating_sub(1);
        Some(peer::ReadIndex { index: committed.max(shared.visibility.announced()), clock_ms })
    }

    /// Returns the applied index once it has reached `index`, or after a lease.
    pub(crate) async fn report_applied(&self, index: u64) -> u64 {
        let _ = tokio::time::timeout(self.shared.timing.lease(), self.shared.wait_applied(index)).await;
        self.shared.applied()
    }

    /// Asks a follower to report when it has applied `index`, unless such a request is outstanding.
    pub(crate) fn poll_applied(self: &Arc<Self>, follower: u64, index: u64) {
        if self.shared.visibility.set_polled(follower, true) {
            return;
        }
        self.shared.make_eager(follower);
        let leader = Arc::clone(self);
        self.shared.environment.spawn(async move {
            let shared = &leader.shared;
            match shared.ask(follower, Request::AwaitApplied(index)).await {
                Ok(Reply::Applied(applied)) => shared.visibility.record_applied(follower, applied),
                _ => tokio::time::sleep(Duration::from_millis(shared.timing.heartbeat_ms)).await,
            }
            shared.visibility.set_polled(follower, false);
        });
    }
}
