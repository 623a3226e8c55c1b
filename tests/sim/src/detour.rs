//! Changes the leader between the trial of a script and its proposal: the leadership goes to another replica, which serves for a moment, and
//! comes back. Only the entry's guard then keeps the outdated writes from counting.

use crate::judge::Checker;
use crate::server::Directory;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{ReplicaId, ShardId, ShardMachine};
use kvorum_node::Observer;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the other replica leads.
const AWAY: Duration = Duration::from_millis(400);
/// How long the leader waits for its first entry after its return.
const BACK: Duration = Duration::from_millis(50);

/// The observer of one server. It passes everything else on to the checker.
pub(crate) struct Detour {
    pub(crate) machine: u64,
    pub(crate) directory: Directory,
    pub(crate) judge: Arc<Checker>,
}

impl Observer for Detour {
    fn applied(
        &self,
        replica: (ShardId, ReplicaId),
        position: (u64, u64),
        entry: Option<&[u8]>,
        machine: &ShardMachine,
    ) {
        self.judge.applied(replica, position, entry, machine);
    }

    fn restored(&self, replica: (ShardId, ReplicaId), machine: &ShardMachine) {
        self.judge.restored(replica, machine);
    }

    fn tried(&self, (shard, replica): (ShardId, ReplicaId)) -> Option<BoxFuture<'static, ()>> {
        let directory = self.directory.clone();
        let here =
            directory.get(self.machine).filter(|_| directory.detour.swap(false, Ordering::Relaxed))?.node;
        let detour = async move {
            let other = here.transfer(shard, None).await.ok()?;
            tokio::time::sleep(AWAY).await;
            let host = here.view()?.topology.address(other)?.0.to_owned();
            let there = directory.get(crate::server::machine_at(&host)?)?;
            let node = there.node.clone();
            there
                .environment
                .spawn(async move { node.transfer(shard, Some(replica)).await })
                .await
                .ok()?
                .ok()?;
            tokio::time::sleep(BACK).await;
            Some(())
        };
        Some(detour.map(drop).boxed())
    }
}
