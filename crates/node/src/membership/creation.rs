//! The first moments of a cluster and of its Raft groups. Any server completes them when the one that began is
//! interrupted.

use crate::data_dir::identity::Membership;
use crate::local::config::ANNOUNCE_INTERVAL;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use kvorum_cluster::ServerId;
use kvorum_raft::{Group, Member};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// The founder of a Raft group has this long to initialise the group before the other members do it.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two attempts to reach the servers of a cluster that is being created.
const CREATION_TURN: Duration = Duration::from_secs(1);

/// The job that completes the creation of a cluster.
pub(crate) struct Creation {
    pub(crate) views: Arc<Views>,
    pub(crate) peers: Arc<Peers>,
}

impl Creation {
    /// Adopts the other servers of a new cluster, in case its creation was interrupted. Ends when a majority has
    /// created the cluster. A server that is still missing then is taken in later, as a server without data
    /// (`rejoin.rs`).
    ///
    /// A server is adopted under its original number only if its data directory is the one that was asked at the
    /// creation and is still empty. Such a server cannot have lost data.
    pub(crate) async fn run(self, membership: Membership) {
        let mut turn = tokio::time::interval(CREATION_TURN);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let others = || {
            let members = membership.meta_members.iter();
            members.filter(|member| member.server != membership.server_id && !member.hex.is_empty())
        };
        loop {
            turn.tick().await;
            if self.views.current().is_some() {
                return;
            }
            let adopting = others().map(|member| {
                let request = membership.request_for(member);
                self.peers.rpc().call(ServerId(member.server), &member.addr, request, CREATION_TURN)
            });
            futures::future::join_all(adopting).await;
        }
    }
}

/// Initialises a new Raft group with its first members. The founder does it at once. The others do it after
/// `FOUNDER_TIMEOUT`, if the group still has no members. Ends when the replica is closed.
pub(crate) async fn found(group: Group, members: BTreeMap<u64, Member>, founder: bool) {
    if !founder {
        tokio::time::sleep(FOUNDER_TIMEOUT).await;
    }
    while group.status().borrow().failed.is_none() && !group.is_initialized().await {
        match group.initialize(members.clone()).await {
            Ok(()) => info!(members = members.len(), "Raft group initialized"),
            Err(error) => warn!(%error, "cannot initialize the Raft group yet"),
        }
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
    }
}
