//! Transfers the leaderships of a server whose disk is full to replicas with room. If no replica has room, the server
//! stays the leader, and reads and deletions continue.

use crate::leadership::transfer::{LeaderTransfers, TransferReason};
use crate::local::capacity::Resources;
use crate::shard::Shard;
use crate::shard::registry::Shards;
use kvorum_cluster::ServerId;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// Interval at which a server without room looks for a replica that has some.
const TURN: Duration = Duration::from_secs(1);

/// The job that moves leaderships away from a full disk.
pub(crate) struct FullDiskTransfers {
    pub(crate) shards: Arc<Shards>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) transfers: Arc<LeaderTransfers>,
}

impl FullDiskTransfers {
    /// Transfers the leaderships of this server while its disk is full and another replica has room.
    pub(crate) async fn run(self) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            turn.tick().await;
            if self.resources.is_disk_full() {
                futures::future::join_all(self.shards.led().iter().map(|shard| self.leave_for_room(shard)))
                    .await;
            }
        }
    }

    async fn leave_for_room(&self, shard: &Shard) {
        let status = shard.status();
        let server = |replica: &u64| status.members.get(replica).map(|member| ServerId(member.server));
        let target = self.transfers.transfer_target(&status, shard.replica());
        let Some(target) = target.filter(|to| server(to).is_some_and(|to| !self.resources.has_full_disk(to)))
        else {
            return;
        };
        let Some(_place) = self.transfers.begin(shard.id()) else { return };
        self.transfers.record_transfer(shard.id(), TransferReason::DiskFull);
        match shard.group().transfer_leader(target).await {
            Ok(()) => info!(shard = shard.id().0, target, "the disk is full; leadership transferred"),
            Err(error) => {
                warn!(
                    shard = shard.id().0, target, %error,
                    "the disk is full, but the leadership transfer failed"
                );
            }
        }
    }
}
