//! What reads on followers need from a group: read indexes, and the applied index of each replica.

use kvorum_proto::peer::{self, control_reply::Reply, control_request::Request};

use super::Group;
use crate::replica::visibility::LeaderCheck;

/// Why a replica has not caught up with its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CatchUpError {
    /// No leader is known, reachable and confirmed. Another attempt may succeed.
    #[error("no leader granted a read index")]
    NoLeader,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Failed,
}

impl Group {
    /// Lets this replica give read indexes while it leads. Only the first call has an effect.
    pub fn set_leader_check(&self, check: LeaderCheck) {
        let _ = self.inner().shared.visibility.leader_check.set(check);
    }

    /// Gets a read index from the leader, and waits until it is applied here. The state then contains every
    /// write that any client saw before the call. `clock_ms` and the result are those of the leader's
    /// [`LeaderCheck`]. The caller limits the time.
    pub async fn catch_up(&self, clock_ms: u64) -> Result<u64, CatchUpError> {
        let shared = &self.inner().shared;
        let mut status = self.status();
        let leader = status.borrow().leader.ok_or(CatchUpError::NoLeader)?;
        let request = peer::ReadIndexRequest { from: shared.me, clock_ms };
        let asking = async {
            if leader == shared.me {
                return self.inner().grant_read_index(request).await.ok_or(CatchUpError::NoLeader);
            }
            match shared.ask(leader, Request::ReadIndex(request)).await {
                Ok(Reply::ReadIndex(granted)) => Ok(granted),
                _ => Err(CatchUpError::NoLeader),
            }
        };
        let granted = tokio::select! {
            biased;
            granted = asking => granted?,
            _ = status.wait_for(|status| status.leader != Some(leader)) => return Err(CatchUpError::NoLeader),
        };
        if shared.wait_applied(granted.index).await {
            Ok(granted.clock_ms)
        } else {
            Err(CatchUpError::Failed)
        }
    }

    /// Whether a follower may have applied an entry that this leader has not. A client may have read that
    /// entry there, so a read here must first [wait for it](Group::wait_announced).
    #[inline]
    pub fn trails_followers(&self) -> bool {
        let shared = &self.inner().shared;
        shared.visibility.announced() > shared.applied()
    }

    /// Waits until all commits that were announced so far are applied here. Returns false if the replica
    /// stops first.
    pub async fn wait_announced(&self) -> bool {
        let shared = &self.inner().shared;
        shared.wait_applied(shared.visibility.announced()).await
    }

    /// On the leader: the number of followers that have both stored and applied the entry at `index`. The
    /// others are asked to report it, which [`Group::followers_advance`] signals.
    pub fn followers_at(&self, index: u64) -> usize {
        let replica = &self.shared.replica;
        let status = self.status().borrow().clone();
        let mut count = 0;
        for (&follower, &stored) in status.matched.iter().filter(|(id, _)| **id != self.replica()) {
            if replica.shared.visibility.applied_by(follower) < index {
                replica.poll_applied(follower, index);
            } else if stored >= index {
                count += 1;
            }
        }
        count
    }

    /// Resolves when a follower next reports a higher applied index.
    pub async fn followers_advance(&self) {
        self.inner().shared.visibility.applied_changed.notified().await;
    }
}
