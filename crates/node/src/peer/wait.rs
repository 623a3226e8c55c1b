//! WAIT and WAITAOF for clients whose commands a former leader [forwards](super::forward).
//!
//! Contract: a count is never too high. Without an answer from the leader it is zero.

use crate::peer::forward::{Forwarder, TRAVEL};
use crate::shard::Shard;
use kvorum_cluster::ShardId;
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::forward_reply::Outcome;
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait of one request. A longer wait is repeated, so it ends soon after its client has left.
const ROUND: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// The copies of a client's writes that it waits for, or that exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaCount {
    /// The number of followers.
    pub followers: usize,
    /// WAITAOF only: the leader's own disk.
    pub leader_disk: bool,
}

/// What makes a replica count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitKind {
    /// WAIT.
    Applied,
    /// WAITAOF.
    OnDisk,
}

impl Forwarder {
    /// Has the shard's leader count replicas, until there are enough, the timeout ends, or no leader answers
    /// within the write timeout.
    pub(crate) async fn wait_at_leader(
        &self,
        shard: ShardId,
        kind: WaitKind,
        wanted: ReplicaCount,
        timeout: Option<Duration>,
    ) -> ReplicaCount {
        let began = Instant::now();
        let mut answered = began;
        let mut count = ReplicaCount::default();
        loop {
            let left = timeout.map_or(ROUND, |timeout| timeout.saturating_sub(began.elapsed()));
            if left.is_zero() || answered.elapsed() > self.local.config().write_timeout {
                return count;
            }
            match self.ask_count(shard, kind, wanted, left.min(ROUND)).await {
                Some(reply) => {
                    answered = Instant::now();
                    count.followers = count.followers.max(reply.followers as usize);
                    count.leader_disk |= reply.leader_disk;
                    if count.followers >= wanted.followers && (count.leader_disk || !wanted.leader_disk) {
                        return count;
                    }
                }
                None => tokio::time::sleep(left.min(RETRY_PAUSE)).await,
            }
        }
    }

    async fn ask_count(
        &self,
        shard: ShardId,
        kind: WaitKind,
        wanted: ReplicaCount,
        timeout: Duration,
    ) -> Option<rpc::ReplicaCount> {
        let view = self.views.current()?;
        let leader = view.leader(view.topology.shard(shard)?)?;
        let server = view.topology.server(leader.server)?;
        let wait = rpc::ReplicaWait {
            on_disk: kind == WaitKind::OnDisk,
            wanted: Some(wanted.into()),
            timeout_ms: timeout.as_millis() as u64 + 1,
        };
        if Some(server.id) == self.local.identity().server_id {
            return self.answer_wait(&self.shards.get(shard)?, wait).await;
        }
        let request = rpc::ForwardRequest {
            cluster_id: view.topology.cluster_id.clone(),
            shard: shard.0.into(),
            wait: Some(wait),
            ..Default::default()
        };
        match self.peers.rpc().call(server.id, &server.peer_addr(), request, timeout + TRAVEL).await {
            Ok(rpc::ForwardReply { outcome: Some(Outcome::Count(count)) }) => Some(count),
            _ => None,
        }
    }

    /// Counts the replicas that have every committed write; `None` if this replica does not lead.
    pub(super) async fn answer_wait(
        &self,
        shard: &Shard,
        wait: rpc::ReplicaWait,
    ) -> Option<rpc::ReplicaCount> {
        shard.confirm_leadership().await.ok()?;
        let wanted = wait.wanted?;
        let timeout = Some(Duration::from_millis(wait.timeout_ms).min(ROUND));
        let (leader_disk, followers) = if wait.on_disk {
            shard.wait_on_disk((wanted.leader_disk, wanted.followers as usize), timeout).await
        } else {
            (false, shard.wait_replicas(wanted.followers as usize, timeout).await)
        };
        Some(ReplicaCount { followers, leader_disk }.into())
    }
}

impl From<ReplicaCount> for rpc::ReplicaCount {
    fn from(ReplicaCount { followers, leader_disk }: ReplicaCount) -> rpc::ReplicaCount {
        rpc::ReplicaCount { followers: u32::try_from(followers).unwrap_or(u32::MAX), leader_disk }
    }
}
