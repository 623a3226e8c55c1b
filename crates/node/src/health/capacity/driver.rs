//! Tells the other servers how much room the disk has.

use super::Room;
use crate::node::Node;
use crate::peer::console::TransferReason;
use crate::shard::Shard;
use kvorum_cluster::ServerId;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tracing::{info, warn};

/// Interval at which a server without room looks for a replica that has some.
const TURN: Duration = Duration::from_secs(1);

impl Node {
    /// Whether this server's disk is full, so that its data must not grow.
    pub fn is_disk_full(&self) -> bool {
        self.0.wal.is_disk_full()
    }

    /// Tells the node whether hardly any memory is left for this process.
    pub fn set_memory_short(&self, is_short: bool) {
        if self.0.memory_short.swap(is_short, Ordering::Relaxed) != is_short
            && let Some(me) = self.server().server_id
        {
            self.0.capacity.learn(me, self.room(), self.now());
        }
    }

    /// Whether hardly any memory is left for this process, as it was told last.
    pub fn is_memory_short(&self) -> bool {
        self.0.memory_short.load(Ordering::Relaxed)
    }

    /// The announcement of this server.
    pub(crate) fn room(&self) -> Room {
        Room { disk_full: self.is_disk_full(), memory_short: self.is_memory_short() }
    }

    /// Whether the disk of a server, this one or another, is full as far as this server knows.
    pub(crate) fn has_full_disk(&self, server: ServerId) -> bool {
        if self.server().server_id == Some(server) {
            self.is_disk_full()
        } else {
            self.0.capacity.is_full(server)
        }
    }

    /// Transfers the leaderships of this server while its disk is full and another replica has room.
    pub(crate) async fn leave_full_disk(self) {
        let mut turn = tokio::time::interval(TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            turn.tick().await;
            if self.is_disk_full() {
                futures::future::join_all(self.led().iter().map(|shard| self.leave_for_room(shard))).await;
            }
        }
    }

    async fn leave_for_room(&self, shard: &Shard) {
        let status = shard.status();
        let server = |replica: &u64| status.members.get(replica).map(|member| ServerId(member.server));
        let target = self.transfer_target(&status, shard.replica());
        let Some(target) = target.filter(|to| server(to).is_some_and(|to| !self.has_full_disk(to))) else {
            return;
        };
        let Some(_place) = self.0.transfers.begin(shard.id()) else { return };
        self.record_transfer(shard.id(), TransferReason::DiskFull);
        match shard.group().transfer_leader(target).await {
            Ok(()) => info!(shard = shard.id().0, target, "the disk is full: leadership handed over"),
            Err(error) => {
                warn!(shard = shard.id().0, target, %error, "the disk is full, and the leadership cannot be handed over");
            }
        }
    }
}
